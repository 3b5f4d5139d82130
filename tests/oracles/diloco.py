"""DiLoCo in NumPy, and the configurations that tests run."""

import numpy as np
from stepping import half, halve

from bagua_jax import compressors, traffic
from bagua_jax.algorithms import Memory
from bagua_jax.entries import Contract
from oracles import Oracle, Run, mean_over_workers
from oracles.codec import f32

CASES = (
    Contract(
        {"local_steps": 3},
        floor=2.0,
        sends=traffic.allreduce(1 / 3),
        plain={"outer_momentum": 0.0, "outer_learning_rate": 1.0},
    ),
    Contract(
        {"local_steps": 2, "compressor": compressors.minmax_uint8()},
        floor=2.0,
        sends=traffic.scatter_reduce(compressors.minmax_uint8(), share=1 / 2),
        plain={
            "outer_momentum": 0.0,
            "outer_learning_rate": 1.0,
            "compressor": None,
        },
    ),
)
RUNS = {
    "": Run({"local_steps": 3}, lambda p: oracle(p.sgd, 3, 0.7, 0.9)),
    "compressed": Run(
        {"local_steps": 3, "compressor": half()}
        | {"plan": "scatter_reduce", "bucket_bytes": 400},
        lambda p: oracle(p.sgd, 3, 0.7, 0.9, halve),
    ),
    "after a warm-up, with a memory": Run(
        {"local_steps": 3, "compressor": half(), "warmup_steps": 7}
        | {"plan": "all_gather", "memory": Memory(decay=0.9, smoothing=0.3, reset=5)},
        lambda p: after_warmup(p.sgd, 3, 7, 0.7, 0.9, halve, (0.9, 0.3, 5)),
    ),
}


def oracle(sgd, local_steps, eta, beta, compress=None):
    """Take an outer Nesterov step after every `local_steps` steps.

        D = mean(theta - x_i)
        v = beta v + D
        theta -= eta (D + beta v)

    theta is the outer model, x_i the parameters of worker i, and v the outer momentum.

    ``compress`` is linear, so it does not matter how a vector is split among owners.
    Error feedback uses the workers' errors ``d`` and the owners' errors ``e``. ``e`` is
    the same for all workers.
    """

    def init(x0):
        zeros = np.zeros_like(x0)
        return {"x": x0, "theta": x0, "v": zeros, "d": zeros, "e": zeros} | sgd.init(x0)

    def step(state, grads, t, rounding):
        del rounding
        update, inner = sgd.update(state, grads)
        x, theta, v = state["x"] + update, state["theta"], state["v"]
        d, e = state["d"], state["e"]
        if t % local_steps == local_steps - 1:
            move = theta - x
            if compress is not None:
                move, d = compress(move + d), move + d - compress(move + d)
            mean = mean_over_workers(move)
            if compress is not None:
                mean, e = compress(mean + e), mean + e - compress(mean + e)
            v = f32(beta) * v + mean
            x = theta = theta - f32(eta) * (mean + f32(beta) * v)
        return {"x": x, "theta": theta, "v": v, "d": d, "e": e, **inner}

    return Oracle(init, step)


def after_warmup(sgd, local_steps, warmup_steps, eta, beta, compress, memory):
    """DiLoCo after a warm-up that averages on every step.

    During the warm-up, the outer momentum v is updated but not applied.

    Only workers compress. ``memory`` is (decay, smoothing, reset). With the outer model
    theta and its error-feedback buffer d, worker i sends compress(h):

        h = theta - x_i + d
        d' = smoothing d + (1 - smoothing) decay (h - compress(h))

    d is set to zero after every ``reset`` rounds of ``local_steps`` steps.
    """
    decay, smoothing, reset = memory

    def init(x0):
        zeros = np.zeros_like(x0)
        return {"x": x0, "theta": x0, "v": zeros, "d": zeros, **sgd.init(x0)}

    def step(state, grads, t, rounding):
        del rounding
        update, inner = sgd.update(state, grads)
        x, theta, v, d = state["x"] + update, state["theta"], state["v"], state["d"]
        if t < warmup_steps:
            x = mean_over_workers(x)
        if (t + 1) % local_steps == 0:
            move = theta - x
            if t >= warmup_steps:
                h = move + d
                move = mean_over_workers(compress(h))
                d = f32(smoothing) * d
                d = d + f32((1 - smoothing) * decay) * (h - compress(h))
                if (t + 1) // local_steps % reset == 0:
                    d = np.zeros_like(d)
            v = f32(beta) * v + move
            if t >= warmup_steps:
                x = theta - f32(eta) * (move + f32(beta) * v)
            theta = x
        return {"x": x, "theta": theta, "v": v, "d": d, **inner}

    return Oracle(init, step)
