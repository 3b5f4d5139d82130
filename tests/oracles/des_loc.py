"""DES-LOC in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (
    Contract(
        {"learning_rate": 0.05, "local_steps": 2},
        floor=0.5,
        sends=traffic.allreduce(1 / 2 + 1 / 6 + 1 / 12),
        plain=None,
    ),
)
RUNS = {
    "": Run(
        {"learning_rate": 0.1, "local_steps": 2, "nu_steps": 5, "b2": 0.95}
        | {"weight_decay": 0.05},
        lambda p: oracle(0.1, (2, 6, 5), 0.9, 0.95, 1e-8, 0.05),
    ),
}


def oracle(lr, periods, b1, b2, eps, weight_decay):
    """Run Adam on each worker, and average its state periodically.

    `periods` has three entries: for the parameters, the first and the second moment.
    """

    def init(x0):
        return {"x": x0, "m": np.zeros_like(x0), "v": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del rounding
        m = b1 * state["m"] + (1 - b1) * grads
        v = b2 * state["v"] + (1 - b2) * grads**2
        adam = m / (1 - b1 ** (t + 1)) / (np.sqrt(v / (1 - b2 ** (t + 1))) + eps)
        new = {
            "x": state["x"] - lr * (adam + weight_decay * state["x"]),
            "m": m,
            "v": v,
        }
        for name, period in zip("xmv", periods, strict=True):
            if (t + 1) % period == 0:
                new[name] = np.broadcast_to(new[name].mean(0), grads.shape)
        return new

    return Oracle(init, step)
