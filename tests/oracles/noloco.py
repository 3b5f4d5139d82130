"""NoLoCo in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import traffic
from bagua_jax.entries import Contract
from bagua_jax.topologies import random_matching
from oracles import Oracle, Run

CASES = (
    Contract(
        # Random matchings need an even number of workers.
        {"local_steps": 3, "topology": "one_peer_exponential"},
        floor=2.0,
        sends=traffic.gossip("one_peer_exponential", share=1 / 3),
        plain=None,
    ),
)
RUNS = {
    "": Run(
        {"local_steps": 3},
        lambda p: oracle(p.lr, 3, partners(p.n), 0.5, 0.7),
        workers=(4, 8),
    ),
}


def oracle(lr, local_steps, partners, alpha, beta):
    """NoLoCo as in its paper, from a pair's mean change and its mean outer model.

    `partners(k)` lists each worker's partner in the k-th exchange.
    """

    def init(x0):
        return {"x": x0, "phi": x0, "m": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del rounding
        x, phi, m = state["x"] - lr * grads, state["phi"], state["m"]
        if (t + 1) % local_steps == 0:
            move, other = x - phi, partners(t // local_steps)
            of_pair = (move + move[other]) / 2
            consensus = (phi + phi[other]) / 2 - phi
            m = alpha * m + beta * of_pair + beta * consensus
            x = phi = phi + m
        return {"x": x, "phi": phi, "m": m}

    return Oracle(init, step)


def partners(n):
    """Return a function that lists each worker's partner in the k-th exchange."""
    matchings = random_matching(n)
    return lambda k: np.argmax(matchings.mixing_matrix(k) - 0.5 * np.eye(n), axis=1)
