"""Test ``bagua-jax async``: its runs, their replay, and invalid input."""

import json
import math
import os
import re
import shutil
import signal
import threading
import time
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax.asynchrony import Folder, read_records
from bagua_jax.experiments import _config as config
from bagua_jax.experiments._reports.html import page
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._store import checkpoint, folders, integrity
from bagua_jax.experiments._train.asynchronous.records import Recorder
from bagua_jax.experiments.config.messages import RunError
from bagua_jax.experiments.runs.finished import load

pytestmark = pytest.mark.quick

PACE = ("--pace", "0.004", "0.008")


@pytest.fixture
def run_async(lab, monkeypatch):
    """Return a function that runs the command on a small quadratic.

    That function returns the exit status, stdout, stderr and the output folder.
    """
    root = Path(__file__).parents[2]
    monkeypatch.setenv("PYTHONPATH", str(root))

    def run(*flags: str, **changes):
        small = {"workers": 2, "steps": 20, "eval_every": 5, "sharding": "iid"}
        small["optimizer"] = {"name": "sgd", "learning_rate": 0.1}
        config = lab.config(output=str(lab.root / "runs"), **small | changes)
        status, out, err = lab.main("async", config, *flags)
        return status, out, err, lab.root / "runs" / "small"

    return run


@pytest.mark.release
def test_async_model_average_is_recorded_and_its_replay_matches(run_async):
    algorithm = {"name": "async_model_average", "local_steps": 1, "label": "mean"}
    status, out, err, folder = run_async("--replay", *PACE, algorithms=[algorithm])
    assert status == 0, err
    run = folder / "async-mean-s0"
    summary = json.loads((run / "summary.json").read_text())
    assert summary["replay/largest_difference"] < 1e-5, out
    assert summary["steps"] == summary["steps/max"] == 20
    assert summary["consensus/distance_sq"] < 1e-9  # all workers end with the last mean
    events = (run / "events-0.jsonl").read_text().splitlines()
    assert sum(summary["staleness"][0].values()) == len(events) > 1
    metrics = [json.loads(x) for x in (run / "metrics.jsonl").read_text().splitlines()]
    distance = [line["eval/distance_to_optimum"] for line in metrics]
    assert distance[-1] < distance[0]
    assert run_async(algorithms=[algorithm])[1].startswith("finished before")
    # The run loads like any other run, and its report page shows its staleness.
    (own,) = load(folder)
    assert own.label == "async-mean" and own.settings["async.pace"] == [0.004, 0.008]
    assert sum(stretch["steps"] for stretch in own.timing) == 20
    page.write([own], folder / "page.html")
    assert "median staleness, steps" in (folder / "page.html").read_text()


@pytest.mark.release
def test_diloco_islands_finish_with_the_same_model(run_async):
    diloco = {"name": "diloco", "local_steps": 5, "label": "diloco"}
    flags = ("--exchange", "islands")
    status, out, err, folder = run_async(*flags, algorithms=[diloco])
    assert status == 0, err
    run = folder / "async-islands-diloco-s0"
    summary = json.loads((run / "summary.json").read_text())
    assert summary["steps"] == summary["steps/max"] == 20
    assert summary["consensus/distance_sq"] == 0  # all end with the last outer model
    # One exchange every 5 steps makes 4 exchanges.
    assert summary["staleness"] == [{"0": 4}, {"0": 4}]
    assert len(read_records(Folder(run / "store"))) == 4


