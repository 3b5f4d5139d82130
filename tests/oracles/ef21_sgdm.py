"""EF21 with momentum in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run
from oracles.exchanges import topk

CASES = (
    Contract(
        {"compressor": compressors.topk(0.25), "momentum": 0.5, "bucket_bytes": 4},
        floor=0.05,
        sends=traffic.gather(compressors.topk(0.25)),
        plain={"momentum": 0.0, "compressor": compressors.identity()},
    ),
)
RUNS = {
    "": Run(
        {"compressor": compressors.topk(0.2), "momentum": 0.8},
        lambda p: oracle(p.lr, topk(0.2), 0.8),
    ),
}


def oracle(lr, compress, beta):
    """Step along the mean of h_i, worker i's estimate of its momentum v_i.

    v_i = beta v_i + (1 - beta) gradient_i
    h_i += compress(v_i - h_i)
    """

    def init(x0):
        return {"x": x0, "v": np.zeros_like(x0), "h": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del t, rounding
        v = beta * state["v"] + (1 - beta) * grads
        h = state["h"] + compress(v - state["h"])
        return {"x": state["x"] - lr * h.mean(0), "v": v, "h": h}

    return Oracle(init, step)
