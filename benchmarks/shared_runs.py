"""Time ten seeds of a sweep in one program, and one after the other.

``python -m benchmarks.shared_runs`` prints CPU time per run and step, without
compilation, for steps of growing size.
"""

import dataclasses
import statistics
import time

import jax

from bagua_jax import Workers
from bagua_jax.experiments import config, tasks
from bagua_jax.experiments.config import catalog
from bagua_jax.experiments.runs._training import batched, program

SEEDS = 10
CASES = (  # task, workers, batch size
    ("quadratic", 8, 16),
    ("digits", 4, 4),
    ("digits", 16, 16),
    ("digits", 16, 64),
    ("kjv(width=16)", 8, 1),
)


def milliseconds(own: program.Program, batches: list) -> float:
    """Take steps for a tenth of a second; return the CPU ms per run and step."""
    begun, runs = time.process_time(), 0
    while (spent := time.process_time() - begun) < 0.1:
        jax.block_until_ready(own.step(own.state, own.feed(batches)))
        runs += len(batches)
    return 1000 * spent / runs


def main() -> None:
    """Print a row for each case."""
    print("task           workers  batch     MFLOP  alone, ms  together, ms  speedup")
    for name, n, size in CASES:
        fields = {"experiment": "x", "task": name, "workers": n, "batch_size": size}
        own = config.parse_experiment(fields | {"algorithms": ["bytegrad"]})
        run, workers = catalog.written_out(own.algorithms[0], own), Workers.simulate(n)
        runs = [dataclasses.replace(run, seed=seed) for seed in range(SEEDS)]
        task, data = tasks.with_data(name, 0, n)
        batches = [*map(tasks.Shards.deal(data, n, "iid", size, 0).batch, range(SEEDS))]
        one = program.build(run, task, workers, batches[0])
        every = batched.build(runs, task, workers, batches)
        pairs = [
            (milliseconds(one, batches[:1]), milliseconds(every, batches))
            for _ in range(5)
        ]
        alone, together = map(statistics.median, zip(*pairs, strict=True))
        print(
            f"{name:14} {n:7} {size:6} {batched.flops(run, task) / 1e6:9.2f} "
            f"{alone:10.3f} {together:13.3f} {alone / together:8.1f}",
            flush=True,
        )


if __name__ == "__main__":
    main()
