"""Moniqua in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax.entries import Contract
from oracles import Oracle, Run, topologies
from oracles.codec import f32

CASES = (
    Contract(
        {"theta": 4.0},
        floor=2.0,
        # Each element takes one byte; one more byte says whether the input is finite.
        sends=lambda n, sizes: (2 * (sum(sizes) + len(sizes)), 2 * len(sizes)),
    ),
)
RUNS = {
    "ring": Run(
        {"theta": 4.0, "bits": 5, "bucket_bytes": 400},
        lambda p: oracle(p.sgd, topologies.ring, 4.0, 5),
    ),
    "rotating": Run(
        {"theta": 6.0, "bits": 4, "topology": "one_peer_exponential"},
        lambda p: oracle(p.sgd, topologies.one_peer_exponential, 6.0, 4),
    ),
}


def oracle(sgd, matrix, theta, bits):
    """Gossip on parameters that are quantized modulo B, which is `modulus` below.

    Worker j sends q_j, which is (x_j / B) mod 1 rounded to `bits` bits. Worker i
    recovers x_j as x_i + wrap(q_j B - x_i), where wrap reduces modulo B to [-B/2, B/2).
    """
    points = 2**bits
    modulus = f32(2 * theta / (1 - 1 / points))

    def wrap(z):
        return (z + modulus / 2) % modulus - modulus / 2

    def init(x0):
        return {"x": x0, **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del rounding
        u, inner = sgd.update(state, grads)
        x = state["x"]
        w = matrix(len(x), t)
        q = np.rint(x / modulus % 1 * points) % points / points
        new = np.empty_like(x)
        for i, own in enumerate(x):
            recovered = wrap((q * modulus).astype(f32) - own) + own
            linked = (w[i] > 0)[:, None]
            assert (np.abs(x - own) * linked).max() <= theta, "out of the bound"
            new[i] = own + (w[i][:, None] * (recovered - recovered[i])).sum(0)
        return {"x": (new + u).astype(f32), **inner}

    return Oracle(init, step)
