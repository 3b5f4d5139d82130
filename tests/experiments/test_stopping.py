"""Test that SIGTERM and SIGUSR1 lose no step, wherever a run trains."""

import faulthandler
import os
import re
import signal
import subprocess
import sys

import pytest
from two_processes import run_two

from bagua_jax._internal.system import stopping
from bagua_jax.experiments import cli
from bagua_jax.experiments._step import stepping
from bagua_jax.experiments._step.federated import epochs
from bagua_jax.experiments._store import checkpoint, integrity
from bagua_jax.experiments._train import loop

RARE = {"where": "simulate", "checkpoint_every": 1000}


@pytest.fixture
def strike(monkeypatch):
    """Return a function that arranges one signal, at the beginning of a step."""
    monkeypatch.setattr(stepping, "_CALL_S", 0)  # as if each step took long

    def arrange(step: int, number: int = signal.SIGTERM, module=loop):
        left = [number, number]  # schedulers and supervisors repeat it

        def beat(phase, label="", at=0):
            while left and (phase, at) == ("step", step):
                assert callable(signal.getsignal(number))  # or it would end pytest
                signal.raise_signal(left.pop())

        monkeypatch.setattr(module, "beat", beat)

    return arrange


def saved(folder) -> int:
    return checkpoint.complete_steps(folder / "checkpoints")[0]


def test_each_signal_saves_its_step_and_the_run_ends_bit_for_bit(lab, strike):
    assert lab.run(output="whole", **RARE)[0] == 0
    for step, number in (3, signal.SIGTERM), (5, signal.SIGUSR1), (12, signal.SIGTERM):
        strike(step, number)
        status, _, err = lab.run(**RARE)
        assert status == 128 + number and f"stopped by {number.name}" in err
        assert saved(lab.folder()) == lab.lines()[-1]["step"] == step
        assert signal.getsignal(number) is signal.SIG_DFL
    assert lab.run(**RARE)[0] == 0
    assert lab.metrics() == lab.metrics(output="whole")
    assert lab.state() == lab.state(output="whole")


@pytest.mark.release
def test_a_slow_round_is_abandoned_and_all_before_it_are_saved(
    lab, strike, monkeypatch
):
    fields = RARE | {"rounds": 8, "local_epochs": 1, "algorithms": ["scaffold"]}
    fields |= {"participation": 2, "optimizer": {"learning_rate": 0.01}}
    assert lab.run(output="whole", **fields)[0] == 0
    monkeypatch.setattr(stopping, "_PATIENCE_S", -1)
    for number in 4, 6:  # with reports that are not written yet, and without
        strike(number, module=epochs)
        assert lab.run(**fields)[0] == 143
        assert saved(lab.folder("scaffold")) == number - 1
    assert lab.run(**fields)[0] == 0
    assert lab.metrics("scaffold") == lab.metrics("scaffold", "whole")
    assert lab.state("scaffold") == lab.state("scaffold", "whole")


def test_runs_of_a_sweep_keep_their_program_although_one_has_diverged(lab, strike):
    def sweep(output):
        config = lab.config(output=str(lab.root / output), **RARE)
        grid = "optimizer.learning_rate=0.1,0.03,1e30"
        status, out, _ = lab.main("sweep", config, "--grid", grid, "--part", "0/1")
        paths = sorted(lab.root.glob(f"{output}/*/*/metrics.jsonl"))
        assert "programs" not in lab.sweep_logs() and len(paths) == 3
        return status, [path.read_bytes() for path in paths]

    strike(7)
    assert sweep("cut")[0] == 143
    assert len([*lab.root.glob("cut/*/*/checkpoints/7")]) == 2
    assert sweep("cut") == (0, sweep("whole")[1])


