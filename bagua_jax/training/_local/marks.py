"""Find the values of a traced step that can differ between workers.

A value without the mark ``DIFFERS`` is stored once for all workers, and JAX does not
check that. So marks are conservative: an output has the marks of all inputs, unless a
rule here knows the primitive.
"""

import functools
import operator
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from jax.extend import source_info_util

from bagua_jax._internal import jaxprs

DIFFERS = 1  # between workers
CHANGES = 2  # from step to step

DRAWS = ("random_bits", "random_gamma")
"""The primitives that all draws of ``jax.random`` use; their first input is the key."""


class Draw(NamedTuple):
    """A random draw in the step."""

    line: str  # file, line and function; "" inside of JAX
    is_own: bool  # whether each worker folds its index into the key


class Found(NamedTuple):
    """The marks at an equation or a jaxpr, and the draws in it."""

    inputs: Sequence[int]  # of a loop: in any iteration
    outputs: Sequence[int]
    draws: frozenset[Draw] = frozenset()


class Flow:
    """Follows marks through jaxprs; ``noise`` is as in ``local_training``."""

    def __init__(self, noise: str):
        self._noise = noise
        self._known: dict[Any, Found] = {}

    def is_own_draw(self, key: int) -> bool:
        """Return whether workers draw their own numbers from a key with these marks."""
        return self._noise == "all" or (self._noise == "own" and bool(key & CHANGES))

    def through(self, closed: Any, marks: Sequence[int]) -> Found:
        """Follow the marks of the inputs through a jaxpr."""
        jaxpr = getattr(closed, "jaxpr", closed)
        key = jaxpr, tuple(marks)
        if key not in self._known:
            draws: set[Draw] = set()

            def equation(eqn, marks):
                found = self.equation(eqn, marks)
                draws.update(d._replace(line=d.line or line(eqn)) for d in found.draws)
                return found.outputs

            constants = [0] * len(jaxpr.constvars)
            outputs = jaxprs.evaluate(jaxpr, constants, marks, equation, lambda _: 0)
            self._known[key] = Found(marks, outputs, frozenset(draws))
        return self._known[key]

    def equation(self, eqn: Any, marks: list[int]) -> Found:
        """Follow the marks of the inputs through an equation."""
        name = eqn.primitive.name
        if name in jaxprs.INLINED or name == "shard_map":
            return self.through(jaxprs.callee(eqn), marks)
        if name in ("cond", "scan", "while"):
            return getattr(self, f"_{name}")(eqn, marks)
        if name == "optimization_barrier":
            return Found(marks, marks)
        mark, draws = _union(marks), set()
        if name in DRAWS:
            draws.add(Draw("", is_own := self.is_own_draw(marks[0])))
            mark |= DIFFERS * is_own
        for inner in [eqn, *_equations_in(eqn)]:
            if _reads_more_than_inputs(inner):
                mark = DIFFERS | CHANGES
            if inner is not eqn and inner.primitive.name in DRAWS:
                draws.add(
                    Draw("", is_own=False)
                )  # a worker runs this equation as it is
        if name == "rng_bit_generator":
            draws.add(Draw("", is_own=False))
        return Found(marks, [mark] * len(eqn.outvars), frozenset(draws))

    def _cond(self, eqn: Any, marks: list[int]) -> Found:
        each = [self.through(branch, marks[1:]) for branch in eqn.params["branches"]]
        outputs = zip(*(found.outputs for found in each), strict=True)
        draws = frozenset().union(*(found.draws for found in each))
        return Found(marks, [_union(m) | marks[0] for m in outputs], draws)

    def _scan(self, eqn: Any, marks: list[int]) -> Found:
        first, count = jaxprs.loop_sizes(eqn)
        carried, marks = slice(first, first + count), list(marks)
        while True:
            body = self.through(eqn.params["jaxpr"], tuple(marks))
            carry = list(map(operator.or_, marks[carried], body.outputs))
            if carry == marks[carried]:
                return Found(marks, [*carry, *body.outputs[count:]], body.draws)
            marks[carried] = carry

    def _while(self, eqn: Any, marks: list[int]) -> Found:
        first = eqn.params["cond_nconsts"]
        last = first + eqn.params["body_nconsts"]
        while True:
            test = self.through(eqn.params["cond_jaxpr"], marks[:first] + marks[last:])
            body = self.through(eqn.params["body_jaxpr"], marks[first:])
            pairs = zip(marks[last:], body.outputs, strict=True)
            carry = [old | new | test.outputs[0] for old, new in pairs]
            if carry == marks[last:]:
                return Found(marks, carry, test.draws | body.draws)
            marks = marks[:last] + carry


def line(eqn: Any) -> str:
    """Return the file, line and function of an equation; "" if it is JAX's own."""
    return source_info_util.summarize(eqn.source_info)


def passed_on(closed: Any) -> list[int | None]:
    """Return for each output of a jaxpr the index of the input that it is, if any."""
    jaxpr = getattr(closed, "jaxpr", closed)

    def equation(eqn, sources):
        name = eqn.primitive.name
        if name in jaxprs.INLINED and any(k is not None for k in sources):
            inner = passed_on(jaxprs.callee(eqn))
            return [None if k is None else sources[k] for k in inner]
        is_identity = name in ("sharding_constraint", "optimization_barrier", "copy")
        return sources if is_identity else [None] * len(eqn.outvars)

    constants, inputs = [None] * len(jaxpr.constvars), range(len(jaxpr.invars))
    return jaxprs.evaluate(jaxpr, constants, inputs, equation, lambda _: None)


def _union(marks: Iterable[int]) -> int:
    return functools.reduce(operator.or_, marks, 0)


def _equations_in(eqn: Any) -> list[Any]:
    """Return the equations at any depth inside of an equation, except a kernel."""
    if eqn.primitive.name == "pallas_call":  # its references are its own inputs
        return []
    direct = [inner for jaxpr in jaxprs.called(eqn) for inner in jaxpr.eqns]
    return [*direct, *(deeper for inner in direct for deeper in _equations_in(inner))]


def _reads_more_than_inputs(eqn: Any) -> bool:
    """Return whether a result can depend on the host, the device, or a reference."""
    name = eqn.primitive.name
    reads_reference = any(hasattr(v.aval, "inner_aval") for v in eqn.invars)
    has_effect = eqn.params.get("has_side_effect", False)
    return reads_reference or has_effect or "callback" in name or name == "rng_uniform"
