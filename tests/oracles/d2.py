"""D2 in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax.entries import Contract
from bagua_jax.topologies import ring
from oracles import Oracle, Run, mix, topologies
from oracles.codec import f32

CASES = (Contract({"topology": "complete"}, floor=0.01),)
RUNS = {
    "": Run(
        lambda p: {"topology": ring(p.n, self_weight=0.5)},
        lambda p: oracle(p.sgd, lazy_ring),
    ),
}


def oracle(sgd, matrix):
    """Gossip with a correction from the previous step.

        x_{t+1} = W (2 x_t - x_{t-1} + u_t - u_{t-1})

    u is the update of `sgd`, and W the mixing matrix. The first step gives W (x + u).
    """

    def init(x0):
        zeros = np.zeros_like(x0)
        return {"x": x0, "x_before": zeros, "u_before": zeros, **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del rounding
        u, inner = sgd.update(state, grads)
        x = state["x"]
        if t == 0:
            mixed = x + u
        else:
            mixed = f32(2) * x - state["x_before"] + u - state["u_before"]
        new = mix(matrix(len(x)), mixed)
        return {"x": new, "x_before": x, "u_before": u, **inner}

    return Oracle(init, step)


def lazy_ring(n):
    """Return a ring with self weight 1/2, so that no eigenvalue is negative."""
    return 0.25 * np.eye(n) + 0.75 * topologies.ring(n)
