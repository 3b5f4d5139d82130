"""Speed of `virtual.simulate` in events per second, against Python loops.

``python benchmarks/virtual_time.py`` trains a 1,000-dimensional logistic regression by
asynchronous SGD. Each worker has 8 rows of data, and a job takes 1 + Exp(1) seconds. It
compares three implementations:

- bagua_jax: a schedule made beforehand and one compiled program (``virtual.simulate``);
- plain loop: a heap of finish times, a jitted gradient, and plain Python;
- best loop: data split beforehand, one jitted call for gradient and update.

All do the same updates in the same order, which is checked. An event is one message: a
gradient and an update. The table compares events per second of CPU time, without
compilation, as medians of interleaved repeats. The host's time to compute the schedule
is shown separately. Prints a Markdown table, and writes
benchmarks/results/virtual_time.json.
"""

import argparse
import heapq
import json
import statistics
import time
from collections.abc import Callable
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import virtual
from bagua_jax._internal.system.machine import processor
from bagua_jax.network import ShiftedExponential

DIM, ROWS = 1000, 8
RESULT = Path(__file__).parent / "results" / "virtual_time.json"


def loss(x, features, labels):
    """Return the regularized logistic loss on one worker's rows."""
    return jnp.log1p(jnp.exp(-labels * (features @ x))).mean() + 0.5e-3 * (x**2).sum()


def sides(n: int, events: int, short: int):
    """Return {name: (function to time, events)}, and the seconds of scheduling."""
    rng = np.random.default_rng(7)
    features = jnp.asarray(rng.standard_normal((n, ROWS, DIM)) / DIM**0.5, jnp.float32)
    labels = jnp.asarray(np.sign(rng.standard_normal((n, ROWS))), jnp.float32)
    jobs = ShiftedExponential(1.0, 1.0).sample(rng, (n, 2 * events // n + 60))
    rate = 0.5 / n
    start = jnp.zeros(DIM)

    begun = time.process_time()
    schedule = virtual.asynchronous(jobs).first(events)
    table = virtual.turns(schedule)
    host = time.process_time() - begun

    @jax.jit
    def ours(table, features, labels):
        def gradient(x, own, worker, count):
            return jax.grad(loss)(x, features[worker], labels[worker]), own

        return virtual.simulate(
            table, gradient, params=start, server=optax.sgd(rate)
        ).params

    table = jax.tree.map(jnp.asarray, table)
    compiled = ours.lower(table, features, labels).compile()
    gradient = jax.jit(jax.grad(loss))
    times = jobs.tolist()

    def in_order(step: Callable, count: int):
        """Process ``count`` gradients in order of arrival; return the final model."""
        x, models, done = start, [start] * n, [1] * n
        heap = [(own[0], worker) for worker, own in enumerate(times)]
        heapq.heapify(heap)
        for _ in range(count):
            now, worker = heap[0]
            x = models[worker] = step(x, models[worker], worker)
            heapq.heapreplace(heap, (now + times[worker][done[worker]], worker))
            done[worker] += 1
        return x

    def plain(x, read, worker):
        return x - rate * gradient(read, features[worker], labels[worker])

    fused = jax.jit(lambda x, read, a, b: x - rate * jax.grad(loss)(read, a, b))
    split = [(features[worker], labels[worker]) for worker in range(n)]

    def best(x, read, worker):
        return fused(x, read, *split[worker])

    # Check that the best loop and a schedule of the same length give the same model.
    few = jax.tree.map(jnp.asarray, virtual.turns(schedule.first(short)))
    same = ours(few, features, labels)
    np.testing.assert_allclose(same, in_order(best, short), atol=1e-6)
    return {
        "bagua_jax": (lambda: compiled(table, features, labels), events),
        "best loop": (lambda: in_order(best, short), short),
        "plain loop": (lambda: in_order(plain, short // 4), short // 4),
    }, host


def measure(n: int, events: int, repeats: int) -> dict:
    """Time all implementations, one after the other, several times."""
    found, host = sides(n, events, short=4000)
    rates = {name: [] for name in found}
    for _ in range(repeats):
        for name, (run, count) in found.items():
            begun = time.process_time()
            jax.block_until_ready(run())
            rates[name].append(count / (time.process_time() - begun))
    return {"workers": n, "events": events, "schedule_s": host, "events_per_s": rates}


def markdown(rows: list[dict]) -> str:
    """Return the rows as a Markdown table."""
    names = list(rows[0]["events_per_s"])
    ratios = [f"ours / {name}" for name in names[1:]]
    heads = ["workers", *names, *ratios, "s to schedule 100,000"]
    lines = ["| " + " | ".join(heads) + " |", "|" + "---:|" * len(heads)]
    for row in rows:
        rate = {k: statistics.median(v) for k, v in row["events_per_s"].items()}
        cells = [f"{row['workers']:,}", *(f"{rate[name]:,.0f}" for name in names)]
        cells += [f"{rate[names[0]] / rate[name]:.1f}" for name in names[1:]]
        cells.append(f"{row['schedule_s'] * 1e5 / row['events']:.2f}")
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines)


def main() -> None:
    """Time, print the table, write the numbers."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, nargs="+", default=[8, 64, 256, 1024])
    parser.add_argument("--events", type=int, default=40_000)
    parser.add_argument("--repeats", type=int, default=5)
    given = parser.parse_args()
    rows = [measure(n, given.events, given.repeats) for n in given.workers]
    facts = {"machine": processor(), "jax": jax.__version__, "rows": rows}
    RESULT.write_text(json.dumps(facts, indent=1) + "\n")
    print(
        f"{facts['machine']}, jax {facts['jax']}; events per second of processor time"
    )
    print(markdown(rows))


if __name__ == "__main__":
    main()
