"""Weighted sums over neighbours whose rounding errors do not pile up.

Three float32 thirds add up to 1 + 3e-8. A plain weighted sum would multiply every model
by that number in every step.
"""

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import DTypeLike

from bagua_jax.primitives.payloads import wide_dtype
from bagua_jax.topologies import MixingStep

_TOLERANCE = 1e-12  # of a sum of weights, as in Topology.doubly_stochastic


def weighted_sum(
    x: jax.Array, received: Sequence[jax.Array], mixing: MixingStep, axis: str
) -> jax.Array:
    r"""Return :math:`\sum_j W_{ij} x_j` in float32 or wider; nothing is sent."""
    x = x.astype(wide_dtype(x))
    if _needs_differences(mixing):
        return x + weighted_differences(x, received, mixing, axis)
    mixing = conserving(mixing, x.dtype)
    total = _weight(mixing.self_weights, x.dtype, axis) * x
    for send, theirs in zip(mixing.sends, received, strict=True):
        total += _weight(send.weights, x.dtype, axis) * theirs.astype(x.dtype)
    return total


def weighted_differences(
    x: jax.Array, received: Sequence[jax.Array], mixing: MixingStep, axis: str
) -> jax.Array:
    r"""Return :math:`\sum_j W_{ij} (x_j - x_i)` in float32 or wider; nothing is sent.

    Its rounding error is relative to the differences, not to the vectors.
    """
    x = x.astype(wide_dtype(x))
    total = jnp.zeros_like(x)
    for send, theirs in zip(mixing.sends, received, strict=True):
        total += _weight(send.weights, x.dtype, axis) * (theirs.astype(x.dtype) - x)
    return total


def conserving(mixing: MixingStep, dtype: DTypeLike) -> MixingStep:
    """Round the weights so that the shares of each sender add up to exactly 1.

    Push-sum needs this. Weights whose columns do not add up to 1 are returned as they
    are.
    """
    if not _are_ones(mixing.self_weights + _given_away(mixing)):
        return mixing
    unit = float(jnp.finfo(dtype).epsneg)
    sends = tuple(
        send._replace(weights=tuple(round(w / unit) * unit for w in send.weights))
        for send in mixing.sends
    )
    kept = 1 - _given_away(mixing._replace(sends=sends))
    return MixingStep(tuple(kept.tolist()), sends)


def _given_away(mixing: MixingStep) -> np.ndarray:
    """Return, for each sender, the sum of the weights that its receivers give it."""
    shares = np.zeros(len(mixing.self_weights))
    for send in mixing.sends:
        for source, target in send.pairs:
            shares[source] += send.weights[target]
    return shares


def _needs_differences(mixing: MixingStep) -> bool:
    weights = np.array([mixing.self_weights, *(send.weights for send in mixing.sends)])
    # Halves are exact, and their plain sum gives both workers of a pair the same bits.
    return _are_ones(weights.sum(0)) and not np.isin(weights, (0, 0.5, 1)).all()


def _are_ones(sums: np.ndarray) -> bool:
    return bool(np.abs(sums - 1).max() < _TOLERANCE)


def _weight(weights: Sequence[float], dtype: DTypeLike, axis: str) -> float | jax.Array:
    if len(set(weights)) == 1:
        return weights[0]
    return jnp.asarray(weights, dtype)[lax.axis_index(axis)]
