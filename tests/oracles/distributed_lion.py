"""Distributed Lion in NumPy, and the configurations that tests run."""

import math

import numpy as np

from bagua_jax.entries import Contract
from oracles import Oracle, Run
from oracles.exchanges import sides

CASES = (
    Contract(
        {"learning_rate": 0.015, "vote": "mean", "b2": 0.9},
        floor=0.3,
        # Each byte packs eight signs; one more byte says whether the input is finite.
        sends=lambda n, sizes: ((n - 1) * (math.ceil(sum(sizes) / 8) + 1), 1),
        plain=None,
    ),
)
RUNS = {
    "majority": Run(
        {"learning_rate": 0.1, "b1": 0.8, "weight_decay": 0.05},
        lambda p: oracle(0.1, "majority", 0.8, 0.99, 0.05, p.shapes),
    ),
    "mean": Run(
        {"learning_rate": 0.1, "vote": "mean", "b2": 0.9},
        lambda p: oracle(0.1, "mean", 0.9, 0.9, 0.0, p.shapes),
    ),
}


def oracle(lr, vote, b1, b2, weight_decay, shapes):
    """Let the workers vote on the sign of Lion's update.

    Each worker sends sign(b1 m + (1 - b1) g), for its momentum m and gradient g. Zeros
    and ties alternate between +1 and -1.
    """

    def init(x0):
        return {"x": x0, "m": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del rounding
        zero = sides(shapes, t)
        sign = lambda x: np.where(x == 0, zero, np.sign(x))  # noqa: E731
        voted = sign(b1 * state["m"] + (1 - b1) * grads).mean(0)
        if vote == "majority":
            voted = sign(voted)
        x = state["x"] - lr * (voted + weight_decay * state["x"])
        return {"x": x, "m": b2 * state["m"] + (1 - b2) * grads}

    return Oracle(init, step)
