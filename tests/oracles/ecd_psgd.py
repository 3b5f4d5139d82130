"""ECD-PSGD in NumPy, and the configurations that tests run."""

from stepping import claims_unbiased, half, halve

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run, mix, topologies
from oracles.codec import f32

CASES = (
    Contract(
        {"compressor": compressors.blockwise(bits=8, rounding="stochastic")},
        floor=2.0,
        sends=traffic.gossip(
            "ring", compressors.blockwise(bits=8, rounding="stochastic")
        ),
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