@pytest.mark.release_except(
    "flags5-changes5-why5", "flags7-changes7-why7", "flags10-changes10-why10"
)
@pytest.mark.parametrize(
    ("flags", "changes", "why"),
    [
        (("--exchange", "islands"), {}, ["share an outer", "diloco", "sparse_loco"]),
        (
            ("--exchange", "islands"),
            {
                "algorithms": [
                    {"name": "diloco", "local_steps": 5, "compressor": "minmax_uint8"}
                ]
            },
            ["plan: all_gather"],
        ),
        (
            ("--quorum", "1"),
            {"algorithms": [{"name": "local_sgd", "local_steps": 1}]},
            ["--quorum", "islands"],
        ),
        ((), {}, ["rounds exchange models", "gradient_allreduce", "local_sgd"]),
        (
            ("--compressor", "minmax_uint8"),
            {"algorithms": [{"name": "local_sgd", "local_steps": 1}]},
            ["--compressor", "is for pairs"],
        ),
        (
            ("--exchange", "pairs", "--compressor", "minmax"),
            {},
            ["--compressor", "minmax_uint8"],
        ),
        (("--exchange", "pairs", "--pace", "1"), {}, ["--pace", "2 workers", "got 1"]),
        (("--worker", "2"), {}, ["--worker", "from 0 to 1", "got 2"]),
        (("--worker", "0"), {}, ["--addresses", "all 2 workers"]),
        (
            ("--resume",),
            {"algorithms": [{"name": "local_sgd", "local_steps": 1}]},
            ["--resume", "needs --worker"],
        ),
        (
            ("--worker", "0", "--addresses", "0.0.0.0:5", "127.0.0.1:5"),
            {"algorithms": [{"name": "local_sgd", "local_steps": 1}]},
            ["only loopback and private", "0.0.0.0"],
        ),
    ],
)
def test_incompatible_inputs_are_refused(run_async, flags, changes, why):
    status, _, err, _ = run_async(*flags, **changes)
    assert status == 2
    assert all(word in err for word in why), err


def test_a_worker_raises_on_a_non_finite_loss(tmp_path):
    why = r"worker 3: the training loss is nan on step 2"
    like = {"x": np.ones(2)}
    with Recorder(tmp_path, 3, every=1, like=like) as recorder:
        recorder.step(1, 0.5, {"x": np.ones(2)})
        with pytest.raises(RunError, match=why):
            recorder.step(2, math.nan, {"x": np.ones(2)})


@pytest.mark.parametrize(
    ("lost", "left"),
    [
        ({"models-0.f32": b"half", "steps-0.jsonl": b'{"st'}, [1, 2]),
        # No log line refers to this model.
        ({"models-0.f32": b"a model" + bytes(5)}, [1, 2]),
        ({"models-0.f32": -12}, [1]),  # a power failure: only the log line survived
        ({"steps-0.jsonl": -2}, [1, 2]),  # the backup copy has the line
        ({"steps-0.jsonl": -2, "copies/steps-0.jsonl": -9}, [1]),
    ],
)
def test_an_incomplete_record_is_truncated(tmp_path, lost, left):
    def record(*steps):
        like = {"x": np.zeros(3)}
        with Recorder(tmp_path, 0, every=1, like=like) as recorder:
            recorder.start(steps[0] - 1)
            for step in steps:
                recorder.step(step, 0.5, {"x": np.full(3, step)})

    record(1, 2)
    for name, change in lost.items():
        data = (tmp_path / name).read_bytes()
        data = data[:change] if isinstance(change, int) else data + change
        (tmp_path / name).write_bytes(data)
    record(3)
    models = np.fromfile(tmp_path / "models-0.f32", np.float32).reshape(-1, 3)
    np.testing.assert_array_equal(models[:, 0], [*left, 3])
    np.testing.assert_array_equal(models, models[:, :1].repeat(3, 1))
    lines = integrity.peek(tmp_path / "steps-0.jsonl")
    assert [line["step"] for line in lines if "step" in line] == [*left, 3]
    assert [line["starts"] for line in lines if "starts" in line] == [0, 2]


INTERRUPTED = """
import sys
if '--worker' in sys.orig_argv and '--resume' not in sys.orig_argv:
    from bagua_jax.asynchrony import Replica
    step = Replica.step
    def interrupted(self, local_step):
        if self.steps == 12:
            raise RuntimeError('pulled the plug')
        return step(self, local_step)
    Replica.step = interrupted
"""


@pytest.fixture
def interrupted(run_async, monkeypatch, tmp_path):
    """Return ``run_async``, with workers that die after twelve steps unless resumed."""
    (tmp_path / "sitecustomize.py").write_text(INTERRUPTED)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{Path(__file__).parents[2]}")
    return run_async


