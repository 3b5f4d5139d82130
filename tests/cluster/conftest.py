"""A real SLURM with two nodes, and a folder from which a user submits jobs to it."""

import json
import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest

SLURM = Path(__file__).with_name("slurm.sh")
JOB = (Path(__file__).parents[2] / "docs/recipes/job.sh").read_text("utf-8")
PROGRAM = f'exec {shlex.quote(sys.executable)} -m bagua_jax.experiments "$@"'
TIMEOUT = 600

# Steps are slow while the file `slow` exists, so that no run ends before its test acts.
TASK = """
import os, time
import jax
import scale
from bagua_jax.experiments import tasks
from bagua_jax.experiments._reports import report

report._draw_figures = lambda *args: []

def pause(batch_size):
    time.sleep(1.0 * os.path.exists("slow"))
    if os.path.exists(f"kill-{batch_size}"):  # as if memory ran out
        os.kill(os.getpid(), 9)
    if os.path.exists("hang"):
        os.rename("hang", "hangs")
        time.sleep(3600)

def task():
    plain = tasks.load("quadratic")
    def loss(params, batch):
        jax.debug.callback(pause, len(jax.tree.leaves(batch)[0]))
        return scale.FACTOR * plain.loss(params, batch)
    return plain._replace(loss=loss)
"""
CONFIG = """
experiment: mine
task: paced:task
workers: 2
steps: 400
batch_size: 8
eval_every: 200
checkpoint_every: 1000
optimizer: {name: sgd, learning_rate: 0.01, momentum: 0.9}
algorithms: [{name: bytegrad, error_feedback: both}]
"""


class Login:
    """A user's folder on the login node, with a config and the manual's job.sh."""

    def __init__(self, cluster: Path, home: Path):
        self.cluster = cluster
        self.home = home
        programs = home / ".venv/bin"
        programs.mkdir(parents=True)
        (programs / "activate").write_text(f"PATH={shlex.quote(str(programs))}:$PATH")
        (home / "paced.py").write_text(TASK)
        (home / "scale.py").write_text("FACTOR = 1")
        (home / "my_experiment.yaml").write_text(CONFIG)
        (home / "job.sh").write_text(JOB)
        self.install(PROGRAM)

    def install(self, text: str) -> None:
        """Make a shell script the command bagua-jax."""
        path = self.home / ".venv/bin/bagua-jax"
        path.write_text(f"#!/bin/bash\n{text}\n")
        path.chmod(0o755)

    def sh(self, line: str, status: int = 0) -> str:
        """Run a line of the shell, and return its output."""
        foreign = ("SLURM_", "SBATCH_", "SRUN_", "SQUEUE_", "NPROC")
        env = {k: v for k, v in os.environ.items() if not k.startswith(foreign)}
        done = subprocess.run(
            [SLURM, "run", self.cluster, "bash", "-c", f". .venv/bin/activate; {line}"],
            cwd=self.home,
            env=env | {"BAGUA_JAX_CACHE": str(self.cluster / "cache")},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout.strip()

    def submit(self, flags: str = "") -> str:
        return self.sh(f"sbatch --parsable {flags} job.sh")

    def until(self, condition) -> None:
        """Wait for a condition, while there are jobs that can bring it about."""
        end = time.monotonic() + TIMEOUT
        while not condition():
            assert time.monotonic() < end, self.sh("squeue") + self.log()
            assert self.sh("squeue -h") or condition(), self.log()
            time.sleep(0.5)

    def ending(self, job: str) -> str:
        """Wait for a job; return its state, its number of requeues, and its status."""
        self.until(lambda: not self.sh(f"squeue -h -j {job}"))
        shown = self.sh(f"scontrol show job {job}")
        return " ".join(re.findall(r"\s(?:JobState|Restarts|ExitCode)=(\w+)", shown))

    def log(self) -> str:
        paths = [*self.home.glob("slurm-*.out"), *self.home.glob("*/*/job-*.log")]
        return "".join(path.read_text() for path in paths)

    def wait_for_steps(self, continuations: int) -> None:
        """Wait until runs have continued so often, and have then taken new steps."""
        self.until(lambda: self.log().count("continues after") >= continuations)
        before = self.steps()
        self.until(lambda: self.steps() >= before + 2)

    def steps(self) -> int:
        """Return the last step in the records of any run."""
        paths = self.home.glob("runs/*/*/metrics.jsonl")
        lines = [x for path in paths for x in path.read_text().split("\n")[:-1]]
        return max((json.loads(line)["step"] for line in lines), default=0)

    def lose(self, node: str) -> None:
        """Kill all processes of a node, and start it again."""
        self.sh(shlex.join([str(SLURM), "reboot", str(self.cluster), node]))


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("slurm")
    subprocess.run([SLURM, "start", folder], check=True)
    yield folder
    subprocess.run([SLURM, "stop", folder], check=True)


@pytest.fixture
def login(cluster, tmp_path):
    own = Login(cluster, tmp_path)
    yield own
    print(own.log())
    own.sh("scancel --quiet --user=root || true")
    own.until(lambda: not own.sh("squeue -h"))
