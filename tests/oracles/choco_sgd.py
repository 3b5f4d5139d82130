"""CHOCO-SGD in NumPy, and the configurations that tests run."""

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
        {"compressor": half(), "consensus_step_size": 0.4, "bucket_bytes": 400},
        lambda p: oracle(p.sgd, topologies.ring, 0.4, halve),
    ),
}


def oracle(sgd, matrix, gamma, compress, staleness=0):
    """Gossip on x_hat, the copies of the parameters that the neighbours know.

        x_i += u_i
        x_hat_i += C(x_i - x_hat_i)
        x_i += gamma (sum_j W_ij h_j - h_i)

    u is the update of `sgd`, C is `compress`, and W the mixing matrix. h is the x_hat
    of `staleness` steps ago, or 0 before the start.
    """

    def init(x0):
        copies = np.zeros((staleness + 1, *x0.shape), f32)  # the newest first
        return {"x": x0, "copies": copies, **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del t, rounding
        update, inner = sgd.update(state, grads)
        x, copies = state["x"] + update, state["copies"]
        newest = copies[0] + compress(x - copies[0])
        copies = np.concatenate([newest[None], copies])[: staleness + 1]
        heard = copies[staleness]
        x = x + f32(gamma) * (mix(matrix(len(x)), heard) - heard)
        return {"x": x, "copies": copies, **inner}

    return Oracle(init, step)
