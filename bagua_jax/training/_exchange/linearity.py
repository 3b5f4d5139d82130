"""Find out whether a program is linear in some of its values."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange import dimensions, sums

_Mark = bool | str
"""Whether a value depends on the source; if not linearly, the operation at fault."""

_POWERS = "exp", "exp2", "pow"
_ON_LOGITS = "exp", "logistic", "reduce_max", "tanh"  # no backward pass applies these


def first_nonlinear(closed: Any, source: str, target: str) -> str | None:
    """Name an operation that is not linear on the way from one name to another.

    Args:
        closed: a closed jaxpr.
        source: the name that ``checkpoint_name`` gives to the inputs.
        target: the name of the outputs.

    Returns:
        The operation with its source line, or ``None``.
    """
    found: list[str] = []

    def worst(marks: Sequence[_Mark]) -> _Mark:
        return next((mark for mark in marks if isinstance(mark, str)), any(marks))

    def rule(eqn, ins):
        if (name := forms.label(eqn)) in (source, target):
            found.extend(m for m in ins if isinstance(m, str))
            return [name == source]
        if kinds.is_copy(eqn):
            return ins
        mark, marked = worst(ins), [i for i, m in enumerate(ins) if m]
        if mark is True:
            if not set(marked) <= set(sums.linear_operands(eqn, marked)):
                mark = jaxprs.describe(eqn)()
        return [mark] * len(eqn.outvars)

    jaxprs.propagate(closed, [False] * len(closed.jaxpr.invars), worst, rule)
    return found[0] if found else None


def has_factor(closed: Any, candidates: Sequence[int], count: int) -> bool:
    """Return whether the last outputs of a jaxpr are all multiples of one constant.

    A power such as ``2**x`` stands for its exponent. A constant does not count if it
    scales logits or divides an array, as a temperature does, or an undone loss scale.

    Args:
        closed: a closed jaxpr.
        candidates: the indices of the scalars among its constants to consider.
        count: the number of outputs to look at.
    """
    # A mark is the set of candidates that a value is *not* known to be a multiple of.
    # Zeros are multiples of all. Every other mark also holds -1, which is no index.
    everything = frozenset({-1, *candidates})
    excluded = {-1}

    def join(marks):
        return frozenset().union(*marks)

    def run(body, marks, consts=None):
        literal = lambda x: everything if np.any(x) else frozenset()  # noqa: E731
        consts = consts or [everything] * len(body.jaxpr.constvars)
        return jaxprs.evaluate(body.jaxpr, consts, marks, equation, literal)

    def equation(eqn, marks):
        form = forms.nested(eqn)
        if isinstance(form, forms.Cond):  # whatever the predicate is
            marks = [frozenset(), *marks[1:]]
        if isinstance(form, forms.Known):
            return jaxprs.settle(form, marks, join, run)[1]
        name, mark = eqn.primitive.name, everything
        is_array = any(map(dimensions.shape_of, eqn.invars))
        if is_array and name in ("div", *_ON_LOGITS) and marks[-1]:
            excluded.update(everything - marks[-1])
        if name in _POWERS and not is_array:
            mark = marks[-1] or everything
        elif name in ("mul", *kinds.CONTRACTIONS):
            mark = marks[0] & marks[1]
        elif kinds.is_copy(eqn):
            return marks
        elif name in ("get", "select_and_scatter_add") or sums.is_psum(eqn):
            mark = marks[0]
        elif linear := sums.linear_operands(eqn, ()):
            mark = join(marks[i] for i in linear)
        elif form is not None or name.endswith(("_call", "_bwd", "_bwd_wrapper")):
            mark = everything.intersection(*marks)  # the backward pass of a kernel
        return [mark] * len(eqn.outvars)

    jaxpr = closed.jaxpr
    consts = [everything - {i} for i in range(len(jaxpr.constvars))]
    outs = run(forms.Body(jaxpr), [everything] * len(jaxpr.invars), consts)
    return bool(everything - join(outs[len(outs) - count :]) - excluded)
