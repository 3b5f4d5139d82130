"""Run the scripts of jobs with stand-ins for SLURM; tests/cluster has a real one."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from bagua_jax._internal.system import machine
from bagua_jax.experiments import load
from bagua_jax.experiments._cli.sweeps import sbatch
from bagua_jax.experiments._jobs import recovery
from bagua_jax.experiments._reports import sweep as tables
from bagua_jax.experiments._step import devices
from bagua_jax.experiments._train import loop

TASK = """
import contextlib, os, pathlib
from bagua_jax.experiments import tasks

assert pathlib.Path(__file__).with_name("config.yaml").exists()

def task():
    from job_parts import scale
    plain = tasks.load("quadratic")
    return plain._replace(loss=lambda *args: scale.FACTOR * plain.loss(*args))

@contextlib.contextmanager
def tracker(run):
    raise OSError(f"{os.environ['TRACKER_URI']} rejects {os.environ['WANDB_API_KEY']}")
    yield
"""
KILLER = """
from bagua_jax.experiments._train import member

def write(self, *args, plain=member.Member.write):
    if str(self.run.seed) in os.environ.get("FATAL_SEEDS", ""):
        os.kill(os.getpid(), 9)
    plain(self, *args)

if "FATAL_SEEDS" in os.environ:
    member.Member.write = write
