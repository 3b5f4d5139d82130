"""Find the totals and extremes of a worker's rows, which must not be averaged.

The mean of the workers' sums is n times too small, and so is that of sums which are
already divided by all rows. :mod:`._rows.totals` tells which operations reduce the
rows. This module follows how a value grows with them.
"""

import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.extend.core import Literal

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange.dimensions import shape_of, summed
from bagua_jax.training._per_worker.reductions import LOSS
from bagua_jax.training._rows.facts import Action
from bagua_jax.training._rows.totals import Totals

_KEPT = 6  # the last lengths and divisors of a value; earlier ones are the model's
_FUNCTIONS = {"log": math.log, "log2": math.log2, "sqrt": math.sqrt}
_CHOICES = kinds.SIGNED_SUMS | kinds.JOINS | {"max", "min", "select_n"}
_LINEAR = kinds.MOVES | kinds.EXTREMES | {"abs"}


class _Value(NamedTuple):
    """How a value depends on the number of rows.

    Attributes:
        growth: the power of a worker's rows that it grows with.
        workers: the power of the number of workers, from sums over them.
        number: its value, if it is a constant.
        rows: the lengths of rows that were summed on its way.
        others: the other lengths that were.
        divisors: the numbers that it was divided by, each with its growth.
        is_extreme: whether it is computed from an extreme of the rows.
        is_share: whether one of its terms was divided by the rows of all workers.
    """

    growth: float = 0
    workers: int = 0
    number: float | None = None
    rows: tuple[int, ...] = ()
    others: tuple[int, ...] = ()
    divisors: tuple[tuple[float, float], ...] = ()
    is_extreme: bool = False
    is_share: bool = False


class Found(NamedTuple):
    """What the mean over the workers gets wrong.

    Attributes:
        kinds: for each output, ``"sum"``, ``"extreme"``, or ``""`` if it is neither.
        is_loss_a_share: whether a loss is already divided by the rows of all workers.
    """

    kinds: list[str]
    is_loss_a_share: bool


def find(jaxpr: Any, totals: Totals, rows: set[int], n: int, scale: int = 1) -> Found:
    """Read a step.

    Args:
        jaxpr: the jaxpr of the ``shard_map`` of the step.
        totals: its operations that depend on the rows.
        rows: a worker's number of rows in each batch.
        n: the number of workers.
        scale: how many times as many rows the jaxpr was traced with.
    """
    reader = _Reader(totals, rows, n, scale)
    outputs = reader.run(forms.Body(jaxpr), [_Value()] * len(jaxpr.invars))
    found = [
        "sum" if x.growth > 0 or x.is_share else "extreme" if x.is_extreme else ""
        for x in map(reader.settled, outputs)
    ]
    return Found(found, reader.has_shared_loss and not reader.scales_gradients)


