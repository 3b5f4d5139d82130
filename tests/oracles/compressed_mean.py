"""SGD on a compressed mean in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run
from oracles.exchanges import gathered, ring_reduced, scatter_reduced, sign_l1, topk

CASES = (
    Contract(
        {"compressor": compressors.topk(0.25), "plan": "all_gather", "bucket_bytes": 4},
        floor=0.1,
        sends=traffic.gather(compressors.topk(0.25)),
        plain={"compressor": compressors.identity()},
    ),
    Contract(
        {"compressor": compressors.sign("l1")},
        floor=0.2,
        sends=traffic.scatter_reduce(compressors.sign("l1")),
        plain={"compressor": compressors.identity()},
    ),
    Contract(
        {"compressor": compressors.minmax_uint8(), "plan": "ring"},
        floor=0.1,
        sends=traffic.ring(compressors.minmax_uint8()),
        plain={"compressor": compressors.identity()},
    ),
)
RUNS = {
    "all_gather": Run(
        {
            "compressor": compressors.topk(0.2),
            "plan": "all_gather",
            "bucket_bytes": 400,
        },
        lambda p: oracle(p.lr, p.buckets(400), topk(0.2), gathered),
    ),
    "scatter_reduce": Run(
        {"compressor": compressors.sign("l1")},
        lambda p: oracle(p.lr, p.buckets(), sign_l1, scatter_reduced),
    ),
    "ring": Run(
        {"compressor": compressors.topk(0.5), "plan": "ring", "bucket_bytes": 400},
        lambda p: oracle(p.lr, p.buckets(400), topk(0.5), ring_reduced),
    ),
}


def oracle(lr, buckets, compress, exchange):
    """SGD on the compressed mean, with error feedback at every compression."""

    def init(x0):
        return {"x": x0, "d": np.zeros_like(x0), "e": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del t, rounding
        new = {name: value.copy() for name, value in state.items()}
        for b in buckets:
            mean, new["d"][:, b], new["e"][:, b] = exchange(
                compress, grads[:, b], state["d"][:, b], state["e"][:, b]
            )
            new["x"][:, b] -= lr * mean
        return new

    return Oracle(init, step)
