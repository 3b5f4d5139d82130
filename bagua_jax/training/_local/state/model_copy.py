"""Let an algorithm with a copy of the model follow an edit of the weights.

It would otherwise undo the edit, or take it for progress and repeat it. The copy moves
by the edit. The rest of the state, such as an outer momentum, was gathered for the old
weights, so a share of it starts again. Both are continuous in the edit.
"""

from collections.abc import Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import precision
from bagua_jax._internal.complex_pairs import is_complex
from bagua_jax.training._local.arrays import placing, trees
from bagua_jax.training._local.state.layout import Arrays, Layout


class Shares(NamedTuple):
    """How much of the algorithm's state starts again for a parameter, from 0 to 1."""

    of_weights: jax.Array  # in the shape of the parameter on one worker
    of_array: jax.Array  # []; for state in another shape, such as a bucket


@jax.jit
def shares_of_edit(old: jax.Array, new: jax.Array) -> Shares:
    """Return the squared relative change of a parameter [n, ...], up to 1.

    It is 1 for a weight that any worker has pruned, halved or doubled. The square keeps
    many tiny edits from adding up.
    """

    def share(change, old_size, new_size):
        ratio = change / jnp.minimum(old_size, new_size)
        return jnp.where(change == 0, 0, jnp.where(ratio < 1, ratio**2, 1))

    old, new = precision.wide((old, new))
    sizes = jnp.where(new == old, 0, abs(new - old)), abs(old), abs(new)
    is_pruned = jnp.any((new == 0) & (old != 0))
    of_array = jnp.where(is_pruned, 1, share(*map(jnp.sum, sizes)))
    return Shares(share(*sizes).max(0), of_array)


@jax.jit
def shares_of_loading(loaded: jax.Array) -> Shares:
    """Return 1 for a parameter [n, ...] that is equal on all workers, and else 0."""
    share = jnp.all(loaded == loaded[:1]).astype(jnp.float32)
    return Shares(jnp.full_like(loaded, share, jnp.float32).max(0), share)


def follow(
    layout: Layout,
    arrays: Arrays,
    shares: Mapping[int, Shares],
    unedited: list[jax.Array] | None = None,
) -> Arrays:
    """Return the state with an algorithm that knows of an edit.

    Args:
        layout: of the state.
        arrays: the state after the edit.
        shares: for each edited parameter, by its index in the trainer's state.
        unedited: the algorithm's first state for the weights before the edit. It is not
            needed if all shares are 1.
    """
    of_weights = {}
    of_arrays = {}
    for p, k in enumerate(layout.params.indices):
        if k not in shares:
            continue
        share = shares[k].of_weights
        if is_complex(layout.ordinary.types[k]):
            with placing.context(layout.workers.mesh):
                share = jnp.stack([share, share], -1)
        if layout.is_apart:
            share = layout.to_host(share, P(*layout.exchange.param_slots[p].spec[1:]))
        of_weights[p] = share
        of_arrays[p] = float(shares[k].of_array)

    def followed(p, slot, x, before, after):
        shape = x.shape[slot.leading :]
        if not trees.is_float(x) or (p is not None and p not in of_weights):
            return x
        if p is not None and shape == of_weights[p].shape:
            return _moved(x, before, after, of_weights[p])
        share = max(of_arrays.values()) if p is None else of_arrays[p]
        return _moved(x, before, after, share) if shape else x

    exchange = layout.exchange
    edited = layout.start_exchange_at_mean(arrays)
    states = arrays.exchange, unedited or edited, edited
    with placing.context(layout.host):
        state = list(map(followed, exchange.owners, exchange.slots, *states))
    return layout.put(arrays._replace(exchange=state))


@jax.jit
def _moved(
    x: jax.Array, before: jax.Array, after: jax.Array, share: jax.Array | float
) -> jax.Array:
    """Move a leaf as its first value has moved, and then a share of the way to that."""
    moved, before, after = precision.wide((x, before, after))
    share = jnp.broadcast_to(share, x.shape).astype(moved.dtype)
    moved += jnp.where(after == before, 0, after - before)  # they may be infinite
    mixed = jnp.where(share == 0, moved, (1 - share) * moved + share * after)
    return jnp.where(share == 1, after, mixed).astype(x.dtype)