class _Reader:
    """Follows values through a step, with one iteration of each loop."""

    def __init__(self, totals: Totals, rows: set[int], n: int, scale: int):
        self._totals = totals
        self._rows = rows
        self._n = n
        self._scale = scale
        self.has_shared_loss = False
        self.scales_gradients = False  # whether the step multiplies them by n

    def run(self, body: forms.Body, inputs: Sequence[_Value]) -> list[_Value]:
        consts = [_Value()] * len(body.jaxpr.constvars)
        return jaxprs.evaluate(
            body.jaxpr, consts, inputs, self._equation, lambda _: _Value()
        )

    def settled(self, x: _Value) -> _Value:
        """Decide whether the divisors of a sum make it a mean, or a worker's share."""
        growth, workers = x.growth, x.workers
        for divisor, is_size in x.divisors if x.rows else ():
            scale = 1 if is_size else self._scale
            own = {length / scale for length in self._products(x)}
            is_own = any(math.isclose(divisor, y, rel_tol=1e-4) for y in own)
            of_all = [math.isclose(divisor, self._n * y, rel_tol=1e-4) for y in own]
            only_scales_a_mean = not is_size and x.growth <= 0
            workers -= any(of_all) and not is_own and not only_scales_a_mean
            if growth > 0 and not is_size and self._may_be_size(divisor):
                growth -= 1
        has_factor_n = any(math.isclose(d * self._n, 1) for d, _ in x.divisors)
        is_share = x.is_share or (bool(x.rows) and workers + has_factor_n < 0)
        return _Value(growth, is_extreme=x.is_extreme, is_share=is_share)

    def _products(self, x: _Value) -> set[int]:
        """Return the numbers of terms by which a mean of this sum may divide."""
        rows = {*x.rows, *(self._scale * count for count in self._rows)}
        chosen = itertools.product(*((1, length) for length in x.others[-_KEPT:]))
        return {count * math.prod(lengths) for lengths in chosen for count in rows}

    def _may_be_size(self, divisor: float) -> bool:
        """Return whether a constant may be a size that is built into the step."""
        if not self._totals.knows_sizes:
            return True
        if math.isclose(divisor, round(divisor), rel_tol=1e-4):
            return any(round(divisor) % count == 0 for count in self._rows)
        return divisor > max(min(self._rows) / 2, 1)  # such as log(2) * BATCH_SIZE

    def _operand(self, atom: Any, x: _Value) -> _Value:
        if not isinstance(atom, Literal) or shape_of(atom):
            return x
        if not jnp.issubdtype(np.asarray(atom.val).dtype, jnp.number):
            return x
        number = abs(complex(np.asarray(atom.val)))
        return _Value(self._totals.sizes.get(id(atom), 0), number=number)

    def _equation(self, eqn: Any, xs: list[_Value]) -> list[_Value]:
        xs = list(map(self._operand, eqn.invars, xs))
        scopes = str(eqn.source_info.name_stack)
        if forms.label(eqn) == LOSS:
            self.has_shared_loss |= self.settled(xs[0]).is_share
        if kinds.is_copy(eqn):
            return xs
        if "transpose(" in scopes:  # a gradient
            return [_Value()] * len(eqn.outvars)
        match form := forms.nested(eqn):
            case forms.Call() | forms.ShardMap():
                return self.run(form.body, xs)
            case forms.Scan():
                results = self.run(form.body, xs)
                carry = [self._summed(eqn, x, [form.length]) for x in results]
                return carry[: form.num_carry] + results[form.num_carry :]
            case forms.While():
                return self.run(form.body, form.inputs_of(form.body, xs))
            case forms.Cond():
                branches = [self.run(body, xs[1:]) for body in form.bodies]
                return [self._largest(same) for same in zip(*branches, strict=True)]
        if eqn.primitive.name in kinds.PSUMS:
            return [x._replace(workers=x.workers + bool(x.rows)) for x in xs]
        if eqn.primitive.name == "mul" and shape_of(eqn.outvars[0]):
            is_by_n = any(x.number == self._n and not x.growth for x in xs)
            self.scales_gradients |= is_by_n and "jvp(" not in scopes
        return [self._operation(eqn, xs)] * len(eqn.outvars)

    def _operation(self, eqn: Any, xs: list[_Value]) -> _Value:
        name = eqn.primitive.name
        if self._totals.actions.get(id(eqn)) is Action.EXTREME:
            return _Value(is_extreme=True)
        if name in ("reduce_sum", "dot_general", "scatter-add"):
            terms = xs[2] if name == "scatter-add" else xs[0]
            terms = _product(*xs) if name == "dot_general" else terms
            shape = shape_of(eqn.invars[0])
            lengths = [shape[d] for d, *_ in summed(eqn) if d is not None]
            return self._summed(eqn, terms, lengths)
        if name == "mul":
            return _product(*xs)
        if name == "div":
            is_mean = xs[0].workers > 0 and xs[1].number == self._n and not xs[1].growth
            if is_mean:  # over the workers
                return xs[0]._replace(workers=xs[0].workers - 1)
            return _product(xs[0], _inverse(xs[1]))
        if name in _CHOICES:
            return self._largest(xs[name == "select_n" :])
        if name in _LINEAR:
            return xs[0]
        if name in _FUNCTIONS and xs[0].number:
            return xs[0]._replace(number=abs(_FUNCTIONS[name](xs[0].number)))
        if not xs or not eqn.outvars or shape_of(eqn.outvars[0]):
            return _Value()
        largest = self.settled(self._largest(xs))
        power = {"sqrt": 0.5, "rsqrt": -0.5, "square": 2}.get(name, 1)
        power = eqn.params["y"] if name == "integer_pow" else power
        return largest._replace(growth=largest.growth * power)

    def _summed(self, eqn: Any, x: _Value, lengths: list[int]) -> _Value:
        rows = self._totals.lengths.get(id(eqn))
        if rows is None:
            return x._replace(number=None, others=(*x.others, *lengths))
        others = list(lengths)
        if rows in others:
            others.remove(rows)
        return x._replace(
            growth=x.growth + 1,
            number=None,
            rows=(*x.rows, rows),
            others=(*x.others, *others),
            is_extreme=False,
        )

    def _largest(self, xs: Sequence[_Value]) -> _Value:
        """Describe a sum of values, or a choice among them, by its leading term."""
        sums = [x for x in xs if x.rows] or [x for x in xs if x.number is None] or xs
        leading = max(sums, key=lambda x: self.settled(x).growth)
        others = [x for x in sums if x is not leading]
        return leading._replace(
            number=None,
            divisors=leading.divisors if leading.rows or len(sums) == 1 else (),
            is_extreme=any(x.is_extreme for x in xs),
            is_share=leading.is_share or any(self.settled(x).is_share for x in others),
        )


def _inverse(x: _Value) -> _Value:
    divisors = tuple((1 / divisor, -growth) for divisor, growth in x.divisors)
    number = 1 / x.number if x.number else None
    return _Value(-x.growth, -x.workers, number, (), (), divisors, x.is_extreme)


def _product(a: _Value, b: _Value) -> _Value:
    growth = a.growth + b.growth
    if a.number is not None and b.number is not None:
        return _Value(growth, number=a.number * b.number)
    factors = [(1 / x.number, x.growth) for x in (a, b) if x.number]
    return _Value(
        growth,
        a.workers + b.workers,
        None,
        (a.rows + b.rows)[-_KEPT:],
        (a.others + b.others)[-_KEPT:],
        (*a.divisors, *b.divisors, *factors)[-_KEPT:],
        a.is_extreme or b.is_extreme,
        a.is_share or b.is_share,
    )
