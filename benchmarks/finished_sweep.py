"""How long does it take to open a finished sweep, against making and hashing its data?

The task has float32 images of CIFAR's size, which each seed shuffles. The sweep trains
once, and is then called again. Times are CPU seconds.

    python -m benchmarks.finished_sweep [--rates 33] [--rows 50000] [--transposed]
"""

import argparse
import contextlib
import hashlib
import io
import tempfile
import time
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax import experiments
from bagua_jax._internal.system.machine import processor
from bagua_jax.experiments.tasks import Data, Task

SEEDS = [0, 1, 2]


def images(rows: int, is_transposed: bool, calls: list[int]) -> Task:
    """Return the task, which adds to ``calls`` each seed for which it makes data."""
    pixels = np.random.default_rng(0).integers(256, size=(rows, 3, 32, 32), dtype="u1")

    def data(seed: int, workers: int) -> Data:
        calls.append(seed)
        x = pixels[np.random.default_rng(seed).permutation(rows)] / np.float32(255)
        x = x.transpose(0, 2, 3, 1) if is_transposed else x
        return Data(x, np.zeros(rows, int), x[:10])

    def loss(w: jax.Array, x: jax.Array) -> jax.Array:
        return jnp.mean((x - w[0]) ** 2)

    return Task(
        "images", lambda key: jnp.zeros(1), loss, data, lambda *x: {"loss": loss(*x)}
    )


def seconds(work: Callable[[], object]) -> float:
    """Return the CPU time of a call, without its output."""
    begun = time.process_time()
    with contextlib.redirect_stdout(io.StringIO()):
        work()
    return time.process_time() - begun


def main() -> None:
    """Print both times, and their ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rates", type=int, default=33)
    parser.add_argument("--rows", type=int, default=50_000)
    parser.add_argument("--transposed", action="store_true")
    flags = parser.parse_args()
    calls: list[int] = []
    task = images(flags.rows, flags.transposed, calls)
    rates = [k / 100 for k in range(1, flags.rates + 1)]

    def make_and_hash() -> None:
        for seed in SEEDS:
            hashlib.sha256(np.ascontiguousarray(task.data(seed, 2).train).data)

    def sweep() -> None:
        experiments.run(
            {"workers": 2, "steps": 2, "algorithms": ["gradient_allreduce"]},
            task=task,
            sweep={"seed": SEEDS, "optimizer.learning_rate": rates},
            output=folder,
            figures=False,
        )

    print(f"{len(SEEDS) * len(rates)} runs; {processor()}; jax {jax.__version__}")
    least = seconds(make_and_hash)
    print(f"make and hash the data of each seed: {least:.1f} s", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        for what in "train", "open":
            calls.clear()
            taken = seconds(sweep)
            ratio = f"{taken / least:.2f} times that"
            print(f"{what}: {taken:.1f} s, {ratio}; data made {len(calls)} times")


if __name__ == "__main__":
    main()
