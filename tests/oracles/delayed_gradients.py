"""SGD with delayed gradients in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (Contract({"staleness": 2}, floor=1e-3, plain={"staleness": 0}),)
RUNS = {
    "for all": Run({"staleness": 3}, lambda p: oracle(p.lr, [[3] * p.n])),
    "by step": Run(
        {"staleness": (0, 3, 1), "bucket_bytes": 400},
        lambda p: oracle(p.lr, [[0] * p.n, [3] * p.n, [1] * p.n]),
    ),
    "by worker": Run(
        lambda p: {"staleness": by_worker(p.n)},
        lambda p: oracle(p.lr, by_worker(p.n)),
    ),
}


def oracle(lr, delays):
    """Step along the mean gradient; worker i's is delays[t % period][i] steps old."""

    def init(x0):
        return {"x": x0, "seen": []}

    def step(state, grads, t, rounding):
        del rounding
        seen = [*state["seen"], grads]
        used = np.zeros_like(grads)
        for i, delay in enumerate(delays[t % len(delays)]):
            if delay <= t:
                used[i] = seen[t - delay][i]
        return {"x": state["x"] - lr * used.mean(0), "seen": seen}

    return Oracle(init, step)


def by_worker(n):
    """Return delays [period, n] that differ between workers."""
    return np.add.outer([0, 2, 1], np.arange(n)) * 3 % 5
