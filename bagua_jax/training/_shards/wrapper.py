"""Exchange each shard on its own, as the parameters' shardings say."""

import math
from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import NamedSharding

from bagua_jax._internal import facts, mesh_axes
from bagua_jax._internal.extra_args import on_parts
from bagua_jax._internal.mesh_axes import Layout
from bagua_jax.training._exchange import trees
from bagua_jax.training._per_worker import meshes
from bagua_jax.training._shards import groups, states
from bagua_jax.training._shards.groups import Group

_Groups = tuple[Group, ...]
_CODEC = "exchange=blockwise(8, 128), shardings=shardings"


def mesh_of(shardings: Any) -> Any:
    """Return the mesh of the first ``NamedSharding`` in a tree, or ``None``."""
    leaves = jax.tree.leaves(shardings)
    return next((x.mesh for x in leaves if isinstance(x, NamedSharding)), None)


def wrap(
    tx: optax.GradientTransformation, shardings: Any
) -> optax.GradientTransformationExtraArgs:
    """Do :func:`bagua_jax.sharded` with a tree that has ``NamedSharding``s."""
    given = mesh_of(shardings)
    sizes = dict(given.shape)

    def init_fn(params):
        found = _groups_of(params, shardings, sizes)
        mesh = _mesh_here(found, params)
        if mesh == given.abstract_mesh and jax.sharding.get_abstract_mesh().empty:
            mesh = given  # a program that reads no parameter would have no devices

        def start(params):
            made = [
                groups.init(tx, x, x.select(params), mesh=mesh, axes=mesh and x.axes)
                for x in found
            ]
            slots = tuple(own for _, own in made)
            plan = states.Plan(tuple(trees.names(params)), found, slots)
            pairs = zip(found, made, strict=True)
            return plan.holding({group.name: state for group, (state, _) in pairs})

        # JAX maps only some axes of a mesh only in a compiled program.
        return start(params) if mesh is None else _compiled(start, params)

    def update_fn(updates, state, params=None, **extra_args):
        found = _groups_of(updates, shardings, sizes)
        if not isinstance(state, states.Shards) or state.plan.groups != found:
            raise ValueError(f"sharded: {states.OTHER_SHARDS}")
        mesh = _mesh_here(found, updates)
        # No axis is left to XLA, which could abort on a gather, or gather a bucket.
        axes = mesh and [a for a in mesh.axis_names if not _is_mapped(a)]
        step = on_parts(tx, extra_args, "sharded")
        parts, shards = [], {}
        for group, slots in zip(found, state.plan.slots, strict=True):
            args = group.select(updates), state.shards[group.name], group.select(params)
            new, shards[group.name] = groups.update(
                step, group, slots, args, mesh=mesh, axes=axes
            )
            parts.append(new)
        return groups.merged(updates, found, parts), state.plan.holding(shards)

    wrapped = optax.GradientTransformationExtraArgs(init_fn, update_fn)
    # With `is_linear` it would round differently from the form with `num_shards`.
    return facts.stated(wrapped, facts.of_parts(tx)._replace(is_linear=False))


def _compiled(fn: Any, params: Any) -> Any:
    return fn(params) if meshes.is_traced(params) else jax.jit(fn)(params)


def _groups_of(tree: Any, shardings: Any, sizes: Mapping[str, int]) -> _Groups:
    """Group the leaves of a tree by the axes that shard them; sort by name."""
    given = trees.shardings_of(tree, shardings, "sharded")
    shapes = map(jnp.shape, jax.tree.leaves(tree))
    layouts = [
        _layout(name, shape, sharding, sizes)
        for name, shape, sharding in zip(trees.names(tree), shapes, given, strict=True)
    ]
    axes_of = [tuple(sorted(sum(layout, ()))) for layout in layouts]
    found = [
        Group(
            axes,
            tuple(sizes[axis] for axis in axes),
            tuple(
                mesh_axes.to_spec(layout) if own == axes else None
                for layout, own in zip(layouts, axes_of, strict=True)
            ),
        )
        for axes in set(axes_of)
    ]
    return tuple(sorted(found, key=lambda group: group.name))


def _layout(
    name: str, shape: tuple[int, ...], sharding: Any, sizes: Mapping[str, int]
) -> Layout:
    """Read a parameter's sharding without axes of size 1, and check it."""
    units = [axis for axis, size in sizes.items() if size == 1]
    layout = mesh_axes.without(mesh_axes.to_layout(sharding, len(shape)), units)
    counts = [math.prod(sizes.get(axis, 0) for axis in axes) for axes in layout]
    is_even = all(k and n % k == 0 for n, k in zip(shape, counts, strict=False))
    if len(layout) > len(shape) or not is_even:
        raise ValueError(
            "sharded: the shardings must divide each parameter evenly over a mesh of "
            f"{dict(sizes)}; got {getattr(sharding, 'spec', sharding)} for {name!r} of "
            f"the shape {shape}. Pass jax.tree.map(lambda x: x.sharding, params), and "
            "put wrappers that reshape leaves, such as stacked, inside of sharded."
        )
    return layout


def _mesh_here(found: _Groups, tree: Any) -> Any:
    """Return the mesh on which the shards are; ``None`` in simulation.

    Raises:
        ValueError: if an axis of the shards is the workers', or not on that mesh.
    """
    own = (jax.typeof(x).sharding.mesh for x in jax.tree.leaves(tree))
    candidates = jax.sharding.get_abstract_mesh(), *own
    mesh = next((x for x in candidates if not x.empty), None)
    sizes = {a: k for x in found for a, k in zip(x.axes, x.sizes, strict=True)}
    _refuse([*filter(_is_mapped, sizes)])
    if mesh is None or all(map(_is_mapped, mesh.axis_names)):
        return None
    if wrong := [axis for axis in sizes if mesh.shape.get(axis) != sizes[axis]]:
        raise ValueError(
            f"sharded: the shardings must be on the workers' mesh {dict(mesh.shape)}, "
            f"and theirs has the axis {wrong[0]!r} of size {sizes[wrong[0]]}. Pass "
            "those of the present parameters. If that axis is joined into the "
            f"workers', use a codec instead: {_CODEC}."
        )
    return mesh


def require_inside(state: Any, workers: Collection[str]) -> None:
    """Refuse a state whose shards are over these axes of the workers."""
    plans = states.plans_in(state)
    _refuse([a for p in plans for x in p.groups for a in x.axes if a in workers])


def _refuse(axes: list[str]) -> None:
    if axes:
        raise ValueError(
            "sharded: the parameters must be sharded only inside a worker, and "
            f"{axes[0]!r} is an axis of the workers here. If another axis joins the "
            "hosts, make that one alone the workers, as in Workers.on(mesh, 'hosts'). "
            "Otherwise each worker's error would cover the whole gradient, so use a "
            f"codec, which has no state: {_CODEC}. In local_training, leave out "
            "sharded: it exchanges shard by shard itself."
        )


def _is_mapped(axis: str) -> bool:
    """Return whether ``shard_map`` or ``vmap`` maps an axis here."""
    try:
        jax.lax.axis_size(axis)
    except NameError:
        return False
    return True
