"""Find the reductions over a worker's rows whose mean over the workers is wrong.

The mean of the workers' means is the mean over the batch only if all divide by the
same number. The mean of their sums is n times too small.
"""

import enum
import functools
import math
import operator
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.dtypes import float0
from jax.extend.core import Literal

from bagua_jax._internal import jaxprs, replication
from bagua_jax._internal.jaxprs import forms, kinds

LOSS = "bagua_jax.loss"
"""The label of a loss that ``value_and_grad`` has differentiated."""

WEIGHTED_LOSS = "bagua_jax.weighted_loss"
"""The same, if it got ``weight``."""


class _Is(enum.Flag):
    """What is known of a value."""

    NOTHING = 0
    OWN = enum.auto()  # it is computed from a worker's own data
    MODEL = enum.auto()  # it is a smooth function of the state's floats
    COUNT = enum.auto()  # it is one sum of own data, without the model
    BY_COUNT = enum.auto()  # it is a multiple of the inverse of a count
    OWN_MEAN = enum.auto()  # it has a term that is the model's, and divided by a count
    ROWS = enum.auto()  # it has a worker's rows
    SUM = enum.auto()  # it is a sum over these rows
    TOTAL = enum.auto()  # it is the sum of all workers' counts
    SIZE = enum.auto()  # it may be computed from a worker's number of rows or tokens


_DIVIDED = _Is.BY_COUNT | _Is.OWN_MEAN
_ADDING = kinds.SIGNED_SUMS | kinds.PSUMS | {"select_n"}


class Reductions(NamedTuple):
    """The reductions of a step.

    Attributes:
        divides_by_own_count: whether a loss without weights has such a term.
        sums: for each output, whether it is a sum over a worker's rows.
    """

    divides_by_own_count: bool
    sums: list[bool]


def find(
    jaxpr: Any,
    axes: Sequence[str],
    rows: Sequence[int | None],
    state_leaves: int,
    sizes: Collection[int] = (),
) -> Reductions:
    """Read a step.

    Args:
        jaxpr: the jaxpr of the ``shard_map`` of the step.
        axes: names of the workers' axes.
        rows: for each input that is a batch, a worker's number of rows.
        state_leaves: the number of inputs that belong to the state, and come first.
        sizes: from :func:`numbers_that_differ`.
    """
    inputs = [_Is.OWN | _Is.ROWS if count else _Is.NOTHING for count in rows]
    for k, v in enumerate(jaxpr.invars[:state_leaves]):
        inputs[k] = _Is.MODEL if _is_float(v) else _Is.NOTHING
    reader = _Reader(axes, {count for count in rows if count}, sizes)
    outputs = reader.run(forms.Body(jaxpr), inputs)
    return Reductions(
        reader.has_own_mean and not reader.weighs_gradients,
        [_Is.SUM in mark for mark in outputs],
    )


def numbers_that_differ(jaxpr: Any, other: Any | None) -> set[int]:
    """Return the ids of the literals that a trace with more rows does not confirm.

    Python computes ``100 / len(x)`` before the trace, which only has the result.
    """

    def literals(jaxpr):
        operands = (v for eqn in forms.all_equations(jaxpr) for v in eqn.invars)
        return [v for v in operands if _number(v) is not None]

    old, new = literals(jaxpr), [] if other is None else literals(other)
    if len(old) != len(new):
        return set(map(id, old))
    return {id(a) for a, b in zip(old, new, strict=True) if _number(a) != _number(b)}


def _join(marks: Sequence[_Is]) -> _Is:
    return functools.reduce(operator.or_, marks, _Is.NOTHING)


def _is_float(v: Any) -> bool:
    return jnp.issubdtype(getattr(v.aval, "dtype", bool), jnp.inexact)


def _shape(v: Any) -> tuple[int, ...]:
    return getattr(v.aval, "shape", ())


def _number(v: Any) -> float | None:
    is_number = isinstance(v, Literal) and np.ndim(v.val) == 0
    is_number = is_number and np.asarray(v.val).dtype != float0
    return abs(complex(v.val)) if is_number else None


