"""Find the noise that a step adds to its gradient or its update, as in DP-SGD.

It must be equal on all workers: an average of n own draws would keep only 1/sqrt(n) of
it. Such noise reaches the weights without passing through the model. A draw that the
model reads, such as a mask of dropout or a sample of the weights, is not of this kind.
"""

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import draws, forms, kinds
from bagua_jax.training._rows import pairs

_Path = tuple[int, ...]
"""A draw: the ``id`` of each equation around it, and its own."""


class _Mark(NamedTuple):
    """What has reached a value outside of differentiated functions.

    Attributes:
        alone: draws that have not been added to a gradient.
        added: draws that have.
        has_gradient: whether a backward pass has.
    """

    alone: frozenset[_Path] = frozenset()
    added: frozenset[_Path] = frozenset()
    has_gradient: bool = False


def made_equal(closed: Any, weights: Collection[int]) -> Any:
    """Return a step in which the draws of such noise are marked as ``draws.KEPT``.

    Args:
        closed: its closed jaxpr.
        weights: the outputs that are trained weights.
    """
    if not any(map(forms.is_draw, forms.all_equations(closed.jaxpr))):
        return closed
    body = forms.Body.of(closed)
    read_by_model: set[_Path] = set()
    multiplied: set[_Path] = set()  # by a model without a gradient, or a preconditioner
    inputs = [_Mark()] * len(body.jaxpr.invars)
    outputs = _follow(body, inputs, (), read_by_model, multiplied)
    reached = _join([outputs[k] for k in weights])
    equal = ((reached.alone - multiplied) | reached.added) - read_by_model
    return pairs.closed(_marked(body, equal)) if equal else closed


def _join(marks: Sequence[_Mark]) -> _Mark:
    return _Mark(
        frozenset().union(*(x.alone for x in marks)),
        frozenset().union(*(x.added for x in marks)),
        any(x.has_gradient for x in marks),
    )


def _follow(
    body: forms.Body,
    inputs: list[_Mark],
    around: _Path,
    read_by_model: set[_Path],
    multiplied: set[_Path],
) -> list[_Mark]:
    def equation(eqn: Any, marks: list[_Mark]) -> Sequence[_Mark]:
        name = eqn.primitive.name
        path = (*around, id(eqn))
        mark = _join(marks)
        scopes = str(eqn.source_info.name_stack)
        if isinstance(form := forms.nested(eqn), forms.Known) and "jvp(" not in scopes:
            found = read_by_model, multiplied
            run = lambda body, marks: _follow(body, marks, path, *found)  # noqa: E731
            return jaxprs.settle(form, marks, _join, run)[1]
        if "jvp(" in scopes:
            read_by_model.update(mark.alone)
            mark = _Mark(has_gradient="transpose(" in scopes)
        elif kinds.is_copy(eqn):
            return marks
        elif forms.is_draw(eqn):
            mark = _Mark(frozenset({path}))
        elif name in kinds.REDUCTIONS:  # such as noise that each row has alone
            mark = _Mark(has_gradient=mark.has_gradient)
        elif name in kinds.SIGNED_SUMS and mark.has_gradient:
            mark = _Mark(frozenset(), mark.alone | mark.added, has_gradient=True)
        elif name in kinds.CONTRACTIONS:
            multiplied.update(mark.alone)
        elif name in kinds.LOOKUPS:
            # An index selects data, but a lookup in the noise itself only moves it.
            read_by_model.update(_join(marks[1:]).alone)
        return [_Mark() if _is_flag(x) else mark for x in eqn.outvars]

    consts = [_Mark()] * len(body.jaxpr.constvars)
    return jaxprs.evaluate(body.jaxpr, consts, inputs, equation, lambda _: _Mark())


def _is_flag(var: Any) -> bool:
    """Return whether a value only selects, as a random mask or a coin does."""
    return getattr(var.aval, "dtype", None) == jnp.bool_


def _marked(body: forms.Body, paths: Collection[_Path]) -> forms.Body:
    def equation(eqn: Any) -> Any:
        inside = [path[1:] for path in paths if path[0] == id(eqn)]
        if not inside:
            return eqn
        if isinstance(form := forms.nested(eqn), forms.Known):
            bodies = [_marked(inner, inside) for inner in form.bodies]
            return forms.with_form(eqn, forms.with_bodies(form, bodies))
        return draws.kept(eqn)

    eqns = list(map(equation, body.jaxpr.eqns))
    return pairs.body_with(body, eqns, list(body.consts))
