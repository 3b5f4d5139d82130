"""Signum with a majority vote in NumPy, and the configurations that tests run."""

import math

import numpy as np

from bagua_jax.entries import Contract
from oracles import Oracle, Run
from oracles.exchanges import sides

CASES = (
    Contract(
        {"learning_rate": 0.015, "weight_decay": 1e-4},
        floor=0.3,
        # Each byte packs eight signs; one more byte says whether the input is finite.
        sends=lambda n, sizes: (
            2 * (n - 1) * (-(-math.ceil(sum(sizes) / n) // 8) + 1),
            2,
        ),
        plain=None,
    ),
)
RUNS = {
    "": Run(
        {"learning_rate": 0.1, "momentum": 0.8, "weight_decay": 0.05},
        lambda p: oracle(0.1, 0.8, 0.05, p.shapes),
    ),
}


def oracle(lr, beta, weight_decay, shapes):
    """Step along the sign of the sum of the signs of momenta."""

    def init(x0):
        return {"x": x0, "m": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del rounding
        m = beta * state["m"] + (1 - beta) * grads
        zero = sides(shapes, t)
        sign = lambda x: np.where(x == 0, zero, np.sign(x))  # noqa: E731
        vote = sign(sign(m).sum(0))
        x = state["x"]
        return {"x": x - lr * (vote + weight_decay * x), "m": m}

    return Oracle(init, step)
