"""Record runs whose configs mean something else since 0.8, for ``test_meanings.py``.

``python tests/compatibility/meanings.py`` trains them with 0.7.0. Version 0.8.0 then
opens one copy of the finished runs, and continues another from step 4.
"""

import contextlib
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import yaml

ARCHIVE = "meanings.tar.xz"

_COMMON = {
    "task": "quadratic",
    "workers": 4,
    "where": "simulate",
    "steps": 16,
    "batch_size": 8,
    "eval_every": 2,
    "checkpoint_every": 4,
    "keep_checkpoints": 4,
    "optimizer": "sgd(0.05)",
}
_ADAM = {"name": "one_bit_adam", "learning_rate": 0.01, "warmup_steps": 1}
_RUNS = {
    "everyone": {"participation": 1.0, "algorithms": ["local_sgd(local_steps=10)"]},
    "codec": {"algorithms": ["untyped:coded(codec=topk(0.1))"]},
    "variance": {"task": "untyped:with_a_tiny_gradient", "algorithms": [_ADAM]},
}
_CODE = """\
import jax.numpy as jnp
from bagua_jax import algorithms, compressors
from bagua_jax.entries import algorithm
from bagua_jax.experiments import tasks

@algorithm("gradient")
def coded(codec=None, *, axis_name):
    if isinstance(codec, compressors.Compressor):
        return algorithms.ef21(codec, axis_name=axis_name)
    return algorithms.gradient_allreduce(axis_name=axis_name)

def with_a_tiny_gradient():
    task = tasks.load("quadratic")
    shrunk = lambda x: x * jnp.ones_like(x).at[0].set(1e-4)
    return task._replace(loss=lambda x, batch: task.loss(shrunk(x), batch))
"""


def interrupt(folder: Path, stop: int) -> None:
    """Make the folder of a finished run that of one which was killed after a step."""
    (folder / "summary.json").unlink()
    for checkpoint in folder.glob("checkpoints/[0-9]*"):
        if int(checkpoint.name) > stop:
            shutil.rmtree(checkpoint)


def _run(environment: dict[str, str], output: str, *names: str) -> None:
    for name in names:
        command = [sys.executable, "-m", "bagua_jax.experiments", "run", f"{name}.yaml"]
        flags = "--no-figures", "--output", output
        subprocess.run([*command, *flags], env=environment, check=True)


def record(file: Path) -> None:
    """Write the archive."""
    from record import checked_out, importing

    with (
        checked_out("b9aecef4") as first,
        checked_out("bf07944a") as second,
        tempfile.TemporaryDirectory() as place,
        contextlib.chdir(place),
    ):
        Path("untyped.py").write_text(_CODE)
        for name, fields in _RUNS.items():
            config = _COMMON | fields | {"experiment": name}
            Path(f"{name}.yaml").write_text(yaml.safe_dump(config))
        _run(importing(first), "untouched", *_RUNS)
        shutil.copytree("untouched", "opened")
        _run(importing(second), "opened", "codec", "variance")
        shutil.copytree("untouched", "continued")
        for summary in Path().glob("continued/*/*/summary.json"):
            interrupt(summary.parent, 4)
        _run(importing(second), "continued", "everyone", "variance")
        with tarfile.open(file, "w:xz") as archive:
            folders = (x.parent for x in Path().glob("*/*/*/summary.json"))
            for path in sorted([*Path().glob("*.*"), *folders]):
                archive.add(path)


if __name__ == "__main__":
    record(Path(__file__).resolve().parent / "b9aecef4" / ARCHIVE)
