"""Record finished and killed runs of a version, for ``test_stored_runs.py``.

``record`` creates the run folders through the command line of the imported version.
"""

import inspect
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

import yaml

ARCHIVE = "runs.tar.xz"
CONFIG = {
    "experiment": "stored",
    "task": "quadratic",
    "workers": 2,
    "sharding": "label",
    "steps": 400,
    "batch_size": 8,
    "eval_every": 100,
    "checkpoint_every": 20,
    "keep_checkpoints": 1,
    "output": "runs",
    "optimizer": {"name": "sgd", "learning_rate": 0.02, "momentum": 0.5},
    "algorithms": [
        {"name": "slowmo", "local_steps": 2, "learning_rate": 0.02}
        | {"outer_momentum": 0.3},
        {"name": "bytegrad", "error_feedback": "both"},
        {"name": "async_model_average", "local_steps": 1, "label": "mean"},
    ],
}
"""The config of all runs. The ``bytegrad`` run is killed before it finishes."""

SHORT = ("--steps", "24", "--eval-every", "8", "--checkpoint-every", "4")
"""Flags of asynchronous runs."""
PACE = ("--pace", "0.05", "0.05")
PAIRS = ("--exchange", "pairs")

DEFAULTS = "defaults.tar.xz"
CHANGED_DEFAULTS = {
    "diloco": ("plan", {"local_steps": 2, "compressor": "topk(0.005)"}),
    "distributed_lion": ("ties", {"learning_rate": 0.01}),
    "signum": ("ties", {"learning_rate": 0.01}),
    "sparse_loco": ("sparse_vectors", {"local_steps": 2}),
    "streaming_diloco": (
        "plan",
        {"local_steps": 2, "fragments": 2, "compressor": "topk(0.005)"},
    ),
}
"""Algorithms with a new argument whose default is not what earlier versions did.

Each has that argument, and options with which it matters.
"""

# A task with a matrix and a vector, for every version.
_TASK = """\
import jax.numpy as jnp, numpy as np
from bagua_jax.experiments.tasks import Task
try:
    from bagua_jax.experiments.tasks import Data
except ImportError:
    from bagua_jax.experiments.data import Data

def task():
    def init(key):
        return {"w": jnp.zeros((6, 10)), "b": jnp.zeros(10)}

    def loss(params, batch):
        return jnp.mean((batch["x"] @ params["w"] + params["b"] - batch["y"]) ** 2)

    def data(seed, workers):
        x = np.random.default_rng(seed).normal(size=(96, 16)).astype(np.float32)
        part = lambda x: {"x": x[:, :6], "y": x[:, 6:] + x[:, :1] + 1}
        return Data(part(x[:64]), labels=np.arange(64) % 2, test=part(x[64:]))

    def evaluate(params, test):
        return {"loss": loss(params, test)}

    return Task("a plane", init, loss, data, evaluate)
"""


def record(folder: Path) -> None:
    """Store run folders of this version, and the expected results of killed runs.

    Args:
        folder: where to write the archive of this version (under 100 kB).
    """
    with tempfile.TemporaryDirectory() as place:
        top = Path(place)
        (top / "config.yaml").write_text(yaml.safe_dump(CONFIG, sort_keys=False))
        whole = ("run", "config.yaml", "--algorithms")
        _run(top, *whole, "bytegrad", "--output", "whole")
        _run(top, *whole, "slowmo")
        _run(top, *whole, "bytegrad", until="runs/stored/bytegrad-*/checkpoints/6?")
        _run(
            top,
            "launch",
            "-n",
            "2",
            "--",
            *whole,
            "bytegrad",
            "--experiment",
            "launched",
            until="runs/launched/bytegrad-*/checkpoints/6?",
        )
        mean = ("async", "config.yaml", "--algorithms", "mean", *SHORT, *PACE)
        _run(top, *mean)
        _run(top, *mean, *PAIRS, until="runs/stored/async-pairs-s0/saved-?.npz")
        ends = {}
        for path in top.glob("whole/*/*/summary.json"):
            summary = json.loads(path.read_text("utf-8"))
            ends[summary["label"]] = summary["eval/distance_to_optimum"]
        (top / "runs" / "ends.json").write_text(json.dumps(ends))
        with tarfile.open(folder / ARCHIVE, "w:xz") as archive:
            archive.add(top / "config.yaml", "config.yaml")
            archive.add(top / "runs", "runs", filter=_without_figures)


def record_defaults(folder: Path) -> None:
    """Store a finished run of each algorithm of this version in ``CHANGED_DEFAULTS``.

    Only the checkpoint in the middle is kept: without its summary, the folder is that
    of an interrupted run.

    Args:
        folder: where to write the archive, if there is such an algorithm.
    """
    from bagua_jax.algorithms import REGISTRY

    algorithms = [
        {"name": name, **options}
        for name, (argument, options) in CHANGED_DEFAULTS.items()
        if name in REGISTRY
        and argument not in inspect.signature(REGISTRY[name].factory).parameters
    ]
    if not algorithms:
        return
    config = {"experiment": "defaults", "task": "plane:task", "workers": 2}
    config |= {"steps": 12, "batch_size": 8, "eval_every": 6, "checkpoint_every": 6}
    config |= {"optimizer": {"name": "sgd", "learning_rate": 0.05}}
    with tempfile.TemporaryDirectory() as place:
        top = Path(place)
        text = yaml.safe_dump(config | {"algorithms": algorithms}, sort_keys=False)
        (top / "config.yaml").write_text(text)
        (top / "plane.py").write_text(_TASK)
        _run(top, "run", "config.yaml")
        for last in top.glob("runs/*/*/checkpoints/12"):
            shutil.rmtree(last)
        with tarfile.open(folder / DEFAULTS, "w:xz") as archive:
            archive.add(top / "plane.py", "plane.py")
            archive.add(top / "config.yaml", "config.yaml")
            archive.add(top / "runs", "runs", filter=_without_figures)


def _run(top: Path, *words: str, until: str = "") -> None:
    """Run a command. Kill it and its workers once files match the pattern ``until``."""
    command = [sys.executable, "-m", "bagua_jax.experiments", *words]
    with open(top / "log.txt", "a") as log:
        process = subprocess.Popen(
            command, cwd=top, stdout=log, stderr=log, start_new_session=True
        )
        while process.poll() is None:
            if until and len([*top.glob(until)]) >= 1 + ("saved" in until):
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
            time.sleep(0.005)
    expected = -signal.SIGKILL if until else 0
    if process.returncode != expected:
        raise RuntimeError(f"{words}: {(top / 'log.txt').read_text()[-2000:]}")


def _without_figures(info: tarfile.TarInfo) -> tarfile.TarInfo | None:
    left_out = (".png", ".svg", ".html", "processes", "compiled")
    return None if info.name.endswith(left_out) else info


def unpack(version: Path, into: Path, name: str = ARCHIVE) -> Path:
    """Unpack the run folders of a version; return their folder."""
    with tarfile.open(version / name) as archive:
        archive.extraction_filter = tarfile.data_filter
        archive.extractall(into)
    return into / "runs"


def numbers(run) -> dict[tuple[int, str], float]:
    """Return the results of a finished run, by step and name."""
    return {
        (record["step"], key): value
        for record in run.metrics
        for key, value in record.items()
        if key.startswith(("train/", "eval/", "consensus/"))
    }
