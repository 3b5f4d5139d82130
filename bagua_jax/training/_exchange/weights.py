"""Follow the shardings of parameters through a jaxpr, and those of their gradients.

With automatic axes no type has a sharding. A parameter's layout is followed forward to
the place where it is gathered, and its gradient's layout backward to the loop in which
it is computed.
"""

import collections
import dataclasses
import itertools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.mesh_axes import Layout
from bagua_jax.compressors import Compressor
from bagua_jax.training._exchange import dimensions
from bagua_jax.training._exchange.dimensions import shape_of

COPIES = kinds.PLACEMENTS | kinds.ALIASES | kinds.ROUNDINGS
"""The copies that all rules of the exchange follow; the others have their own rules."""

_VIEWS = COPIES | kinds.RESHAPES | kinds.SLICES | kinds.LOOKUPS | {"stop_gradient"}
_SUMS = kinds.SIGNED_SUMS | {"mul", "div", "select_n"}
_UPDATES = {"scatter-add", "dynamic_update_slice"}


@dataclasses.dataclass(frozen=True)
class Weight:
    """A parameter that is sharded over the workers, or an array computed from it alone.

    Attributes:
        layout: the mesh axes of each dimension.
        order: the position of each dimension in the parameter. Views are encoded in
            this order, so that a transposed view is rounded to the same values.
        codec: compresses its gather. Only a parameter and its views have one.
        is_kept_exact: whether the user has asked for an exact gather.
        is_layer: whether it is one of several slices of the parameter.
        name: the parameter's name.
        repeats: how often broadcasts have repeated each element; XLA gathers it once.
    """

    layout: Layout
    order: tuple[int, ...]
    codec: Compressor | None = None
    is_kept_exact: bool = False
    is_layer: bool = False
    name: str = dataclasses.field(default="", compare=False)
    repeats: float = dataclasses.field(default=1, compare=False)

    def sliced(self) -> "Weight | None":
        """Describe one step of a ``scan`` over the first dimension."""
        if self.layout[0]:
            return None
        layout, order = self.layout[1:], self.order[1:]
        return dataclasses.replace(self, layout=layout, order=order, is_layer=True)

    def stacked(self) -> "Weight":
        """Describe the results of a ``scan``."""
        layout, order = ((), *self.layout), (-1, *self.order)
        return dataclasses.replace(self, layout=layout, order=order, is_layer=False)


def follow(eqn: Any, weights: Sequence[Weight | None], out: Any) -> Weight | None:
    """Describe an output that keeps the shards of an operand.

    Casts, scalings, transposes, reshapes and slices are views, and keep the compressor.
    """
    name, shape = eqn.primitive.name, shape_of(out)
    arrays = [i for i, v in enumerate(eqn.invars) if shape_of(v)]
    if name in ("mul", "div") and len(arrays) == 1:
        return weights[arrays[0]]
    if name in _VIEWS and weights[0] is not None:
        if np.prod(shape) <= np.prod(shape_of(eqn.invars[0])):
            if view := _moved(eqn, 0, weights[0], shape):
                return view
    found = (_moved(eqn, i, w, shape) for i, w in enumerate(weights) if w is not None)
    computed = next(filter(None, found), None)
    return computed and dataclasses.replace(computed, codec=None)


def _moved(eqn: Any, operand: int, weight: Weight, shape: tuple) -> Weight | None:
    """Follow the dimensions of an operand; ``None`` if a shard is cut or split."""
    old = shape_of(eqn.invars[operand])
    layout: list[tuple[str, ...]] = [()] * len(shape)
    order = [-1] * len(shape)
    for dim, axes in enumerate(weight.layout):
        at = dimensions.follow(eqn, operand, dim, shape) if old[dim] > 1 else None
        if at is not None:
            layout[at], order[at] = axes, weight.order[dim]
        if axes and (at is None or shape[at] % old[dim]):
            return None
    is_layer = weight.is_layer or bool(np.prod(shape) < np.prod(old))
    changes = {"layout": tuple(layout), "order": tuple(order), "is_layer": is_layer}
    repeats = weight.repeats * max(math.prod(shape) / max(math.prod(old), 1), 1)
    return dataclasses.replace(weight, repeats=repeats, **changes)


