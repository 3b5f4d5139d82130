"""ACCO in NumPy, and the configurations that tests run."""

import numpy as np
import optax

from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (Contract({"learning_rate": 0.05}, floor=0.2, plain=None),)
RUNS = {
    "": Run(
        {"learning_rate": 0.1, "inner_optimizer": optax.sgd(0.1)},
        lambda p: oracle(0.1),
    ),
}


def oracle(lr):
    """Update the parameters theta with gradients at theta and at an estimate of it.

        theta' = theta - lr/2 (g(estimate) + g(theta))
        estimate' = theta - lr g(estimate)

    g is the mean gradient. It is evaluated at the estimate on even steps and at theta
    on odd steps. `x` is the point at which the next gradient is evaluated.
    """

    def init(x0):
        return {"x": x0, "theta": x0, "g": np.zeros((2, x0.shape[1]))}

    def step(state, grads, t, rounding):
        del rounding
        theta, g = state["theta"], state["g"].copy()
        if t % 2 == 0:
            theta = x = theta - lr * g.mean(0)
        else:
            x = theta - lr * g[0]
        g[t % 2] = grads.mean(0)
        return {"x": x, "theta": theta, "g": g}

    return Oracle(init, step)
