"""Delayed model averaging in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import traffic
from bagua_jax.entries import Contract
from oracles import Oracle, mean_over_workers

CASES = (
    Contract(
        {"local_steps": 4, "staleness": 2, "warmup_steps": 3},
        floor=2.0,
        sends=traffic.allreduce(1 / 4),
    ),
    Contract({"local_steps": 2}, floor=2.0, sends=traffic.allreduce(1 / 2)),
)


def oracle(sgd, period, staleness=0, warmup_steps=0):
    """Average the weights every `period` steps, with a delay of `staleness` steps.

    Let u be the update of `sgd`, and k = t - warmup_steps. While k < 0,
    x' = mean(x + u). Afterwards x += u, and a snapshot y of x is taken on steps with
    (k + 1) % period == 0. Each snapshot is applied `staleness` steps later as
    x += mean(y) - y. With staleness 0, those steps set x = mean(x) instead.

    `y` in the state is the last snapshot. At most one snapshot is in flight, because
    staleness <= period.
    """
    assert 0 <= staleness <= period

    def init(x0):
        return {"x": x0, "y": np.zeros_like(x0), **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del rounding
        update, inner = sgd.update(state, grads)
        x, y = state["x"] + update, state["y"]
        k = t - warmup_steps
        if k < 0:
            return {"x": mean_over_workers(x), "y": y, **inner}
        taken_now = (k + 1) % period == 0
        if staleness == 0:
            x = mean_over_workers(x) if taken_now else x
            return {"x": x, "y": y, **inner}
        taken_at = k - staleness
        if taken_at >= 0 and (taken_at + 1) % period == 0:
            x = x + (mean_over_workers(y) - y)
        return {"x": x, "y": x if taken_now else y, **inner}

    return Oracle(init, step)
