"""Find the leaves of a state that a step ties to the parameters.

A *copy* equals a parameter after every step, except for rounding: float32 master
weights, or weights cast to bfloat16. An exchange must move it too, or the next step
would undo the exchange. A *moment* changes a parameter element by element.

Copies are proved, not guessed. Each value is written as a sum of unknown terms, which
may be multiplied by predicates, and equal sums are equal values.
"""

import collections
import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.dtypes import float0

from bagua_jax._internal import jaxprs, warning
from bagua_jax._internal.complex_pairs import is_complex
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._local import trees

_SAME = kinds.IDENTITIES | {"reduce_precision"}
# Every gradient of a model passes one of these, and the update of an optimizer none.
_CONTRACTING = ("dot_general", "ragged_dot", "conv_", "reduce_", "gather", "scatter")
_MOST_TERMS = 32

# A sum maps products of unknowns to their factors. Unknowns below 0 are predicates.
_Sum = dict[frozenset[int], int]
_ONE: _Sum = {frozenset(): 1}


class Ties(NamedTuple):
    """For each parameter, indices of other arrays of the state, with its shape.

    Attributes:
        copies: its copies.
        masters: the most exact among it and the copies that it is computed from.
        moments: the arrays that it is computed from, element by element.
        followers: the arrays that are computed from it in that way, such as an average.
        changed: all arrays of the state that the step may change.
    """

    copies: list[list[int]]
    masters: list[int]
    moments: list[list[int]]
    followers: list[list[int]]
    changed: frozenset[int] = frozenset()


def of_both(a: Ties, b: Ties, params: Sequence[int]) -> Ties:
    """Return the ties of two steps that take turns, such as for two values of a flag.

    A copy in one step stays a copy if the other step changes neither array. So a master
    weight does, and a target network that only one step renews does not.
    """
    ties = Ties([], [], [], [], a.changed | b.changed)
    for i, p in enumerate(params):
        copies = [
            k
            for k in sorted({*a.copies[i], *b.copies[i]})
            if all(k in x.copies[i] or not x.changed & {p, k} for x in (a, b))
        ]
        masters = [x.masters[i] for x in (a, b) if x.masters[i] in copies]
        moments = {*a.moments[i], *b.moments[i]}
        ties.copies.append(copies)
        ties.masters.append(masters[0] if masters else p)
        ties.moments.append(sorted(moments))
        ties.followers.append(sorted({*a.followers[i], *b.followers[i]} - moments))
    return ties


def find(
    jaxpr: Any, types: Sequence[Any], params: Sequence[int], names: Sequence[str]
) -> Ties:
    """Read the ties from a traced step.

    Args:
        jaxpr: from the arrays of the state and the inputs, to those of the new state.
        types: the arrays of the state.
        params: the indices of the parameters among them.
        names: the path of each array.

    Warns:
        UserWarning: if a parameter is overwritten or rebuilt from leaves that are not
            its copies.
    """
    sums = _Sums()
    old = [sums.unknown(1 << k) for k in range(len(types))]
    inputs = [sums.unknown(0) for _ in jaxpr.in_avals[len(types) :]]
    new = sums.run(forms.Body.of(jaxpr), old + inputs)
    reads = [sums.reads(x) for x in new[: len(types)]]
    others = [k for k, t in enumerate(types) if trees.is_float(t) and k not in params]
    constants = [k for k in params if new[k] == old[k]]
    # The new values, unless the step is skipped.
    updated = [[x for x in _outcomes(new[k]) if x != was] for k, was in enumerate(old)]
    changed = frozenset(k for k, was in enumerate(old) if new[k] != was)
    ties = Ties([], [], [], [], changed)
    lost = {}
    trained = sum(1 << k for k in params)
    for p in params:
        alike = [k for k in others if types[k].shape == types[p].shape]
        moments = [k for k in alike if reads[p] >> k & 1]
        copies = [k for k in alike if _is_copy(_add(new[p], new[k], -1), p, k)]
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
        # An optimizer may subtract the old weights, and add those of its own state.
        anchors = [frozenset([k]) for k in (*alike, *constants)]
        is_rebuilt = any(
            not sums.carries(x) >> p & 1 and 1 in map(x.get, anchors)
            for x in _outcomes(new[p])
        )
        large = [k for k in others if types[k].size >= types[p].size]
        sources = [k for k in large if reads[p] >> k & 1]
        # An L2 term brings the old weights into the gradient, which a source adds to
        # its own old value. That does not keep them.
        added = {u for k in sources for x in updated[k] for u in sums.added(x, k)}
        is_read = any(sums.reaches(trained, x, added) for x in updated[p] or [old[p]])
        if len(exact) == 1 and sources and (is_rebuilt or not is_read):
            lost[p] = sources
    for p, sources in itertools.islice(lost.items(), 1):
        warning.warn(
            f"local_training: the step computes state{names[p]} from "
            f"{', '.join(f'state{names[k]}' for k in sources[:4])}, and not from its "
            "own old value. The next step therefore undoes every exchange, and the "
            f"workers train alone (in {len(lost)} of {len(params)} parameters). In "
            "params=, also select the leaves that hold the model, as in "
            "params=lambda s: (s.params, s.master); for an optimizer such as cocob, "
            "these are all its arrays with the shapes of the parameters."
        )
    return ties


