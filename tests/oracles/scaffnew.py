"""Scaffnew in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (Contract({"local_steps": 3}, floor=2.0, sends=traffic.allreduce(1 / 3)),)
RUNS = {
    "": Run({"local_steps": 3}, lambda p: oracle(p.lr, 3)),
}


def oracle(lr, local_steps):
    """Take local steps with a control variate h, which has the units of a gradient.

    every step:    x -= lr (gradient - h)
    every average: h += (mean(x) - x) / (lr local_steps)
    """

    def init(x0):
        return {"x": x0, "h": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del rounding
        h = state["h"]
        x = state["x"] - lr * (grads - h)
        if (t + 1) % local_steps == 0:
            mean = np.broadcast_to(x.mean(0), x.shape)
            h, x = h + (mean - x) / (lr * local_steps), mean
        return {"x": x, "h": h}

    return Oracle(init, step)
