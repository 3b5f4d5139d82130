"""Find out whether workers hold the same arrays, without sending the arrays."""

import functools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax import branches
from bagua_jax._internal.replication import (
    AxisName,
    axis_names,
    is_invariant,
    vary_like,
    varying_axes,
    worker_local,
)
from bagua_jax.compressors import numerics
from bagua_jax.primitives import collectives

# XLA reserves a second buffer for all arrays that one loop averages, also in steps that
# skip the loop. Loops that follow each other share that memory.
_PARTS = 6


@jax.jit
def checksum(x: jax.Array) -> jax.Array:
    """Return [] uint32, which changes if an element or the order of elements does."""
    bits = jnp.atleast_1d(x).view(f"uint{min(32, 8 * x.dtype.itemsize)}")
    places = jnp.arange(bits.size, dtype=jnp.uint32).reshape(bits.shape)
    mixed = numerics.hashed(jnp.stack([0 * places, places]), bits.astype(jnp.uint32))
    return numerics._sum_of_words(mixed)


def are_equal(arrays: Sequence[jax.Array], axis_name: AxisName) -> list[jax.Array]:
    """Return [] bool for each array: whether its checksum is the same on all workers.

    Communication:
        An all-reduce of eight bytes for each array.
    """
    sums = worker_local([checksum(lax.stop_gradient(x)) for x in arrays], axis_name)
    types = list(map(varying_axes, sums))
    answers: dict[int, jax.Array] = {}
    for axes in dict.fromkeys(types):  # a stack would vary over the axes of all
        group = [k for k, each in enumerate(types) if each == axes]
        own = jnp.stack([sums[k] for k in group])
        bounds = jnp.stack([own, ~own])
        for axis in axis_names(axis_name):
            bounds = lax.pmax(bounds, axis)
        answers.update(zip(group, bounds[0] == ~bounds[1], strict=True))
    return [answers[k] for k in range(len(arrays))]


def made_equal(arrays: Sequence[jax.Array], axes: tuple[str, ...]) -> list[jax.Array]:
    """Average arrays if they differ between workers; they keep their types.

    Communication:
        That of :func:`are_equal`, and all-reduces of the arrays only if some differ.
    """

    def mean(x):
        return vary_like(functools.reduce(collectives.mean, axes, x), x)

    def averaged(group):
        return jax.tree.map(mean, group)

    groups: dict[frozenset[str], dict[int, jax.Array]] = {}
    for k, x in enumerate(arrays):
        if not is_invariant(x, axes):
            groups.setdefault(varying_axes(x), {})[k] = jnp.asarray(x)
    results = dict(enumerate(arrays))
    for group in groups.values():  # a predicate varies over the other axes of its group
        is_apart = ~jnp.stack(are_equal([*group.values()], axes)).all()
        for part in _parts(group):
            results |= branches.update_if(is_apart, averaged, part, shares=(1, 0))
    return [*results.values()]


def _parts(arrays: dict[int, jax.Array]) -> list[dict[int, jax.Array]]:
    """Deal arrays into a few parts of similar size."""
    parts: list[dict[int, jax.Array]] = [{} for _ in range(_PARTS)]
    for k in sorted(arrays, key=lambda k: -arrays[k].size):
        smallest = min(parts, key=lambda part: sum(x.size for x in part.values()))
        smallest[k] = arrays[k]
    return [part for part in parts if part]


def of_first_worker(x: jax.Array, axis: str) -> jax.Array:
    """Return the array of worker 0, typed as replicated; by one all-reduce."""
    return lax.psum(jnp.where(lax.axis_index(axis) == 0, x, 0), axis)
