"""Record runs of the task ``language``, for ``test_language_runs.py``.

The runs are finished, and keep the checkpoint of ``STOP``.
"""

import contextlib
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

import yaml

ARCHIVE = "language.tar.xz"
STOP = 4

_COMMON = {
    "task": "language(window=8, width=8, heads=2, layers=2)",
    "where": "simulate",
    "workers": 2,
    "steps": 6,
    "batch_size": 2,
    "eval_every": 3,
    "checkpoint_every": STOP,
    "optimizer": {"name": "adamw", "learning_rate": 0.01},
}
_DILOCO = {"algorithms": [{"name": "diloco", "local_steps": 3}]}
RUNS = {
    "exact": {"algorithms": ["gradient_allreduce"]},
    "narrow": {"algorithms": ["gradient_allreduce"], "compute": "bfloat16"},
    "whole_rounds": _DILOCO,
    "inside_a_round": _DILOCO | {"steps": 5},
}


def record(folder: Path) -> None:
    """Store the runs in ``folder``."""
    from bagua_jax.experiments import cli

    with tempfile.TemporaryDirectory() as place, contextlib.chdir(place):
        for name, fields in RUNS.items():
            config = _COMMON | fields | {"experiment": name}
            Path(f"{name}.yaml").write_text(yaml.safe_dump(config))
            sys.argv = ["bagua-jax", "run", f"{name}.yaml", "--no-figures"]  # is stored
            if cli.main():
                raise RuntimeError(f"{name}.yaml failed")
        with tarfile.open(folder / ARCHIVE, "w:xz") as archive:
            runs = (x.parent for x in Path().glob("runs/*/*/summary.json"))
            for path in sorted([*Path().glob("*.yaml"), *runs]):
                archive.add(path)


def interrupt(folder: Path) -> None:
    """Make a run's folder that of a run that was killed after ``STOP`` steps."""
    (folder / "summary.json").unlink()
    for path in folder.glob("checkpoints/[0-9]*"):
        if int(path.name) > STOP:
            shutil.rmtree(path)


if __name__ == "__main__":
    record(Path(sys.argv[1]).resolve())
