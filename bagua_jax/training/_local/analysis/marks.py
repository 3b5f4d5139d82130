"""Find the values of a traced step that can differ between workers.

A value without the mark ``DIFFERS`` is stored once for all workers, and JAX does not
check that. So marks are conservative: an output has the marks of all inputs, unless a
rule here knows the primitive.
"""

import functools
import operator
from collections.abc import Collection, Iterable, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend import source_info_util

from bagua_jax._internal import jaxprs, warning
from bagua_jax._internal.jaxprs import draws as keys
from bagua_jax._internal.jaxprs import forms

DIFFERS = 1  # between workers
CHANGES = 2  # from step to step

# Fewer than `kinds.IDENTITIES`: a key that is passed on counts as a constant, so a
# further member would change the noise of existing programs.
_PASS_ON = {"copy", "optimization_barrier", "sharding_constraint"}


class Draw(NamedTuple):
    """A random draw in the step."""

    line: str  # file, line and function; "" inside of JAX
    is_own: bool  # whether each worker folds its index into the key
    inside: str = ""  # a primitive around it, which runs unchanged on every worker
    is_repeated: bool = False  # by a backward pass


class Found(NamedTuple):
    """The marks at an equation or a jaxpr, and the draws in it."""

    inputs: Sequence[int]  # of a loop: in any iteration
    outputs: Sequence[int]
    draws: frozenset[Draw] = frozenset()


class Flow:
    """Follows marks through jaxprs; ``noise`` is as in ``local_training``.

    Attributes:
        forks: the lines of the branches and loops for which :meth:`is_fork` holds.
    """

    def __init__(self, noise: str):
        self.forks: set[str] = set()
        self._noise = noise
        self._known: dict[Any, Found] = {}

    def is_own_draw(self, key: int) -> bool:
        """Return whether workers draw their own numbers from a key with these marks."""
        return self._noise == "all" or (self._noise == "own" and bool(key & CHANGES))

    def is_fork(self, form: forms.Known, marks: Sequence[int]) -> bool:
        """Return whether workers can take different branches or numbers of steps."""
        if isinstance(form, forms.While):
            marks = self.through(form.test, form.inputs_of(form.test, marks)).outputs
        return isinstance(form, forms.While | forms.Cond) and bool(marks[0] & DIFFERS)

    def through(self, closed: Any, marks: Sequence[int]) -> Found:
        """Follow the marks of the inputs through a jaxpr."""
        jaxpr = forms.Body.of(closed).jaxpr
        key = jaxpr, tuple(marks)
        if key not in self._known:
            draws: set[Draw] = set()

            def equation(eqn, marks):
                found = self.equation(eqn, marks)
                draws.update(_seen_from(eqn, draw) for draw in found.draws)
                return found.outputs

            constants = [0] * len(jaxpr.constvars)
            outputs = jaxprs.evaluate(jaxpr, constants, marks, equation, lambda _: 0)
            self._known[key] = Found(marks, outputs, frozenset(draws))
        return self._known[key]

    def equation(self, eqn: Any, marks: list[int]) -> Found:
        """Follow the marks of the inputs through an equation.

        Raises:
            ValueError: if an unknown primitive hides a draw of a worker's own numbers.
        """
        form, name = forms.nested(eqn), eqn.primitive.name
        if isinstance(form, forms.Known):
            found = self._nested(form, marks)
            if self.is_fork(form, found.inputs):
                self.forks.add(line(eqn) or "a line of JAX")
            if _has_own_index(eqn, form):
                return found._replace(outputs=[x | DIFFERS for x in found.outputs])
            return found
        if name == "optimization_barrier":
            return Found(marks, marks)
        mark, draws, inside = _union(marks), set(), list(forms.equations_in(eqn))
        if forms.is_draw(eqn) and keys.is_kept(eqn):  # see `noise`
            pass
        elif forms.is_draw(eqn):
            draws.add(Draw("", is_own := self.is_own_draw(marks[0])))
            mark |= DIFFERS * is_own
        elif name == "rng_bit_generator":
            draws.add(Draw("", is_own=False, inside=name))
        elif isinstance(form, forms.Unknown) and any(map(forms.is_draw, inside)):
            if form.is_new and self.is_own_draw(mark):
                raise _hidden_draw(eqn)
            draws.add(Draw("", is_own=False, inside=form.name))
        if any(map(reads_more_than_inputs, [eqn, *inside])):
            mark = DIFFERS | CHANGES
        return Found(marks, [mark] * len(eqn.outvars), frozenset(draws))

    def _nested(self, form: forms.Known, marks: list[int]) -> Found:
        inputs, outputs = jaxprs.settle(
            form, marks, _union, lambda body, marks: self.through(body, marks).outputs
        )
        each = [self.through(b, form.inputs_of(b, inputs)) for b in form.bodies]
        return Found(inputs, outputs, frozenset().union(*(f.draws for f in each)))


