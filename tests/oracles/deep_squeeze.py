"""DeepSqueeze in NumPy, and the configurations that tests run."""

import numpy as np
from stepping import half, halve

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run, mix, topologies
from oracles.codec import f32

CASES = (
    Contract(
        {"compressor": compressors.minmax_uint8(), "consensus_step_size": 0.8},
        floor=2.0,
        sends=traffic.gossip("ring", compressors.minmax_uint8()),
        plain={"compressor": compressors.identity()},
    ),
)
RUNS = {
    "": Run(
        {"compressor": half(), "consensus_step_size": 0.5, "bucket_bytes": 400},
        lambda p: oracle(p.sgd, topologies.ring, 0.5, halve),
    ),
}


def oracle(sgd, matrix, eta, compress):
    """Gossip on compressed parameters, with the error-feedback buffer d.

        v = x + u + d
        d' = v - C(v)
        x' = x + u + eta (W - I) C(v)

    u is the update of `sgd`, C is `compress`, and W the mixing matrix.
    """

    def init(x0):
        return {"x": x0, "d": np.zeros_like(x0), **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del t, rounding
        u, inner = sgd.update(state, grads)
        half = state["x"] + u
        v = half + state["d"]
        c = compress(v)
        n = len(v)
        x = half + f32(eta) * mix(matrix(n) - np.eye(n), c)
        return {"x": x, "d": v - c, **inner}

    return Oracle(init, step)
