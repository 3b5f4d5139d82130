"""Deep gradient compression in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run
from oracles.exchanges import topk

CASES = (
    Contract(
        {"momentum": 0.5, "ratio": 0.25, "bucket_bytes": 4},
        floor=0.2,
        sends=traffic.gather(compressors.topk(0.25)),
        plain={"ratio": 1.0},
    ),
)
RUNS = {
    "": Run(
        {"momentum": 0.7, "ratio": 0.2, "clip": 5.0, "bucket_bytes": 400},
        lambda p: oracle(p.lr, p.buckets(400), 0.7, 0.2, 5.0),
    ),
}


def oracle(lr, buckets, momentum, ratio, clip=None):
    """Accumulate the momentum, send the largest sums, and zero the sent entries."""

    def init(x0):
        return {"x": x0, "u": np.zeros_like(x0), "v": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del t, rounding
        if clip is not None:
            norms = np.linalg.norm(grads, axis=1, keepdims=True)
            grads = grads * np.minimum(1, clip / np.sqrt(len(grads)) / norms)
        u = momentum * state["u"] + grads
        v = state["v"] + u
        chosen = np.zeros(v.shape, bool)
        for b in buckets:
            chosen[:, b] = topk(ratio)(v[:, b]) != 0
        x = state["x"] - lr * (v * chosen).mean(0)
        return {"x": x, "u": u * ~chosen, "v": v * ~chosen}

    return Oracle(init, step)
