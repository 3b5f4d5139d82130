"""Find a global batch size that is built into the step.

A worker gets a part of the batch. A step that divides a sum by a configured batch size,
or reshapes to it, then computes something else without an error. Such a constant stays
the same when the step is traced again with more rows, and that is how it is found.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.dtypes import float0

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._local.analysis import marks
from bagua_jax.training._local.analysis.batches import Input

# The result of these primitives is a sum if an input is one.
_KEEP_SUMS = kinds.SIGNED_SUMS | kinds.RESHAPES | kinds.PSUMS | {"mul"}
_DIVIDES = "divides a sum by"


class _Sum(NamedTuple):
    terms: int
    is_gradient: bool = False
    factor: float = 1.0  # the numbers by which it was multiplied


class _Use(NamedTuple):
    """A use of a constant that equals the global batch size."""

    line: str
    verb: str
    constant: int


class _Quotient(NamedTuple):
    """The result of such a use, which the next operation may correct."""

    use: _Use
    value: _Sum | float | None


class _Case(NamedTuple):
    """An operation that makes such a use."""

    elements: float  # of the sum, times its factor; or of the reshaped array
    is_given: bool  # whether the constant is also in the operand's shape, as in a mean
    is_differentiated: bool


def require_none_built_in(
    jaxpr: Any, inputs: list[Input], n: int, trace_whole: Callable[[], Any]
) -> None:
    """Raise if a step uses the size of the global batch as a constant.

    Args:
        jaxpr: the step, traced with one worker's rows.
        inputs: the step's inputs.
        n: the number of workers.
        trace_whole: from :func:`.tracing.with_all_rows`; called only on a suspicion.
    """
    sizes = set()  # of rows, and of tokens
    for x in [x for x in inputs if x.cut and x.own.shape != x.whole.shape]:
        d, shape = (x.cut or [0])[0], x.whole.shape
        for first in {0, d}:
            sizes |= {math.prod(shape[first:k]) for k in range(d + 1, len(shape) + 1)}
    own = _uses(jaxpr, sizes, n)
    suspects = [use for use, cases in own.items() if _is_suspect(use, cases)]
    if not suspects or trace_whole() is None:  # then it is made for one worker's rows
        return
    whole = _uses(trace_whole(), sizes, n)
    # Under jax.grad the loss itself is dead code, and only its backward pass is used.
    used = _uses(jaxprs.without_dead_code(jaxpr), sizes, n)
    for use in suspects:
        is_used = use in used or any(case.is_differentiated for case in own[use])
        if is_used and not own[use] <= whole.get(use, own[use]):
            raise ValueError(
                f"local_training: {use.line} {use.verb} {use.constant}, a constant "
                "that fits the global batch, but each worker runs the step on its own "
                "rows. Set the batch size in the step to that of one worker, or read "
                "it from the batch's shape. If you mean this number, compute it from "
                "that shape, such as len(batch) * workers.num_workers."
            )


def _is_suspect(use: _Use, cases: set[_Case]) -> bool:
    """Exclude means, and their backward passes, which are on the same line."""
    return not (any if use.verb == _DIVIDES else all)(case.is_given for case in cases)


def _uses(closed: Any, sizes: set[int], n: int) -> dict[_Use, set[_Case]]:
    """Return the uses of these sizes in a jaxpr, unless a factor n corrects them."""
    found: dict[_Use, set[_Case]] = {}
    corrected: set[_Use] = set()

    def walk(closed, values, caller, in_loss):
        jaxpr, consts = forms.Body.of(closed)
        if len(values) != len(jaxpr.invars):
            values = [None] * len(jaxpr.invars)

        def equation(eqn, values):
            name, inner = eqn.primitive.name, jaxprs.called(eqn)
            has_gradient = in_loss or "jvp(" in str(eqn.source_info.name_stack)
            if inner:
                line = marks.line(eqn) or caller
                outputs = [walk(jaxpr, values, line, has_gradient) for jaxpr in inner][
                    -1
                ]
                if isinstance(form := forms.nested(eqn), forms.Scan):
                    # Its carry may add up the sums of all iterations.
                    count, length = form.num_carry, form.length
                    outputs[:count] = [
                        x._replace(terms=x.terms * length)
                        if isinstance(x, _Sum)
                        else None
                        for x in outputs[:count]
                    ]
                if len(outputs) == len(eqn.outvars):
                    return outputs
            if kinds.is_copy(eqn):
                return values
            corrected.update(_corrected(name, values, n))
            values = [x.value if isinstance(x, _Quotient) else x for x in values]
            if (use := _use(eqn, values, sizes, n)) is not None:
                verb, constant, elements, is_given = use
                key = _Use(marks.line(eqn) or caller, verb, constant)
                case = _Case(elements, is_given, has_gradient)
                found.setdefault(key, set()).add(case)
                if verb == _DIVIDES:
                    return [_Quotient(key, _value(name, eqn, values))]
            return [_value(name, eqn, values)] * len(eqn.outvars)

        def literal(x):
            is_real = not np.iscomplexobj(x) and np.asarray(x).dtype != float0
            return float(x) if np.ndim(x) == 0 and is_real else None

        constants = [literal(x) if _is_number(x) else None for x in consts]
        constants = constants or [None] * len(jaxpr.constvars)  # of an open jaxpr
        return jaxprs.evaluate(jaxpr, constants, values, equation, literal)

    walk(closed, [], "the step", False)
    return {use: cases for use, cases in found.items() if use not in corrected}


def _is_number(x: Any) -> bool:
    """Return whether a constant of a jaxpr is a number that this process can read."""
    dtype = getattr(x, "dtype", type(x))
    is_here = getattr(x, "is_fully_addressable", not hasattr(x, "sharding"))
    return is_here and not np.shape(x) and jnp.issubdtype(dtype, jnp.number)


def _corrected(name: str, values: Sequence[Any], n: int) -> list[_Use]:
    """Return the uses whose results are multiplied by n, or divided by each other."""
    uses = [x.use for x in values if isinstance(x, _Quotient)]
    is_ratio = name == "div" and len(uses) == 2 and uses[0].constant == uses[1].constant
    return uses if is_ratio or (name == "mul" and n in values) else []


def _use(eqn: Any, values: Sequence[Any], sizes: set[int], n: int) -> tuple | None:
    """Return the verb, the constant and the first fields of the case of a use."""
    name = eqn.primitive.name
    if name == "reshape":
        old, new = eqn.invars[0].aval.shape, eqn.outvars[0].aval.shape
        if len(new) > 1 and new[0] in sizes:
            verb = "reshapes an array to the length"
            return verb, new[0], math.prod(old), new[0] in old
    if name in ("div", "mul"):
        for total, number in (values, values[::-1])[: 1 if name == "div" else 2]:
            if isinstance(total, _Sum) and isinstance(number, float) and number:
                if name == "mul" and (total.is_gradient or eqn.outvars[0].aval.ndim):
                    continue  # the factor is more likely a learning rate
                if total.factor == n:
                    continue  # it estimates the sum of the global batch
                divisor = abs(number if name == "div" else 1 / number)
                for size in [
                    s for s in sizes if math.isclose(s, divisor, rel_tol=1e-6)
                ]:
                    elements = float(f"{total.terms * total.factor:.4g}")
                    return _DIVIDES, size, elements, total.terms == size
    return None


def _value(name: str, eqn: Any, values: Sequence[Any]) -> _Sum | float | None:
    """Return what is known of an equation's result: that it is a sum, or a number."""
    if name in ("reduce_sum", "dot_general"):
        axes = eqn.params.get("axes")
        axes = eqn.params["dimension_numbers"][0][0] if axes is None else axes
        terms = math.prod(eqn.invars[0].aval.shape[d] for d in axes)
        return _Sum(terms, "transpose(" in str(eqn.source_info.name_stack))
    if name == "broadcast_in_dim":
        return values[0]
    sums = [value for value in values if isinstance(value, _Sum)]
    numbers = [value for value in values if isinstance(value, float)]
    if name == "mul" and sums and numbers:
        return sums[0]._replace(factor=sums[0].factor * numbers[0])
    return max(sums) if sums and name in _KEEP_SUMS else None
