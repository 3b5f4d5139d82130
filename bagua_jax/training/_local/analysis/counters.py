"""Find the arrays of a state that add up the rows of all batches, such as tokens.

A worker adds only its own rows, so it holds a share of such a *counter*. Its new value
is its old one plus an increment that is n times as large for the global batch. To
measure that, both traces of the step are run with all data equal to 1.

Counters are often divided by each other, as a total is by a count. So either all of
them are found, or none. None are if the state is computed from one of them, as from the
count of a running variance, because the step then needs the worker's own value.
"""

import functools
import math
import operator
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange import dimensions
from bagua_jax.training._local.analysis.batches import Input

_TOLERANCE = 1e-3  # of a logarithm
_ADDS = "add", "add_any", "sub", "scatter-add"


class _Value(NamedTuple):
    """A value of the step. Sets of the state's arrays have a bit for each.

    Attributes:
        terms: the arrays whose old values are terms of it.
        reads: those on which it depends in another way.
        rest: the logarithm of its size without these terms.
        has_data: whether an input reaches it.
    """

    terms: int = 0
    reads: int = 0
    rest: float = 0.0
    has_data: bool = False

    @property
    def size(self) -> float:
        """The logarithm of its size."""
        return _add(0.0, self.rest) if self.terms else self.rest


def find(
    jaxpr: Any,
    asked: Collection[int],
    count: int,
    inputs: list[Input],
    trace_whole: Callable[[], Any],
) -> set[int]:
    """Return the counters of a step.

    Args:
        jaxpr: the step, traced with one worker's rows.
        asked: the arrays of its state that are no weights, and get no gradient.
        count: the number of the state's arrays.
        inputs: the step's inputs.
        trace_whole: from :func:`.tracing.with_all_rows`; called only on a suspicion.
    """
    divided = [(x.own.shape, x.whole.shape, x.cut[0]) for x in inputs if x.cut]
    if not divided:
        return set()
    shape, whole_shape, d = divided[0]
    if shape[d] == whole_shape[d]:
        return set()
    own = _new_state(jaxpr, count)
    growing = [
        k
        for k in asked
        if (own[k].terms & ~own[k].reads) >> k & 1 and own[k].rest > -math.inf
        if own[k].has_data or own[k].rest != 0 or shape[d] == 1  # not only of steps
    ]
    if not growing or trace_whole() is None:
        return set()
    whole = _new_state(trace_whole(), count)
    log_n = math.log(whole_shape[d] / shape[d])
    own_sizes = {shape[d], *np.cumprod(shape).tolist()[d:]} - {1}
    read = _union([(x.terms | x.reads) & ~(1 << k) for k, x in enumerate(own)])
    found = set()
    for k in growing:
        growth = whole[k].rest - own[k].rest
        if _is_near(growth, log_n) and not read >> k & 1:
            found.add(k)
        elif not _is_near(growth, 0):
            return set()
        elif not own[k].has_data and any(
            _is_near(own[k].rest, math.log(x)) for x in own_sizes
        ):
            return set()  # the step may count rows by a worker's built-in batch size
    return found


def _is_near(a: float, b: float) -> bool:
    return abs(a - b) < _TOLERANCE


def _add(a: float, b: float) -> float:
    """Add two numbers, given and returned as logarithms."""
    low, high = sorted([a, b])
    return high if low == -math.inf else high + math.log1p(math.exp(low - high))


def _log(x: float) -> float:
    return math.log(x) if x else -math.inf


def _union(sets: Sequence[int]) -> int:
    return functools.reduce(operator.or_, sets, 0)


def _new_state(jaxpr: Any, count: int) -> list[_Value]:
    state = [_Value(terms=1 << k, rest=-math.inf) for k in range(count)]
    inputs = [_Value(has_data=True)] * (len(jaxpr.in_avals) - count)
    return _run(forms.Body.of(jaxpr), state + inputs)[:count]


def _run(body: forms.Body, inputs: Sequence[_Value]) -> list[_Value]:
    consts = [_Value()] * len(body.jaxpr.constvars)
    return jaxprs.evaluate(body.jaxpr, consts, inputs, _equation, _literal)


def _literal(x: Any) -> _Value:
    is_number = not np.shape(x) and jnp.issubdtype(np.asarray(x).dtype, jnp.number)
    return _Value(rest=_log(abs(complex(x)))) if is_number else _Value()


def _equation(eqn: Any, xs: list[_Value]) -> list[_Value]:
    if kinds.is_copy(eqn):
        return xs
    match form := forms.nested(eqn):
        case forms.Call() | forms.ShardMap():
            return _run(form.body, xs)
        case forms.Cond():
            branches = [_run(body, xs[1:]) for body in form.bodies]
            return [_chosen(xs[0], same) for same in zip(*branches, strict=True)]
        case forms.Scan():
            return _scanned(form, xs)
    return [_operation(eqn, xs)] * len(eqn.outvars)


def _scanned(form: forms.Scan, xs: list[_Value]) -> list[_Value]:
    """Take one iteration for all; what the carry adds up grows with their number."""
    outputs = _run(form.body, xs)
    carry = outputs[: form.num_carry]
    stacked = outputs[form.num_carry :]
    return [
        *(x._replace(rest=x.rest + _log(form.length)) for x in carry),
        *(_Value(0, x.terms | x.reads, x.size, x.has_data) for x in stacked),
    ]


def _chosen(predicate: _Value, choices: Sequence[_Value]) -> _Value:
    """Return one of some values; its terms are those of all choices."""
    terms = functools.reduce(operator.and_, (x.terms for x in choices))
    reads = [x.reads | x.terms & ~terms for x in choices]
    return _Value(
        terms,
        _union([predicate.terms, predicate.reads, *reads]),
        max(x.rest if terms else x.size for x in choices),
        any(x.has_data for x in (predicate, *choices)),
    )


def _operation(eqn: Any, xs: list[_Value]) -> _Value:
    name = eqn.primitive.name
    if name == "select_n":
        return _chosen(xs[0], xs[1:])
    has_data = any(x.has_data for x in xs)
    reads = _union([x.reads for x in xs])
    if name not in _ADDS:
        reads |= _union([x.terms for x in xs])
        return _Value(0, reads, _size(eqn, [x.size for x in xs]), has_data)
    first, last = xs[0], xs[-1]
    if name in ("add", "add_any"):
        reads |= first.terms & last.terms
        return _Value(
            first.terms ^ last.terms, reads, _add(first.rest, last.rest), has_data
        )
    added = last.size
    if name == "scatter-add":
        added += _log(math.prod(dimensions.shape_of(eqn.invars[-1])))
    reads |= _union([x.terms for x in xs[1:]])
    return _Value(first.terms, reads, _add(first.rest, added), has_data)


def _size(eqn: Any, sizes: list[float]) -> float:
    """Return the logarithm of a result's size; a nonlinear function gives 1."""
    name = eqn.primitive.name
    if name in ("mul", "reduce_sum", "dot_general"):
        shape = dimensions.shape_of(eqn.invars[0])
        summed = [shape[d] for d, *_ in dimensions.summed(eqn) if d is not None]
        return sum(sizes) + _log(math.prod(summed))
    if name == "div" and sizes[1] > -math.inf:
        return sizes[0] - sizes[1]
    if name in ("max", "min", *kinds.JOINS):
        return max(sizes)
    return sizes[0] if name in ("abs", "neg", *kinds.MOVES, *kinds.PSUMS) else 0.0
