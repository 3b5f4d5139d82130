"""Describe which mesh axes shard each dimension of an array."""

import math
from collections.abc import Collection
from typing import Any

import jax
from jax.sharding import AbstractMesh, AxisType, Mesh
from jax.sharding import PartitionSpec as P

Layout = tuple[tuple[str, ...], ...]
"""For each dimension of an array, the mesh axes that shard it, outermost first."""


def to_spec(layout: Layout) -> P:
    """Write a layout as a ``PartitionSpec``."""
    return P(*(axes or None for axes in layout))


def to_layout(sharding: Any, ndim: int = 0) -> Layout:
    """Read a sharding or a spec with all of its axes; anything else is replicated."""
    spec = getattr(sharding, "spec", sharding)
    found = []
    for entry in spec.partitions if isinstance(spec, P) else ():
        axes = entry if isinstance(entry, tuple) else (entry,)
        found.append(tuple(a for a in axes if a not in (None, P.UNCONSTRAINED)))
    return (*found, *[()] * (ndim - len(found)))


def typed_layout(x: Any) -> Layout:
    """Return the layout in the type of an array; only explicit axes are in it."""
    aval = jax.typeof(x)
    return to_layout(aval.sharding, aval.ndim)


def without(layout: Layout, axes: Collection[str]) -> Layout:
    """Remove some mesh axes from a layout."""
    return tuple(tuple(a for a in own if a not in axes) for own in layout)


def is_explicit(mesh: Mesh | AbstractMesh | None) -> bool:
    """Return whether a mesh has an explicit axis."""
    return mesh is not None and bool(mesh.explicit_axes)


def unit_axes(mesh: Mesh | AbstractMesh) -> tuple[str, ...]:
    """Return the axes of size 1. They divide nothing, but types may name them."""
    return tuple(axis for axis, size in mesh.shape.items() if size == 1)


def auto_mesh[AnyMesh: Mesh | AbstractMesh](mesh: AnyMesh) -> AnyMesh:
    """Return the same devices and axes, with the explicit ones made automatic."""
    types = tuple(
        AxisType.Auto if kind == AxisType.Explicit else kind
        for kind in mesh.axis_types or ()
    )
    return mesh.update(axis_types=types)  # type: ignore[return-value]


def translated(
    layout: Layout, old: Mesh | AbstractMesh, new: Mesh | AbstractMesh
) -> Layout:
    """Describe the same shards on a mesh in which axes are joined or split.

    Shards for which the new mesh has no axes become whole: those over only one of two
    joined axes, and all on a mesh of another size.

    Example:
        >>> old = AbstractMesh((2, 2, 2), ("data", "fsdp", "model"))
        >>> new = AbstractMesh((4, 2), ("rows", "model"))
        >>> translated((("data", "fsdp"), ("model",)), old, new)
        (('rows',), ('model',))
        >>> translated((("fsdp",),), old, new), translated((("rows",),), new, old)
        (((),), (('data', 'fsdp'),))
    """
    if old.shape == new.shape:
        return layout
    if old.size != new.size:
        return ((),) * len(layout)
    before, after = _strides(old), _strides(new)

    def within(outer: int, inner: int) -> list[str]:
        axes = [a for a, (high, low) in after.items() if outer >= high > low >= inner]
        is_whole = math.prod(new.shape[a] for a in axes) * inner == outer
        return axes if is_whole else []

    def translate(axes: tuple[str, ...]) -> tuple[str, ...]:
        spans: list[tuple[int, int]] = []
        for outer, inner in (before[a] for a in axes if old.shape[a] > 1):
            if spans and spans[-1][1] == outer:
                outer = spans.pop()[0]
            spans.append((outer, inner))
        units = [a for a in axes if old.shape[a] == new.shape.get(a) == 1]
        return *(a for span in spans for a in within(*span)), *units

    return tuple(map(translate, layout))


def _strides(mesh: Mesh | AbstractMesh) -> dict[str, tuple[int, int]]:
    """Count the devices along each axis and those behind it, and only behind it."""
    sizes = [*mesh.shape.values()]
    return {
        axis: (math.prod(sizes[k:]), math.prod(sizes[k + 1 :]))
        for k, axis in enumerate(mesh.shape)
    }
