"""Write each value of a jaxpr as a sum of unknown terms.

The terms may be multiplied by predicates, and equal sums are equal values. A *leaf* is
an array of a step's state; sets of leaves are integers, with a bit for each.
"""

import collections
import itertools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.dtypes import float0

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.jaxprs.running import evaluate

_SAME = kinds.IDENTITIES | kinds.RETYPINGS | {"reduce_precision"}
# Every gradient of a model passes one of these, and the update of an optimizer none.
_CONTRACTING = ("dot_general", "ragged_dot", "conv_", "reduce_", "gather", "scatter")
_MOST_TERMS = 32

# A sum maps products of unknowns to their factors. Unknowns below 0 are predicates.
Sum = dict[frozenset[int], int]
_ONE: Sum = {frozenset(): 1}


class Step(NamedTuple):
    """The leaves of a state before and after a step. Unknown k is the old leaf k."""

    sums: "Sums"
    types: Sequence[Any]
    old: list[Sum]
    new: list[Sum]

    @classmethod
    def of(cls, jaxpr: Any, types: Sequence[Any]) -> "Step":
        """Read a closed jaxpr whose first inputs and outputs have these types."""
        sums = Sums()
        old = [sums.unknown(1 << k) for k in range(len(types))]
        inputs = [sums.unknown(0) for _ in jaxpr.in_avals[len(types) :]]
        new = sums.run(forms.Body.of(jaxpr), old + inputs)
        return cls(sums, types, old, new[: len(types)])


def by_predicates(x: Sum) -> dict[frozenset[int], Sum]:
    """Split a sum into the sums that each product of predicates multiplies."""
    parts: dict[frozenset[int], Sum] = collections.defaultdict(dict)
    for term, factor in x.items():
        predicates = frozenset(k for k in term if k < 0)
        parts[predicates][term - predicates] = factor
    return parts


def outcomes(x: Sum) -> list[Sum]:
    """Return a sum if all its predicates are false, and if all are true."""
    true: Sum = {}
    for term, factor in x.items():
        true = add(true, {frozenset(k for k in term if k >= 0): factor})
    return [{term: c for term, c in x.items() if min(term, default=0) >= 0}, true]


def add(a: Sum, b: Sum, sign: int = 1) -> Sum:
    """Return ``a + sign * b``."""
    total = collections.Counter(a)
    total.update({term: sign * factor for term, factor in b.items()})
    return {term: factor for term, factor in total.items() if factor}


def _times(a: Sum, b: Sum) -> Sum:
    """Multiply two sums, of which one has only predicates."""
    total: Sum = {}
    for term, factor in a.items():
        for other, more in b.items():
            total = add(total, {term | other: factor * more})
    return total


def _is_predicate(x: Sum) -> bool:
    return all(unknown < 0 for term in x for unknown in term)


def _choose(predicate: Sum, no: Sum, yes: Sum) -> Sum:
    return add(no, _times(predicate, add(yes, no, -1)))


def members(leaves: int) -> Iterator[int]:
    """Yield the leaves of a set in ascending order, without testing each bit."""
    while leaves:
        lowest = leaves & -leaves
        yield lowest.bit_length() - 1
        leaves ^= lowest


def unknowns(*sums: Sum) -> set[int]:
    """Return the unknowns of sums, without the predicates."""
    return {u for term in itertools.chain(*sums) for u in term if u >= 0}


def _leaves(of_unknowns: Sequence[int], sums: Sequence[Sum]) -> int:
    bits = 0
    for unknown in unknowns(*sums):
        bits |= of_unknowns[unknown]
    return bits


class Sums:
    """Runs a jaxpr on sums of unknowns."""

    def __init__(self):
        self._reads: list[int] = []  # of each unknown, with a bit for each leaf
        self._carries: list[int] = []
        self._operands: list[Sequence[Sum]] = []  # the values that it is computed from

    def unknown(
        self,
        reads: int,
        is_predicate: bool = False,
        carries: int = -1,
        operands: Sequence[Sum] = (),
    ) -> Sum:
        """Make a new unknown, which reads and carries these leaves."""
        self._operands.append(operands if unknowns(*operands) else ())
        self._reads.append(reads)
        self._carries.append(reads & carries)
        number = len(self._reads) - 1
        return {frozenset([~number if is_predicate else number]): 1}

    def reads(self, *sums: Sum) -> int:
        """Return the leaves whose elements reach these values without a contraction."""
        return _leaves(self._reads, sums)

    def carries(self, *sums: Sum) -> int:
        """Return those of :meth:`reads` that are not multiplied by another array."""
        return _leaves(self._carries, sums)

    def carriers(self, leaves: int, x: Sum) -> dict[int, Sequence[Sum]]:
        """Return the unknowns of a value that carry a leaf, each with its operands."""
        return {u: self._operands[u] for u in unknowns(x) if self._carries[u] & leaves}

    def added(self, x: Sum, leaf: int) -> set[int]:
        """If a value reads a leaf, return its computed terms that do not."""
        if not self.reads(x) >> leaf & 1:
            return set()
        computed = (u for u in unknowns(x) if self._operands[u])
        return {u for u in computed if not self._reads[u] >> leaf & 1}

    def reaches(self, leaves: int, x: Sum, avoided: set[int]) -> bool:
        """Return whether a value reads one of the leaves, not through some unknowns."""
        seen, found = set(avoided), unknowns(x)
        while found := {u for u in found - seen if self._reads[u] & leaves}:
            if not all(self._operands[u] for u in found):  # the leaf itself
                return True
            seen |= found
            found = unknowns(*(x for u in found for x in self._operands[u]))
        return False

    def run(self, body: forms.Body, inputs: Sequence[Sum]) -> list[Sum]:
        """Return the outputs of a jaxpr."""
        consts = [self.unknown(0) for _ in body.consts]
        return evaluate(body.jaxpr, consts, inputs, self._equation, self._number)

    def _number(self, x: Any) -> Sum:
        if np.ndim(x) == 0 and np.asarray(x).dtype != float0:
            for factor in (0, 1, -1):
                if x == factor:
                    return add({}, _ONE, factor)
        return self.unknown(0)

    def _equation(self, eqn: Any, xs: list[Sum]) -> list[Sum]:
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

    def _exactly(self, eqn: Any, xs: list[Sum]) -> list[Sum] | None:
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
            return (
                xs if jnp.issubdtype(result.dtype, jnp.inexact) or is_number else None
            )
        if name == "broadcast_in_dim" and not eqn.invars[0].aval.shape:
            return xs if _is_predicate(xs[0]) else None
        if name in ("add", "add_any", "sub"):
            return [add(xs[0], xs[1], -1 if name == "sub" else 1)]
        if name == "neg":
            return [add({}, xs[0], -1)]
        if name == "mul" and any(map(_is_predicate, xs)):
            return [_times(*xs)]
        if name == "select_n" and len(xs) == 3 and _is_predicate(xs[0]):
            return [_choose(*xs)]
        return None
