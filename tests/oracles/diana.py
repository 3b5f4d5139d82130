"""DIANA in NumPy, and the configurations that tests run."""

import numpy as np
from stepping import claims_unbiased

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run
from oracles.exchanges import topk

CASES = (
    Contract(
        {"compressor": compressors.qsgd(8)},
        floor=0.1,
        sends=traffic.gather(compressors.qsgd(8)),
        plain={"compressor": compressors.identity()},
    ),
)
RUNS = {
    "": Run(
        {"compressor": claims_unbiased(compressors.topk(0.2)), "bucket_bytes": 400},
        lambda p: oracle(p.lr, p.buckets(400), topk(0.2), alpha=0.4),
    ),
}


def oracle(lr, buckets, compress, alpha):
    """Compress the difference between the gradient g_i and a learned shift h_i.

    q_i = compress(g_i - h_i)
    x -= lr mean(h_i + q_i)
    h_i += alpha q_i
    """

    def init(x0):
        return {"x": x0, "h": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del t, rounding
        q = np.zeros_like(grads)
        for b in buckets:
            q[:, b] = compress((grads - state["h"])[:, b])
        estimate = (state["h"] + q).mean(0)
        return {"x": state["x"] - lr * estimate, "h": state["h"] + alpha * q}

    return Oracle(init, step)
