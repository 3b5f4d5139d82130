"""Hierarchical averaging in NumPy, and the configurations that tests run."""

import math

import numpy as np

from bagua_jax.entries import Contract
from oracles import Oracle, Run, mean_over_workers

CASES = (
    Contract(
        {"periods": {2: 2, 4: None}},
        floor=2.0,
        # All workers average after every fourth step. After the other even steps, pairs
        # average, with two messages of half the vector each.
        sends=lambda n, sizes: (
            (2 * (n - 1) / n * sum(sizes) + sum(2 * math.ceil(d / 2) for d in sizes)),
            (1 + 2 * len(sizes)) / 4,
        ),
        plain={"periods": {4: None}},
    ),
)
RUNS = {
    # No period is a multiple of another.
    "": Run(
        {"periods": {2: 2, 3: 4, 5: None}, "bucket_bytes": 400},
        lambda p: oracle(p.sgd, {2: 2, 3: 4, 5: p.n}),
        workers=(8, 8),
    ),
}


def oracle(sgd, periods):
    """Take local steps, and average within groups of workers.

    `periods` maps a period to a group size. After step t = 1, 2, ..., the workers
    average in the largest groups whose period divides t.
    """

    def init(x0):
        return {"x": x0, **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del rounding
        u, inner = sgd.update(state, grads)
        x = state["x"] + u
        due = [size for period, size in periods.items() if (t + 1) % period == 0]
        if due:
            groups = x.reshape(-1, max(due), x.shape[1])
            x = np.concatenate([mean_over_workers(group) for group in groups])
        return {"x": x, **inner}

    return Oracle(init, step)
