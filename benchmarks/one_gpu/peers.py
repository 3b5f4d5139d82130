"""Train a study with each peer in a process of its own, and time it."""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.one_gpu.study import (
    LEARNING_RATE,
    LOCAL_STEPS,
    STEPS,
    STUDIES,
    TEST_ROWS,
    WORKERS,
)

HOME = Path(__file__).parents[2]
OURS = "bagua-jax run"
Peer = Callable[[str, Path], float]
"""Trains the named study on the tokens in a folder; returns the seconds of a step."""


class Times(NamedTuple):
    """Seconds."""

    step: float  # of all replicas
    whole: float  # of the process: imports, compilation, steps and evaluations


def measure(peer: Peer, name: str) -> Times:
    """Time a peer on new files of tokens, without a cache of compiled programs."""
    study = STUDIES[name]
    random = np.random.default_rng(0)
    rows = {"train.bin": STEPS * WORKERS * study.rows, "test.bin": TEST_ROWS}
    with tempfile.TemporaryDirectory() as folder:
        for file, count in rows.items():
            shape = count, study.window + 1
            tokens = random.integers(0, study.vocabulary, shape, np.uint16)
            tokens.tofile(Path(folder, file))
        begun = time.perf_counter()
        step = peer(name, Path(folder))
        return Times(step, time.perf_counter() - begun)


def ours(name: str, folder: Path) -> float:
    """Run a config that sets nothing but the study."""
    study = STUDIES[name]
    config = {
        "experiment": name,
        "task": (
            f"language(token_files=train.bin, test_files=test.bin, "
            f"vocabulary={study.vocabulary}, window={study.window}, "
            f"width={study.width}, heads={study.heads}, layers={study.layers})"
        ),
        "workers": WORKERS,
        "where": "simulate",
        "steps": STEPS,
        "batch_size": study.rows,
        "compute": study.compute,
        "optimizer": {"name": "adamw", "learning_rate": LEARNING_RATE},
        "algorithms": [{"name": "diloco", "local_steps": LOCAL_STEPS}],
    }
    (folder / "study.yaml").write_text(json.dumps(config))
    _run([sys.executable, "-m", "bagua_jax.experiments", "run", "study.yaml"], folder)
    (summary,) = folder.glob("runs/**/summary.json")
    return 1 / json.loads(summary.read_text())["time/steps_per_s"]


def by_hand(name: str, folder: Path) -> float:
    """Run the loop in plain JAX."""
    module = "benchmarks.one_gpu.by_hand"
    return float(_run([sys.executable, "-m", module, name, folder], folder))


def exogym(checkout: Path, python: str) -> Peer:
    """Return EXO Gym, run by a Python that has its dependencies."""
    paths = checkout.resolve(), checkout.resolve() / "example/nanogpt"

    def train(name, folder):
        module = "benchmarks.one_gpu.with_exogym"
        # With all threads in each of its processes, it is several times slower.
        threads = f"OMP_NUM_THREADS={max((os.cpu_count() or 1) // WORKERS, 1)}"
        command = ["env", threads, python, "-m", module, name, folder]
        return float(_run(command, folder, *paths))

    return train


IN_JAX = {OURS: ours, "by hand": by_hand}


def _run(command: list, folder: Path, *paths: Path) -> str:
    """Return the last line that a command prints."""
    path = [HOME, *paths, *filter(None, [os.environ.get("PYTHONPATH")])]
    variables = {
        "PYTHONPATH": os.pathsep.join(map(str, path)),
        "JAX_COMPILATION_CACHE_DIR": str(folder / "compiled"),
    }
    ran = subprocess.run(
        command, cwd=folder, env=os.environ | variables, capture_output=True, text=True
    )
    if ran.returncode:
        raise RuntimeError(f"exit status {ran.returncode}: {ran.stderr[-300:]}")
    return ran.stdout.splitlines()[-1]
