"""The state of :func:`bagua_jax.sharded` with shardings, and how it is sharded."""

import dataclasses
import functools
import zlib
from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec as P

from bagua_jax import resizing
from bagua_jax.training._per_worker import slots
from bagua_jax.training._per_worker.slots import Slot
from bagua_jax.training._shards.groups import Group


@dataclasses.dataclass(frozen=True)
class Plan:
    """How the parameters and the state are divided; static.

    Attributes:
        names: the path of each parameter.
        groups: in the order of their names.
        slots: for each group, the slot of each leaf of its state.
    """

    names: tuple[str, ...]
    groups: tuple[Group, ...]
    slots: tuple[tuple[Slot, ...], ...]

    def holding(self, shards: Mapping[str, Any]) -> "Shards":
        """Return the state with these states of the groups. Pickles name it."""
        return _class_of(self)(shards)

    @property
    def param_specs(self) -> dict[str, P]:
        """The spec of each parameter, by its path."""
        return {
            name: spec
            for group in self.groups
            for name, spec in zip(self.names, group.specs, strict=True)
            if spec is not None
        }


class _Groups(NamedTuple):
    shards: Any  # the transform's state for each group, by the group's name


class Shards(_Groups):
    """The transform's state for each shard.

    Each plan has its own subclass. So the plan is part of the tree's structure, and yet
    every format for checkpoints sees a named tuple of arrays.
    """

    __slots__ = ()
    plan: ClassVar[Plan]
    _resizes_on_host = True  # no device may have room for all of it

    def __reduce__(self):
        return self.plan.holding, (self.shards,)

    def resized(self, like: Any, params: Any, workers: int) -> "Shards":
        """Resize the state of each shard by the transform's own rule."""
        if getattr(getattr(like, "plan", None), "groups", None) != self.plan.groups:
            raise ValueError(f"resize: {OTHER_SHARDS}")
        is_whole = len(jax.tree.leaves(params)) == len(self.plan.names)
        resized = {}
        for group, own in zip(self.plan.groups, self.plan.slots, strict=True):
            states = self.shards[group.name], like.shards[group.name]
            model = group.select(params) if is_whole else None
            resized[group.name] = _resized(group, own, *states, model, workers)
        return like.plan.holding(resized)


OTHER_SHARDS = (
    "the state was made for other shards of the parameters, and the transform's "
    "buckets, ranges and factors belong to those. Pass the old shardings to sharded; "
    "only the number of workers may differ. Or start with a new state, which loses the "
    "error feedback."
)


@functools.cache
def _class_of(plan: Plan) -> Any:
    return type("Shards", (Shards,), {"__slots__": (), "plan": plan})


def _resized(
    group: Group, own: tuple[Slot, ...], old: Any, like: Any, params: Any, workers: int
) -> Any:
    """Resize a group's state, with one shard at a time on a device."""
    leaves, form = jax.tree.flatten(old)
    fresh, new_form = jax.tree.flatten(like)
    firsts = [int(leaf.stacked) for leaf in leaves]  # the dimension after the workers'

    def parts(layout, arrays, firsts):
        """List each shard's arrays, as the transform has them."""

        def of_array(slot, x, first):
            x = x if _is_key(x) else np.asarray(x)
            for block in group.blocks(slot, x, first):
                shape = block.shape[:first] + block.shape[first + slot.leading :]
                yield jnp.asarray(block.reshape(shape))

        arrays = [*map(of_array, layout, arrays, firsts)]
        return ([*map(next, arrays)] for _ in range(int(np.prod(group.sizes))))

    def stored(slot, x, first):
        x = x if _is_key(x) else np.asarray(x)
        return x.reshape(x.shape[:first] + (1,) * slot.leading + x.shape[first:])

    weights, model = jax.tree.flatten(params)
    results = []
    for values, likes, shards in zip(
        parts(own, [leaf.value for leaf in leaves], firsts),
        parts(own, fresh, firsts),
        parts(group.param_slots, weights, [0] * len(weights)),
        strict=True,
    ):
        before = form.unflatten(
            dataclasses.replace(leaf, value=x)
            for leaf, x in zip(leaves, values, strict=True)
        )
        after = resizing.walk(
            before, new_form.unflatten(likes), model.unflatten(shards), workers
        )
        results.append([*map(stored, own, jax.tree.leaves(after), firsts)])
    join = lambda slot, first, *xs: group.joined(xs, slot.spec, first)  # noqa: E731
    return new_form.unflatten(slots.each(join, [*own], firsts, *results))


def _is_key(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def _is_shards(x: Any) -> bool:
    return isinstance(x, Shards)


def plans_in(state: Any) -> list[Plan]:
    """Return the plan of each such state inside of an optimizer's state."""
    return [x.plan for x in jax.tree.leaves(state, is_leaf=_is_shards) if _is_shards(x)]


def specs_of(state: Any) -> list[P | None]:
    """Return how a worker's devices shard each leaf; ``None`` outside such states."""
    return [
        spec
        for x in jax.tree.leaves(state, is_leaf=_is_shards)
        for spec in (
            [slot.spec for own in x.plan.slots for slot in own]
            if _is_shards(x)
            else [None]
        )
    ]


def fingerprint(state: Any) -> int | None:
    """Return a number below 2**31 that identifies the shards of such states, if any."""
    shards = [
        (name, [*spec], group.sizes)
        for plan in plans_in(state)
        for group in plan.groups
        for name, spec in zip(plan.names, group.specs, strict=True)
        if spec is not None
    ]
    return zlib.crc32(repr(shards).encode()) >> 1 if shards else None
