"""Follow marks through a jaxpr, and through all iterations of its loops.

A mark is any value that says what an array may depend on. ``join`` gets a sequence of
marks and returns one that includes them all; for no marks it returns the empty mark.
"""

from collections.abc import Callable, Sequence
from typing import Any

from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.jaxprs.running import evaluate


def propagate[Mark](
    jaxpr: Any,
    marks: Sequence[Mark],
    join: Callable[[Sequence[Mark]], Mark],
    rule: Callable[[Any, list[Mark]], Sequence[Mark]],
) -> list[Mark]:
    """Return the marks of a jaxpr's outputs.

    Args:
        jaxpr: an open or a closed jaxpr. Constants get the empty mark.
        marks: one for each input.
        join: combines marks.
        rule: ``(eqn, inputs) -> outputs`` for single operations, for labels, and for
            unknown forms. In a loop it is called until the carry's marks settle.
    """
    nothing = join([])

    def run(body, marks):
        consts = [nothing] * len(body.jaxpr.constvars)
        return evaluate(body.jaxpr, consts, marks, equation, lambda _: nothing)

    def equation(eqn, marks):
        form = forms.nested(eqn)
        if isinstance(form, forms.Known) and forms.label(eqn) is None:
            return settle(form, marks, join, run)[1]
        return rule(eqn, marks)

    return run(forms.Body.of(jaxpr), marks)


def operations_on(jaxpr: Any, inputs: Sequence[bool]) -> list[str]:
    """Name the operations that depend on some inputs, in their order."""
    found = []

    def rule(eqn: Any, marks: list[bool]) -> list[bool]:
        if any(marks):
            found.append(eqn.primitive.name)
        return [any(marks)] * len(eqn.outvars)

    propagate(jaxpr, inputs, any, rule)
    return found


def settle[Mark](
    form: forms.Known,
    marks: Sequence[Mark],
    join: Callable[[Sequence[Mark]], Mark],
    run: Callable[[forms.Body, list[Mark]], Sequence[Mark]],
) -> tuple[list[Mark], list[Mark]]:
    """Return the marks of a form's inputs in any iteration, and of its outputs.

    The results of a branch or a loop also get the mark of its predicate.

    Args:
        form: the form of an equation.
        marks: one for each input.
        join: combines marks.
        run: returns the marks of a body's outputs, given those of its inputs.
    """
    marks = list(marks)
    while True:
        outputs = [run(body, form.inputs_of(body, marks)) for body in form.bodies]
        match form:
            case forms.Scan():
                consts, old, xs = form.split(marks)
                carry = list(map(join, zip(old, outputs[0], strict=False)))
                new, results = consts + carry + xs, [*carry, *outputs[0][len(carry) :]]
            case forms.While():
                (of_test, of_body, old), (test, body) = form.split(marks), outputs
                results = [join([*same, *test]) for same in zip(old, body, strict=True)]
                new = of_test + of_body + results
            case forms.Cond():
                same = zip(*outputs, strict=True)
                return marks, [join([marks[0], *each]) for each in same]
            case _:
                return marks, list(outputs[0])
        if new == marks:
            return marks, results
        marks = new