"""
SCRIPT = Path("runs/small-sweep/sweep.sbatch")


def install(name: str, text: str) -> None:
    Path("bin", name).write_text(f"#!/bin/bash\n{text}\n")
    Path("bin", name).chmod(0o755)


@pytest.fixture
def command(lab, monkeypatch):
    """Make a project; return a function that runs a line as a new process would."""
    monkeypatch.chdir(lab.root)
    monkeypatch.syspath_prepend(lab.root)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setenv("PATH", f"{lab.root}/bin:{os.environ['PATH']}")
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(lab.root / "cache"))
    monkeypatch.setattr(tables, "_draw_figure", lambda *args: None)
    for folder in "bin", "job_parts":
        Path(folder).mkdir()
    install("sbatch", 'echo "$JAX_PLATFORMS,$HF_TOKEN" > inherited')
    install("squeue", "echo RUNNING None")
    install("scontrol", "touch requeued")
    install("sleep", "")
    Path("job_task.py").write_text(TASK)
    Path("job_parts/__init__.py").touch()
    Path("job_parts/scale.py").write_text("FACTOR = 1")
    lab.config(task="job_task:task", where="simulate")

    def run(line: str) -> tuple[int, str]:
        status, out, err = lab.main(*shlex.split(line))
        for name in "job_task", "job_parts", "job_parts.scale":
            sys.modules.pop(name, None)
        return status, out + err

    return run


def submit(command, flags: str) -> str:
    """Return the line that reports."""
    status, said = command(f"sweep config.yaml --launcher slurm -n 1 {flags}")
    assert status == 0, said
    return printed(said)


def printed(said: str) -> str:
    return re.findall(r"`bagua-jax ([^`]+)`", said)[-1]


def line_of_job() -> str:
    return re.findall(r"experiments (sweep .*) --part", SCRIPT.read_text())[0]


def run_job(**variables: str) -> tuple[int, int]:
    """Run the script until it stays out of the queue; return status and requeues."""
    variables |= {"SLURM_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "0"}
    for count in range(5):
        variables["SLURM_RESTART_COUNT"] = str(count or "")
        with open(SCRIPT.with_name("job.log"), "a") as log:
            done = subprocess.run(
                ["bash", SCRIPT],
                env=os.environ | variables,
                stdout=log,
                stderr=log,
                timeout=600,
            )
        if not Path("requeued").exists():
            return done.returncode, count
        Path("requeued").unlink()
    pytest.fail("the job requeues itself for ever")


def replace_program(text: str) -> None:
    install("program", f'[ "$SLURM_RESTART_COUNT" ] && exit\n{text}')
    SCRIPT.write_text(re.sub(r".* --part .*", "program &", SCRIPT.read_text()))


def metrics(output: str) -> list[bytes]:
    return [x.read_bytes() for x in sorted(Path(output).glob("*/*/metrics.jsonl"))]


# --- edits ---


@pytest.mark.release
def test_jobs_and_the_rest_train_the_code_that_was_submitted(command):
    for part in range(2):
        command(f"sweep config.yaml --grid seed=0,1 --output calm --part {part}/2")
    report = submit(command, "--grid seed=0,1")
    assert command(f"{line_of_job()} --part 0/2")[0] == 0
    Path("job_parts/scale.py").write_text("FACTOR = 0.5")
    Path("job_task.py").write_text("def half_written(")
    _, said = command(report)
    assert "1 finished, 1 unfinished" in said and "--reuse" in said
    assert command(printed(said))[0] == 0
    status, said = command(f"{line_of_job()} --part 0/1")
    assert status == 0 and "changed" not in said
    assert metrics("runs") == metrics("calm") and len(metrics("runs")) == 2
    assert not [*Path("runs").glob("*/replaced")]


def test_reuse_submits_the_rest_with_a_fix(command, monkeypatch):
    Path("job_parts/scale.py").write_text("FACTOR = 1 / 0")
    report = submit(command, "--grid seed=0")
    Path("job_parts/scale.py").write_text("FACTOR = 1")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    assert command(f"{line_of_job()} --part 0/1")[0] == 2
    _, said = command(report)
    assert "1 failed" in said and "ZeroDivisionError" in said
    command(f"{printed(said)} --reuse")
    assert command(f"{line_of_job()} --part 0/1")[0] == 0


def test_a_job_goes_on_with_changed_data_and_notes_it(command, lab, monkeypatch):
    Path("graph.csv").write_text("0.5,0.5\n0.5,0.5\n")
    lab.config(
        workers=2, algorithms=[{"name": "decentralized", "topology": "graph.csv"}]
    )
    submit(command, "--grid seed=0")
    Path("graph.csv").write_text("0.75,0.25\n0.25,0.75\n")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    assert command(f"{line_of_job()} --part 0/1")[0] == 0
    (log,) = Path("runs").glob("*/*/log.txt")
    assert "graph.csv changed after this job was submitted" in log.read_text()


@pytest.mark.release
def test_a_requeued_run_without_a_copy_asks_before_it_mixes_two_versions(
    command, monkeypatch
):
    def interrupt(phase, label, step=0):
        if step > 4:
            raise KeyboardInterrupt

    monkeypatch.setenv("SLURM_JOB_ID", "7")
    with monkeypatch.context() as patch:
        patch.setattr(loop, "beat", interrupt)
        command("run config.yaml")
    Path("job_parts/scale.py").write_text("FACTOR = 0.5")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    status, said = command("run config.yaml")
    assert status == 1 and "scale.py changed since the job began" in said
    status, said = command("run config.yaml --reuse")
    assert status == 0 and "continues after step 4" in said
    assert "has seen two versions" in Path("runs/small/report.html").read_text()


# --- ends ---


@pytest.mark.release
@pytest.mark.parametrize(
    ("fatal", "counts"),
    [
        ("0", "1 finished, 0 unfinished, 1 failed"),
        pytest.param("01", "0 unfinished, 2 failed", marks=pytest.mark.release),
    ],
)
def test_a_run_that_is_killed_twice_fails_alone(command, fatal, counts):
    """Both runs share a program at first."""
    Path("job_task.py").write_text(TASK + KILLER)
    report = submit(command, "--grid seed=0,1")
    assert run_job(FATAL_SEEDS=fatal)[0] == 1
    _, said = command(report)
    assert counts in said and "seed 0: failed: the process was killed twice" in said


SAVES = 'touch "$BAGUA_JAX_PROGRESS"; '
HANGS = "trap '' USR1; kill $PPID; until [ -e requeued ]; do /bin/sleep 0.1; done; "
BUSY = 'echo >> "$0.calls"; [ $(wc -l < "$0.calls") -gt 9 ] && '
AT_LIMIT = {"squeue": "echo COMPLETING TimeLimit"}
ENDINGS = {  # the program, SLURM's commands, status and requeues, words of the report
    "busy": (
        SAVES + "exit 138",
        {"scontrol": BUSY + "touch requeued"},
        (0, 1),
        "0 failed",
    ),
    "no answer": (SAVES + "exit 138", {"squeue": "false"}, (0, 1), "0 failed"),
    "cancelled": (
        SAVES + "exit 143",
        {"squeue": BUSY + "echo COMPLETING None"},
        (143, 0),
        "0 failed",
    ),
    "hung": (SAVES + HANGS + "exit 137", AT_LIMIT, (0, 1), "0 failed"),
    "too slow": (
        "trap '' USR1; kill $PPID; exit 143",
        AT_LIMIT,
        (143, 0),
        "failed: job 7_0 has no new checkpoint",
    ),
    "no requeue": (
        SAVES + "exit 138",
        {"scontrol": "echo disabled; false"},
        (138, 0),
        "cannot requeue itself",
    ),
    "no Python": ("exit 127", {}, (127, 0), "failed: job 7_0 gives up with status 127"),
    "no start": ("exit 2", {}, (2, 0), "failed: job 7_0 has status 2"),
}


@pytest.mark.parametrize("name", ENDINGS)
def test_each_end_of_a_job_is_told(command, name):
    program, commands, ending, words = ENDINGS[name]
    report = submit(command, "--grid seed=0")
    replace_program(program)
    for pair in commands.items():
        install(*pair)
    assert run_job() == ending
    assert words in command(report)[1]


def test_the_run_in_which_a_job_has_failed_is_tried_last(command):
    report = submit(command, "--grid batch_size=4,8")
    replace_program(
        'read _ run _ < "$BAGUA_JAX_JOURNAL"; '
        'echo trains 0 $run >> "$BAGUA_JAX_JOURNAL"; exit 1'
    )
    run_job()
    _, said = command(report)
    (name,) = re.findall("(.*): failed: ", said)
    command(printed(said))
    assert command(f"{line_of_job()} --part 0/1")[0] == 0
    last = max(load("runs"), key=lambda x: (x.folder / "summary.json").stat().st_mtime)
    assert f"batch {last.settings['batch_size']}," in name


# --- the submission ---


@pytest.mark.parametrize(
    ("flags", "status", "words"),
    [
        ("--task digitz", 2, "did you mean 'digits'"),
        ("--task job_task:tusk", 2, "did you mean 'task'"),
        ("--task job_tusk:task", 2, "cannot be imported"),
        ("--task 'job_task:task(size=3)'", 2, "unknown parameter"),
        ("--task for_nodes:task", 0, "unless their nodes differ"),
        ("--track wandbb", 2, "did you mean 'wandb'"),
        ("--where processes --sbatch nodes=2 ntasks-per-node=8", 2, "16 tasks cannot"),
        ("--where processes --sbatch ntasks=3", 2, "3 tasks cannot"),
        ("--where processes --sbatch ntasks=2 gpus-per-task=1", 0, "gpus-per-node"),
        ("--sbatch gres=gpu:1", 0, "inherit JAX_PLATFORMS=cpu"),
    ],
)
def test_mistakes_are_named_before_the_wait(command, flags, status, words):
    Path("for_nodes.py").write_text("import a_library_of_the_nodes")
    ended, said = command(f"sweep config.yaml --launcher slurm --grid seed=0 {flags}")
    assert ended == status and words in said
    assert SCRIPT.exists() == (status == 0)


def test_an_array_is_no_larger_than_the_cluster_allows(command, monkeypatch):
    monkeypatch.setattr(sbatch, "_USUAL_ARRAY_SIZE", 1)
    install("scontrol", "echo MaxArraySize = 2")
    line = "sweep config.yaml --launcher slurm --where processes --grid seed=0..2"
    assert "holds 2 of the 3 jobs" in command(line)[1]
    assert "--array=0-1%2\n" in SCRIPT.read_text()


def test_a_job_chooses_and_names_its_own_devices(command, monkeypatch):
    monkeypatch.delenv("JAX_PLATFORMS")
    monkeypatch.setattr(machine, "_set_for_this_host", {})
    monkeypatch.setattr(machine, "_ACCELERATOR_GLOBS", ())
    monkeypatch.setattr(machine, "find_spec", lambda name: True)  # libtpu
    submit(command, "--grid seed=0 --sbatch gpus=1")
    assert Path("inherited").read_text() == ",\n"
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_JOB_GPUS", "0")
    _, said = command(f"{line_of_job()} --part 0/1")
    assert machine.processor() in said and "computes on CPUs" in said


def test_an_island_in_a_job_names_its_device(command, lab, monkeypatch):
    lab.config(workers=1, algorithms=[{"name": "diloco", "local_steps": 4}])
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "1")
    status, said = command("async config.yaml --exchange islands --store s --worker 0")
    assert status == 0 and "worker 0 uses cpu" in said and "computes on CPUs" in said


def test_an_elastic_worker_says_that_it_leaves_its_gpus_unused(monkeypatch, capsys):
    monkeypatch.setenv("SLURM_JOB_GPUS", "0")
    monkeypatch.setattr(recovery, "current", lambda: SimpleNamespace(line=object()))
    devices.prepare(SimpleNamespace(where="processes"))
    assert "computes on CPUs" in capsys.readouterr().err


@pytest.mark.release
def test_no_secret_is_printed_or_stored(command, monkeypatch):
    for name in "BAGUA_JAX_SECRET", "SLURM_JWT", "WANDB_API_KEY", "NCCL_UNKNOWN":
        monkeypatch.setenv(name, f"planted-{name}")
    for name in "TRACKER_URI", "https_proxy":
        monkeypatch.setenv(name, "https://ada:planted%40@host.invalid/?token=planted2")
    _, said = command(
        "sweep config.yaml --grid seed=0 --track job_task:tracker --launcher slurm "
        "--sbatch export=ALL,HF_TOKEN=planted3"
    )
    assert Path("inherited").read_text() == "cpu,planted3\n"
    assert run_job() == (0, 0)
    said += command(printed(said))[1] + command("doctor")[1]
    files = [x for x in Path("runs").rglob("*") if x.is_file()]
    assert {"report.html", "log.txt", "job.log"} <= {x.name for x in files}
    said += "".join(x.read_text("latin-1") for x in files)
    assert "SLURM_JWT is set" in said and "https://ada:***@host.invalid" in said
    assert not [line for line in said.splitlines() if "planted" in line]