def _has_own_index(eqn: Any, form: forms.Known) -> bool:
    """Return whether a ``shard_map`` may read the worker's index."""
    is_own = isinstance(form, forms.ShardMap) and form.own is not None
    inside = (e.primitive.name for e in forms.equations_in(eqn))
    return is_own and "axis_index" in inside


def require_same_recomputation(draws: Collection[Draw]) -> None:
    """Refuse a step whose backward pass would not draw what its forward pass drew.

    A ``cond`` passes a key to its backward pass as a result, and so with more marks.
    """
    first = {(d.line, d.is_own) for d in draws if not d.is_repeated}
    for draw in draws:
        if (draw.line, draw.is_own) not in first and (draw.line, False) in first:
            raise ValueError(
                f"local_training: the draw at {draw.line} has the same key in every "
                "step, but jax.checkpoint draws again inside of a branch, where the "
                'key seems to change. If it is noise, pass noise="all". If it is a '
                "constant, draw it before the branch."
            )


def warn_of_equal(draws: Sequence[Draw]) -> None:
    """Warn about draws that are equal on all workers, with a cure for each cause."""
    for inside in sorted({draw.inside for draw in draws}):
        lines = sorted({draw.line for draw in draws if draw.inside == inside})
        cause = (
            f"They are part of {inside}, which every worker runs unchanged. Draw them "
            "outside of it with jax.random."
            if inside
            else "A draw whose key is the same in every step is taken for a constant. "
            'If it is noise, such as dropout, pass noise="all".'
        )
        warning.warn(
            "local_training: these random draws are equal on all workers: "
            f"{', '.join(lines)}. {cause} If all draws should be equal, pass "
            'noise="equal".'
        )


def line(eqn: Any) -> str:
    """Return the file, line and function of an equation; "" if it is JAX's own."""
    return source_info_util.summarize(eqn.source_info)


def passed_on(closed: Any) -> list[int | None]:
    """Return for each output of a jaxpr the index of the input that it is, if any."""
    jaxpr = forms.Body.of(closed).jaxpr

    def equation(eqn, sources):
        name, form = eqn.primitive.name, forms.nested(eqn)
        if isinstance(form, forms.Call) and any(k is not None for k in sources):
            inner = passed_on(form.body)
            return [None if k is None else sources[k] for k in inner]
        return sources if name in _PASS_ON else [None] * len(eqn.outvars)

    constants, inputs = [None] * len(jaxpr.constvars), range(len(jaxpr.invars))
    return jaxprs.evaluate(jaxpr, constants, inputs, equation, lambda _: None)


def reads_more_than_inputs(eqn: Any) -> bool:
    """Return whether a result can depend on the host, the device, or a reference."""
    name = eqn.primitive.name
    reads_reference = any(hasattr(v.aval, "inner_aval") for v in eqn.invars)
    has_effect = eqn.params.get("has_side_effect", False)
    return reads_reference or has_effect or "callback" in name or name == "rng_uniform"


def _union(marks: Iterable[int]) -> int:
    return functools.reduce(operator.or_, marks, 0)


def _seen_from(eqn: Any, draw: Draw) -> Draw:
    """Complete a draw with what an equation around it tells."""
    is_repeated = draw.is_repeated or forms.is_recomputed(eqn)
    return draw._replace(line=draw.line or line(eqn), is_repeated=is_repeated)


def _hidden_draw(eqn: Any) -> ValueError:
    # Equal numbers would be wrong, too: a backward pass may draw them again elsewhere.
    return ValueError(
        "local_training: each worker must draw its own random numbers, but the step "
        f"draws inside of the primitive {eqn.primitive.name!r} of jax "
        f"{jax.__version__}, which this version of bagua_jax does not know. Upgrade "
        'bagua_jax, or pass noise="equal" to draw the same numbers on all workers.'
    )
