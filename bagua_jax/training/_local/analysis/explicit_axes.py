"""Trace with one worker's rows on a mesh whose axes are a part of the types."""

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.sharding import AbstractMesh, NamedSharding

from bagua_jax._internal import mesh_axes
from bagua_jax._internal.patches import uneven_types
from bagua_jax.training._local.arrays import placing


def make_jaxpr(
    fn: Callable[..., Any], state: Sequence[Any], inputs: Sequence[Any]
) -> Any:
    """Trace ``fn(*state, *inputs)``; all are ``jax.ShapeDtypeStruct``.

    The type of an input names the explicit axes of the global batch, but one worker's
    rows may be too few for them. The step is then traced without these axes in the
    inputs. If it needs them there, it is traced on a mesh in which they have size 1.
    If it names the mesh itself, they stay in the types, although they divide nothing.
    """
    homes = [t.sharding.mesh for t in (*state, *inputs) if t.sharding is not None]
    if not homes or not mesh_axes.is_explicit(homes[0]):
        return _without_axes(None, (), fn, state, inputs)
    mesh, sizes = homes[0], dict(homes[0].shape)
    uneven = {axis for t in inputs for axis in _uneven_axes(t, sizes)}
    even = set(sizes) - uneven
    with contextlib.suppress(Exception) if uneven else contextlib.nullcontext():
        return _without_axes(mesh, even, fn, state, inputs)
    shape = tuple(1 if axis in uneven else size for axis, size in sizes.items())
    small = AbstractMesh(shape, mesh.axis_names, mesh.axis_types)
    try:
        return _on_small_mesh(small, fn, state, inputs)
    except Exception as error:
        if str(mesh.abstract_mesh) not in str(error):
            raise
    return _with_all_axes(mesh, even, fn, state, inputs)


def _without_axes(
    mesh: Any, kept: Any, fn: Callable, state: Sequence[Any], inputs: Sequence[Any]
) -> Any:
    return jax.make_jaxpr(fn)(*state, *(_on(mesh, kept, t) for t in inputs))


def _on_small_mesh(
    mesh: Any, fn: Callable, state: Sequence[Any], inputs: Sequence[Any]
) -> Any:
    types = [_on(mesh, mesh.axis_names, t) for t in (*state, *inputs)]
    with mesh_axes.tracing_on(mesh):
        return jax.make_jaxpr(fn)(*types)


def _with_all_axes(
    mesh: Any, even: Any, fn: Callable, state: Sequence[Any], inputs: Sequence[Any]
) -> Any:
    def retyped(*arrays):
        rows = [
            mesh_axes.retyped(x, mesh, mesh_axes.to_layout(t.sharding))
            for x, t in zip(arrays[len(state) :], inputs, strict=True)
        ]
        return fn(*arrays[: len(state)], *rows)

    with uneven_types.allowed():
        return _without_axes(mesh, even, retyped, state, inputs)


def _uneven_axes(x: Any, sizes: dict[str, int]) -> list[str]:
    """Return the axes of the dimensions that their shards do not divide."""
    entries = map(placing.axes_in, placing.only(placing.spec_of(x), sizes))
    return [
        axis
        for length, axes in zip(x.shape, entries, strict=False)
        if length % math.prod(sizes[a] for a in axes)
        for axis in axes
    ]


def _on(mesh: Any, axes: Any, x: Any) -> jax.ShapeDtypeStruct:
    """Move a type to a mesh, and keep these axes of its spec."""
    sharding = None
    if mesh is not None and x.sharding is not None:
        sharding = NamedSharding(mesh, placing.only(x.sharding.spec, axes))
    return jax.ShapeDtypeStruct(
        x.shape, x.dtype, weak_type=x.weak_type, sharding=sharding
    )
