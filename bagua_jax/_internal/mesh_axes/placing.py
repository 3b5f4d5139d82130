"""Put arrays on the workers, and give them the types of a mesh."""

import contextlib
from collections.abc import Callable, Collection, Iterator
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.core import Tracer
from jax.sharding import AbstractMesh, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax._internal.mesh_axes.layouts import (
    Layout,
    auto_mesh,
    is_explicit,
    to_spec,
    translated,
    typed_layout,
    without,
)


@contextlib.contextmanager
def tracing_on(mesh: AbstractMesh) -> Iterator[None]:
    """Trace on this mesh, even if ``jax.set_mesh`` set a mesh of another size."""
    with jax.sharding.use_abstract_mesh(AbstractMesh((), ())):
        with jax.sharding.use_abstract_mesh(mesh):
            yield


def retyped(
    x: Any,
    mesh: Mesh | AbstractMesh,
    layout: Layout = (),
    dropped: Collection[str] | None = None,
) -> Any:
    """Give an array the type of a layout on a mesh; only explicit axes move data.

    Args:
        x: an array or a number, on a mesh of the same devices or on none.
        mesh: the mesh of the result's type.
        layout: of the first dimensions.
        dropped: the axes that the type loses, unless ``layout`` has them. It keeps its
            other axes of ``mesh``. ``None`` drops all.
    """
    own, had = jax.typeof(x).sharding.mesh, typed_layout(x)
    kept = set() if dropped is None else set(mesh.axis_names) - set(dropped)
    padded = *layout, *[()] * (len(had) - len(layout))
    both = zip(padded, without(had, set(sum(had, ())) - kept), strict=True)
    not_typed = set(mesh.axis_names) - set(mesh.explicit_axes)
    wanted = without(tuple(new + old for new, old in both), not_typed)
    if wanted == had and (own.empty or own == mesh.abstract_mesh):
        return x
    return jax.reshard(x, NamedSharding(mesh, to_spec(wanted)))


def moved_to(tree: Any, mesh: Mesh | AbstractMesh) -> Any:
    """Retype traced arrays for a mesh of the same devices; they keep their shards."""

    def move(x):
        own = jax.typeof(x).sharding.mesh
        return retyped(x, mesh, translated(typed_layout(x), own, mesh))

    return jax.tree.map(move, tree)


def typed_like(x: Any, like: Any) -> Any:
    """Give an array the explicit axes of another one, if that is on such a mesh."""
    sharding = jax.typeof(like).sharding
    is_right = not is_explicit(sharding.mesh) or jax.typeof(x).sharding == sharding
    return x if is_right else jax.reshard(x, sharding)


def with_auto_axes(tree: Any) -> Any:
    """Move concrete arrays to the same devices on automatic axes; nothing is copied."""

    def move(x):
        sharding = getattr(x, "sharding", None)
        mesh = sharding.mesh if isinstance(sharding, NamedSharding) else None
        if not isinstance(mesh, Mesh) or not is_explicit(mesh):
            return x
        return jax.device_put(x, NamedSharding(auto_mesh(mesh), x.sharding.spec))

    return jax.tree.map(move, tree)


def on_workers(
    x: Any,
    mesh: Mesh | AbstractMesh,
    axes: tuple[str, ...],
    dropped: Collection[str] = (),
) -> jax.Array:
    """Put row k of an array [n, ...] on worker k; other axes stay as they are.

    Args:
        x: an array of any kind, sharded in any way.
        mesh: the mesh of the program.
        axes: the workers' axes.
        dropped: further axes that the array's type loses.
    """
    if is_explicit(mesh):
        x = retyped(x, mesh, (axes,), {*axes, *dropped})
    automatic = tuple(axis for axis in axes if axis not in mesh.explicit_axes)
    if not automatic:
        return x
    spec = P(automatic)
    if not jax.typeof(x).sharding.mesh.empty or isinstance(x, Tracer):
        inner = typed_layout(x)[1:]
        spec = P(automatic, *(None if own else P.UNCONSTRAINED for own in inner))
    return lax.with_sharding_constraint(x, NamedSharding(mesh, spec))


def zeros_like(like: jax.ShapeDtypeStruct) -> jax.Array:
    """Make zeros that are sharded over the explicit axes of a type."""
    has_types = is_explicit(jax.sharding.get_abstract_mesh())
    sharding = like.sharding if has_types else None
    return jnp.zeros(like.shape, like.dtype, out_sharding=sharding)


def on_each_shard(
    fn: Callable[..., jax.Array], x: jax.Array, *others: Any
) -> jax.Array:
    """Call ``fn(part, axes, *others)`` on each device's part of an array.

    ``axes`` are the explicit axes that divide x; automatic ones are left to XLA. The
    result is sharded like x.
    """
    explicit = jax.sharding.get_abstract_mesh().explicit_axes
    if not explicit:
        return fn(x, (), *others)
    layout = typed_layout(x)
    return jax.shard_map(
        lambda part, others: fn(part, sum(layout, ()), *others),
        in_specs=(to_spec(layout), P()),
        out_specs=to_spec(layout),
        axis_names=set(explicit),
    )(x, others)
