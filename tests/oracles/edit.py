"""EDiT in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (
    Contract(
        {"local_steps": 3, "bucket_bytes": 4},  # a bucket for each leaf
        floor=2.0,
        # The workers first average two scalars per leaf, then the parameter changes.
        sends=lambda n, sizes: (
            2 * (n - 1) / n * 4 * (sum(sizes) + 2 * len(sizes)) / 3,
            3 / 3,
        ),
        plain={"outer_momentum": 0.0, "outer_learning_rate": 1.0},
    ),
)
RUNS = {
    "": Run(
        {"local_steps": 2, "threshold": 0.8, "watch_rounds": 2},
        lambda p: oracle(p.lr, 2, p.leaves, 0.8, 2, 0.7, 0.9),
    ),
}


def oracle(lr, local_steps, leaves, threshold, watch_rounds, eta, beta):
    """Average the workers' parameter changes with the weights softmax(-norm).

    A change is left out if its norm is an outlier among that worker's earlier norms.
    """

    def init(x0):
        zeros, start = np.zeros_like(x0), np.zeros((len(leaves), len(x0)))
        return {"x": x0, "theta": x0, "v": zeros, "mean": start, "variance": start}

    def step(state, grads, t, rounding):
        del rounding
        x, theta, v = state["x"] - lr * grads, state["theta"], state["v"]
        means, variances = state["mean"].copy(), state["variance"].copy()
        exchange, left = divmod(t + 1, local_steps)
        if left == 0:
            outer, rate = np.zeros_like(x), max(0.02, 1 / exchange)
            old, v, step = v, beta * v, np.zeros_like(x)
            for leaf, mean, variance in zip(leaves, means, variances, strict=True):
                move = (theta - x)[:, leaf]
                norms = np.linalg.norm(move, axis=1)
                odd = norms > mean + threshold * np.sqrt(variance)
                odd &= exchange > watch_rounds
                w = np.where(odd, 0, np.exp(-norms))
                outer[:, leaf] = (w / max(w.sum(), 1e-300)) @ move
                v[:, leaf] += outer[:, leaf]
                step[:, leaf] = eta * (outer[:, leaf] + beta * v[:, leaf])
                if not w.any():
                    v[:, leaf], step[:, leaf] = old[:, leaf], 0
                apart = np.where(odd, 0, norms - mean)
                mean += rate * apart
                new = (1 - rate) * (variance + rate * apart**2)
                variance[:] = np.where(odd, variance, new)
            x = theta = theta - step
        return {"x": x, "theta": theta, "v": v, "mean": means, "variance": variances}

    return Oracle(init, step)
