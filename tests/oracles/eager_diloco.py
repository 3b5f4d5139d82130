"""Eager DiLoCo in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (
    Contract(
        {"local_steps": 3},
        floor=2.0,
        sends=traffic.allreduce(1 / 3),
        plain={"outer_momentum": 0.0, "outer_learning_rate": 1.0},
    ),
)
RUNS = {
    "": Run(
        {"local_steps": 3, "outer_learning_rate": 0.6, "outer_momentum": 0.7},
        lambda p: oracle(p.lr, 3, 0.6, 0.7),
    ),
}


def oracle(lr, local_steps, eta, beta):
    """DiLoCo in which the other workers' changes arrive one round late.

        G_i = mean(last) + (move_i - last_i) / n

    move_i is worker i's outer model minus its parameters after the local steps, and
    last_i is move_i of the previous round. The outer optimizer applies Nesterov
    momentum to G_i.
    """

    def init(x0):
        zeros = np.zeros_like(x0)
        return {"x": x0, "theta": x0, "last": zeros, "v": zeros}

    def step(state, grads, t, rounding):
        del rounding
        x, theta = state["x"] - lr * grads, state["theta"]
        last, v = state["last"], state["v"]
        if (t + 1) % local_steps == 0:
            move = theta - x
            outer = np.mean(last, axis=0) + (move - last) / len(move)
            v = beta * v + outer
            x = theta = theta - eta * (outer + beta * v)
            last = move
        return {"x": x, "theta": theta, "last": last, "v": v}

    return Oracle(init, step)
