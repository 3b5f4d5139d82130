"""The one place that knows how explicit and automatic mesh axes differ.

Explicit axes are a part of an array's type, and automatic ones are left to XLA.
:mod:`.updates` runs an algorithm on automatic axes, and gives its results their types
back. :mod:`.placing` puts arrays on the workers, and retypes them for another mesh of
the same devices. :mod:`.layouts` describes shardings for both.
"""

from bagua_jax._internal.mesh_axes.layouts import (
    Layout,
    auto_mesh,
    is_explicit,
    to_layout,
    to_spec,
    translated,
    typed_layout,
    unit_axes,
    without,
)
from bagua_jax._internal.mesh_axes.placing import (
    moved_to,
    on_each_shard,
    on_workers,
    retyped,
    tracing_on,
    typed_like,
    with_auto_axes,
    zeros_like,
)
from bagua_jax._internal.mesh_axes.updates import init_on_any_mesh, on_any_mesh

__all__ = [
    "Layout",
    "auto_mesh",
    "init_on_any_mesh",
    "is_explicit",
    "moved_to",
    "on_any_mesh",
    "on_each_shard",
    "on_workers",
    "retyped",
    "to_layout",
    "to_spec",
    "tracing_on",
    "translated",
    "typed_layout",
    "typed_like",
    "unit_axes",
    "with_auto_axes",
    "without",
    "zeros_like",
]
