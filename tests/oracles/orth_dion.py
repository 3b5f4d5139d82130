"""Orth-Dion in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (
    Contract(
        {"learning_rate": 0.05, "rank": 1, "momentum": 0.5},
        floor=0.3,
        # One message has U and the uncompressed leaves, the next has W. U and W are the
        # rank-1 factors of a 602 x 7 matrix.
        sends=lambda n, sizes: (2 * (n - 1) / n * 4 * (602 + 14 + 7), 2),
        plain=None,
    ),
)
OPTIONS = {"learning_rate": 0.1, "rank": 2, "momentum": 0.3, "weight_decay": 0.05}
RUNS = {
    "": Run(OPTIONS, lambda p: oracle(0.1, p.matrices("orth_dion", OPTIONS), 0.7, 0.05))
}


def oracle(lr, matrices, beta, weight_decay):
    """Orth-Dion on the mean gradient; SGD on all other entries.

    `matrices` lists the positions, shape and initial V of every matrix.
    """

    def init(x0):
        return {"x": x0, "R": {}, "V": {}}

    def step(state, grads, t, rounding):
        del rounding
        x = state["x"][0]
        update, new = grads.mean(0), {"R": {}, "V": {}}
        for k, (at, shape, first) in enumerate(matrices):
            residual, v = (state["R"][k], state["V"][k]) if t else (0, first)
            gradient = update[at].reshape(shape)
            is_wide = shape[0] < shape[1]
            m = residual + (gradient.T if is_wide else gradient)
            u = np.linalg.qr(m @ v)[0]
            w = m.T @ u
            v, triangle = np.linalg.qr(w)
            v = v * np.sign(np.diag(triangle))
            new["R"][k], new["V"][k] = m - beta * u @ w.T, v
            update[at] = (v @ u.T if is_wide else u @ v.T).reshape(-1)
        x = x - lr * (update + weight_decay * x)
        return new | {"x": np.tile(x, (len(grads), 1))}

    return Oracle(init, step)
