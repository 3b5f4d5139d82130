"""Gradient tracking in NumPy, and the configurations that tests run."""

from bagua_jax import traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run, topologies

CASES = (
    Contract(
        {"learning_rate": 0.1},
        floor=1e-4,
        # The parameters and the gradient estimate are sent in one message.
        sends=lambda n, sizes: traffic.gossip()(n, (2 * sum(sizes),)),
        plain=None,
    ),
)
RUNS = {
    "ring": Run(
        {"learning_rate": 0.2, "bucket_bytes": 400},
        lambda p: oracle(0.2, topologies.ring),
    ),
    "rotating": Run(
        {"learning_rate": 0.2, "topology": "one_peer_exponential"},
        lambda p: oracle(0.2, topologies.one_peer_exponential),
    ),
}


def oracle(lr, matrix):
    """Gossip on the parameters x and on y, an estimate of the mean gradient.

        y = W y + g - g_old
        x = W (x - lr y)

    W is the mixing matrix, and g and g_old are the gradients of this step and the
    previous one. On the first step, y = g.
    """

    def init(x0):
        return {"x": x0}

    def step(state, grads, t, rounding):
        del rounding
        n = len(grads)
        y = grads
        if t > 0:
            y = matrix(n, t - 1) @ state["y"] + grads - state["g"]
        return {"x": matrix(n, t) @ (state["x"] - lr * y), "y": y, "g": grads}

    return Oracle(init, step)