def saved_by(run) -> list[checkpoint.WorkerCheckpoint]:
    """Return the checkpoints that the workers of a run have saved."""
    name = config.load_run(run / "config.yaml").key
    found = [checkpoint.load_worker(run, worker, name) for worker in range(2)]
    return [saved for saved in found if saved is not None]


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["rounds", "pairs"])
def test_an_interrupted_run_resumes(interrupted, exchange):
    algorithm = {"name": "async_model_average", "local_steps": 1, "label": "mean"}
    small = {"algorithms": [algorithm], "checkpoint_every": 4}
    small["optimizer"] = {"name": "sgd", "learning_rate": 0.02, "momentum": 0.9}
    flags = ("--exchange", exchange, "--pace", "0.01", "0.01")

    status, out, err, folder = interrupted(*flags, "--restarts", "0", **small)
    assert status == 1 and "pulled the plug" in " ".join(err.split()), out + err
    (run,) = folder.glob("async-*")
    saved = [own.steps for own in saved_by(run)]
    assert set(saved) <= {4, 8, 12}

    status, out, err, _ = interrupted(*flags, "--replay", **small)
    assert status == 0, err
    said = " ".join(out.split())
    assert f"continue from steps {saved[0]}, {saved[1]}." in said
    assert "not replayed: worker 0 did not start once" in said
    for worker in range(2):
        lines = integrity.peek(run / f"steps-{worker}.jsonl")
        starts = [line["starts"] for line in lines if "starts" in line]
        assert starts == [0, saved[worker]]
        assert lines[-1]["step"] == 20
    summary = json.loads((run / "summary.json").read_text())
    assert summary["steps/max"] == 20
    metrics = integrity.peek(run / "metrics.jsonl")
    distance = [line["eval/distance_to_optimum"] for line in metrics]
    assert distance[-1] < distance[0]


def test_another_setting_gets_another_folder(tmp_path):
    def folder_of(rate: float) -> tuple[Path, config.Run]:
        fields = {"experiment": "e", "task": "quadratic", "output": str(tmp_path)}
        fields |= {"algorithms": ["decentralized"], "optimizer": f"sgd({rate})"}
        (run,) = catalog.resolve(config.parse_experiment(fields))
        return folders.find_or_name(run, "async-a"), run

    found = []
    for rate in 0.1, 0.2, 0.3:
        folder, run = folder_of(rate)
        folders.opened(run, overwrite=False, folder=folder)
        found.append(folder)
    assert found[0].name == "async-a-s0" and len({*found}) == 3
    assert [folder_of(rate)[0] for rate in (0.1, 0.2, 0.3)] == found
    shutil.rmtree(found[0])
    assert folder_of(0.2)[0] == found[1]
    # A worker that is started alone writes only its records.
    found[0].mkdir()
    with integrity.Journal(
        found[0] / "steps-1.jsonl", folder_of(0.1)[1].key, [{"a": 1}]
    ):
        assert folder_of(0.1)[0] == found[0] != folder_of(0.4)[0]


@pytest.mark.release
def test_two_settings_are_two_runs_with_one_label(run_async):
    small = {"algorithms": [{"name": "diloco", "local_steps": 5}]}
    for rate in "0.1", "0.05":
        flags = "--exchange", "islands", "--optimizer.learning-rate", rate
        status, _, err, folder = run_async(*flags, **small)
        assert status == 0, err
    assert "finished before" in run_async(*flags, **small)[1]
    runs = load(folder)
    assert [run.label for run in runs] == ["async-islands-diloco"] * 2
    assert {run.settings["optimizer.learning_rate"] for run in runs} == {0.1, 0.05}


@pytest.mark.release
def test_ctrl_c_stops_a_run_and_the_same_command_resumes_it(run_async, lab):
    """The run also continues after its folder has been moved."""
    algorithm = {"name": "async_model_average", "local_steps": 1, "label": "mean"}
    small = {"algorithms": [algorithm], "checkpoint_every": 2}
    run = lab.root / "runs" / "small" / "async-mean-s0"

    def press():
        while not all((run / f"saved-{worker}.npz").exists() for worker in range(2)):
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGINT)

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    finger = threading.Thread(target=press, daemon=True)
    finger.start()
    status, _, err, _ = run_async("--pace", "0.5", "0.5", **small)
    signal.signal(signal.SIGINT, before)
    assert status == 130 and "interrupted; the same command continues." in err
    (lab.root / "runs").rename(lab.root / "moved")
    status, out, err, _ = run_async("--output", str(lab.root / "moved"), **small)
    assert status == 0, err
    assert "the workers continue from steps" in " ".join(out.split())
    (own,) = load(lab.root / "moved")
    assert own.summary["steps/max"] == 20 and not run.exists()


