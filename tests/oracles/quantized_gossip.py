"""Gossip on compressed models in NumPy, and the configurations that tests run."""

from stepping import claims_unbiased, half, halve

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run, mix, topologies

CASES = (
    Contract(
        {"compressor": compressors.minmax_uint8()},
        floor=2.0,
        sends=traffic.gossip("ring", compressors.minmax_uint8()),
        plain={"compressor": compressors.identity()},
    ),
)
RUNS = {
    "ring": Run(
        {"compressor": claims_unbiased(half(), 0.25)},
        lambda p: oracle(p.sgd, topologies.ring, halve),
    ),
    "rotating": Run(
        {"compressor": claims_unbiased(half(), 0.25)}
        | {"topology": "one_peer_exponential"},
        lambda p: oracle(p.sgd, topologies.one_peer_exponential, halve),
    ),
}


def oracle(sgd, matrix, compress):
    """Take a local step, then gossip on the compressed parameters.

        x_i' = sum_j W_ij compress(x_j + u_j)

    u is the update of `sgd`, and W the mixing matrix.
    """

    def init(x0):
        return {"x": x0, **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del rounding
        u, inner = sgd.update(state, grads)
        x = state["x"]
        return {"x": mix(matrix(len(x), t), compress(x + u)), **inner}

    return Oracle(init, step)
