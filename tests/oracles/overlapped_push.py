"""Overlapped gradient push in NumPy, and the configurations that tests run."""

import numpy as np
from stepping import shares

from bagua_jax import traffic
from bagua_jax.entries import Contract
from bagua_jax.topologies import from_matrix
from oracles import Oracle, Run, mix, topologies
from oracles.codec import f32

CASES = (
    Contract(
        {"staleness": 2},
        floor=2.0,
        sends=traffic.gossip("one_peer_exponential", extra=1),
    ),
)
RUNS = {
    "": Run(
        {"bucket_bytes": 400},
        lambda p: oracle(p.sgd, topologies.one_peer_exponential, 1),
    ),
    "directed": Run(
        lambda p: (
            {"topology": from_matrix(shares(p.n), stochastic="column")}
            | {"staleness": 3}
        ),
        lambda p: oracle(p.sgd, shares, 3),
    ),
}


def oracle(sgd, matrix, staleness):
    """Push-sum in which messages arrive ``staleness`` steps late.

    The parameters are y / w, for the push-sum numerator y and weight w. Worker i keeps
    the fraction matrix[i, i] of both, and sends the rest.
    """

    def init(x0):
        return {
            "x": x0,
            "y": x0,
            "w": np.ones((len(x0), 1), f32),
            "sent": {},
            **sgd.init(x0),
        }

    def step(state, grads, t, rounding):
        del rounding
        u, inner = sgd.update(state, grads)
        y, w = state["y"] + u, state["w"]
        shares = matrix(len(u), t)
        away = shares - np.diag(np.diag(shares))
        own = np.diag(shares).astype(f32)[:, None]
        sent = {**state["sent"], t: (mix(away, y), mix(away, w))}
        y, w = own * y, own * w
        if t >= staleness:
            arrived_y, arrived_w = sent.pop(t - staleness)
            y, w = y + arrived_y, w + arrived_w
        return {"x": y / w, "y": y, "w": w, "sent": sent, **inner}

    return Oracle(init, step)