KILL = "os.kill(os.getpid(), {})"
ONCE = """
import os, sys
from pathlib import Path
if '--worker' in sys.orig_argv:
    from bagua_jax.asynchrony import Replica
    worker = sys.orig_argv[sys.orig_argv.index('--worker') + 1]
    marker = Path({folder!r}, worker)
    step = Replica.step
    def struck(self, local_step):
        if self.steps == 14 and worker in {struck} and not marker.exists():
            marker.touch()
            {strike}
        return step(self, local_step)
    Replica.step = struck
"""


@pytest.mark.release
@pytest.mark.parametrize(
    ("exchange", "struck", "strike", "said"),
    [
        ("rounds", "1", KILL.format(9), "was killed by SIGKILL"),
        # This imitates the error that gloo raises for a lost connection.
        ("rounds", "1", "raise ValueError('lost')", "ended with exit status 3"),
        ("pairs", "1", KILL.format(int(signal.SIGSTOP)), "has made no progress for"),
        ("pairs", "01", KILL.format(9), "was killed by SIGKILL"),
    ],
)
def test_a_worker_that_dies_or_hangs_is_started_again(
    run_async, monkeypatch, tmp_path, exchange, struck, strike, said
):
    """A failed worker is restarted, and the run finishes.

    With ``--exchange pairs``, only the failed worker restarts. If all workers die at
    once, each continues from its own checkpoint.
    """
    program = ONCE.format(folder=str(tmp_path), struck=tuple(struck), strike=strike)
    (tmp_path / "sitecustomize.py").write_text(program)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{Path(__file__).parents[2]}")
    algorithm = {"name": "async_model_average", "local_steps": 1, "label": "mean"}
    patience = "20" if "has made no progress" in said else "600"
    flags = ("--exchange", exchange, "--pace", "0.01", "0.01")
    flags += ("--stuck-after", patience)
    status, out, err, folder = run_async(
        *flags,
        # The other worker waits for the restart.
        *("--backoff", "0.1", "--timeout", "60"),
        algorithms=[algorithm],
        checkpoint_every=4,
    )
    err = " ".join(err.split())
    assert status == 0, out + err
    # Both workers exit with the same status at almost the same time, so either may be
    # reported first.
    seen = "01" if "exit status" in said else struck
    assert re.search(rf"\(worker [{seen}], host", err) and said in err, err
    assert ("; the others continue." in err) == (exchange == "pairs")
    (run,) = folder.glob("async-*")
    assert json.loads((run / "summary.json").read_text())["steps/max"] == 20
    for worker in range(2):
        lines = integrity.peek(run / f"steps-{worker}.jsonl")
        starts = [line["starts"] for line in lines if "starts" in line]
        assert lines[-1]["step"] == 20
        begun_again = exchange == "rounds" or str(worker) in struck
        assert len(starts) == 1 + begun_again and starts[0] == 0
        assert all(start >= 4 for start in starts[1:]), starts


