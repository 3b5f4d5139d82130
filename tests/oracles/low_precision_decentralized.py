"""Gossip on compressed differences in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, topologies
from oracles.codec import f32, minmax_uint8

CASES = (
    Contract(
        {},
        floor=2.0,
        sends=traffic.gossip("ring", compressors.minmax_uint8()),
        plain={"compressor": compressors.identity()},
    ),
    Contract(
        {"local_steps": 2},
        floor=2.0,
        sends=traffic.gossip("ring", compressors.minmax_uint8(), share=1 / 2),
        plain={"compressor": compressors.identity()},
    ),
)


def oracle(sgd, buckets, topology="ring"):
    """Gossip by compressed differences against replicas.

    Worker i holds `replicas[i, j]`, its copy of what j has published, for itself and
    for every neighbour; rows of non-neighbours are NaN, so that any use is detected.

    z_i = (x_i + u_i) + sum_j W_ij replicas[i, j] - 2 replicas[i, i]
    q_i = C(z_i) goes to the neighbours
    replicas[i, j] += dec(q_j);  x_i' = replicas[i, i]

    u is the update of `sgd`, and W the mixing matrix. C encodes with minmax_uint8, and
    dec decodes.
    """
    matrix = topologies.MATRICES[topology]

    def init(x0):
        n, d = x0.shape
        w = matrix(n)
        replicas = np.full((n, n, d), np.nan, f32)
        for i in range(n):
            for j in range(n):
                if i == j or w[i, j]:
                    replicas[i, j] = x0[j]
        return {"x": x0, "replicas": replicas, **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del t
        x, replicas = state["x"], state["replicas"]
        n = len(x)
        w = matrix(n)
        update, inner = sgd.update(state, grads)
        z = x + update
        for i in range(n):
            for j in range(n):
                if w[i, j]:
                    z[i] = z[i] + f32(w[i, j]) * replicas[i, j]
            z[i] = z[i] - f32(2) * replicas[i, i]
        published = np.zeros_like(z)
        for bucket in buckets:
            published[:, bucket] = minmax_uint8(z[:, bucket], rounding)
        replicas = replicas + published[None]  # NaN rows stay NaN
        x = np.stack([replicas[i, i] for i in range(n)])
        return {"x": x, "replicas": replicas, **inner}

    return Oracle(init, step)