def _outcomes(x: _Sum) -> list[_Sum]:
    """Return a sum if all its predicates are false, and if all are true."""
    true: _Sum = {}
    for term, factor in x.items():
        true = _add(true, {frozenset(k for k in term if k >= 0): factor})
    return [{term: c for term, c in x.items() if min(term, default=0) >= 0}, true]


def _is_copy(difference: _Sum, p: int, k: int) -> bool:
    """Return whether a step makes two arrays equal, or keeps them so if it is skipped.

    Arrays that only get the same update have their old difference, and are not copies.
    """
    renamed: _Sum = {}
    for term, factor in difference.items():
        renamed = _add(renamed, {term - {k} | {p} if k in term else term: factor})
    return not renamed and difference != {frozenset([p]): 1, frozenset([k]): -1}


def _add(a: _Sum, b: _Sum, sign: int = 1) -> _Sum:
    total = collections.Counter(a)
    total.update({term: sign * factor for term, factor in b.items()})
    return {term: factor for term, factor in total.items() if factor}


def _times(a: _Sum, b: _Sum) -> _Sum:
    """Multiply two sums, of which one has only predicates."""
    total: _Sum = {}
    for term, factor in a.items():
        for other, more in b.items():
            total = _add(total, {term | other: factor * more})
    return total


def _is_predicate(x: _Sum) -> bool:
    return all(unknown < 0 for term in x for unknown in term)


def _choose(predicate: _Sum, no: _Sum, yes: _Sum) -> _Sum:
    return _add(no, _times(predicate, _add(yes, no, -1)))


def _unknowns(*sums: _Sum) -> set[int]:
    """Return the unknowns of sums, without the predicates."""
    return {u for term in itertools.chain(*sums) for u in term if u >= 0}


def _leaves(of_unknowns: Sequence[int], sums: Sequence[_Sum]) -> int:
    bits = 0
    for unknown in _unknowns(*sums):
        bits |= of_unknowns[unknown]
    return bits


