"""Find a loss that each worker divides by its own count, such as that of its tokens.

The mean of the workers' means is the mean over the batch only if all divide by the
same number.
"""

import enum
import functools
import math
import operator
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp

from bagua_jax._internal import jaxprs, replication
from bagua_jax._internal.jaxprs import forms, kinds

LOSS = "bagua_jax.loss"
"""The label of a loss that ``value_and_grad`` has differentiated."""

WEIGHTED_LOSS = "bagua_jax.weighted_loss"
"""The same, if it got ``weight``."""

LOSSES = LOSS, WEIGHTED_LOSS


class _Is(enum.Flag):
    """What is known of a value."""

    NOTHING = 0
    OWN = enum.auto()  # it is computed from a worker's own data
    MODEL = enum.auto()  # it is a smooth function of the state's floats
    COUNT = enum.auto()  # it is one sum of own data, without the model
    BY_COUNT = enum.auto()  # it is a multiple of the inverse of a count
    OWN_MEAN = enum.auto()  # it has a term that is the model's, and divided by a count


_DIVIDED = _Is.BY_COUNT | _Is.OWN_MEAN
_ADDING = kinds.SIGNED_SUMS | kinds.PSUMS | {"select_n"}


def divides_by_own_count(
    jaxpr: Any, axes: Sequence[str], is_batch: Sequence[bool], state_leaves: int
) -> bool:
    """Return whether a loss without weights has a term with such a divisor.

    Args:
        jaxpr: the jaxpr of the ``shard_map`` of the step.
        axes: names of the workers' axes.
        is_batch: for each input, whether it is a batch.
        state_leaves: the number of inputs that belong to the state, and come first.
    """
    inputs = [_Is.OWN if yes else _Is.NOTHING for yes in is_batch]
    for k, v in enumerate(jaxpr.invars[:state_leaves]):
        inputs[k] = _Is.MODEL if _is_float(v) else _Is.NOTHING
    reader = _Reader(axes)
    reader.run(forms.Body(jaxpr), inputs)
    return reader.has_own_mean and not reader.weighs_gradients


def _join(marks: Sequence[_Is]) -> _Is:
    return functools.reduce(operator.or_, marks, _Is.NOTHING)


def _is_float(v: Any) -> bool:
    return jnp.issubdtype(getattr(v.aval, "dtype", bool), jnp.inexact)


def _shape(v: Any) -> tuple[int, ...]:
    return getattr(v.aval, "shape", ())


class _Reader:
    """Follows marks through a step."""

    def __init__(self, axes: Sequence[str]):
        self._axes = set(axes)
        self.has_own_mean = False
        self.weighs_gradients = False  # whether the step multiplies them by a count

    def run(self, body: forms.Body, inputs: list[_Is]) -> list[_Is]:
        consts = [_Is.NOTHING] * len(body.jaxpr.constvars)
        return jaxprs.evaluate(
            body.jaxpr, consts, inputs, self._equation, lambda _: _Is.NOTHING
        )

    def _equation(self, eqn: Any, inputs: list[_Is]) -> list[_Is]:
        if forms.label(eqn) == LOSS:
            self.has_own_mean |= _Is.OWN_MEAN in inputs[0]
        if kinds.is_copy(eqn):
            return inputs
        form = forms.nested(eqn)
        if not isinstance(form, forms.Known):
            return [self._operation(eqn, inputs, v) for v in eqn.outvars]
        outputs = jaxprs.settle(form, inputs, _join, self.run)[1]
        if isinstance(form, forms.Scan | forms.While):  # an iteration may be one row
            lost = [
                _DIVIDED | _Is.COUNT if _shape(v) else _DIVIDED for v in eqn.outvars
            ]
            return [mark & ~x for mark, x in zip(outputs, lost, strict=True)]
        return outputs

    def _operation(self, eqn: Any, inputs: list[_Is], out: Any) -> _Is:
        mark = _join(inputs) & (_Is.OWN | _Is.MODEL)
        if eqn.primitive.name == "axis_index":
            mark |= _Is.OWN
        if not _is_float(out):
            mark &= ~_Is.MODEL
        mark |= self._counts(eqn, inputs, out)
        if eqn.primitive.name in kinds.AGREEING and self._covers_all_axes(eqn):
            mark &= ~(_Is.OWN | _Is.COUNT)
        return mark

    def _covers_all_axes(self, eqn: Any) -> bool:
        """Return whether a collective names all axes over which its operands differ."""
        typed = {a for v in eqn.invars for a in replication.varying_axes(v.aval)}
        return (typed & self._axes or self._axes) <= {*forms.axes_of(eqn)}

    def _counts(self, eqn: Any, inputs: list[_Is], out: Any) -> _Is:
        """Return the marks that concern a division by a count."""
        name, joined = eqn.primitive.name, _join(inputs)
        is_single = math.prod(_shape(out)) == 1
        count = _Is.NOTHING
        if is_single and _Is.MODEL not in joined:
            count = joined & _Is.COUNT
        if name == "reduce_sum":
            is_count = not _shape(out) and joined & (_Is.OWN | _Is.MODEL) == _Is.OWN
            return _Is.COUNT if is_count else joined & _DIVIDED
        if name in kinds.RESHAPES:
            is_spread = name == "broadcast_in_dim" and not is_single
            return joined & (_Is.BY_COUNT if is_spread else _DIVIDED) | count
        if name == "select_n":
            return joined & _DIVIDED | count
        if name in _ADDING or name in ("max", "min"):
            return joined & _Is.OWN_MEAN | count
        if name not in ("mul", "div"):
            return _Is.NOTHING
        factors = inputs if name == "mul" else inputs[:1]
        divided = _join(factors) & _DIVIDED
        if name == "div" and _Is.COUNT in inputs[1]:
            divided |= _Is.BY_COUNT
        if _Is.COUNT in _join(factors):  # it cancels an earlier division
            is_in_loss = "jvp(" in str(eqn.source_info.name_stack)
            if _Is.MODEL in joined and not is_single and not is_in_loss:
                self.weighs_gradients = True
            return _Is.NOTHING if divided else count
        if _Is.BY_COUNT in divided and _Is.MODEL in _join(factors):
            divided |= _Is.OWN_MEAN
        return divided