@pytest.mark.release_except("sweep --grid seed=0 --part 0/1")
@pytest.mark.parametrize("words", ["run", "sweep --grid seed=0 --part 0/1"])
def test_a_requeued_job_overwrites_once(lab, strike, monkeypatch, words):
    name, *flags = words.split()
    argv = name, lab.config(output=str(lab.root), **RARE), *flags, "--overwrite"
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("BAGUA_JAX_PROGRESS", str(lab.root / "progress"))
    for _ in range(2):  # as in an interactive job, where each command means it
        strike(3)
        assert lab.main(*argv)[0] == 143
    assert (lab.root / "progress").exists()
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    status, out, _ = lab.main(*argv)
    assert status == 0 and "continues after step 3" in out
    assert len([*lab.root.glob("*/replaced/*")]) == 1
    monkeypatch.setenv("SLURM_JOB_ID", "8")
    assert lab.main(*argv)[0] == 0
    assert len([*lab.root.glob("*/replaced/*-s0-*")]) == 2


@pytest.mark.release
def test_a_signal_ends_a_script_at_its_next_training(lab, strike, monkeypatch):
    monkeypatch.setattr(stopping, "in_force", None)  # also after this test
    config = lab.config(output=str(lab.root / "runs"), **RARE)
    assert cli.main(["run", config]) == 0
    strike(3)
    assert cli.main(["run", config, "--seed", "1"]) == 143
    folders = sorted(lab.root.glob("runs/**/config.yaml"))
    for words in (
        ["run", config, "--seed", "2"],
        ["run", config, "--overwrite"],
        ["sweep", config, "--grid", "seed=0,1", "--experiment", "small", "--overwrite"],
        ["sweep", config, "--grid", "seed=3,4", "--experiment", "small"],
        ["launch", "-n", "2", "--", "run", config],
    ):
        with pytest.raises(SystemExit, match="143"):
            cli.main(words)
    assert sorted(lab.root.glob("runs/**/config.yaml")) == folders
    assert cli.main(["run", config]) == 0  # it has finished
    assert cli.main(["compare", str(lab.root / "runs")]) == 0


FORKS = """
import multiprocessing, signal, time
from bagua_jax._internal.system import stopping

multiprocessing.set_start_method("fork")
with stopping.delayed():
    for pause in 0, 0, 0, 0.2:  # also before the child has run at all
        child = multiprocessing.Process(target=time.sleep, args=[20])
        child.start()
        time.sleep(pause)
        child.terminate()
        child.join()
        print(child.exitcode)
    signal.raise_signal(signal.SIGTERM)
"""


def test_a_forked_child_ends_on_sigterm_and_its_parent_still_notes_it():
    done = subprocess.run([sys.executable, "-c", FORKS], capture_output=True, text=True)
    assert (done.stdout.split(), done.returncode) == (["-15"] * 4, 143), done.stderr


def test_a_signal_of_faulthandler_is_left_alone(tmp_path):
    with open(tmp_path / "stack", "w") as file:
        faulthandler.register(signal.SIGUSR1, file, all_threads=False)
        with stopping.delayed():
            signal.raise_signal(signal.SIGUSR1)
        faulthandler.unregister(signal.SIGUSR1)
    assert "test_stopping.py" in (tmp_path / "stack").read_text()


# --- several processes ---

# A task with a callback. Once, the last process sends a signal before its step 7.
TASK = """
import os, pathlib, sys, time
import jax
from bagua_jax._internal.system import stopping
from bagua_jax.experiments import tasks
from bagua_jax.experiments._jobs import supervise

def listen(step):
    order = pathlib.Path("strike")
    is_last = jax.process_index() == 1 or "--worker 1" in " ".join(sys.argv)
    if step == 7 and is_last and order.exists():
        whom, number = order.read_text().split()
        order.unlink()
        os.kill(os.getppid() if whom == "launcher" else os.getpid(), int(number))
        while not stopping.of_this_thread().pending:
            time.sleep(0.01)

def task():
    supervise._heartbeat_listeners.append(listen)
    plain = tasks.load("quadratic")
    def loss(params, batch):
        jax.debug.callback(lambda: None)
        return plain.loss(params, batch)
    return plain._replace(loss=loss)
"""
PATIENT = "--stuck-after 600"
ELASTIC = f"launch --elastic 1:2 --silent-after 600 --leave-within 60 {PATIENT}"
RUN = "-- run config.yaml --no-figures"


