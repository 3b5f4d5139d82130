"""The command line: what it prints, what it refuses, and how it exits."""

import fcntl
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import types
from pathlib import Path

import jax
import numpy as np
import pytest

from bagua_jax import algorithms
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import cli, tasks
from bagua_jax.experiments._advice.catalog import lists, manual, stored_lists
from bagua_jax.experiments._store import checkpoint, integrity
from bagua_jax.experiments._train import loop, progress, trainees

pytestmark = pytest.mark.quick


def python(*argv: str, cwd, **env: str) -> subprocess.CompletedProcess:
    """Run Python outside this process, on its own host devices."""
    drop = ("XLA_FLAGS", "NPROC")
    clean = {k: v for k, v in os.environ.items() if k not in drop}
    return subprocess.run(
        [sys.executable, *argv],
        cwd=cwd,
        env=clean | env,
        capture_output=True,
        text=True,
        timeout=1200,
    )


def bagua_jax(*argv: str, cwd, **env: str) -> subprocess.CompletedProcess:
    return python("-m", "bagua_jax.experiments", *argv, cwd=cwd, **env)


# --- help and lists ---


@pytest.mark.release
def test_help_and_lists_need_no_jax(tmp_path):
    program = (
        "import sys; from bagua_jax.experiments.cli import main; "
        "status = main(sys.argv[1:]); assert 'jax' not in sys.modules; sys.exit(status)"
    )
    for argv in (["--help"], ["run", "--help"], ["run", "demo", "--help"]):
        done = python("-c", program, *argv, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        assert "usage: bagua-jax" in done.stdout
    done = python("-c", program, "list", cwd=tmp_path)
    assert done.returncode == 0, STORE_LISTS
    assert done.stdout.startswith("Sections: algorithms (")


STORE_LISTS = "run python -m bagua_jax.experiments._advice.catalog.lists"


@pytest.mark.release_except("plan")
@pytest.mark.parametrize("command", ["run", "sweep", "tune", "async", "plan", "wire"])
def test_a_command_without_flags_equals_one_that_repeats_a_default(command):
    """Without flags the parser is skipped, which must not change the result."""
    for name in ("demo", "digits", "quadratic"):
        seed = str(config.load(name).seed)
        assert cli.parse([command, name]) == cli.parse([command, name, "--seed", seed])


@pytest.mark.release
@pytest.mark.parametrize("name", ["digits", "stragglers"])
def test_training_starts_without_the_imports_of_the_report(tmp_path, name):
    code = (
        "import sys\n"
        "from bagua_jax.experiments import cli\n"
        "from bagua_jax.experiments._train import train\n"
        "slow = {'scipy', 'matplotlib', 'sklearn', 'flax', 'bagua_jax.asynchrony'}\n"
        "train.execute = lambda *_, **__: sys.exit(print(slow & set(sys.modules)))\n"
        f"cli.main(['run', '{name}'])\n"
    )
    assert python("-c", code, cwd=tmp_path).stdout.splitlines()[-1] == "set()"


def test_stored_output_of_the_list_command_matches_the_registries():
    stored, computed = stored_lists.read(), lists.compute()
    assert stored, STORE_LISTS
    if stored["optimizers"]["caption"] != computed["optimizers"]["caption"]:
        del computed["optimizers"]  # the installed optax has another version
    for kind, table in computed.items():
        assert stored[kind] == table, STORE_LISTS


def test_help_has_one_line_for_each_command(lab):
    lines = lab.main("--help")[1].splitlines()[2:]
    assert sorted(line[9:].split()[0] for line in lines) == sorted(cli.COMMANDS)
    assert max(map(len, lines)) < 80
    own, fields = lab.main("wire", "--help")[1].split("fields of the config:")
    assert "--target" in own and "--steps" not in own and "--steps" in fields


@pytest.mark.release
def test_a_run_prints_its_progress_and_writes_the_report_before_figures(lab):
    lab.draws = True
    two = {"algorithms": ["gradient_allreduce", "bytegrad"], "sweep": {"seed": "0..1"}}
    _, out, _ = lab.run("--no-figures", **two)
    assert "leaves out the config's `sweep:`" in out
    assert "(1 of 2, " in out and "s left for all" in out
    folder = lab.root / "runs/small"
    assert (folder / "report.html").exists() and not [*folder.glob("*.png")]
    (folder / "loss_vs_bytes.png").mkdir()  # fails in the process that draws it
    status, out, err = lab.run(**two)
    assert out.index("report.html in a browser") < out.index("Drawing figures")
    assert status == 1 and "loss_vs_bytes.png" in err


def test_total_time_left_counts_only_runs_that_need_training(monkeypatch):
    clock = types.SimpleNamespace(monotonic=iter([0.0, 16.0]).__next__)
    monkeypatch.setattr(progress, "time", clock)
    series = progress.Series([True, False, True, False, True, True])
    with series.at(2):  # The first two runs take 16 + 4 s, and two more runs follow.
        assert (series.place, series.left(4)) == ("3 of 6", "24 s left for all")


def test_help_shows_the_values_of_the_config(lab):
    status, out, _ = lab.main("run", lab.config(steps=123), "--help")
    assert status == 0
    assert "(default: 123)" in " ".join(out.split())


def test_list_shows_every_entry_with_a_summary(lab):
    status, out, _ = lab.main("list")
    assert status == 0
    for kind, table in stored_lists.read().items():
        assert kind in out
        for name, (*facts, summary) in table["rows"].items():
            assert name in out
            assert len(summary) > 5 and not summary[0].islower()
            assert ":math:" not in summary
            assert len(facts) == len(lists.LISTS[kind].facts)
            assert all(fact in out for fact in facts)


def test_list_can_show_a_single_kind(lab):
    _, out, _ = lab.main("list", "topologies")
    assert "one_peer_exponential" in out and "bytegrad" not in out
    status, _, err = lab.main("list", "topologie")
    assert status == 2 and "topologies" in err


def test_changing_the_optimizer_drops_the_arguments_of_the_old_one(lab):
    """The config sets a momentum for sgd, and lion has no such argument."""
    status, out, err = lab.main(
        "run", lab.config(), "--optimizer.name", "lion", "--check"
    )
    assert (status, err) == (0, "") and "to run" in out
    given = ("--optimizer.name", "lion", "--optimizer.momentum", "0.5")
    status, _, err = lab.main("run", lab.config(), *given, "--check")
    assert status == 2 and "momentum" in err


def test_algorithms_can_be_given_in_call_notation(lab):
    both = "bytegrad(error_feedback=both),diloco(local_steps=4, outer_momentum=0.5)"
    status, out, _ = lab.main("run", "quadratic", "--algorithms", both, "--check")
    assert status == 0 and "bytegrad-both-" in out and "diloco-4-0.5-" in out
    status, _, err = lab.main("run", "quadratic", "--algorithms", "bytegrad(both)")
    assert status == 2 and "need their names" in err


def test_an_unknown_flag_gets_a_suggestion(lab):
    for flag in ("--lr", "--optimizer.lr"):
        status, _, err = lab.main("run", "quadratic", flag, "0.1")
        assert status == 2 and "did you mean --optimizer.learning-rate?" in err


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("run digits --warmup-steps=9", "with --grid algorithms.qadam.warmup_steps="),
        ("sweep digits --grid seed=0 --time 5", "did you mean --sbatch time=...?"),
        ("sweep digits --grid seed=0 --lancher slurm", "--launcher"),
        ("run digits --steps 5 extra", "extra"),
        ("compare runs --seed 1", "--seed"),
        ("run digits --claims x", "--claims"),
    ],
)
def test_no_unknown_word_is_dropped_or_suggested(lab, line, words):
    status, _, err = lab.main(*line.split())
    assert status == 2 and words in err
    assert f"did you mean {line.split()[-2]}?" not in err


