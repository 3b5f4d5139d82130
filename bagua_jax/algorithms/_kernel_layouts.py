"""Warn of kernels with their outputs first, in methods that read leaves as matrices."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax import stacking
from bagua_jax._internal import warning

Shape = tuple[int, ...]

_LARGEST_WINDOW = 16  # along one axis, as in the patches of a vision transformer
_LARGEST_1D_WINDOW = 7  # less than the width of a head in [inputs, heads, width]
_LEAST_RATIO = 1.25  # of the elements that are sent, to those that would suffice
_LEAST_ELEMENTS = 2**10  # that are sent in vain


def warn_of_outputs_first(
    caller: str, params: Any, sent: Callable[[Shape], int]
) -> None:
    """Warn if a method would send much less for transposed kernels.

    Args:
        caller: the method.
        params: the leaves that it compresses.
        sent: counts the elements that it sends for a leaf of a shape.
    """
    named = jax.tree.leaves_with_path(params)
    ndims = jax.tree.leaves(stacking.dimensions(params))  # without scanned layers
    total = 0
    losses = []
    for (path, leaf), ndim in zip(named, ndims, strict=True):
        shape = jnp.shape(leaf)
        total += sent(shape)
        window = _LARGEST_1D_WINDOW if ndim == 3 else _LARGEST_WINDOW
        if ndim > 2 and max(shape[2:]) <= min(window, shape[0] - 1):
            name = jax.tree_util.keystr(path) or "the tree"
            losses.append((sent(shape) - sent(shape[::-1]), name, shape))
    lost = sum(elements for elements, _, _ in losses)
    if lost < _LEAST_ELEMENTS or total < _LEAST_RATIO * (total - lost):
        return
    _, name, shape = max(losses)
    warning.warn(
        f"{caller}: '{name}' of shape {shape} is poorly compressed, because its last "
        "axis counts as its outputs. Kernels of Equinox and PyTorch have their outputs "
        f"first. Transposed, {total - lost:,} numbers would be sent instead of "
        f"{total:,}. Give {caller} jax.tree.map(jnp.transpose, tree) of parameters and "
        "gradients, and transpose its updates back: "
        "help(bagua_jax.algorithms.dion) shows a wrapper."
    )
