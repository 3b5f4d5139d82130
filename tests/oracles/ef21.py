"""EF21 in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run
from oracles.exchanges import topk

CASES = (
    Contract(
        {"compressor": compressors.topk(0.25), "bucket_bytes": 4},
        floor=0.05,
        sends=traffic.gather(compressors.topk(0.25)),
        plain={"compressor": compressors.identity()},
    ),
)
RUNS = {
    "": Run(
        {"compressor": compressors.topk(0.2), "bucket_bytes": 400},
        lambda p: oracle(p.lr, p.buckets(400), topk(0.2)),
    ),
}


def oracle(lr, buckets, compress):
    """Step along the mean of h_i, worker i's estimate of its gradient g_i.

    h_i += compress(g_i - h_i)
    """

    def init(x0):
        return {"x": x0, "h": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del t, rounding
        h = state["h"].copy()
        for b in buckets:
            h[:, b] += compress((grads - state["h"])[:, b])
        return {"x": state["x"] - lr * h.mean(0), "h": h}

    return Oracle(init, step)
