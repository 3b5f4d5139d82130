"""1-bit LAMB in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run, added_up
from oracles.exchanges import exchanged, sign_l2

CASES = (
    Contract(
        {"learning_rate": 0.05, "warmup_steps": 20, "b2": 0.9},
        floor=0.2,
        sends=traffic.scatter_reduce(compressors.sign("l2")),
        plain=None,
    ),
)
# max_coeff, min_coeff, coeff_beta, factor_max, factor_min, threshold
LIMITS = (10.0, 0.01, 0.9, 4.0, 0.5, 0.1)
RUNS = {
    "": Run(
        {"learning_rate": 0.03, "warmup_steps": 20, "b2": 0.9, "eps": 1e-6}
        | {"weight_decay": 0.1, "bucket_bytes": 400, "revise_variance": False},
        lambda p: oracle(
            0.03, p.buckets(400), p.leaves, 20, 0.9, 0.9, 1e-6, 0.1, LIMITS
        ),
    ),
    "exact": Run(
        {"learning_rate": 0.03, "warmup_steps": 20, "b2": 0.95, "max_coeff": 0.5}
        | {"compressor": compressors.identity()},
        lambda p: oracle(
            0.03,
            p.buckets(),
            p.leaves,
            20,
            0.9,
            0.95,
            1e-8,
            0.0,
            (0.5, *LIMITS[1:]),
            lambda x: x,
        ),
    ),
}


def oracle(
    lr,
    buckets,
    leaves,
    warmup_steps,
    b1,
    b2,
    eps,
    decay,
    limits,
    compress=sign_l2,
    bound=np.inf,
):
    """Run LAMB for `warmup_steps` steps, then freeze the variances.

    The momentum is then compressed, with error feedback at workers and owners.

    `limits` is (max_coeff, min_coeff, coeff_beta, factor_max, factor_min, threshold).
    Where Adam's quotient exceeds `bound`, it becomes 1; the paper has no bound.
    """
    max_coeff, min_coeff, beta, factor_max, factor_min, threshold = limits

    def init(x0):
        names = ("m", "v", "frozen", "d", "e")
        zeros = {name: np.zeros_like(x0) for name in names}
        scale, c, r = np.ones(len(leaves)), np.zeros(len(leaves)), np.ones(len(leaves))
        return {"x": x0, "scale": scale, "c": c, "r": r, **zeros}

    def step(state, grads, t, rounding):
        del rounding
        t = t + 1
        new = {name: value.copy() for name, value in state.items()}
        old, frozen = state["m"][0], state["frozen"][0]
        if t <= warmup_steps:
            g = grads.mean(0)
            m = b1 * old + (1 - b1) * g
        else:
            scale = np.ones(len(old))
            for leaf, rms in zip(leaves, state["scale"], strict=True):
                scale[leaf] = rms
            dormant = (frozen == 0) & (bound < np.inf)
            local = (b1 * old * ~dormant + (1 - b1) * grads) / scale
            m, errors = exchanged(compress, local, state, buckets)
            m, wakes = added_up(dormant, old, m * scale, eps)
            frozen = np.where(wakes, m**2 / 4, frozen)
            g = (m - b1 * old) / (1 - b1)
            new |= errors
        v = b2 * state["v"][0] + (1 - b2) * g**2
        fresh = v / (1 - b2**t)
        frozen = fresh if t <= warmup_steps else frozen
        m_hat = np.abs(m) / (1 - b1**t)
        is_stale = (frozen > 0) & (m_hat / (np.sqrt(frozen) + eps) > bound)
        frozen = np.where(is_stale, m_hat**2, frozen)
        x = state["x"][0].copy()
        for i, leaf in enumerate(leaves):
            adam = m[leaf] / (1 - b1**t) / (np.sqrt(frozen[leaf]) + eps)
            adam *= frozen[leaf] > 0
            update = adam + decay * x[leaf]
            if t <= warmup_steps:
                c = np.linalg.norm(x[leaf]) / np.linalg.norm(update)
                c = min(max(c, min_coeff), max_coeff)
                new["c"][i] = beta * state["c"][i] + (1 - beta) * c
                new["scale"][i] = np.sqrt(np.mean(m[leaf] ** 2))
            else:
                ratios = (np.sqrt(frozen) + eps) / (np.sqrt(fresh) + eps)
                share = np.linalg.norm(adam) / np.linalg.norm(update)
                share = min(1, share)
                r = share * ratios[leaf].max() + (1 - share)
                r, last = min(max(r, factor_min), factor_max), state["r"][i]
                r = min(max(r, last * (1 - threshold)), last * (1 + threshold))
                new["r"][i] = r
                c = r * state["c"][i] / (1 - beta**warmup_steps)
            x[leaf] -= lr * c * update
        n = len(grads)
        stacked = {"x": x, "m": m, "v": v, "frozen": frozen}
        return new | {name: np.tile(value, (n, 1)) for name, value in stacked.items()}

    return Oracle(init, step)
