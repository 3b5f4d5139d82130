"""Adasum in NumPy, and the configurations that tests run."""

import math

import numpy as np

from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (
    Contract(
        {},
        floor=1e-3,
        # A worker sends 1/n of every leaf and its largest magnitude, in both
        # directions. Each level of the tree also needs three dot products per pair and
        # leaf.
        sends=lambda n, sizes: (
            2 * (n - 1) * 4 * sum(1 + math.ceil(d / n) for d in (4214, 13, 1))
            + 2 * (n - 1) / n * 4 * 3 * 3 * (n - 1),
            2 + math.log2(n),
        ),
    ),
)
RUNS = {
    "by leaf": Run({"bucket_bytes": 400}, lambda p: oracle(p.lr, p.leaves), (4, 8)),
    "whole": Run({"scope": "whole"}, lambda p: oracle(p.lr, p.buckets()), (4, 8)),
}


def pairwise(a, b):
    """Combine two vectors; a vector of zeros leaves the other as it is."""
    if not (a @ a) or not (b @ b):
        return a + b
    return (1 - a @ b / (2 * (a @ a))) * a + (1 - a @ b / (2 * (b @ b))) * b


def tree_of_pairs(vectors):
    """Combine the rows of [n, d] in a binary tree: ((1 2) (3 4)) ((5 6) (7 8))."""
    if len(vectors) == 1:
        return vectors[0]
    half = len(vectors) // 2
    return pairwise(tree_of_pairs(vectors[:half]), tree_of_pairs(vectors[half:]))


def oracle(lr, scopes):
    """Step along the combined gradient, computed separately for each of `scopes`.

    A scope is a list of positions in the flat vector.
    """

    def init(x0):
        return {"x": x0}

    def step(state, grads, t, rounding):
        del t, rounding
        update = np.zeros_like(grads[0])
        for s in scopes:
            update[s] = tree_of_pairs(grads[:, s])
        return {"x": state["x"] - lr * update}

    return Oracle(init, step)
