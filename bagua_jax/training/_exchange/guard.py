"""Keep an algorithm's state in a step that is not finite.

This takes the place of the algorithm's own guard, :mod:`bagua_jax._guard`, because the
exchange may be any transform, such as a chain, and its whole state is kept.

A verdict on the means comes last, so the old and the new state are in memory together.
If the state is sharded, memory is short. The verdict then comes from the gradients, if
the algorithm cannot overflow on those, and the state is updated in place.
"""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax import _guard, primitives
from bagua_jax._internal import facts
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.compressors import numerics
from bagua_jax.primitives import AxisName


def is_finite(
    exchange: Any, grads: Any, means: Any, axis_name: AxisName, *, is_sharded: bool
) -> jax.Array:
    """Return on each worker whether all gradients and their means are finite."""
    own = facts.of(exchange)
    if is_sharded and own.stays_finite:
        sizes = (numerics.largest_magnitude(x, None) for x in jax.tree.leaves(grads))
        flags = [size <= facts.LARGEST for size in sizes]  # false for NaN
    else:
        checked = means if own.hides_nothing else (grads, means)
        flags = list(map(numerics.all_finite, jax.tree.leaves(checked)))
    # Otherwise each kernel that reads the result would combine all flags again.
    return stored(primitives.all_true(flags, axis_name=axis_name), on="all")


def applied(
    is_finite: jax.Array, means: Any, new: Mapping[str, Any], old: Mapping[str, Any]
) -> tuple[Any, dict[str, jax.Array]]:
    """Return the means and the new state, or else NaN and the old state.

    The states have a row per worker. If a CPU compiler had to remove that axis, it
    would not select in place, and would copy the result.
    """
    state = {k: _guard.kept(is_finite, x, old[k]) for k, x in new.items()}
    return jax.tree.map(lambda x: jnp.where(is_finite, x, jnp.nan), means), state