def test_list_accepts_call_notation(lab):
    plain, written = (lab.main("list", name) for name in ("topk", "topk(ratio=0.1)"))
    assert plain == written and plain[0] == 0


def test_list_keeps_a_line_that_begins_with_a_reference():
    def task(size: int = 1):
        """Make a task.

        Its data are as in
        :func:`other`, but larger.

        Args:
            size: number of rows.
        """

    text, arguments = manual._parse_docstring(task)
    assert text.endswith("but larger.") and "number of rows." in arguments[0]


def test_list_shows_the_details_of_one_name(lab):
    _, out, _ = lab.main("list", "powersgd")  # an algorithm and a compressor
    assert "powersgd, of algorithms" in out and "powersgd, of compressors" in out
    assert "min_compression" in out and "{name: powersgd, rank: 2}" in out
    for kind in lists.LISTS:
        name = lists.describe(kind)[-1].name
        status, out, _ = lab.main("list", name)
        assert status == 0 and f"{name}, of {kind}" in out
    status, _, err = lab.main("list", "bytgrad")
    assert status == 2 and "'bytegrad'" in err


@pytest.mark.release
def test_every_algorithm_has_a_command_that_tries_it_out(lab):
    """All algorithms are built and traced, but only the last one is trained."""
    commands = [
        shlex.split(entry.command)
        for name in algorithms.REGISTRY
        for entry in manual.look_up(name)
        if entry.kind == "algorithms"
    ]
    output = ("--output", str(lab.root / "runs"))
    *start, last = commands[-1][1:]
    assert all(command[1:-1] == start for command in commands)
    together = ",".join(command[-1] for command in commands)
    status, out, err = lab.main(*start, together, *output, "--check")
    assert status == 0, err
    assert out.count(": to run") == len(algorithms.REGISTRY)
    status, out, err = lab.main(*start, last, *output, "--steps", "2")
    assert status == 0 and "distance to optimum" in out, err


