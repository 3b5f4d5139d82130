"""Find traced arrays that are shards of a sum over the workers.

The gradient of ``lax.all_gather(shard)`` is such an array: each worker gets another
part of the sum. The gradient of gathered activations is scattered too, but it passes a
product or a sum over rows before it reaches a parameter.

This reads the operations that JAX has recorded for a tracer, and traces nothing. If
JAX renames their attributes, it finds nothing.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import jax
from jax.core import Tracer

from bagua_jax._internal import replication
from bagua_jax._internal.jaxprs import flow, forms, kinds

# They keep a scattered sum in any input. A product keeps it only next to a number.
_KEEPING = kinds.SIGNED_SUMS | kinds.RESHAPES | kinds.SLICES | kinds.JOINS
_KEEPING |= {"dynamic_update_slice", "select_n", "sign", "clamp", "min", "max"}

_Mark = frozenset[int | str]
"""The axes over which a value is scattered, and the inputs whose marks it keeps."""


def axes_by_leaf(tree: Any) -> Iterator[tuple[str, frozenset[str]]]:
    """Yield the path of each scattered leaf, and its axes that have several workers."""
    marks: dict[int, Sequence[_Mark]] = {}  # by the identity of an equation
    for path, leaf in jax.tree.leaves_with_path(tree):
        axes = frozenset(a for a in _axes(leaf, marks) if replication.axis_size(a) > 1)
        if axes:
            yield jax.tree_util.keystr(path), axes


def _axes(tracer: Any, marks: dict[int, Sequence[_Mark]]) -> Iterator[str]:
    pending, seen = [tracer], set()
    while pending:
        x = pending.pop()
        eqn = getattr(x, "parent", None) if isinstance(x, Tracer) else None
        if id(x) in seen or not hasattr(eqn, "in_tracers"):
            continue
        seen.add(id(x))
        assert eqn is not None
        if id(eqn) not in marks:
            marks[id(eqn)] = _of_equation(eqn)
        for variable, mark in zip(eqn.outvars, marks[id(eqn)], strict=True):
            if variable is getattr(x, "val", None):
                yield from (axis for axis in mark if isinstance(axis, str))
                pending += [eqn.in_tracers[k] for k in mark if isinstance(k, int)]


def _of_equation(eqn: Any) -> Sequence[_Mark]:
    inputs: list[_Mark] = [frozenset({k}) for k in range(len(eqn.in_tracers))]
    form = forms.nested(eqn)
    if isinstance(form, forms.ShardMap):  # its results are whole arrays
        return [frozenset()] * len(eqn.outvars)
    if not isinstance(form, forms.Known):
        return _rule(eqn, inputs)

    def run(body: forms.Body, marks: list[_Mark]) -> list[_Mark]:
        return flow.propagate(body.jaxpr, marks, _union, _rule)

    return flow.settle(form, inputs, _union, run)[1]


def _union(marks: Sequence[_Mark]) -> _Mark:
    return frozenset().union(*marks)


def _rule(eqn: Any, inputs: list[_Mark]) -> list[_Mark]:
    name = eqn.primitive.name
    if kinds.is_copy(eqn):
        return inputs
    mark: _Mark = frozenset()
    if name == "reduce_scatter":
        mark = inputs[0] | frozenset(forms.axes_of(eqn))
    elif name == "div" or name in kinds.PSUMS:
        mark = inputs[0] - frozenset(forms.axes_of(eqn))
    elif name in _KEEPING or (name == "integer_pow" and eqn.params["y"] == 1):
        mark = _union(inputs)
    elif name == "mul" and not all(v.aval.shape for v in eqn.invars):
        mark = _union(inputs)
    return [mark] * len(eqn.outvars)
