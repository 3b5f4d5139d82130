"""Find out whether a program is linear between two named values."""

from collections.abc import Sequence
from typing import Any

from bagua_jax._internal import jaxprs
from bagua_jax.training._exchange import sums

_Mark = bool | str
"""Whether a value depends on the source; if not linearly, the operation at fault."""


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

    def run(jaxpr, args):
        jaxpr = getattr(jaxpr, "jaxpr", jaxpr)
        consts = [False] * len(jaxpr.constvars)
        return jaxprs.evaluate(jaxpr, consts, args, equation, lambda _: False)

    def loop(body, consts, carry, xs):
        while True:
            outs = run(body, [*consts, *carry, *xs])
            carry, before = list(map(worst, zip(carry, outs, strict=False))), carry
            if carry == before:
                return [*carry, *outs[len(carry) :]]

    def equation(eqn, ins):
        name, params = eqn.primitive.name, eqn.params
        if name == "name" and params["name"] in (source, target):
            found.extend(m for m in ins if isinstance(m, str))
            return [params["name"] == source]
        if name in jaxprs.INLINED:
            return run(jaxprs.callee(eqn), ins)
        if name == "scan":
            first, count = jaxprs.loop_sizes(eqn)
            last = first + count
            return loop(params["jaxpr"], ins[:first], ins[first:last], ins[last:])
        if name == "while":
            first, last = params["cond_nconsts"], len(ins) - len(eqn.outvars)
            return loop(params["body_jaxpr"], ins[first:last], ins[last:], [])
        if name == "cond":
            outs = [run(branch, ins[1:]) for branch in params["branches"]]
            return [worst([ins[0], *same]) for same in zip(*outs, strict=True)]
        mark, marked = worst(ins), [i for i, m in enumerate(ins) if m]
        if mark is True and not set(marked) <= set(sums.linear_operands(eqn, marked)):
            mark = jaxprs.describe(eqn)()
        return [mark] * len(eqn.outvars)

    run(closed, [False] * len(closed.jaxpr.invars))
    return found[0] if found else None