class _Sums:
    """Runs a jaxpr on sums of unknowns."""

    def __init__(self):
        self._reads: list[int] = []  # of each unknown, with a bit for each leaf
        self._carries: list[int] = []
        self._operands: list[set[int]] = []  # the unknowns that it is computed from

    def unknown(
        self,
        reads: int,
        is_predicate: bool = False,
        carries: int = -1,
        operands: Sequence[_Sum] = (),
    ) -> _Sum:
        self._operands.append(_unknowns(*operands))
        self._reads.append(reads)
        self._carries.append(reads & carries)
        number = len(self._reads) - 1
        return {frozenset([~number if is_predicate else number]): 1}

    def reads(self, *sums: _Sum) -> int:
        """Return the leaves whose elements reach these values without a contraction."""
        return _leaves(self._reads, sums)

    def carries(self, *sums: _Sum) -> int:
        """Return those of :meth:`reads` that are not multiplied by another array."""
        return _leaves(self._carries, sums)

    def added(self, x: _Sum, leaf: int) -> set[int]:
        """If a value reads a leaf, return its computed terms that do not."""
        if not self.reads(x) >> leaf & 1:
            return set()
        computed = (u for u in _unknowns(x) if self._operands[u])
        return {u for u in computed if not self._reads[u] >> leaf & 1}

    def reaches(self, leaves: int, x: _Sum, avoided: set[int]) -> bool:
        """Return whether a value reads one of the leaves, not through some unknowns."""
        seen, found = set(avoided), _unknowns(x)
        while found := {u for u in found - seen if self._reads[u] & leaves}:
            if not all(self._operands[u] for u in found):  # the leaf itself
                return True
            seen |= found
            found = set().union(*(self._operands[u] for u in found))
        return False

    def run(self, body: forms.Body, inputs: Sequence[_Sum]) -> list[_Sum]:
        consts = [self.unknown(0) for _ in body.consts]
        return jaxprs.evaluate(body.jaxpr, consts, inputs, self._equation, self._number)

    def _number(self, x: Any) -> _Sum:
        if np.ndim(x) == 0 and np.asarray(x).dtype != float0:
            for factor in (0, 1, -1):
                if x == factor:
                    return _add({}, _ONE, factor)
        return self.unknown(0)

    def _equation(self, eqn: Any, xs: list[_Sum]) -> list[_Sum]:
        found = self._exactly(eqn, xs)
        if found is not None and all(len(x) <= _MOST_TERMS for x in found):
            return found
        is_contracting = eqn.primitive.name.startswith(_CONTRACTING)
        reads = 0 if is_contracting else self.reads(*xs)
        if isinstance(forms.nested(eqn), forms.Scan | forms.While) and any(
            inner.primitive.name.startswith(_CONTRACTING[:3])
            for inner in forms.equations_in(eqn)
        ):  # a loop over layers, micro-batches or steps: its results are unrelated
            reads = 0
        dtypes = [getattr(v.aval, "dtype", None) for v in eqn.outvars]
        is_product = eqn.primitive.name in ("mul", "div") and all(map(self.reads, xs))
        is_product = is_product and all(v.aval.shape for v in eqn.invars)
        carries = 0 if is_product else self.carries(*xs)
        return [self.unknown(reads, t == jnp.bool_, carries, xs) for t in dtypes]

    def _exactly(self, eqn: Any, xs: list[_Sum]) -> list[_Sum] | None:
        name, form = eqn.primitive.name, forms.nested(eqn)
        if isinstance(form, forms.Call | forms.ShardMap):
            return self.run(form.body, xs)
        if isinstance(form, forms.Cond) and len(form.bodies) == 2:
            index, operands = form.split(xs)
            index = index if _is_predicate(index) else self.unknown(0, True)
            no, yes = (self.run(body, operands) for body in form.bodies)
            return [_choose(index, *pair) for pair in zip(no, yes, strict=True)]
        if name in _SAME and len(xs) == len(eqn.outvars):
            return xs
        if name == "convert_element_type":
            result = eqn.outvars[0].aval
            is_number = _is_predicate(xs[0]) and result.dtype != jnp.bool_
            return xs if trees.is_float(result) or is_number else None
        if name == "broadcast_in_dim" and not eqn.invars[0].aval.shape:
            return xs if _is_predicate(xs[0]) else None
        if name in ("add", "add_any", "sub"):
            return [_add(xs[0], xs[1], -1 if name == "sub" else 1)]
        if name == "neg":
            return [_add({}, xs[0], -1)]
        if name == "mul" and any(map(_is_predicate, xs)):
            return [_times(*xs)]
        if name == "select_n" and len(xs) == 3 and _is_predicate(xs[0]):
            return [_choose(*xs)]
        return None
