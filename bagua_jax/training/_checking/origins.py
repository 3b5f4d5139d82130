"""Find the results that a step only passes on, and those that an algorithm changes.

One call cannot show either: an average may move by less than its rounding, and an
algorithm may exchange nothing in its first step.
"""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._checking import flows

# They add and remove the axis of a device.
_AXES = (kinds.RESHAPES | kinds.SLICES) - {"transpose"}


class Origin(NamedTuple):
    """Where a value comes from."""

    copied: int | None = None  # the input that it is, whatever the data
    is_exchanged: bool = False  # whether it depends on an algorithm


def of_outputs(closed: Any) -> list[Origin]:
    """Return the origin of each output of a jaxpr."""
    inputs = [Origin(k) for k in range(len(closed.in_avals))]
    return _run(forms.Body.of(closed), inputs)


def _join(found: Sequence[Origin]) -> Origin:
    """Return the origin of a value that is one of several."""
    copied = {x.copied for x in found}
    is_exchanged = any(x.is_exchanged for x in found)
    return Origin(copied.pop() if len(copied) == 1 else None, is_exchanged)


def _run(body: forms.Body, inputs: Sequence[Origin]) -> list[Origin]:
    constants = [Origin()] * len(body.jaxpr.constvars)
    return jaxprs.evaluate(body.jaxpr, constants, inputs, _equation, lambda _: Origin())


def _equation(eqn: Any, found: list[Origin]) -> Sequence[Origin]:
    name, form = eqn.primitive.name, forms.nested(eqn)
    if flows.algorithms_of(eqn):
        return [Origin(is_exchanged=True)] * len(eqn.outvars)
    if kinds.is_copy(eqn):
        return found
    if isinstance(form, forms.Cond):
        branches = map(functools.partial(_run, inputs=found[1:]), form.bodies)
        return [*map(_join, zip(*branches, strict=True))]
    if isinstance(form, forms.Known):
        return jaxprs.settle(form, found, _join, _run)[1]
    if name == "select_n":
        return [_join(found[1:])]
    if name in _AXES and len(eqn.outvars) == 1:
        if eqn.invars[0].aval.size == eqn.outvars[0].aval.size:
            return found[:1]
    return [_join([*found, Origin()])] * len(eqn.outvars)