def command(lab, words: str, strike: str = "", status: int = 0, **fields) -> str:
    """Run a command in its own process, and return its output."""
    (lab.root / "struck.py").write_text(TASK)
    lab.config(task="struck:task", workers=2, checkpoint_every=1000, **fields)
    if strike:
        whom, name = strike.split()
        (lab.root / "strike").write_text(f"{whom} {signal.Signals[name]:d}")
    done = subprocess.run(
        [sys.executable, "-m", "bagua_jax.experiments", *words.split()],
        cwd=lab.root,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=900,
    )
    assert done.returncode == status, done.stdout
    return done.stdout


@pytest.mark.release
@pytest.mark.parametrize(
    "launch", [f"launch -n 2 {PATIENT}", ELASTIC], ids=["fixed", "elastic"]
)
def test_a_launcher_passes_the_signal_on_and_waits(lab, launch):
    said = command(lab, f"{launch} --restarts 3 {RUN}", "launcher SIGUSR1", 138)
    step = saved(lab.folder())
    assert 7 <= step <= 10 and step == lab.lines()[-1]["step"]
    assert f"stopped after step {step}" in said and "lost" not in said


@pytest.mark.release
@pytest.mark.parametrize("name", ["SIGTERM", "SIGKILL"])
def test_an_elastic_run_with_a_callback_outlives_one_process(lab, name):
    said = command(lab, f"{ELASTIC} {RUN}", f"itself {name}")
    assert f"was killed by {name}" in said and lab.summary()["steps"] == 12
    if name == "SIGTERM":
        step = re.search(r"stopped after step (\d+)", said)[1]
        assert f"continues after step {step}" in said


def records(lab, worker: int, kind: str) -> list[int]:
    (path,) = lab.root.glob(f"runs/*/*/steps-{worker}.jsonl")
    return [line[kind] for line in integrity.peek(path) if kind in line]


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "status", "kept"), [("TERM", 143, 7), ("KILL", -9, 6)]
)
def test_an_interrupted_island_takes_the_steps_of_its_config(lab, name, status, kept):
    words = "async config.yaml --exchange islands --quorum 1 --store store --worker 1"
    diloco = [{"name": "diloco", "local_steps": 3}]
    command(lab, words, f"itself SIG{name}", status, algorithms=diloco)
    command(lab, words, algorithms=diloco)
    assert records(lab, 1, "starts") == [0, kept]
    moves = lab.root.glob("store/0/move.*")
    assert max(int(move.name.split(".")[5]) for move in moves) == 12


@pytest.mark.release
@pytest.mark.parametrize(
    ("exchange", "whom", "status"),
    [("pairs", "launcher", 143), ("rounds", "itself", 1)],
)
def test_asynchronous_workers_save_their_last_step(lab, exchange, whom, status):
    words = f"async config.yaml --exchange {exchange} --pace 0.01 0.5 --restarts 0"
    mean = [{"name": "async_model_average", "local_steps": 1}]
    strike = f"{whom} SIGTERM"
    command(lab, f"{words} {PATIENT}", strike, status, algorithms=mean, steps=10**6)
    assert records(lab, 1, "saves") == [7]
    assert records(lab, 0, "saves")[-1] >= max(records(lab, 0, "step"), default=1)
    assert records(lab, 0, "stops") == records(lab, 1, "stops") == []


OWN_HANDLER = """
import itertools, signal, sys, time
from jax.experimental import multihost_utils
from bagua_jax import processes

address, index = sys.argv[1], int(sys.argv[2])
signal.signal(signal.SIGTERM, lambda *_: print("handled"))
processes.initialize(coordinator_address=address, num_processes=2, process_id=index)
if index:
    signal.raise_signal(signal.SIGTERM)
for step in itertools.count():
    if multihost_utils.reached_preemption_sync_point(step):  # as orbax asks
        break
    time.sleep(0.01)
print(step)
"""


@pytest.mark.release
def test_a_programs_handler_and_the_check_for_preemption_both_work():
    first, second = run_two(["-c", OWN_HANDLER], devices=1)
    assert second.split() == ["handled", first.strip()]
