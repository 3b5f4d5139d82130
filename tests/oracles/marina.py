"""MARINA in NumPy, and the configurations that tests run."""

import jax
import jax.numpy as jnp
import numpy as np
from stepping import claims_unbiased

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run
from oracles.exchanges import topk

CASES = (
    Contract(
        {"compressor": compressors.qsgd(8), "probability": 0.25},
        floor=0.1,
        sends=traffic.together(
            traffic.allreduce(1 / 4), traffic.gather(compressors.qsgd(8), 3 / 4)
        ),
        plain={"compressor": compressors.identity()},
    ),
)
OPTIONS = {
    "compressor": claims_unbiased(compressors.topk(0.2)),
    "probability": 0.3,
    "bucket_bytes": 400,
}
RUNS = {
    "": Run(
        OPTIONS,
        lambda p: oracle(p.lr, p.buckets(400), topk(0.2), coins(0.3, p.steps)),
    ),
    "on the same sample": Run(
        OPTIONS,
        lambda p: oracle(
            p.lr, p.buckets(400), topk(0.2), coins(0.3, p.steps), p.gradient
        ),
        resample=True,
    ),
}


def oracle(lr, buckets, compress, dense, gradient=None):
    """Step along u, an estimate of the mean gradient.

    If `dense[t]` is true, u is the exact mean gradient. Otherwise u grows by the mean
    of the workers' compressed gradient differences.

    The difference is taken to `gradient(x, t)`, evaluated at the previous x on this
    step's sample. If `gradient` is None, the previous step's gradients are used
    instead.
    """

    def init(x0):
        return {"x": x0, "u": np.zeros_like(x0[0]), "before": None, "last_x": x0}

    def step(state, grads, t, rounding):
        del rounding
        x = state["x"]
        if dense[t]:
            u = grads.mean(0)
        else:
            before = gradient(state["last_x"], t) if gradient else state["before"]
            u = state["u"].copy()
            for b in buckets:
                u[b] += compress((grads - before)[:, b]).mean(0)
        return {"x": x - lr * u, "u": u, "before": grads, "last_x": x}

    return Oracle(init, step)


def coins(probability, steps, seed=0):
    """Draw the steps that send uncompressed gradients: step 0 and random others."""

    def draw(t):
        key = jax.random.fold_in(jax.random.key(seed), t)
        return jax.random.bernoulli(jax.random.split(key)[0], probability)

    return np.asarray(jax.vmap(draw)(jnp.arange(steps))) | (np.arange(steps) == 0)
