"""Find a global batch size that is built into the step.

A worker gets a part of the batch. A step that divides a sum by a configured batch size,
or reshapes to it, then computes something else without an error. Such a constant stays
the same when the step is traced again with more rows, and that is how it is found.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.dtypes import float0

from bagua_jax._internal import jaxprs, warning
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._local.analysis import marks
from bagua_jax.training._local.analysis.batches import Input

# The result of these primitives is a sum if an input is one.
_KEEP_SUMS = kinds.SIGNED_SUMS | kinds.RESHAPES | kinds.PSUMS | {"mul"}
_DIVIDES = "divides a sum by"


class _Sum(NamedTuple):
    terms: int
    is_gradient: bool = False


class _Use(NamedTuple):
    """A use of a constant that equals the global batch size."""

    line: str
    verb: str
    constant: int


class _Case(NamedTuple):
    """An operation that makes such a use."""

    elements: int  # of the sum, or of the reshaped array
    is_given: bool  # whether the constant is also in the operand's shape, as in a mean


def warn_if_built_in(
    jaxpr: Any, inputs: list[Input], trace_whole: Callable[[], Any]
) -> list[str]:
    """Warn if a step uses the size of the global batch as a constant.

    Args:
        jaxpr: the step, traced with one worker's rows.
        inputs: the step's inputs.
        trace_whole: from :func:`.tracing.with_all_rows`; called only on a suspicion.

    Returns:
        The uses that reach a result of the step.
    """
    sizes = set()  # of rows, and of tokens
    for x in [x for x in inputs if x.cut and x.own.shape != x.whole.shape]:
        d, shape = (x.cut or [0])[0], x.whole.shape
        for first in {0, d}:
            sizes |= {math.prod(shape[first:k]) for k in range(d + 1, len(shape) + 1)}
    own = _uses(jaxpr, sizes)
    suspects = [use for use, cases in own.items() if _is_suspect(use, cases)]
    if not suspects or trace_whole() is None:  # then it is made for one worker's rows
        return []
    whole = _uses(trace_whole(), sizes)
    built_in = [use for use in suspects if whole.get(use, own[use]) != own[use]]
    found = {use: f"{use.line} {use.verb} {use.constant}" for use in built_in}
    for text in found.values():
        warning.warn(
            f"local_training: {text}, a constant that fits the global batch, but each "
            "worker runs the step on its own rows. Set the batch size in the step to "
            "that of one worker, or read it from the batch's shape."
        )
    used = _uses(jaxprs.without_dead_code(jaxpr), sizes) if found else {}
    return [text for use, text in found.items() if use in used]


def _is_suspect(use: _Use, cases: set[_Case]) -> bool:
    """Exclude means, and their backward passes, which are on the same line."""
    return not (any if use.verb == _DIVIDES else all)(case.is_given for case in cases)


def _uses(closed: Any, sizes: set[int]) -> dict[_Use, set[_Case]]:
    """Return the uses of these sizes in a jaxpr."""
    found: dict[_Use, set[_Case]] = {}

    def walk(closed, values, caller):
        jaxpr = forms.Body.of(closed).jaxpr
        if len(values) != len(jaxpr.invars):
            values = [None] * len(jaxpr.invars)

        def equation(eqn, values):
            name, inner = eqn.primitive.name, jaxprs.called(eqn)
            if inner:
                line = marks.line(eqn) or caller
                outputs = [walk(jaxpr, values, line) for jaxpr in inner][-1]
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
            if (use := _use(eqn, values, sizes)) is not None:
                verb, constant, case = use
                key = _Use(marks.line(eqn) or caller, verb, constant)
                found.setdefault(key, set()).add(case)
            return [_value(name, eqn, values)] * len(eqn.outvars)

        def literal(x):
            is_real = not np.iscomplexobj(x) and np.asarray(x).dtype != float0
            return float(x) if np.ndim(x) == 0 and is_real else None

        constants = [None] * len(jaxpr.constvars)
        return jaxprs.evaluate(jaxpr, constants, values, equation, literal)

    walk(closed, [], "the step")
    return found


def _use(eqn: Any, values: Sequence[Any], sizes: set[int]) -> tuple | None:
    """Return the verb, the constant and the case of a use of a size."""
    name = eqn.primitive.name
    if name == "reshape":
        old, new = eqn.invars[0].aval.shape, eqn.outvars[0].aval.shape
        if len(new) > 1 and new[0] in sizes:
            return (
                "reshapes an array to the length",
                new[0],
                _Case(math.prod(old), new[0] in old),
            )
    if name in ("div", "mul"):
        for total, number in (values, values[::-1])[: 1 if name == "div" else 2]:
            if isinstance(total, _Sum) and isinstance(number, float) and number:
                if name == "mul" and (total.is_gradient or eqn.outvars[0].aval.ndim):
                    continue  # the factor is more likely a learning rate
                divisor = abs(number if name == "div" else 1 / number)
                for size in [
                    s for s in sizes if math.isclose(s, divisor, rel_tol=1e-6)
                ]:
                    return (
                        _DIVIDES,
                        size,
                        _Case(total.terms, total.terms == size),
                    )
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
    return max(sums) if sums and name in _KEEP_SUMS else None