def test_formulas_in_the_manual_contain_no_latex():
    for name in algorithms.REGISTRY:
        said = "".join(entry.text for entry in manual.look_up(name))
        assert not re.search(r"\\|:math:|\.\. math|[{}]", said), name


# --- bad usage: exit status 2, a message with field and value, no traceback ---


@pytest.mark.release
@pytest.mark.parametrize(
    ("argv", "words"),
    [
        ([], ["run", "list"]),
        (["rum"], ["rum", "run"]),
        (["run"], ["CONFIG", "bagua-jax run demo"]),
        (["run", "--steps", "3"], ["CONFIG", "before all flags"]),
        (["run", "demo", "--task", "flowers.py"], ["flowers:FUNCTION", "own_task.md"]),
        (["run", "dmo"], ["'dmo'", "'demo'"]),
        (["run", "demo", "--stepz", "3"], ["--stepz", "--steps"]),
        (["run", "demo", "--steps", "x"], ["--steps", "'x'"]),
        (["run", "demo", "--steps", "0"], ["steps", "0", "from 1"]),
        (
            ["run", "demo", "--optimizer.learning-rate", "-1"],
            ["bagua-jax: optimizer.learning_rate: must be positive", "-1"],
        ),
        (
            ["run", "demo", "--optimizer.learning-rate", "cosine(1, warmup_steps=200)"],
            ["optimizer.learning_rate", "200 steps", "warmup_steps=20"],
        ),
        (["run", "demo", "--where", "simulat"], ["--where", "'simulat'", "simulate"]),
        (["run", "demo", "--optimizer.name", "adm"], ["adm", "adam"]),
        (["run", "demo", "--optimizer.b1", "0.9"], ["optimizer.b1", "0.9", "momentum"]),
        (["run", "demo", "--algorithms", "bytgrad"], ["'bytgrad'", "'bytegrad'"]),
        (["run", "demo", "--algorithms", "qadam"] * 1, None),
        (
            ["run", "demo", "--algorithms", "[{name: qadam, label: a}]"],
            ["algorithms.a.learning_rate"],
        ),
        (["run", "demo", "--algorithms", "[{"], ["algorithms", "YAML"]),
        (["run", "demo", "--task", "mnist"], ["task", "'mnist'", "'mnist5k'"]),
        (["run", "quadratic", "--batch-size", "65"], ["batch_size", "64", "65"]),
    ],
    ids=lambda x: " ".join(x) if isinstance(x, list) else "",
)
def test_bad_usage_exits_with_status_2(lab, monkeypatch, argv, words):
    # A valid command, for contrast: it gets as far as loading the task.
    if words is None:

        def load(name):
            raise config.ConfigError(f"reached {name}")

        monkeypatch.setattr(tasks, "load", load)
        words = ["reached mnist5k"]
    if argv[:1] == ["run"]:
        argv = [*argv, "--output", str(lab.root)] if len(argv) > 2 else argv
    status, _, err = lab.main(*argv)
    assert status == 2
    for word in words:
        assert word in err


