"""Stochastic gradient push in NumPy, and the configurations that tests run."""

import numpy as np
from stepping import shares

from bagua_jax import traffic
from bagua_jax.entries import Contract
from bagua_jax.topologies import from_matrix
from oracles import Oracle, Run, mix, topologies
from oracles.codec import f32

CASES = (
    Contract({}, floor=2.0, sends=traffic.gossip("one_peer_exponential", extra=1)),
)
RUNS = {
    "": Run(
        {"bucket_bytes": 400}, lambda p: oracle(p.sgd, topologies.one_peer_exponential)
    ),
    "directed": Run(
        lambda p: {"topology": from_matrix(shares(p.n), stochastic="column")},
        lambda p: oracle(p.sgd, shares),
    ),
}


def oracle(sgd, matrix):
    """Push-sum: gossip on a numerator y and a weight w, whose ratio is the model x.

        y' = W (y + u)
        w' = W w
        x' = y' / w'

    u is the update of `sgd`. The columns of W = matrix(n, t) sum to 1.
    """

    def init(x0):
        return {"x": x0, "y": x0, "w": np.ones((len(x0), 1), f32), **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del rounding
        u, inner = sgd.update(state, grads)
        w = matrix(len(u), t)
        y, mass = mix(w, state["y"] + u), mix(w, state["w"])
        return {"x": y / mass, "y": y, "w": mass, **inner}

    return Oracle(init, step)