def factors(jaxpr: Any, layouts: Sequence[Layout | None]) -> dict[Any, list[Any]]:
    """Find the values that only gradients need, with their factors of the same shape.

    Args:
        jaxpr: an open jaxpr.
        layouts: for each output its layout; ``None`` if it is no gradient.
    """
    variables = lambda atoms: [v for v in atoms if not isinstance(v, Literal)]  # noqa: E731
    pairs = itertools.zip_longest(jaxpr.outvars, layouts)
    needed = set(variables(v for v, layout in pairs if layout is None))
    found: dict[Any, list[Any]] = {}
    for eqn in reversed(jaxpr.eqns):
        ins = variables(eqn.invars)
        if eqn.effects or needed.intersection(eqn.outvars):
            needed.update(ins)
        elif eqn.primitive.name in ("mul", "div"):
            for v, other in itertools.permutations(ins, 2):
                if shape_of(v) == shape_of(other):
                    found.setdefault(v, []).append(other)
    return {v: others for v, others in found.items() if v not in needed}


def destinations(jaxpr: Any, layouts: Sequence[Layout | None]) -> dict[Any, Layout]:
    """Find the values that only end up in a gradient, with that gradient's layout.

    Args:
        jaxpr: an open jaxpr.
        layouts: for each output its layout; ``None`` if it is no gradient.
    """
    reads = [*jaxpr.outvars, *(v for eqn in jaxpr.eqns for v in eqn.invars)]
    uses = collections.Counter(v for v in reads if not isinstance(v, Literal))
    found: dict[Any, Layout] = {}

    def note(variables, layouts):
        for v, layout in zip(variables, layouts, strict=False):
            if layout is not None and not isinstance(v, Literal) and uses[v] == 1:
                found[v] = layout

    note(jaxpr.outvars, layouts)
    for eqn in reversed(jaxpr.eqns):
        name, outs = eqn.primitive.name, [found.get(v) for v in eqn.outvars]
        if all(layout is None for layout in outs):
            continue
        if isinstance(form := forms.nested(eqn), forms.Call):
            inner = form.body.jaxpr
            note(eqn.invars, map(destinations(inner, outs).get, inner.invars))
        elif name in COPIES or name == "optimization_barrier":
            note(eqn.invars, outs)
        elif name in ("transpose", "reshape") and (layout := outs[0]) is not None:
            old, shape = shape_of(eqn.invars[0]), shape_of(eqn.outvars[0])
            at = [dimensions.follow(eqn, 0, dim, shape) for dim in range(len(old))]
            own = [
                () if d is None or length == 1 else layout[d]
                for d, length in zip(at, old, strict=True)
            ]
            if sum(map(len, own)) == sum(map(len, layout)):
                note(eqn.invars, [tuple(own)])
        elif name in _SUMS | _UPDATES:
            shape = shape_of(eqn.outvars[0])
            same = [v for v in eqn.invars if shape_of(v) == shape]
            note(same, [outs[0]] * len(same))
    return found


def layout_of_update(eqn: Any, layout: Layout) -> tuple[int, Layout] | None:
    """Return index and layout of the operand that is written into a larger array."""
    if eqn.primitive.name not in _UPDATES:
        return None
    if eqn.primitive.name == "dynamic_update_slice":
        return 1, layout
    shape, ndim = shape_of(eqn.outvars[0]), len(shape_of(eqn.invars[2]))
    at = [dimensions.follow(eqn, 2, dim, shape) for dim in range(ndim)]
    return 2, tuple(() if d is None else layout[d] for d in at)