@pytest.mark.release
def test_a_bad_config_exits_a_subprocess_with_status_2_and_no_traceback(tmp_path):
    (tmp_path / "bad.yaml").write_text("experiment: e\nstepz: 3\n")
    done = bagua_jax("run", "bad.yaml", cwd=tmp_path)
    assert done.returncode == 2
    assert done.stdout == ""
    assert "bad.yaml, line 2: stepz = 3" in done.stderr and "'steps'" in done.stderr
    assert "Traceback" not in done.stderr


def test_more_workers_than_devices_are_refused(lab):
    status, _, err = lab.run(workers=9)
    assert status == 2
    assert "9 workers" in err and "8" in err


# --- failures: status 1 ---


def test_an_output_that_is_a_file_is_refused(lab):
    (lab.root / "file").write_text("")
    status, _, err = lab.run(output="file/runs")
    assert status == 1
    assert "output" in err and "file" in err and "--output" in err


@pytest.mark.skipif(os.geteuid() == 0, reason="permission bits do not bind root")
def test_a_read_only_output_is_refused(lab):
    (lab.root / "locked").mkdir(mode=0o500)
    status, _, err = lab.run(output="locked/runs")
    assert status == 1
    assert "output" in err and "Permission denied" in err


def test_a_folder_that_turns_read_only_fails_the_run(lab, monkeypatch):
    def refuse(*_):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(integrity.Journal, "sync", refuse)
    status, _, err = lab.run()
    assert status == 1
    assert "Permission denied" in err and "metrics.jsonl" in err


@pytest.mark.release
def test_a_diverging_run_fails_and_the_others_are_reported(lab):
    wild = {"name": "gradient_allreduce", "label": "wild"}
    wild["optimizer"] = {"name": "sgd", "learning_rate": 1e30}
    status, out, err = lab.run(algorithms=[wild, "bytegrad"])
    assert status == 1
    assert "wild: the training loss is" in err and "Lower the learning rate" in err
    assert "bytegrad" in out and "failed: wild" in out
    results = json.loads((lab.root / "runs/small/results.json").read_text())
    assert [r["label"] for r in results["results"]] == ["bytegrad"]
    assert len(results["failures"]) == 1
    assert not (lab.folder("wild") / "summary.json").exists()


@pytest.mark.release
def test_folder_paths_are_printed_verbatim(lab):
    """Printed paths can be copied, even if they contain spaces and brackets."""
    output = "my runs [old]"
    status, out, _ = lab.run(output=output)
    assert status == 0 and f"In {lab.root / output / 'small'}: results.json" in out
    argv = ("sweep", lab.config(output=str(lab.root / output)), "--grid", "seed=0..1")
    status, out, err = lab.main(*argv)
    assert status == 0, err
    (page,) = re.findall("Open (.*) in a browser", out)
    assert "<h1>small-sweep</h1>" in Path(page).read_text("utf-8")