class _Reader:
    """Follows marks through a step."""

    def __init__(self, axes: Sequence[str], rows: set[int], sizes: Collection[int]):
        self._axes = set(axes)
        self._rows = rows
        self._sizes = sizes
        self._numbers: dict[Any, float] = {}  # variables that are copies of a literal
        self.has_own_mean = False
        self.weighs_gradients = False  # whether the step multiplies them by a count

    def run(self, body: forms.Body, inputs: list[_Is]) -> list[_Is]:
        consts = [_Is.NOTHING] * len(body.jaxpr.constvars)
        return jaxprs.evaluate(
            body.jaxpr, consts, inputs, self._equation, lambda _: _Is.NOTHING
        )

    def _equation(self, eqn: Any, inputs: list[_Is]) -> list[_Is]:
        inputs = [
            mark | _Is.SIZE if id(v) in self._sizes else mark
            for v, mark in zip(eqn.invars, inputs, strict=True)
        ]
        if forms.label(eqn) == LOSS:
            self.has_own_mean |= _Is.OWN_MEAN in inputs[0]
        if kinds.is_copy(eqn):
            for old, new in zip(eqn.invars, eqn.outvars, strict=False):
                if (number := self._value(old)) is not None:
                    self._numbers[new] = number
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
        mark |= self._counts(eqn, inputs, out) | self._sums(eqn, inputs, out)
        mark |= self._size(eqn, inputs, out)
        if not replication.varying_axes(out.aval) & self._axes:
            mark &= ~(_Is.OWN | _Is.COUNT | _Is.ROWS | _Is.SUM)
        return mark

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
            if joined & (_Is.MODEL | _Is.ROWS) == _Is.MODEL and not is_single:
                self.weighs_gradients = True
            return _Is.NOTHING if divided else count
        if _Is.BY_COUNT in divided and _Is.MODEL in _join(factors):
            divided |= _Is.OWN_MEAN
        return divided

    def _sums(self, eqn: Any, inputs: list[_Is], out: Any) -> _Is:
        """Return the marks that concern a sum over rows."""
        name, joined = eqn.primitive.name, _join(inputs)
        mark = joined & (_Is.ROWS | _Is.SUM)
        if not mark or "transpose(" in str(eqn.source_info.name_stack):  # a gradient
            return _Is.NOTHING
        has_rows = any(map(self._is_multiple, _shape(out)))
        if name == "reduce_sum" and _Is.ROWS in mark:
            return _Is.SUM if 0 in eqn.params["axes"] or not has_rows else _Is.ROWS
        if name in ("mul", "div"):
            if self._averages(eqn, inputs):
                return _Is.NOTHING
        elif name not in _ADDING | kinds.RESHAPES | {"reduce_sum"}:
            mark &= ~_Is.SUM
        return mark if has_rows else mark & ~_Is.ROWS

    def _size(self, eqn: Any, inputs: list[_Is], out: Any) -> _Is:
        """Return the marks that concern a divisor which is equal on all workers."""
        name, joined = eqn.primitive.name, _join(inputs)
        if name in kinds.PSUMS and _Is.COUNT in joined:
            return _Is.TOTAL
        if _Is.OWN in joined or (_Is.MODEL in joined and _shape(out)):
            return _Is.NOTHING
        if name == "reduce_sum":  # such as that of a mask of ones
            is_size = any(map(self._is_multiple, _shape(eqn.invars[0])))
            is_size &= _Is.MODEL not in joined
        else:
            is_size = any(self._is_multiple(self._value(v) or 0) for v in eqn.invars)
        is_mean_count = name == "div" and _Is.TOTAL in inputs[0]
        return _Is.SIZE if is_size or is_mean_count else joined & _Is.SIZE

    def _averages(self, eqn: Any, inputs: list[_Is]) -> bool:
        """Return whether a product or a quotient may make a mean of a sum."""
        is_quotient = eqn.primitive.name == "div"
        if any(mark & (_Is.SIZE | _Is.OWN) == _Is.SIZE for mark in inputs):
            return True
        for k, (v, mark) in enumerate(zip(eqn.invars, inputs, strict=True)):
            if number := self._value(v):
                divisor = number if is_quotient and k else 1 / number
                if math.isclose(divisor, round(divisor), rel_tol=1e-4):
                    return self._is_multiple(round(divisor))
                return divisor > min(self._rows) / 2  # such as log(2) * BATCH_SIZE
            if mark & _Is.BY_COUNT or (is_quotient and k and mark & _Is.COUNT):
                return True
        return _Is.SUM in _join(inputs)

    def _value(self, v: Any) -> float | None:
        return _number(v) if isinstance(v, Literal) else self._numbers.get(v)

    def _is_multiple(self, size: float) -> bool:
        return size > 0 and any(size % rows == 0 for rows in self._rows)
