"""Streaming DiLoCo in NumPy, and the configurations that tests run."""

import numpy as np
from stepping import half, halve

from bagua_jax.entries import Contract
from oracles import Oracle, Run, mean_over_workers
from oracles.codec import f32

CASES = (
    Contract(
        {"local_steps": 4, "fragments": 2},
        floor=2.0,
        # There are two fragments, and each is sent after every fourth step.
        sends=lambda n, sizes: (2 * (n - 1) / n * sum(sizes), 2 / 4),
        plain={
            "outer_momentum": 0.0,
            "outer_learning_rate": 1.0,
            "staleness": 0,
        },
    ),
)
RUNS = {
    "": Run(
        {"local_steps": 7, "fragments": 2, "staleness": 5, "mixing": 0.4},
        lambda p: oracle(p.sgd, 7, parts(p, 2), 5, 0.4, 0.7, 0.9, lambda x: x),
    ),
    "compressed": Run(
        {"local_steps": 6, "fragments": 6, "staleness": 1, "compressor": half()}
        | {"plan": "scatter_reduce", "bucket_bytes": 400},
        lambda p: oracle(p.sgd, 6, parts(p, 6), 1, 0.5, 0.7, 0.9, halve),
    ),
}


def oracle(sgd, local_steps, parts, staleness, alpha, eta, beta, compress):
    """Run DiLoCo on one fragment of the parameters at a time.

    The workers send the mean of theta - x_i, where theta is the outer model. When it
    arrives, theta takes an outer step and is blended into the parameters x_i.

    ``parts[p]`` are the flat positions of fragment p. A message stays in ``sent`` until
    it arrives. ``compress`` is linear, so it does not matter how a vector is split
    among owners. Error feedback uses the workers' errors ``d`` and the owners' errors
    ``e``.
    """
    turns = [(p + 1) * local_steps // len(parts) for p in range(len(parts))]

    def init(x0):
        zeros = np.zeros_like(x0)
        state = {"x": x0, "theta": x0, "v": zeros, "d": zeros, "e": zeros, "sent": {}}
        return state | sgd.init(x0)

    def step(state, grads, t, rounding):
        del rounding
        u, inner = sgd.update(state, grads)
        t = t + 1
        x = state["x"] + u
        theta, v, d, e = (state[name].copy() for name in ("theta", "v", "d", "e"))
        sent = dict(state["sent"])
        for p, part in enumerate(parts):
            if t >= turns[p] and (t - turns[p]) % local_steps == 0:
                v_w = theta[:, part] - x[:, part] + d[:, part]
                c = compress(v_w)
                d[:, part] = v_w - c
                v_o = mean_over_workers(c) + e[:, part]
                sent[p, t + staleness] = compress(v_o)
                e[:, part] = v_o - compress(v_o)
            if (p, t) in sent:
                mean = sent.pop((p, t))
                v[:, part] = f32(beta) * v[:, part] + mean
                theta[:, part] -= f32(eta) * (mean + f32(beta) * v[:, part])
                x[:, part] = f32(alpha) * x[:, part] + f32(1 - alpha) * theta[:, part]
        return {
            "x": x,
            "theta": theta,
            "v": v,
            "d": d,
            "e": e,
            "sent": sent,
            **inner,
        }

    return Oracle(init, step)


def parts(p, fragments):
    """List the positions of each fragment; leaf k is in fragment k mod `fragments`."""
    return [
        np.concatenate([np.array([], int), *p.leaves[k::fragments]])
        for k in range(fragments)
    ]