def test_two_processes_do_not_share_a_folder(lab):
    assert lab.run()[0] == 0
    with open(lab.folder() / ".lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        status, _, err = lab.run()
    assert status == 1 and "another process" in err


def test_an_interrupt_explains_how_to_resume(lab, monkeypatch):
    def interrupt(*args, **kwargs):
        raise KeyboardInterrupt

    monkeypatch.setattr(trainees, "build", interrupt)
    status, _, err = lab.run()
    assert status == 130 and "same command continues" in err


def test_ctrl_c_checkpoints_the_current_step_before_exiting(lab, monkeypatch):
    """No step is lost, and the metrics equal those of an uninterrupted run."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    rare = {"checkpoint_every": 1000}
    assert lab.run(output="whole", **rare)[0] == 0

    def strike(what, *details):
        if what == "step" and details[-1] == 7:
            os.kill(os.getpid(), signal.SIGINT)

    beat = loop.beat
    monkeypatch.setattr(loop, "beat", strike)
    status, _, err = lab.run(**rare)
    assert status == 130 and "same command continues" in err
    assert checkpoint.newest(lab.folder() / "checkpoints")[0] == 7
    monkeypatch.setattr(loop, "beat", beat)
    assert lab.run(**rare)[0] == 0
    assert lab.lines() == lab.lines(output="whole")
    signal.signal(signal.SIGINT, before)


# --- runs ---


def test_a_run_writes_the_expected_files(lab):
    status, out, _ = lab.run()
    assert status == 0
    folder = lab.folder()
    names = {path.name for path in folder.iterdir()}
    assert names == {
        "config.yaml",
        "environment.json",
        "partition.json",
        "metrics.jsonl",
        "timing.jsonl",
        "copies",
        "checkpoints",
        "log.txt",
        "summary.json",
        ".lock",
    }
    lines = lab.lines()
    assert [line["step"] for line in lines] == [*range(13)]
    judged = [x["step"] for x in lines if "eval/distance_to_optimum" in x]
    assert judged == [0, 5, 10, 12]
    kept = sorted(int(p.name) for p in (folder / "checkpoints").iterdir())
    assert kept == [8, 12]
    environment = json.loads((folder / "environment.json").read_text())
    assert environment["versions"]["jax"] == jax.__version__
    assert environment["processor"] in " ".join(out.split())
    log = (folder / "log.txt").read_text()
    assert "starts" in log and log.rstrip().endswith("finished")
    # The run can be repeated from the config that it wrote.
    again = config.load_run(folder / "config.yaml")
    assert again.folder.name == folder.name


def test_progress_is_plain_text_without_a_terminal(lab):
    _, out, _ = lab.run()
    assert "gradient_allreduce: step 12/12  loss" in out
    assert "steps/s" in out and "\x1b" not in out


def test_a_finished_run_is_skipped_unless_overwritten(lab):
    lab.run()
    first = lab.summary()
    status, out, _ = lab.run()
    assert status == 0 and "finished before" in out and "--overwrite" in out
    assert lab.summary() == first
    (lab.folder() / "log.txt").write_text("")
    status, out, _ = lab.run("--overwrite")
    assert status == 0 and "finished before" not in out
    assert "finished" in (lab.folder() / "log.txt").read_text()
    without_time = [x | {"time/steps_per_s": 0} for x in (first, lab.summary())]
    assert without_time[0] == without_time[1]


@pytest.mark.release
def test_flags_override_the_config(lab):
    status, _, _ = lab.run(
        "--steps",
        "6",
        "--optimizer.learning-rate",
        "0.2",
        "--seed",
        "3",
        "--algorithms",
        "bytegrad",
    )
    assert status == 0
    written = config.load(lab.folder("bytegrad") / "config.yaml")
    assert (written.steps, written.seed) == (6, 3)
    assert written.optimizer.learning_rate == 0.2
    assert lab.folder("bytegrad").name.endswith("-s3")


@pytest.mark.release
def test_a_run_saves_figures_and_results_with_each_algorithms_traffic(lab):
    mean = {"name": "async_model_average", "local_steps": 3, "warmup_steps": 4}
    lab.draws = True
    status, out, _ = lab.run(
        algorithms=["gradient_allreduce", "bytegrad", mean], where="simulate"
    )
    assert status == 0
    folder = lab.root / "runs/small"
    for name in ("loss_vs_steps.png", "loss_vs_bytes.png"):
        assert (folder / name).read_bytes().startswith(b"\x89PNG")
        assert name in out
    results = json.loads((folder / "results.json").read_text())
    assert results["where"] == "simulate" and "simulation of 4" in results["title"]
    assert "simulation of 4 workers" in out and "would send" in " ".join(out.split())
    assert results["failures"] == []
    plain, byte, average = results["results"]
    d, n = 32, 4
    assert plain["wire"]["bytes_per_worker"] == 2 * 4 * d * (n - 1) / n
    assert plain["wire"]["messages_per_worker"] == 1
    # The vector of d elements is split into n parts, one per worker. A part has d / n
    # one-byte elements and 8 bytes for its range. It is sent to the worker that
    # averages it, and back.
    assert byte["wire"]["bytes_per_worker"] == 2 * (d / n + 8) * (n - 1)
    assert average["wire"]["bytes_per_worker"] == 2 * 4 * d * (n - 1) / n / 3
    assert average["wire"]["warmup_bytes_per_worker"] == 2 * 4 * d * (n - 1) / n
    assert average["wire"]["warmup_steps"] == 4
    assert plain["consensus/distance_sq"] == 0 < average["consensus/distance_sq"]
    low, high = (average[f"eval/excess_loss_worker_{x}"] for x in ("min", "max"))
    assert average["eval/excess_loss"] < low < high


@pytest.mark.release
def test_simulation_and_devices_agree(lab):
    algorithms = [
        "gradient_allreduce",
        {"name": "async_model_average", "local_steps": 3, "staleness": 1},
        {"name": "bytegrad", "error_feedback": "both"},
    ]
    for where in ("simulate", "devices"):
        status, _, _ = lab.run(output=where, where=where, algorithms=algorithms)
        assert status == 0
    labels = [a if isinstance(a, str) else a["name"] for a in algorithms]
    for label in labels:
        # bytegrad needs a wider tolerance, because a value that rounds the other way
        # changes by a whole quantization level.
        rtol = 1e-2 if label == "bytegrad" else 1e-5
        one, other = (lab.lines(label, where) for where in ("simulate", "devices"))
        for a, b in zip(one, other, strict=True):
            assert a.keys() == b.keys()
            np.testing.assert_allclose([*a.values()], [*b.values()], rtol, atol=1e-6)
        wires = [lab.summary(label, x)["wire"] for x in ("simulate", "devices")]
        assert wires[0] == wires[1]


@pytest.mark.release
def test_label_sharding_separates_workers_and_iid_does_not(lab):
    apart = {}
    for sharding in ("label", "iid"):
        lab.run(output=sharding, sharding=sharding, algorithms=["decentralized"])
        summary = lab.summary("decentralized", sharding)
        apart[sharding] = summary["consensus/distance_sq"]
    assert apart["label"] > 10 * apart["iid"]


USER_TASK = '''
"""A module of a user's own."""
import jax.numpy as jnp, numpy as np
from bagua_jax.experiments.tasks.data import Data
from bagua_jax.experiments.tasks import Task


def line():
    """Least squares on a line."""

    def init(key):
        return {"slope": jnp.zeros(()), "offset": jnp.zeros(())}

    def loss(params, batch):
        prediction = params["slope"] * batch["x"] + params["offset"]
        return jnp.mean((prediction - batch["y"]) ** 2)

    def data(seed, workers):
        x = np.random.default_rng(seed).normal(size=640).astype(np.float32)
        x, y = x, 3 * x + 1
        train, test = {"x": x[:512], "y": y[:512]}, {"x": x[512:], "y": y[512:]}
        return Data(train, labels=(x[:512] > 0).astype(int), test=test)

    def evaluate(params, test):
        return {"loss": loss(params, test)}

    return Task("a line", init, loss, data, evaluate)


ready = line()
broken_loss = ready._replace(loss=lambda params, batch: batch["nothing"])
broken_data = ready._replace(data=lambda seed, workers: 1 / 0)
silent = ready._replace(evaluate=lambda params, test: {})
not_a_mean = ready._replace(loss=lambda params, batch: batch["x"])
'''


@pytest.fixture
def user_module(lab, monkeypatch):
    (lab.root / "my_package").mkdir()
    (lab.root / "my_package/tasks.py").write_text(USER_TASK)
    monkeypatch.chdir(lab.root)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield "my_package.tasks"
    for name in ("my_package.tasks", "my_package"):
        sys.modules.pop(name, None)


@pytest.mark.release
@pytest.mark.parametrize("attribute", ["line", "ready"])
def test_a_task_can_be_given_by_import_path(lab, user_module, attribute):
    status, out, _ = lab.run(task=f"{user_module}:{attribute}", steps=60)
    assert status == 0
    assert "a line" in out and "test" in out
    assert lab.summary()["eval/loss"] < 1e-2 * lab.lines()[0]["eval/loss"]


@pytest.mark.parametrize(
    ("attribute", "words"),
    [
        ("broken_loss", ["loss failed", "KeyError", "nothing", "tasks.py"]),
        ("broken_data", ["data failed", "ZeroDivisionError", "tasks.py"]),
        ("silent", ["evaluate", "at least one number"]),
        ("not_a_mean", ["scalar", "log.txt"]),
    ],
)
def test_a_broken_task_fails_without_a_traceback(lab, user_module, attribute, words):
    status, _, err = lab.run(task=f"{user_module}:{attribute}")
    assert status == 1
    for word in words:
        assert word in err
    logs = [path.read_text() for path in lab.root.rglob("log.txt")]
    assert any("Traceback" in log for log in logs) == (attribute == "not_a_mean")


@pytest.mark.release
def test_the_run_command_creates_one_cpu_device_per_worker(tmp_path):
    # Without any environment variable, 3 workers run on any number of cores.
    flags = "--where devices --workers 3 --steps 4 --algorithms bytegrad".split()
    done = bagua_jax("run", "quadratic", *flags, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    assert "3 workers on host devices" in done.stdout
    (folder,) = (tmp_path / "runs/quadratic").glob("bytegrad-*")
    environment = json.loads((folder / "environment.json").read_text())
    assert len(environment["devices"]) == 3


# --- the documented results of the demo ---


@pytest.mark.release
def test_the_shipped_demo_reaches_its_stated_results(tmp_path):
    done = bagua_jax("run", "demo", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "MNIST-5k" in done.stdout and "8 workers on host devices" in done.stdout
    assert "MNIST" not in done.stdout.replace("MNIST-5k", "")
    saved = json.loads((tmp_path / "runs/demo/results.json").read_text())
    results = {r["label"]: r for r in saved["results"]}
    assert len(results) == 6
    for label, result in results.items():
        assert result["eval/accuracy"] >= 0.9, label
        assert label in done.stdout
    plain = results["gradient_allreduce"]["wire"]["bytes_per_worker"]
    assert plain == 2 * 4 * 52266 * 7 / 8
    for label in ("bytegrad", "qadam"):
        assert results[label]["wire"]["bytes_per_worker"] <= 0.28 * plain
    assert results["qadam"]["wire"]["warmup_bytes_per_worker"] == plain
    for name in ("loss_vs_steps.png", "loss_vs_bytes.png"):
        assert (tmp_path / "runs/demo" / name).stat().st_size > 20_000


# --- run --check ---


@pytest.mark.release
def test_the_check_flag_lists_what_would_run_and_writes_nothing(lab):
    assert lab.run(algorithms=["bytegrad"])[0] == 0
    before = sorted(lab.root.rglob("*"))
    status, out, err = lab.run("--check", algorithms=["bytegrad", "decentralized"])
    assert (status, err) == (0, "")
    *sizes, done, to_do = out.splitlines()
    assert sizes[0].startswith("bytegrad, decentralized: ") and "parameters" in sizes[0]
    assert done == f"{lab.folder('bytegrad')}: finished"
    assert "/small/decentralized-" in to_do and to_do.endswith("-s0: to run")
    assert sorted(lab.root.rglob("*")) == before


@pytest.mark.parametrize(
    ("flags", "changes", "words"),
    [
        (["--steps", "-1"], {}, "steps: must be"),
        ([], {"task": "mnist6k"}, "'mnist5k'"),
        ([], {"algorithms": [{"name": "bytegrad", "ratio": 1}]}, "'ratio'"),
        ([], {"algorithms": [{"name": "ef21", "compressor": "randk(0.1)"}]}, "ef21"),
        (
            ["--workers", "4096", "--where", "simulate"],
            {"algorithms": [{"name": "decentralized", "topology": "complete"}]},
            "at most 1,048,576 messages",
        ),
        (
            ["--workers", "300", "--where", "simulate"],
            {"algorithms": [{"name": "decentralized", "topology": "star"}]},
            "star of 300 workers has 299",
        ),
    ],
)
def test_the_check_flag_gives_the_same_errors_as_a_run(lab, flags, changes, words):
    status, out, err = lab.run("--check", *flags, **changes)
    assert status == 2 and out == "" and words in err
    assert lab.run(*flags, **changes)[::2] == (status, err)
    assert [path.name for path in lab.root.iterdir()] == ["config.yaml"]


@pytest.mark.parametrize("words", ["demo -n 2 --steps 5", "-n 2 run demo"])
def test_launch_without_the_two_dashes_shows_its_form(words, lab):
    status, _, err = lab.main("launch", *words.split())
    assert status == 2 and "launch -n 2 -- run demo" in err and len(err) < 200


@pytest.mark.release
def test_a_config_may_list_a_custom_algorithm_bare_and_with_arguments(lab):
    name = "bagua_jax.algorithms:bytegrad"
    listed = [name, {"name": name, "error_feedback": "both", "label": "two"}]
    status, out, complaint = lab.run("--check", algorithms=listed)
    assert status == 0, complaint
    assert "two" in out


@pytest.mark.parametrize(
    "source",
    [
        "from flax import nnx\ndef task(): ...",
        "def task():\n    from flax import nnx",
        "from bagua_jax.experiments import tasks\n"
        "def init(key):\n    from flax import nnx\n"
        "task = lambda: tasks.quadratic()._replace(init=init)",
    ],
    ids=["module", "factory", "init"],
)
def test_a_command_that_cannot_import_nnx_names_the_extra(lab, monkeypatch, source):
    import flax

    (lab.root / "nnx.py").write_text("from jax import removed_name")
    monkeypatch.setattr(flax, "__path__", [str(lab.root), *flax.__path__])
    monkeypatch.delitem(vars(flax), "nnx", raising=False)
    monkeypatch.delitem(sys.modules, "flax.nnx", raising=False)
    module = f"with_nnx_{len(source)}"
    (lab.root / f"{module}.py").write_text(source)
    monkeypatch.syspath_prepend(lab.root)
    status, _, complaint = lab.run(task=f"{module}:task")
    complaint = " ".join(complaint.split())
    assert status and "removed_name" in complaint
    assert "pip install --upgrade flax" in complaint
