"""Find the leaves of a state that come to differ between workers, from the program.

JAX's types usually say that. But they cannot be read from a step whose branches have
unequal types, and they miss a counter in a branch that only some workers take.
"""

from collections.abc import Sequence
from typing import Any

from jax.core import ShapedArray

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.jaxprs.flow import propagate
from bagua_jax._internal.replication import varying_axes

Axes = frozenset[str]
"""The axes along which a value differs."""

_AGREEING = kinds.PSUMS | {"all_gather", "all_gather_invariant", "pmax", "pmin"}


def after_all_steps(jaxpr: Any, inputs: Sequence[Axes], carried: int) -> list[Axes]:
    """Return the axes along which each leaf of a state differs after any step.

    Args:
        jaxpr: a step of one worker, or its ``shard_map``, with or without types.
        inputs: for each input, the axes along which it differs in the first step.
        carried: the number of the first inputs and outputs that are the state.
    """
    state = list(inputs[:carried])
    while True:
        outputs = propagate(jaxpr, [*state, *inputs[carried:]], _union, _rule)
        grown = [old | new for old, new in zip(state, outputs, strict=False)]
        if grown == state:
            return state
        state = grown


def _union(marks: Sequence[Axes]) -> Axes:
    return frozenset().union(*marks)


def _rule(eqn: Any, inputs: list[Axes]) -> list[Axes]:
    if kinds.is_copy(eqn):
        return inputs
    name = eqn.primitive.name
    axes = _union(inputs)
    if name == "axis_index":
        axes = frozenset(forms.axes_of(eqn))
    elif name in _AGREEING and eqn.params.get("axis_index_groups") is None:
        axes = axes.difference(forms.axes_of(eqn))
    proved_equal = _typed(eqn.invars) - _typed(eqn.outvars)
    return [axes - proved_equal] * len(eqn.outvars)


def _typed(variables: Sequence[Any]) -> Axes:
    arrays = [v.aval for v in variables if isinstance(v.aval, ShapedArray)]
    return _union([*map(varying_axes, arrays)])
