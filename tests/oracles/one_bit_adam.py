"""1-bit Adam in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run, added_up
from oracles.exchanges import scatter_reduced, sign_l2

CASES = (
    Contract(
        {"learning_rate": 0.05, "warmup_steps": 20, "b2": 0.9},
        floor=0.3,
        sends=traffic.scatter_reduce(compressors.sign("l2")),
        plain=None,
    ),
)
RUNS = {
    "": Run(
        {"learning_rate": 0.1, "warmup_steps": 12, "b2": 0.95, "eps": 1e-6}
        | {"bucket_bytes": 400, "revise_variance": False},
        lambda p: oracle(0.1, p.buckets(400), 12, 0.9, 0.95, 1e-6),
    ),
    "decay": Run(
        {"learning_rate": 0.1, "warmup_steps": 12, "b2": 0.95, "eps": 1e-6}
        | {"bucket_bytes": 400, "revise_variance": False, "weight_decay": 0.2},
        lambda p: oracle(0.1, p.buckets(400), 12, 0.9, 0.95, 1e-6, decay=0.2),
    ),
}


def oracle(
    lr, buckets, warmup_steps, b1, b2, eps, compress=sign_l2, bound=np.inf, decay=0.0
):
    """Run Adam for `warmup_steps` steps, then freeze the variance v.

    After the warm-up, the momentum is compressed, with error feedback at workers and
    owners, and divided by the square root of the frozen v; both are corrected for
    their start at zero. Where m exceeds `bound`
    times the root of v, v becomes m^2; the paper has no bound. `decay` times the
    parameters is added to the update, before the learning rate.
    """

    def init(x0):
        return {"x": x0} | {name: np.zeros_like(x0) for name in ("m", "v", "d", "e")}

    def step(state, grads, t, rounding):
        del rounding
        new = {name: value.copy() for name, value in state.items()}
        t = t + 1
        if t <= warmup_steps:
            g = grads.mean(0)
            new["m"] = b1 * state["m"] + (1 - b1) * g
            new["v"] = b2 * state["v"] + (1 - b2) * g**2
            v = new["v"] / (1 - b2**t)
        else:
            dormant = (state["v"] == 0) & (bound < np.inf)
            local = b1 * state["m"] * ~dormant + (1 - b1) * grads
            for b in buckets:
                new["m"][:, b], new["d"][:, b], new["e"][:, b] = scatter_reduced(
                    compress, local[:, b], state["d"][:, b], state["e"][:, b]
                )
            new["m"], wakes = added_up(dormant, state["m"], new["m"], eps)
            m = new["m"] / (1 - b1**t)
            v = np.where(wakes, new["m"] ** 2 / 4, state["v"] / (1 - b2**warmup_steps))
            quotient = np.abs(m) / (np.sqrt(v) + eps)
            v = np.where((v > 0) & (quotient > bound), m**2, v)
            new["v"] = v * (1 - b2**warmup_steps)
        direction = (v > 0) * new["m"] / (1 - b1**t) / (np.sqrt(v) + eps)
        new["x"] = state["x"] - lr * direction - lr * decay * state["x"]
        return new

    return Oracle(init, step)
