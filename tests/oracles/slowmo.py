"""SlowMo in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run, mean_over_workers
from oracles.codec import f32

CASES = (
    Contract(
        {"local_steps": 3, "learning_rate": 0.1},
        floor=2.0,
        sends=traffic.allreduce(1 / 3),
        plain={"outer_momentum": 0.0, "outer_learning_rate": 1.0},
    ),
)
RUNS = {
    "": Run(
        {"local_steps": 3, "learning_rate": 0.1}
        | {"outer_momentum": 0.6, "outer_learning_rate": 0.7},
        lambda p: oracle(p.sgd, 3, 0.6, 0.7, 0.1),
    ),
}


def oracle(sgd, local_steps, beta, alpha, gamma):
    """Average every `local_steps` steps, and apply the outer momentum v.

        v = beta v + (previous - mean(x)) / gamma
        x = previous - alpha gamma v

    `previous` holds the parameters after the last outer step.
    """

    def init(x0):
        return {"x": x0, "previous": x0, "v": np.zeros_like(x0), **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del rounding
        update, inner = sgd.update(state, grads)
        x, previous, v = state["x"] + update, state["previous"], state["v"]
        if t % local_steps == local_steps - 1:
            v = f32(beta) * v + (previous - mean_over_workers(x)) / f32(gamma)
            x = previous = previous - f32(alpha) * f32(gamma) * v
        return {"x": x, "previous": previous, "v": v, **inner}

    return Oracle(init, step)
