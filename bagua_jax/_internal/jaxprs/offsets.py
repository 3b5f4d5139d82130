"""Find out whether the messages of a program hold only differences of its inputs.

Add one offset to all inputs of a worker. The mark of a value is the multiple of that
offset which it gains: 1 for ``x + update``, and 0 for ``x - anchor``.
"""

import math
from collections.abc import Sequence
from typing import Any

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.jaxprs.collectives import is_collective
from bagua_jax._internal.jaxprs.running import evaluate

_UNKNOWN = math.inf
_SIGNS = {"add": (1, 1), "sub": (1, -1), "neg": (-1,)}
_KEEP_OFFSET = kinds.MOVES | {"select_n"}


def sends_only_differences(jaxpr: Any, axis: str) -> bool:
    """Return whether there are messages along an axis, and none has the offset."""
    sent, _ = follow(jaxpr, axis, [1.0] * len(jaxpr.in_avals))
    return sent == {0}


def follow(
    jaxpr: Any, axis: str, inputs: Sequence[float]
) -> tuple[set[float], list[float]]:
    """Return the marks of the messages along an axis, and those of the outputs.

    A loop counts as one iteration, because the end of a round is such a loop.
    """
    sent: set[float] = set()

    def run(body: forms.Body, marks: Sequence[float]) -> list[float]:
        consts = [0.0] * len(body.jaxpr.constvars)
        return evaluate(body.jaxpr, consts, marks, equation, lambda _: 0.0)

    def equation(eqn: Any, marks: list[float]) -> list[float]:
        match form := forms.nested(eqn):
            case forms.Call() | forms.ShardMap() | forms.Scan() | forms.While():
                return run(form.body, form.inputs_of(form.body, marks))
            case forms.Cond():
                results = [run(body, marks[1:]) for body in form.bodies]
                return [_common(same) for same in zip(*results, strict=True)]
        if is_collective(eqn, [axis]):
            sent.update(marks)
        if kinds.is_copy(eqn):
            return marks
        return [_of_result(eqn.primitive.name, marks)] * len(eqn.outvars)

    return sent, run(forms.Body.of(jaxpr), inputs)


def _of_result(name: str, marks: Sequence[float]) -> float:
    if name in _SIGNS and _UNKNOWN not in marks:
        return sum(sign * mark for sign, mark in zip(_SIGNS[name], marks, strict=True))
    if name not in _KEEP_OFFSET and any(marks):
        return _UNKNOWN
    return _common(marks)


def _common(marks: Sequence[float]) -> float:
    """Join the marks of rearranged values; indices, predicates and padding have 0."""
    multiples = {*marks} - {0}
    return _UNKNOWN if len(multiples) > 1 else sum(multiples)
