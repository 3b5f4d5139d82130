"""ECD-PSGD in NumPy, and the configurations that tests run."""

import numpy as np
from stepping import claims_unbiased, half, halve

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run, mix, topologies
from oracles.codec import f32

BLOCKS = compressors.blockwise(bits=8, rounding="stochastic")


def sends_by_array(n, sizes):
    """Count bytes and messages if each array has its own blocks, or else is exact."""
    arrays = np.array([602 * 7, 13, 1])  # those of the contracts' model
    nbytes, ways = traffic.gossip("ring", BLOCKS)(n, sizes)
    if sizes != (arrays.sum(),):  # other tests have one array
        return nbytes, ways
    coded = arrays + 8 * np.ceil(arrays / 512)
    return ways * np.minimum(coded, 4 * arrays).sum(), ways


CASES = (
    Contract(
        {"compressor": BLOCKS},
        floor=2.0,
        sends=sends_by_array,
        plain={"compressor": compressors.identity()},
    ),
)
RUNS = {
    "": Run(
        {"compressor": claims_unbiased(half(), 0.25), "bucket_bytes": 400},
        lambda p: oracle(p.sgd, topologies.ring, halve),
    ),
}


def oracle(sgd, matrix, compress):
    """Gossip on y, an estimate of the parameters built from compressed messages.

        x' = W y + u
        z = (1 - t/2) x + (t/2) x'
        y' = (1 - 2/t) y + (2/t) C(z)

    u is the update of `sgd`, C is `compress`, and W the mixing matrix. t counts from 1.
    """

    def init(x0):
        return {"x": x0, "y": x0, **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del rounding
        u, inner = sgd.update(state, grads)
        t, x, y = f32(t + 1), state["x"], state["y"]
        new = mix(matrix(len(x)), y) + u
        z = (1 - t / 2) * x + t / 2 * new
        return {"x": new, "y": (1 - 2 / t) * y + 2 / t * compress(z), **inner}

    return Oracle(init, step)
