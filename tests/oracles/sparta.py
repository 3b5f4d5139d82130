"""SPARTA in NumPy, and the configurations that tests run."""

import math

import jax
import numpy as np

from bagua_jax.compressors.selection import draw_places
from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (
    Contract(
        {"ratio": 0.25, "staleness": 1},
        floor=2.0,
        sends=lambda n, sizes: (
            2 * (n - 1) / n * 4 * sum(math.ceil(d / 4) for d in sizes),
            len(sizes),
        ),
    ),
)
RUNS = {
    "": Run({"ratio": 0.3, "staleness": 2}, lambda p: oracle(p.lr, places(p, 0.3), 2)),
}


def oracle(lr, places, staleness):
    """Average x at indices `places(t)`; apply the change `staleness` steps later."""

    def init(x0):
        return {"x": x0, "moves": []}

    def step(state, grads, t, rounding):
        del rounding
        x, at = state["x"] - lr * grads, places(t)
        move = np.zeros_like(x)
        move[:, at] = x[:, at].mean(0) - x[:, at]
        moves = [*state["moves"], move]
        return {
            "x": x + (moves[t - staleness] if t >= staleness else 0),
            "moves": moves,
        }

    return Oracle(init, step)


def places(p, ratio):
    """Return a function that lists the indices that step t averages."""
    (bucket,) = p.buckets()
    count = math.ceil(ratio * len(bucket))

    def draw(t):
        key = jax.random.fold_in(jax.random.fold_in(jax.random.key(0), t), 0)
        return bucket[np.asarray(draw_places(key, len(bucket), count))]

    return draw
