"""Find the leaves of a state that a step ties to the parameters.

A *copy* equals a parameter after every step, except for rounding: float32 master
weights, or weights cast to bfloat16. An exchange must move it too, or the next step
would undo the exchange. A *moment* changes a parameter element by element.

Copies are proved, not guessed: their values are equal sums of unknown terms.
"""

import collections
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from bagua_jax._internal.complex_pairs import is_complex
from bagua_jax._internal.in_optax import taking_back
from bagua_jax._internal.jaxprs.sums import Step, Sum, add, members, unknowns
from bagua_jax.training._local.arrays import trees


class Ties(NamedTuple):
    """For each parameter, indices of other arrays of the state, with its shape.

    Attributes:
        copies: its copies.
        masters: the most exact among it and the copies that it is computed from.
        moments: the arrays that it is computed from, element by element.
        followers: the arrays that are computed from it in that way, such as an average.
        changed: all arrays of the state that the step may change.
        averaged: the parameters that get no outer step; see :mod:`.averages`.
        totals: the arrays that count the rows of all workers, such as tokens.
        personal: the weights that each worker trains alone, and their own ties.
    """

    copies: list[list[int]]
    masters: list[int]
    moments: list[list[int]]
    followers: list[list[int]]
    changed: frozenset[int] = frozenset()
    averaged: frozenset[int] = frozenset()
    totals: frozenset[int] = frozenset()
    personal: "tuple[list[int], Ties] | None" = None


def of_both(a: Ties, b: Ties, params: Sequence[int]) -> Ties:
    """Return the ties of two steps that take turns, such as for two values of a flag.

    A copy in one step stays a copy if the other step changes neither array. So a master
    weight does, and a target network that only one step renews does not.
    """
    ties = Ties([], [], [], [], a.changed | b.changed, a.averaged | b.averaged)
    for i, p in enumerate(params):
        copies = [
            k
            for k in sorted({*a.copies[i], *b.copies[i]})
            if all(k in x.copies[i] or x.changed.isdisjoint([p, k]) for x in (a, b))
        ]
        masters = [x.masters[i] for x in (a, b) if x.masters[i] in copies]
        moments = {*a.moments[i], *b.moments[i]}
        ties.copies.append(copies)
        ties.masters.append(masters[0] if masters else p)
        ties.moments.append(sorted(moments))
        ties.followers.append(sorted({*a.followers[i], *b.followers[i]} - moments))
    return ties


def find(
    jaxpr: Any, types: Sequence[Any], params: Sequence[int]
) -> tuple[Ties, dict[int, list[int]]]:
    """Read the ties from a traced step.

    Args:
        jaxpr: from the arrays of the state and the inputs, to those of the new state.
        types: the arrays of the state.
        params: the indices of the parameters among them.

    Returns:
        The ties; and the parameters that are computed, wholly or in part, from a model
        in arrays that are not their copies, each with these arrays.
    """
    step = Step.of(jaxpr, types)
    sums, _, old, new = step
    reads = [sums.reads(x) for x in new]
    others = {k for k, t in enumerate(types) if trees.is_float(t)} - {*params}
    changed = frozenset(k for k, was in enumerate(old) if new[k] != was)
    # An array can be tied to a parameter only if one reads the other, or if they have
    # the same computed terms.
    readers = collections.defaultdict(set)
    with_terms = collections.defaultdict(set)

    def terms(k: int) -> frozenset[int]:
        found = frozenset(unknowns(new[k]))
        return frozenset(u for u in found if u >= len(types)) or found

    for k in others:
        with_terms[terms(k)].add(k)
        for p in members(reads[k]):
            readers[p].add(k)
    ties = Ties([], [], [], [], changed)
    without_master = []
    for p in params:
        near = (
            others.intersection(members(reads[p])) | readers[p] | with_terms[terms(p)]
        )
        alike = [k for k in sorted(near) if types[k].shape == types[p].shape]
        moments = [k for k in alike if reads[p] >> k & 1]
        copies = [k for k in alike if _is_copy(add(new[p], new[k], -1), p, k)]
        copies = [k for k in copies if is_complex(types[k]) == is_complex(types[p])]
        exact = [p, *(k for k in copies if k in moments)]
        ties.copies.append(copies)
        ties.masters.append(max(exact, key=lambda k: types[k].dtype.itemsize))
        ties.moments.append(moments)
        ties.followers.append(
            [
                k
                for k in alike
                if k not in moments and (k in copies or reads[k] >> p & 1)
            ]
        )
        if len(exact) == 1:
            without_master.append(p)
    return ties, taking_back.in_step(step, params, without_master)


def of_personal(
    jaxpr: Any,
    types: Sequence[Any],
    params: Sequence[int],
    personal: Collection[int],
    earlier: Ties | None,
) -> tuple[list[int], Ties] | None:
    """Return :attr:`Ties.personal`; ``earlier`` are the ties that other inputs show."""
    own = [k for k in sorted(personal) if trees.is_float(types[k])]
    if not own:
        return None
    # With the parameters in the list, none of them is taken for a moment.
    of_all, _ = find(jaxpr, types, [*own, *params])
    found = Ties(
        of_all.copies[: len(own)],
        of_all.masters[: len(own)],
        of_all.moments[: len(own)],
        of_all.followers[: len(own)],
        of_all.changed,
    )
    if earlier and earlier.personal:
        found = of_both(earlier.personal[1], found, own)
    return own, found


def _is_copy(difference: Sum, p: int, k: int) -> bool:
    """Return whether a step makes two arrays equal, or keeps them so if it is skipped.

    Arrays that only get the same update have their old difference, and are not copies.
    """
    renamed: Sum = {}
    for term, factor in difference.items():
        renamed = add(renamed, {term - {k} | {p} if k in term else term: factor})
    return not renamed and difference != {frozenset([p]): 1, frozenset([k]): -1}
