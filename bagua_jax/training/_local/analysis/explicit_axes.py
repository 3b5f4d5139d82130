"""Trace with one worker's rows on a mesh whose axes are a part of the types."""

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.sharding import AbstractMesh, NamedSharding

from bagua_jax.training._local.arrays import placing
from bagua_jax.training._per_worker import meshes


def make_jaxpr(
    fn: Callable[..., Any], state: Sequence[Any], inputs: Sequence[Any]
) -> Any:
    """Trace ``fn(*state, *inputs)``; all are ``jax.ShapeDtypeStruct``.

    The type of an input names the explicit axes of the global batch, but one worker's
    rows may be too few for them. The step is then traced without these axes in the
    inputs. If it needs them there, it is traced on a mesh in which they have size 1.
    """
    homes = [t.sharding.mesh for t in (*state, *inputs) if t.sharding is not None]
    if not homes or not homes[0].explicit_axes:
        return jax.make_jaxpr(fn)(*state, *(_on(None, (), t) for t in inputs))
    mesh, sizes = homes[0], dict(homes[0].shape)
    uneven = {axis for t in inputs for axis in _uneven_axes(t, sizes)}
    with contextlib.suppress(Exception) if uneven else contextlib.nullcontext():
        return jax.make_jaxpr(fn)(
            *state, *(_on(mesh, set(sizes) - uneven, t) for t in inputs)
        )
    shape = tuple(1 if axis in uneven else size for axis, size in sizes.items())
    small = AbstractMesh(shape, mesh.axis_names, mesh.axis_types)
    with meshes.tracing_on(small):
        return jax.make_jaxpr(fn)(*(_on(small, sizes, t) for t in (*state, *inputs)))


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
