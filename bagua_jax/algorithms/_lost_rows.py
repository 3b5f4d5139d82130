"""Resize memories whose large parts cancel only in the mean over all workers."""

from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax import resizing


def mean_or_zeros(memory: Any, workers: int) -> Any:
    """Give each new worker the mean of a tree of ``Leaf``, or zeros if a row is lost.

    A worker that subtracts the *mean* message from its own memory keeps its differences
    from the others for ever. The survivors' mean would be the lost one's differences,
    which grow with the run. The true mean is small, so zero is the better estimate.
    """

    def resized(leaf: resizing.Leaf) -> jax.Array:
        mean = resizing.mean(leaf, workers)
        return jnp.zeros_like(mean) if leaf.gone else mean

    return jax.tree.map(resized, memory)
