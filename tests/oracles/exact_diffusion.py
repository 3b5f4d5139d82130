"""Exact diffusion in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run, mix, topologies

CASES = (Contract({}, floor=0.01, sends=traffic.gossip()),)
RUNS = {
    "": Run({}, lambda p: oracle(p.sgd, topologies.ring)),
}


def oracle(sgd, matrix):
    """Take a local step, correct it with the previous one, and gossip.

        psi = x + u
        phi = psi + x - psi_old
        x' = ((I + W) / 2) phi

    u is the update of `sgd`, and W the mixing matrix. psi_old is psi of the previous
    step, and starts as the initial parameters.
    """

    def init(x0):
        return {"x": x0, "psi": x0, **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del t, rounding
        u, inner = sgd.update(state, grads)
        psi = state["x"] + u
        phi = psi + state["x"] - state["psi"]
        n = len(psi)
        return {"x": mix((np.eye(n) + matrix(n)) / 2, phi), "psi": psi, **inner}

    return Oracle(init, step)
