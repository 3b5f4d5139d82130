"""Quasi-global momentum in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run, mix, topologies
from oracles.codec import f32

CASES = (
    Contract(
        {"learning_rate": 0.1, "momentum": 0.5, "smoothing": 0.5},
        floor=2.0,
        sends=traffic.gossip(),
        plain={"momentum": 0.0},
    ),
)
RUNS = {
    "": Run(
        {"learning_rate": 0.1, "momentum": 0.7, "smoothing": 0.4}
        | {"topology": "one_peer_exponential"},
        lambda p: oracle(p.sgd, topologies.one_peer_exponential, 0.1, 0.7, 0.4),
    ),
}


def oracle(sgd, matrix, gamma, beta, mu):
    """Gossip with a momentum m that follows the change of the parameters.

        x' = W (x + u - gamma beta m)
        m' = mu m + (1 - mu) (x - x') / gamma

    u is the update of `sgd`, and W the mixing matrix.
    """

    def init(x0):
        return {"x": x0, "m": np.zeros_like(x0), **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del rounding
        u, inner = sgd.update(state, grads)
        x, m = state["x"], state["m"]
        new = mix(matrix(len(x), t), x + u - f32(gamma * beta) * m)
        m = f32(mu) * m + f32(1 - mu) * (x - new) / f32(gamma)
        return {"x": new, "m": m, **inner}

    return Oracle(init, step)
