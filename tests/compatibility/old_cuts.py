"""Record states and a run of PowerSGD with kernels, which 0.17 cut in another way.

``python tests/compatibility/old_cuts.py FOLDER`` records the imported version. The
run's folder has a copy of this file, which is also its task.
"""

import contextlib
import pickle
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np

import bagua_jax
from bagua_jax import algorithms, compressors
from bagua_jax.experiments.tasks import Data, Task

ARCHIVE = "cuts.tar.xz"
SHAPES = {
    "attention": (24, 4, 12),  # it had a factor for its last axis
    "bias": (5,),
    "convolution": (24, 4, 3, 3),  # it was sent exactly
    "matrix": (16, 24),  # its cut is the same
}
METHODS = {
    "algorithm": lambda: algorithms.powersgd(axis_name="workers"),
    "compressor": lambda: algorithms.ef_sgd(
        compressors.powersgd(), axis_name="workers"
    ),
}
CONFIG = """
experiment: cuts
task: stored_cuts:kernels
workers: 2
steps: 8
batch_size: 2
checkpoint_every: 4
optimizer: {name: sgd, learning_rate: 0.05}
algorithms: [powersgd, ef_sgd(compressor=powersgd)]
"""


def start(key=None):
    return {name: jnp.zeros(shape) for name, shape in SHAPES.items()}


def loss(params, rows):
    """The distance to targets of full rank, which depend on the rows."""

    def of_leaf(x):
        targets = jnp.sin(jnp.outer(rows, jnp.arange(x.size) ** 2))
        return jnp.mean(jnp.sum((x.reshape(1, -1) - targets) ** 2, axis=1)) / 2

    return sum(map(of_leaf, params.values()))


def kernels():
    rows = np.linspace(0.1, 0.9, 16, dtype=np.float32)
    data = Data(rows, np.arange(16) % 2, rows)
    evaluate = lambda params, test: {"loss": loss(params, test)}  # noqa: E731
    return Task("kernels", start, loss, lambda seed, n: data, evaluate)


def rows(n):
    return np.linspace(0.1, 0.9, 2 * n, dtype=np.float32).reshape(n, 2)


def loop_of(method, n=2):
    """Return a loop whose state has the last mean, and the state of a method."""
    tx = METHODS[method]()

    def step(state, rows):
        _, grads = bagua_jax.value_and_grad(loss, "workers")(start(), rows)
        return tx.update(grads, state[1])

    workers = bagua_jax.Workers.simulate(n)
    init = lambda: (start(), tx.init(start()))  # noqa: E731
    return workers.loop(init, step, inputs=(rows(n),), donate=False)


def exchange(method, n=2, saved=None):
    """Return the first state of ``exchange=``, and a step to the mean and a state."""
    tx, workers = METHODS[method](), bagua_jax.Workers.simulate(n)

    @jax.jit
    def step(state):
        take = bagua_jax.value_and_grad(loss, workers, exchange=tx, state=state)
        return take(start(), rows(n).ravel())[1:]

    return bagua_jax.exchange_state(tx, workers, start(), saved=saved), step


def record(folder: Path) -> None:
    from flax import serialization

    from bagua_jax import saving
    from bagua_jax.experiments import cli

    code = Path(__file__).resolve()
    with tempfile.TemporaryDirectory() as place, contextlib.chdir(place):
        for method in METHODS:
            loop = loop_of(method)
            state = loop.step(loop.init(), rows(2))
            saving.save(f"{method}/saved", state, loop)
            Path(method, "state.pickle").write_bytes(pickle.dumps(state))
            Path(method, "state.msgpack").write_bytes(serialization.to_bytes(state))
            first, step = exchange(method)
            np.savez(f"{method}/exchange.npz", **step(first)[1])
        shutil.copy(code, "stored_cuts.py")
        Path("cuts.yaml").write_text(CONFIG)
        sys.argv = ["bagua-jax", "run", "cuts.yaml", "--no-figures"]  # is stored
        if cli.main():
            raise RuntimeError("cuts.yaml failed")
        for summary in [*Path().glob("runs/*/*/summary.json")]:  # stop them at step 4
            shutil.rmtree(summary.parent / "checkpoints" / "8")
            summary.unlink()
        with tarfile.open(folder / ARCHIVE, "w:xz") as archive:
            files = *METHODS, *Path().glob("*.*"), *Path().glob("runs/*/*-s0")
            for path in sorted(map(str, files)):
                archive.add(path)


if __name__ == "__main__":
    record(Path(sys.argv[1]).resolve())
