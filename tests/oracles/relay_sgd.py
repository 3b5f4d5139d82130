"""RelaySGD in NumPy, and the configurations that tests run."""

from itertools import pairwise

import numpy as np

from bagua_jax.entries import Contract
from oracles import Oracle, Run
from oracles.codec import f32

CASES = (
    Contract(
        {},
        floor=0.01,
        # Each of the n - 1 edges is used in both directions. This takes three rounds,
        # because some workers have three neighbours.
        sends=lambda n, sizes: (
            2 * (n - 1) / n * 4 * sum(sizes),
            3 * len(sizes),
        ),
    ),
)
RUNS = {
    "binary tree": Run(
        {"bucket_bytes": 400},
        lambda p: oracle(p.sgd, [((i - 1) // 2, i) for i in range(1, p.n)], p.n),
    ),
    "path": Run(
        {"topology": "path"}, lambda p: oracle(p.sgd, [*pairwise(range(p.n))], p.n)
    ),
}


def oracle(sgd, edges, n):
    """Relay sums of models, and their counts, along the edges of a tree.

    The initial parameters stand in for models that have not arrived yet.
    """
    ways = [(i, j) for i, j in edges] + [(j, i) for i, j in edges]

    def init(x0):
        return {
            "x": x0,
            "start": x0,
            "messages": {way: np.zeros_like(x0[0]) for way in ways},
            "counts": dict.fromkeys(ways, 0),
            **sgd.init(x0),
        }

    def step(state, grads, t, rounding):
        del t, rounding
        u, inner = sgd.update(state, grads)
        half = state["x"] + u
        messages, counts = {}, {}
        for i, j in ways:
            others = [(k, to) for k, to in ways if to == i and k != j]
            messages[i, j] = half[i] + sum(state["messages"][way] for way in others)
            counts[i, j] = 1 + sum(state["counts"][way] for way in others)
        rows = []
        for i in range(n):
            heard = [way for way in ways if way[1] == i]
            missing = n - 1 - sum(counts[way] for way in heard)
            total = half[i] + sum(messages[way] for way in heard)
            rows.append((total + f32(missing) * state["start"][i]) / f32(n))
        return {
            "x": np.stack(rows).astype(f32),
            "start": state["start"],
            "messages": messages,
            "counts": counts,
            **inner,
        }

    return Oracle(init, step)
