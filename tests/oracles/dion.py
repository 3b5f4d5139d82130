"""Dion in NumPy, and the configurations that tests run."""

import numpy as np
import optax

from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (
    Contract(
        {"learning_rate": 0.05, "momentum": 0.5},
        floor=0.3,
        # One message has P and the uncompressed leaves, the next has R. P and R are the
        # rank-2 factors of a 602 x 7 matrix.
        sends=lambda n, sizes: (
            2 * (n - 1) / n * 4 * (2 * (602 + 7) + 14),
            2,
        ),
        plain=None,
    ),
)
OPTIONS = {
    "learning_rate": 0.1,
    "weight_decay": 0.05,
    "others": optax.sgd(0.1),
}
RUNS = {
    "": Run(OPTIONS, lambda p: oracle(0.1, p.matrices("dion", OPTIONS), 0.95, 0.05)),
}


def oracle(lr, matrices, mu, weight_decay, eps=1e-8):
    """Dion on the mean gradient, with one momentum; SGD on all other entries.

    `matrices` lists the positions, shape and initial Q of every matrix. Each layer of a
    stack is a separate matrix.
    """

    def init(x0):
        return {"x": x0, "M": {}, "Q": {}}

    def step(state, grads, t, rounding):
        del rounding
        g, x = grads.mean(0), state["x"][0].copy()
        new = {"x": None, "M": dict(state["M"]), "Q": dict(state["Q"])}
        others = np.ones(len(x), bool)
        for k, (at, shape, q0) in enumerate(matrices):
            others[at] = False
            rows, columns = shape
            gradient = g[at].reshape(shape)
            gradient = gradient if rows >= columns else gradient.T
            m, q = (state["M"][k], state["Q"][k]) if t else (0, q0)
            m = m + gradient
            p = np.linalg.qr(m @ q)[0]
            r = m.T @ p
            new["M"][k] = m - (1 - mu) * p @ r.T
            new["Q"][k] = q = r / (np.linalg.norm(r, axis=0) + eps)
            step = p @ q.T if rows >= columns else q @ p.T
            x[at] *= 1 - lr * weight_decay
            x[at] -= lr * np.sqrt(columns / rows) * step.reshape(-1)
        x[others] -= lr * g[others]
        return new | {"x": np.tile(x, (len(grads), 1))}

    return Oracle(init, step)
