"""0/1 Adam in NumPy, and the configurations that tests run."""

import numpy as np
import optax

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run, added_up
from oracles.exchanges import exchanged, sign_l2

CASES = (
    Contract(
        {
            "learning_rate": 0.05,
            # The default. If it is named, a smaller rate is tried too. One entry needs
            # that: it starts at its optimum, so it wakes late, with a tiny variance.
            "compressor": compressors.sign("l2"),
            "var_freeze_step": 20,
            "local_step_scaler": 10,
            "local_step_clipper": 4,
            "b2": 0.9,
        },
        floor=0.2,
        sends=traffic.scatter_reduce(compressors.sign("l2"), share=1 / 4),
        plain=None,
    ),
)


def _run(decay):
    return Run(
        lambda p: {
            "learning_rate": optax.linear_schedule(0.03, 0.01, p.steps),
            "var_freeze_step": 20,
            "var_update_scaler": 3,
            "local_step_scaler": 12,
            "local_step_clipper": 3,
            "b2": 0.95,
            "eps": 1e-6,
            "bucket_bytes": 400,
            "revise_variance": False,
            "weight_decay": decay,
        },
        lambda p: oracle(
            lambda t: 0.03 - 0.02 * t / p.steps,
            p.buckets(400),
            variance_steps(3, 20),
            sync_steps(20, 12, 3, p.steps),
            0.9,
            0.95,
            1e-6,
            decay=decay or 0.0,
            frozen_from=20,
        ),
    )


RUNS = {"": _run(None), "decay": _run(0.2)}


def variance_steps(kappa, before):
    """List the steps below `before` that update the variance.

    The gap between them doubles after every `kappa` updates.
    """
    steps, t, gap = [], 0, 1
    while t < before:
        steps.append(t)
        t += gap
        if len(steps) % kappa == 0:
            gap *= 2
    return steps


def sync_steps(start, scaler, clipper, total):
    """List the steps on which the workers synchronize.

    These are all steps before `start`, then the multiples of a growing interval.
    """
    steps, interval = [], 1
    for t in range(total):
        if t > start and (t - start) % scaler == 0:
            interval = min(2 * interval, clipper)
        if (t + 1) % interval == 0:
            steps.append(t)
    return steps


def oracle(
    lr,
    buckets,
    refreshes,
    syncs,
    b1,
    b2,
    eps,
    compress=sign_l2,
    bound=np.inf,
    decay=0.0,
    frozen_from=0,
):
    """Take local Adam steps, and average their sum on the steps in `syncs`.

    The average is applied to the parameters of the last synchronization.

    `lr` is a function of t. A parameter only decays while its variance v is 0.
    `bound` limits m over the root of v; the paper has no bound. `decay` times the
    parameters is added to each update. As in DeepSpeed, it enters the sum that is
    averaged from step `frozen_from` on.
    """

    def init(x0):
        zeros = {name: np.zeros_like(x0) for name in ("m", "u", "d", "e")}
        shared = {name: np.zeros(x0.shape[1]) for name in ("v", "sums")}
        return {"x": x0, "common": x0, "s": 0.0, **shared, **zeros}

    def step(state, grads, t, rounding):
        del rounding
        v = state["v"]
        size = np.where(v == 0, np.inf, np.sqrt(v) + eps)
        m = b1 * state["m"] + (1 - b1) * grads
        shrinkage = lr(t) * decay * state["x"]
        is_sent = (v > 0) & (t >= frozen_from)
        new = {
            **state,
            "m": m,
            "x": state["x"] - lr(t) * m / size - shrinkage,
            "u": state["u"] + lr(t) * m + is_sent * shrinkage * (np.sqrt(v) + eps),
            "common": state["common"] - ~is_sent * shrinkage,
            "s": state["s"] + lr(t),
        }
        updates = max(1, sum(k < t for k in refreshes))
        limit = max(bound, 3 / np.sqrt(1 - b2**updates))
        if bound < np.inf:
            most = limit * new["s"]
            new["x"] = new["common"] - np.clip(new["u"] / size, -most, most)
        if t in syncs:
            mean, errors = exchanged(compress, new["u"], state, buckets)
            momentum = mean / new["s"]
            dormant = (v == 0) & (bound < np.inf) & (t > 0)
            sums, wakes = added_up(dormant, state["sums"], momentum, eps)
            new["sums"] = dormant * sums
            v = np.where(np.abs(momentum) / size > limit, momentum**2, v)
            v = new["v"] = np.where(wakes, sums**2 / 4, v)
            size = np.where(v == 0, np.inf, np.sqrt(v) + eps)
            common = new["common"] - mean / size
            m = np.tile(np.where(dormant, wakes * sums, momentum), (len(grads), 1))
            new |= {"x": common, "common": common, "m": m, "s": 0.0, **errors}
            new["u"] = np.zeros_like(grads)
        if t in refreshes:
            new["v"] = b2 * v + (1 - b2) * grads.mean(0) ** 2
        return new

    return Oracle(init, step)
