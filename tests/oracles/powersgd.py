"""PowerSGD in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (
    Contract(
        {"rank": 1, "min_compression": 1.0},
        floor=0.05,
        # One message has P and the uncompressed leaves, the next has Q. P and Q are the
        # rank-1 factors of a 602 x 7 matrix.
        sends=lambda n, sizes: (2 * (n - 1) / n * 4 * (602 + 14 + 7), 2),
        plain={"rank": 5},
    ),
)
OPTIONS = {"rank": 1, "min_compression": 1, "warmup_steps": 5}
RUNS = {
    "": Run(
        OPTIONS,
        lambda p: oracle(p.lr, p.matrices("powersgd", OPTIONS), warmup_steps=5),
    ),
    "rank2": Run(  # rank 1 does not test the orthogonalization
        OPTIONS | {"rank": 2},
        lambda p: oracle(p.lr, p.matrices("powersgd", OPTIONS | {"rank": 2}), 5),
    ),
}


def oracle(lr, matrices, warmup_steps=0):
    """Use a low-rank mean gradient for matrices and the exact mean for other leaves.

    `matrices` lists the positions, shape and initial right factor of each compressed
    leaf. The factor has the shape `[columns, rank]`.
    """

    def init(x0):
        q = [q.astype(float) for _, _, q in matrices]
        return {"x": x0, "e": np.zeros_like(x0), "q": q}

    def step(state, grads, t, rounding):
        del rounding
        update = np.tile(grads.mean(0), (len(grads), 1))
        if t < warmup_steps:
            return state | {"x": state["x"] - lr * update}
        errors, bases = state["e"].copy(), []
        for (at, shape, _), q in zip(matrices, state["q"], strict=True):
            m = (grads + state["e"])[:, at].reshape(-1, *shape)
            left = np.linalg.qr(m.mean(0) @ q)[0]
            right = m.mean(0).T @ left
            update[:, at] = (left @ right.T).reshape(-1)
            errors[:, at] = (m - left @ right.T).reshape(len(grads), -1)
            bases.append(right)
        return {"x": state["x"] - lr * update, "e": errors, "q": bases}

    return Oracle(init, step)
