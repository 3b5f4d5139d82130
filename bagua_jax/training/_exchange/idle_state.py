"""Warn of an algorithm's state for parameters whose gradients are never exchanged."""

import math
from collections.abc import Collection, Sequence
from typing import Any

from bagua_jax._internal import unused_arrays, warning


def warn_if_large(
    state: Any, names: Sequence[str], idle: Collection[int], caller: str
) -> None:
    """Warn if much of a state belongs to parameters that have nothing to exchange.

    Args:
        state: as :func:`.transforms.exchange_state` makes it, or ``None``.
        names: those of all parameters.
        idle: the indices of the parameters that have nothing to exchange.
        caller: named in the warning.
    """
    if not state or not idle:
        return
    sizes = dict.fromkeys(names, 0)
    for entry in state:
        if owner := _owner(entry, sizes):
            x = state[entry]
            sizes[owner] += math.prod(x.shape[1:]) * x.dtype.itemsize
    leaves = [unused_arrays.Leaf(name, sizes[name]) for name in names]
    unused = [leaves[i] for i in idle if leaves[i].size]
    used = [leaf for i, leaf in enumerate(leaves) if i not in idle]
    if listed := unused_arrays.describe(unused, used, "on each worker"):
        warning.warn(
            f"{caller}: state= keeps error feedback or other arrays for parameters "
            f"that this call does not exchange, such as frozen ones: {listed}. Unless "
            "another call exchanges them, put None in their place when you make the "
            'state, as in exchange_state(exchange, workers, params | {"frozen": None}).'
            " With NNX, pass it nnx.state(model, filter). In Keras, set "
            "trainable=False."
        )


def _owner(entry: str, names: Collection[str]) -> str | None:
    """Return the parameter with the longest path that is the end of an entry's path."""
    words = entry.split("/")
    ends = ("/".join(words[k:]) for k in range(len(words)))
    return next((end for end in ends if end in names), None)
