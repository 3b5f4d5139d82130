"""Run a transform on each shard of the leaves that the same mesh axes divide."""

import dataclasses
import itertools
import math
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import mesh_axes, param_paths
from bagua_jax.training._per_worker import slots
from bagua_jax.training._per_worker.slots import Slot


@dataclasses.dataclass(frozen=True)
class Group:
    """Some leaves of a tree, of which a transform sees one shard at a time; static.

    Attributes:
        axes: the mesh axes that divide these leaves; none for replicated ones.
        sizes: their sizes.
        specs: for each leaf of the tree, its spec; ``None`` if it is not in the group.
    """

    axes: tuple[str, ...]
    sizes: tuple[int, ...]
    specs: tuple[P | None, ...]

    @property
    def name(self) -> str:
        """The key of the group's state."""
        return "+".join(self.axes) or "whole"

    @property
    def param_slots(self) -> list[Slot]:
        """The slots of the group's leaves."""
        return [Slot(spec, 0) for spec in self.specs if spec is not None]

    def select(self, tree: Any) -> Any:
        """Replace the leaves of other groups by ``None``."""
        if tree is None:
            return None
        leaves, structure = jax.tree.flatten(tree)
        pairs = zip(leaves, self.specs, strict=True)
        return structure.unflatten(None if spec is None else x for x, spec in pairs)

    def shard_shape(self, shape: Sequence[int], spec: P) -> tuple[int, ...]:
        """Return the shape of an array's shard."""
        layout = mesh_axes.to_layout(spec, len(shape))
        return tuple(n // self._count(a) for n, a in zip(shape, layout, strict=True))

    def mapped(
        self,
        fn: Callable[..., Any],
        inputs: tuple,
        outputs: Any,
        mesh: Any = None,
        axes: Collection[str] = (),
    ) -> Callable[..., Any]:
        """Map a function of lists of arrays over the shards, given their slots.

        With ``axes``, each device along these axes of the mesh gets its own shard.
        Otherwise the shards take turns, with equal results.
        """

        def on_devices(*args):
            def retype(slot, x):
                layout = mesh_axes.to_layout(slot.spec)
                return mesh_axes.retyped(x, mesh, layout)

            if mesh_axes.is_explicit(mesh):
                args = slots.each(retype, inputs, args)
            options = {"mesh": mesh, "axis_names": set(axes)}
            return slots.on_devices(fn, inputs, outputs, **options)(*args)

        def in_turn(*args):
            on_blocks = slots.without_leading(fn, inputs, outputs)
            results = [on_blocks(*own) for own in self.blocks(inputs, args)]
            return slots.each(lambda s, *xs: self.joined(xs, s.spec), outputs, *results)

        return on_devices if axes else in_turn

    def blocks(self, layout: Any, arrays: Any, first: int = 0) -> list[Any]:
        """List each shard's part of some arrays, given a tree of their slots.

        The slots describe the dimensions from ``first`` on.
        """

        def block(position, slot, x):
            at = dict(zip(self.axes, position, strict=True))
            index = [slice(None)] * first
            for axes in mesh_axes.to_layout(slot.spec):
                length = x.shape[len(index)] // self._count(axes)
                k = sum(at[a] * self._count(axes[i + 1 :]) for i, a in enumerate(axes))
                index.append(slice(k * length, (k + 1) * length))
            return x[tuple(index)] if any(slot.spec) else x

        return [
            slots.each(lambda s, x, at=at: block(at, s, x), layout, arrays)
            for at in itertools.product(*map(range, self.sizes))
        ]

    def joined(self, blocks: Sequence[Any], spec: P, first: int = 0) -> Any:
        """Undo :meth:`blocks` for one array; blocks of NumPy stay on the host."""
        if not self.axes:
            return blocks[0]
        shape = blocks[0].shape
        layout = (*[()] * first, *mesh_axes.to_layout(spec, len(shape) - first))
        stack = np.stack if isinstance(blocks[0], np.ndarray) else jnp.stack
        x = stack(blocks).reshape(*self.sizes, *shape)
        order = []
        for dim, axes in enumerate(layout, len(self.axes)):
            order += [*map(self.axes.index, axes), dim]
        whole = [n * self._count(a) for n, a in zip(shape, layout, strict=True)]
        return x.transpose(order).reshape(whole)

    def _count(self, axes: Sequence[str]) -> int:
        return math.prod(self.sizes[self.axes.index(axis)] for axis in axes)


def init(
    tx: Any, group: Group, params: Any, *, stacks_all: bool = False, **where: Any
) -> tuple[Any, tuple[Slot, ...]]:
    """Make the state of a group's shards.

    Args:
        tx: the transform.
        group: the group.
        params: its leaves; others are ``None``.
        stacks_all: whether arrays like a parameter also get a row for each shard.
        **where: as in :meth:`Group.mapped`.

    Returns:
        The state, and the slot of each of its leaves.
    """
    paths, structure = jax.tree.flatten_with_path(params)
    shards = [
        slots.Shard(group.shard_shape(jnp.shape(x), slot.spec), slot.spec)
        for (_, x), slot in zip(paths, group.param_slots, strict=True)
    ]
    arrays = [jnp.asarray(x) for _, x in paths]
    types = [
        jax.ShapeDtypeStruct(shard.shape, x.dtype)
        for shard, x in zip(shards, arrays, strict=True)
    ]
    state = jax.eval_shape(tx.init, structure.unflatten(types))
    leaves, form = jax.tree.flatten_with_path(state)
    endings = param_paths.endings(dict(leaves), () if stacks_all else dict(paths))
    # This state continues only on the same shards, so any spec that fits can store a
    # leaf. Checkpoints have that of the first parameter.
    found = [
        slots.slot_of(x.shape, group.axes, [shards[k] for k in sorted(alike)])
        for (_, x), alike in zip(leaves, endings, strict=True)
    ]

    def start(arrays):
        return [
            *map(jnp.asarray, jax.tree.leaves(tx.init(structure.unflatten(arrays))))
        ]

    mapped = group.mapped(start, (group.param_slots,), found, **where)
    return form.unflatten(mapped(arrays)), tuple(found)


def update(
    step: Callable[..., Any],
    group: Group,
    state_slots: Sequence[Slot],
    args: tuple[Any, Any, Any],
    **where: Any,
) -> tuple[Any, Any]:
    """Call ``step(updates, state, params)`` for each shard of a group.

    ``args`` hold only the group's leaves, and ``where`` is as in :meth:`Group.mapped`.
    """
    forms = list(map(jax.tree.structure, args))
    arrays = [[*map(jnp.asarray, jax.tree.leaves(x))] for x in args]
    of_params = [] if args[2] is None else group.param_slots
    inputs = group.param_slots, [*state_slots], of_params

    def on_shard(*arrays):
        results = step(*map(jax.tree.unflatten, forms, arrays))
        return tuple([*map(jnp.asarray, jax.tree.leaves(x))] for x in results)

    new, state = group.mapped(on_shard, inputs, inputs[:2], **where)(*arrays)
    new = map(mesh_axes.typed_like, new, arrays[0])
    return forms[0].unflatten(new), forms[1].unflatten(state)


def merged(like: Any, groups: Sequence[Group], parts: Sequence[Any]) -> Any:
    """Undo :meth:`Group.select`: put the leaves of all groups into one tree."""
    leaves = {}
    for group, part in zip(groups, parts, strict=True):
        places = [k for k, spec in enumerate(group.specs) if spec is not None]
        leaves.update(zip(places, jax.tree.leaves(part), strict=True))
    return jax.tree.structure(like).unflatten(leaves[k] for k in sorted(leaves))
