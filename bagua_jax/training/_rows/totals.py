"""Find the sums and extremes over rows, even in a program whose rows also meet."""

import dataclasses
from collections.abc import Sequence
from typing import Any

from jax.extend.core import Literal

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._rows import operations, pairs
from bagua_jax.training._rows.facts import Action, Meets


@dataclasses.dataclass
class Totals:
    """What depends on the rows, by the ``id`` of an equation or a literal.

    Attributes:
        actions: of the operations that reduce the rows, and of the loops over them.
        lengths: for these, the length of the dimension of rows.
        sizes: of the literals that change with the rows, +1 if they grow, and else -1.
        knows_sizes: whether these are known. Otherwise any literal may be one.
    """

    actions: dict[int, Action] = dataclasses.field(default_factory=dict)
    lengths: dict[int, int] = dataclasses.field(default_factory=dict)
    sizes: dict[int, int] = dataclasses.field(default_factory=dict)
    knows_sizes: bool = True


def of_traces(few: Any, more: Any) -> Totals:
    """Compare two open jaxprs, of which the second has twice the rows.

    Raises:
        Unpaired: if they differ in more than their lengths and their constants.
    """
    found = Totals()
    _add(found, few, more)
    return found


def _add(found: Totals, few: Any, more: Any) -> None:
    for eqn, twin in pairs.equations(few, more):
        for a, b in zip(eqn.invars, twin.invars, strict=True):
            if isinstance(a, Literal) and isinstance(b, Literal) and not shape_of(a):
                if (factor := pairs.ratio(a.val, b.val, 2)) != 1:
                    found.sizes[id(a)] = 1 if factor is None or factor > 1 else -1
        if both := pairs.known_forms(eqn, twin):
            form, other = both
            for a, b in zip(form.bodies, other.bodies, strict=True):
                _add(found, a.jaxpr, b.jaxpr)
            if isinstance(form, forms.Scan) and form.length != other.length:  # type: ignore[union-attr]
                found.actions[id(eqn)] = Action.SUM
                found.lengths[id(eqn)] = form.length
            continue
        keeps_rows = any(map(pairs.row_dimensions, eqn.outvars, twin.outvars))
        for k, dims in enumerate(map(pairs.row_dimensions, eqn.invars, twin.invars)):
            for dim in dims:
                _note(found, eqn, k, dim, keeps_rows)


def uncancelled(few: Any, more: Any) -> list[str]:
    """Name the sums over rows that are no part of a mean, and their fixed divisors.

    These are what changes if a step gets fewer rows. Backward passes are left out,
    because their sums only follow from the others.

    Args:
        few: an open jaxpr.
        more: the same with more rows.

    Raises:
        Unpaired: if they differ in more than their lengths and their constants.
    """
    found = of_traces(few, more)
    lines: dict[tuple[int, ...], str] = {}  # by the path of a sum or a division
    cancelled: set[Any] = set()
    divisors: dict[tuple[int, ...], frozenset] = {}

    # A mark has the paths of the sums that a value grows with, and 1 or -1 if it grows
    # or shrinks with the number of rows.
    def union(marks: Sequence[frozenset]) -> frozenset:
        return frozenset().union(*marks)

    def run(
        body: forms.Body, inputs: list[frozenset], around: tuple
    ) -> list[frozenset]:
        def equation(eqn: Any, marks: list[frozenset]) -> Sequence[frozenset]:
            sizes = (found.sizes.get(id(x)) for x in eqn.invars)
            marks = [x | {size} - {None} for x, size in zip(marks, sizes, strict=True)]
            equations = eqn, *around
            path = tuple(map(id, equations))
            name = eqn.primitive.name
            mark = union(marks)
            if forms.is_backward(eqn, is_inside=False):
                mark = frozenset()
            elif found.actions.get(id(eqn)) is Action.SUM:
                lines[path] = f"a sum at {pairs.users_line(equations)}"
                mark = frozenset({path})
            elif isinstance(form := forms.nested(eqn), forms.Known):
                inside = lambda body, marks: run(body, marks, equations)  # noqa: E731
                return jaxprs.settle(form, marks, union, inside)[1]
            elif (name == "div" and marks[1] - {-1}) or (name == "mul" and -1 in mark):
                sums = marks[0] if name == "div" else mark
                if sums - {1, -1}:
                    cancelled.update(mark)
                mark = frozenset() if sums - {-1} else frozenset({-1})
            elif name == "div" and isinstance(eqn.invars[1], Literal):
                lines[path] = f"a fixed divisor at {pairs.users_line(equations)}"
                divisors[path] = mark - {1, -1}
            return [mark] * len(eqn.outvars)

        nothing = frozenset()
        consts = [nothing] * len(body.jaxpr.constvars)
        return jaxprs.evaluate(body.jaxpr, consts, inputs, equation, lambda _: nothing)

    run(forms.Body(few), [frozenset()] * len(few.invars), ())
    left = (x for path, x in lines.items() if divisors.get(path, {path}) - cancelled)
    return list(dict.fromkeys(left))


def of_lengths(jaxpr: Any, rows: set[int]) -> Totals:
    """Estimate the same for a program that accepts only one number of rows.

    Each reduction to a scalar counts, if one of its lengths is a multiple of the rows.
    """
    found = Totals(knows_sizes=False)
    for eqn in forms.all_equations(jaxpr):
        if len(eqn.outvars) == 1 and not shape_of(eqn.outvars[0]) and eqn.invars:
            for dim, length in enumerate(shape_of(eqn.invars[0])):
                if any(length % x == 0 for x in rows):
                    _note(found, eqn, 0, dim, keeps_rows=False)
    return found


def _note(found: Totals, eqn: Any, operand: int, dim: int, keeps_rows: bool) -> None:
    try:
        action = operations.along(eqn, operand, dim, False, keeps_rows)
    except Meets:
        return
    if action is not Action.APART:
        found.actions[id(eqn)] = action
        found.lengths.setdefault(id(eqn), shape_of(eqn.invars[operand])[dim])