@pytest.mark.release
def test_a_permanent_failure_of_one_worker_fails_the_run(
    run_async, monkeypatch, tmp_path
):
    """The other worker finishes, but the run does not; the same command resumes it."""
    program = ONCE.format(folder=str(tmp_path), struck=("1",), strike="sys.exit(1)")
    (tmp_path / "sitecustomize.py").write_text(program)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{Path(__file__).parents[2]}")
    flags = ("--exchange", "pairs", "--pace", "0.01", "0.01")
    status, out, err, folder = run_async(*flags, checkpoint_every=4)
    assert status == 1, out + err
    assert "worker 1 failed." in err and "The same command resumes" in err
    (run,) = folder.glob("async-*")
    assert not (run / "summary.json").exists()
    status, out, err, _ = run_async(*flags, checkpoint_every=4)
    assert status == 0, out + err
    assert "continue from steps 20, 12." in " ".join(out.split())
    lines = integrity.peek(run / "steps-1.jsonl")
    assert [line["starts"] for line in lines if "starts" in line] == [0, 12]
    assert lines[-1]["step"] == 20


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.*local_steps is 1,000,000")
def test_async_model_average_workers_resume_from_the_mean_of_their_models(interrupted):
    """Algorithms assume equal models at the start, so resumed workers average first."""
    algorithm = {"name": "async_model_average", "local_steps": 10**6, "label": "alone"}
    small = {"algorithms": [algorithm], "checkpoint_every": 4}
    status, _, err, folder = interrupted("--restarts", "0", **small)
    assert status == 1, err
    run = folder / "async-alone-s0"
    name = config.load_run(run / "config.yaml").key
    # Save checkpoints at the last step, so that the resumed run only starts and ends.
    for worker, value in enumerate((1.0, 4.0)):
        with np.load(run / f"saved-{worker}.npz") as file:
            size = file[file.files[-1]].size
        marks = saved_by(run)[worker].marks
        state = jnp.full(size, value), optax.sgd(0.1).init(jnp.zeros(size))
        checkpoint.save_worker(run, worker, 20, state, name, marks)
    status, out, err, _ = interrupted(**small)
    assert status == 0, err
    assert "continue from steps 20, 20" in " ".join(out.split())
    for worker in range(2):
        last = np.fromfile(run / f"models-{worker}.f32", np.float32)[-1]
        assert last == 2.5


@pytest.mark.release
def test_a_locked_folder_is_refused_and_another_setting_gets_its_own(run_async, lab):
    algorithm = {"name": "async_model_average", "local_steps": 1, "label": "mean"}
    folder = lab.root / "runs" / "small" / "async-mean-s0"
    with folders.locked(folder):
        status, _, err, _ = run_async(algorithms=[algorithm])
    assert status == 1 and "another process is working" in " ".join(err.split())
    assert run_async(algorithms=[algorithm], steps=5)[0] == 0
    first = (folder / "config.yaml").read_text()
    assert run_async(algorithms=[algorithm], steps=6)[0] == 0
    assert (folder / "config.yaml").read_text() == first
    assert len([*folder.parent.glob("async-mean*/config.yaml")]) == 2
    assert run_async("--overwrite", algorithms=[algorithm], steps=6)[0] == 0


@pytest.mark.release
@pytest.mark.parametrize(
    ("exchange", "policy", "expected"),
    [("pairs", "stop", 1), ("pairs", "drop", 0), ("islands", "drop", 0)],
)
def test_on_nan_decides_whether_the_other_workers_continue(
    run_async, monkeypatch, tmp_path, exchange, policy, expected
):
    # Workers are separate processes, so sitecustomize puts NaNs in worker 1's data.
    (tmp_path / "sitecustomize.py").write_text(
        "import sys\n"
        "if '--worker 1' in ' '.join(sys.orig_argv):\n"
        "    import numpy as np\n"
        "    from bagua_jax.experiments.tasks.data import Shards\n"
        "    deal = Shards.deal.__func__\n"
        "    def spoiled(cls, data, *rest):\n"
        "        shards = deal(cls, data, *rest)\n"
        "        nan = {k: v * np.nan for k, v in shards.train.items()}\n"
        "        return shards._replace(train=nan)\n"
        "    Shards.deal = classmethod(spoiled)\n"
    )
    root = Path(__file__).parents[2]
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{root}")
    flags = ("--exchange", exchange, "--pace", "0.004", "0.004")
    diloco = {"algorithms": [{"name": "diloco", "local_steps": 5}]}
    changes = diloco if exchange == "islands" else {}
    status, out, err, _ = run_async(*flags, on_nan=policy, **changes)
    said = " ".join((out + err).split())
    assert status == expected, said
    assert "worker 1: the training loss is nan on step 1" in said
    assert ("With on_nan: drop" in said) == (policy == "stop")
    assert ("; the others continue." in said) == (policy == "drop")


@pytest.mark.parametrize(
    ("policy", "flags", "why"),
    [
        ("skip", ("--exchange", "pairs"), "skip is for steps that all workers take"),
        ("drop", (), "drop needs --exchange pairs"),
    ],
)
def test_unsupported_on_nan_policies_are_refused(run_async, policy, flags, why):
    algorithm = {"name": "local_sgd", "local_steps": 1}
    status, _, err, _ = run_async(*flags, algorithms=[algorithm], on_nan=policy)
    assert status == 2 and why in " ".join(err.split())
