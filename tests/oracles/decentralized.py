"""Gossip on models in NumPy, and the configurations that tests run."""

from bagua_jax import traffic
from bagua_jax.entries import Contract
from bagua_jax.topologies import random_matching
from oracles import Oracle, Run, mix, topologies

CASES = (
    Contract({}, floor=2.0, sends=traffic.gossip()),
    Contract({"combine": "after"}, floor=2.0, sends=traffic.gossip()),
    Contract({"topology": "complete"}, floor=0.6),
    Contract(
        {"topology": "shift_one", "local_steps": 2},
        floor=2.0,
        sends=traffic.gossip("shift_one", share=1 / 2),
    ),
    Contract(
        {"topology": "one_peer_exponential"},
        floor=2.0,
        sends=traffic.gossip("one_peer_exponential"),
    ),
    Contract(
        {"topology": "static_exponential"},
        floor=2.0,
        sends=traffic.gossip("static_exponential"),
    ),
)
RUNS = {
    # One random pair of workers averages per step, as in AD-PSGD.
    "random pairs": Run(
        lambda p: {"topology": one_pair(p.n)},
        lambda p: pairs(p.lr, one_pair(p.n).mixing_matrix),
        workers=(4, 8),
    ),
}


def one_pair(n):
    """Return a graph in which one random pair meets per step."""
    return random_matching(n, period=5, seed=3, pairs=1)


def oracle(sgd, topology="ring", interval=1, combine="before"):
    """Gossip on the weights every `interval` steps, starting with the first step.

        combine="before": x_i' = sum_j W_ij x_j + u_i
        combine="after":  x_i' = sum_j W_ij (x_j + u_j)

    u is the update of `sgd`, and W the mixing matrix.
    """
    matrix = topologies.MATRICES[topology]

    def init(x0):
        return {"x": x0, **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del rounding
        x = state["x"]
        update, inner = sgd.update(state, grads)
        if t % interval:
            return {"x": x + update, **inner}
        w = matrix(len(x), t // interval)
        if combine == "before":
            return {"x": mix(w, x) + update, **inner}
        assert combine == "after", combine
        return {"x": mix(w, x + update), **inner}

    return Oracle(init, step)


def pairs(lr, matrix):
    """Set x to matrix(t) @ x - lr g, with the gradient g taken before averaging."""

    def init(x0):
        return {"x": x0}

    def step(state, grads, t, rounding):
        del rounding
        return {"x": matrix(t) @ state["x"] - lr * grads}

    return Oracle(init, step)
