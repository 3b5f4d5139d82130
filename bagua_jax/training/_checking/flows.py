"""Follow through a jaxpr which values differ between workers, and who averages them."""

import collections
import functools
import math
import os
import pathlib
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from bagua_jax._internal import jaxprs
from bagua_jax._internal.in_optax import PLACEMENTS
from bagua_jax._internal.jaxprs import collectives, forms, kinds
from bagua_jax.training._checking.facts import Program
from bagua_jax.training._checking.rows import Cut
from bagua_jax.training._exchange import codecs
from bagua_jax.training._exchange.sums import is_inexact
from bagua_jax.training._local.analysis import marks
from bagua_jax.training._local.arrays import placing

_LARGE = 0.1  # smallest share of the algorithm's elements that counts as sent twice
# Every norm, limit or check of a gradient has one of these, and no sum or scaling.
_MEASURES = kinds.COMPARISONS | {"abs", "clamp", "is_finite", "max", "min", "sqrt"}
_PACKAGE = str(pathlib.Path(__file__).parents[2]) + os.sep
_SCOPE = re.compile(r"[\w.]+")
_BLOCKS = "the blocks of an array outside of shard_map"  # stands for all axes


def follow(closed: Any, are_copies: Sequence[bool], program: Program) -> None:
    """Fill in a program's facts; ``are_copies`` tells the inputs with equal rows."""
    inputs = [_EQUAL if yes else _ANY for yes in are_copies]
    body = jaxprs.without_dead_code(closed)
    program.algorithms = algorithms_in(body.jaxpr)
    _Reader(program).read(body, inputs)
    if program.has_own_noise:
        quiet = Program()
        _Reader(quiet, ignores_noise=True).read(body, inputs)
        program.differs_only_by_noise = quiet.has_one_gradient


def algorithms_in(jaxpr: Any) -> set[str]:
    """Return the names of the algorithms that a jaxpr runs."""
    return set().union(*map(algorithms_of, forms.all_equations(jaxpr)))


def algorithms_of(eqn: Any) -> set[str]:
    """Return the names of the algorithms that an equation is a part of."""
    scopes = _SCOPE.findall(str(eqn.source_info.name_stack))
    return {name.partition(".")[2] for name in scopes if name in PLACEMENTS}


def repeated_sums(body: forms.Body) -> set[tuple[int, int]]:
    """Find the user's sums of gradients that JAX has summed, as (id of eqn, input)."""
    reader = _Reader(Program())
    reader.run(body, [_ANY] * len(body.jaxpr.invars), _Place())
    return {place for place, x in reader.messages.items() if x.is_repeated_sum}


class _Sender(NamedTuple):
    """A collective that has made a value equal along an axis."""

    axis: str
    kind: str  # see `_kind`
    line: str


class _Mark(NamedTuple):
    """What is known of a value."""

    differs: frozenset[str] = frozenset()  # the axes along which it can differ
    senders: frozenset[_Sender] = frozenset()  # why it does not along others
    is_gradient: bool = False  # whether it comes from a backward pass, and no algorithm
    readers: frozenset[str] = frozenset()  # where a worker's own gradient was measured


_EQUAL = _Mark()  # outside of shard_map: the rows of the array are equal
_ANY = _Mark(frozenset([_BLOCKS]))


def _join(found: Sequence[_Mark]) -> _Mark:
    differs = frozenset().union(*(mark.differs for mark in found))
    senders = (x for mark in found for x in mark.senders if x.axis not in differs)
    is_gradient = any(mark.is_gradient for mark in found)
    readers = frozenset().union(*(mark.readers for mark in found))
    return _Mark(differs, frozenset(senders), is_gradient, readers)


class _Place(NamedTuple):
    """The surroundings of an equation."""

    axes: dict[str, int] = {}  # the mapped axes that have several devices
    is_mapped: bool = False
    in_algorithm: bool = False
    in_exchange: bool = False  # that of `exchange=`
    in_gradient: bool = False
    in_backward: bool = False
    in_loop: bool = False


def _kind(collective: str, place: _Place) -> str:
    """Say whose collective it is; "gradient" is JAX's sum at replicated parameters."""
    if place.in_algorithm:
        return "algorithm"
    if place.in_backward and collective == "psum_invariant":
        return "gradient"
    return "loss" if place.in_gradient else "user"


class _Message(NamedTuple):
    """An array that a collective sends."""

    elements: int
    kind: str  # see `_kind`
    line: str
    axes: frozenset[str]
    count: int  # of devices
    senders: frozenset[_Sender]  # the collectives that have made it equal on them

    @property
    def is_repeated_sum(self) -> bool:
        """Whether the user averages a gradient that JAX has summed."""
        return self.kind == "user" and any(x.kind == "gradient" for x in self.senders)


class _Reader:
    """Follows marks through a jaxpr, and fills in a :class:`Program`."""

    def __init__(self, program: Program, ignores_noise: bool = False):
        self._program = program
        self._ignores_noise = ignores_noise
        # A loop is read several times, and its last reading counts.
        self.messages: dict[tuple[int, int], _Message] = {}
        self._is_own_draw: dict[int, bool] = {}
        self._given: set[str] = set()  # axes along which the algorithm's floats differ
        self._scattered: set[str] = set()  # axes along which gradients become shards
        self._backward_lines: set[str] = set()  # of transposed sums of single numbers

    def read(self, body: forms.Body, inputs: Sequence[_Mark]) -> None:
        """Note the facts of a whole step."""
        self.run(body, inputs, _Place())
        self._conclude()

    def run(self, body: forms.Body, inputs: Sequence[_Mark], place: _Place) -> list:
        constant = _EQUAL if place.is_mapped else _ANY
        return jaxprs.evaluate(
            body.jaxpr,
            [constant] * len(body.jaxpr.constvars),
            inputs,
            lambda eqn, found: self._equation(eqn, found, self._enter(eqn, place)),
            lambda _: constant,
        )

    def _conclude(self) -> None:
        """Note the facts that need all equations."""
        program, messages = self._program, self.messages.values()
        program.has_own_noise = any(self._is_own_draw.values())
        program.has_same_noise = not all(self._is_own_draw.values())
        exchanged = [x for x in messages if x.kind == "algorithm"]
        twice: collections.Counter[str] = collections.Counter()
        for message in messages:
            for kind, line in {(x.kind, x.line) for x in message.senders}:
                if (kind, message.kind) == ("user", "algorithm"):
                    twice[line] += message.elements
                elif (kind, message.kind) == ("algorithm", "user"):
                    twice[message.line] += message.elements
        # The gradient of a loss that has its own pmean is the mean.
        means = {x.line for x in messages if x.kind == "loss" and x.elements == 1}
        if means.isdisjoint(self._backward_lines):
            counts = [x.count for x in messages if x.is_repeated_sum and x.elements > 1]
            program.averages_a_sum = max(counts, default=0)
        if twice.total() >= _LARGE * sum(x.elements for x in exchanged) and twice:
            program.sent_twice = twice.most_common(1)[0][0]
        axes = frozenset().union(*(x.axes for x in exchanged))
        program.has_one_gradient = bool(axes) and axes.isdisjoint(self._given)
        program.gathers_in_loss = not axes.isdisjoint(self._scattered)

    def _enter(self, eqn: Any, place: _Place) -> _Place:
        scopes = str(eqn.source_info.name_stack)
        names = _SCOPE.findall(scopes)
        placements = {PLACEMENTS[name] for name in names if name in PLACEMENTS}
        if placements and not place.in_algorithm:
            self._program.placements |= placements
            place = place._replace(in_algorithm=True)
        return place._replace(
            in_exchange=place.in_exchange or codecs.SCOPE in names,
            in_gradient=place.in_gradient or "jvp(" in scopes,
            in_backward=place.in_backward or "transpose(" in scopes,
        )

    def _equation(self, eqn: Any, found: list[_Mark], place: _Place) -> Sequence[_Mark]:
        form = forms.nested(eqn)
        if (
            place.in_backward
            and eqn.primitive.name == "pvary"
            and eqn.invars[0].aval.size == 1
        ):
            self._backward_lines.add(marks.line(eqn))
        if place.in_algorithm:
            self._note_readers(eqn.invars, found)
            found = [_Mark(mark.differs, mark.senders) for mark in found]
            for x, mark in zip(eqn.invars, found, strict=True):
                self._given |= mark.differs if is_inexact(x) else set()
        if eqn.primitive.name == "host_local_array_to_global_array":
            self._program.is_per_process = True
            return found
        if kinds.is_copy(eqn):
            return found
        if isinstance(form, forms.ShardMap):
            return self._shard_map(eqn, form, found, place)
        if isinstance(form, forms.Known):
            if not place.is_mapped and not isinstance(form, forms.Call):
                found = [_ANY] * len(found)
            in_loop = place.in_loop or isinstance(form, forms.While)
            run = functools.partial(self.run, place=place._replace(in_loop=in_loop))
            return jaxprs.settle(form, found, _join, run)[1]
        axes = frozenset(forms.axes_of(eqn)).intersection(place.axes)
        if collectives.is_collective(eqn, tuple(axes)):
            return self._collective(eqn, found, axes, place)
        if forms.is_draw(eqn) and not place.in_algorithm:
            self._program.draws.add(eqn.primitive)
            self._program.draws_in_loop |= place.in_loop
            if place.axes:
                self._is_own_draw[id(eqn)] = bool(found[0].differs)
                if self._ignores_noise:
                    return [_EQUAL] * len(eqn.outvars)
        if not place.is_mapped:
            return [_ANY] * len(eqn.outvars)
        if place.in_algorithm:  # only differences between its inputs are of interest
            return [_join(found)] * len(eqn.outvars)
        if forms.has_effects(eqn) or isinstance(form, forms.Unknown | forms.Kernel):
            axes = frozenset(place.axes)
        mark = _join([*found, _Mark(axes)])
        if place.in_gradient:
            mark = mark._replace(is_gradient=place.in_backward)
        elif eqn.primitive.name in _MEASURES and mark.is_gradient and mark.differs:
            line = jaxprs.describe(eqn)()
            if not mark.readers and _PACKAGE not in line:
                mark = mark._replace(readers=frozenset([line]))
        return [mark] * len(eqn.outvars)

    def _note_readers(self, variables: Sequence[Any], found: Sequence[_Mark]) -> None:
        """Note the measurements of a worker's own gradient that change these arrays."""
        for x, mark in zip(variables, found, strict=True):
            if mark.readers and x.aval.size > 1:
                self._program.reads_own_gradient = min(mark.readers)

    def _shard_map(
        self, eqn: Any, form: forms.ShardMap, found: list[_Mark], place: _Place
    ) -> list[_Mark]:
        sizes = {x: form.mesh.shape[x] for x in form.axes}
        if not self._program.is_per_process:
            sizes = {x: size for x, size in sizes.items() if size > 1}

        def named(spec: Any) -> list[frozenset[str]]:
            return [frozenset(placing.axes_in(x)).intersection(sizes) for x in spec]

        inputs = []
        for x, mark, spec in zip(eqn.invars, found, form.in_specs, strict=True):
            cut = named(spec)
            for d, axes in enumerate(cut):
                if axes and not place.is_mapped:
                    count = math.prod(sizes[axis] for axis in axes)
                    self._program.cuts.setdefault(x.aval.shape, Cut(d, count))
            if not place.is_mapped:
                cut = cut if mark.differs else cut[1:]
                mark = _EQUAL
            inputs.append(_join([mark, *map(_Mark, cut)]))
        inside = place._replace(axes=place.axes | sizes, is_mapped=True)
        outputs = self.run(form.body, inputs, inside)
        self._note_readers(form.body.jaxpr.outvars, outputs)
        if place.is_mapped:
            return [x._replace(differs=x.differs - form.axes) for x in outputs]
        return [
            _EQUAL if any(named(spec)[:1]) and not mark.differs else _ANY
            for mark, spec in zip(outputs, form.out_specs, strict=True)
        ]

    def _collective(
        self, eqn: Any, found: list[_Mark], axes: frozenset[str], place: _Place
    ) -> list[_Mark]:
        name = eqn.primitive.name
        kind = _kind(name, place)
        line, count = marks.line(eqn), math.prod(place.axes[axis] for axis in axes)
        is_for_all = name in kinds.PSUMS or name.startswith("all_gather")
        is_for_all &= not eqn.params.get("axis_index_groups")
        if place.in_backward and kind == "loss" and name == "reduce_scatter":
            self._scattered |= axes
        self._program.has_compressor |= place.in_exchange and not place.in_algorithm
        self._note_readers(eqn.invars, found)
        outputs = []
        for k, (x, mark) in enumerate(zip(eqn.invars, found, strict=True)):
            is_own = not axes.isdisjoint(mark.differs)
            # A mean of a number, such as the loss, is free; but it may be a gradient.
            is_array = x.aval.size > 1
            senders = frozenset(
                s
                for s in mark.senders
                if s.axis in axes and (is_array or s.kind == "gradient")
            )
            message = _Message(x.aval.size, kind, line, axes, count, senders)
            self.messages[id(eqn), k] = message
            if not is_for_all and not place.in_algorithm:
                mark = _join([mark, _Mark(axes)])
            elif is_for_all and is_own:
                is_noted = is_array or kind == "gradient"
                senders = {_Sender(axis, kind, line) for axis in axes if is_noted}
                mark = _Mark(mark.differs - axes, mark.senders | senders)
            elif message.is_repeated_sum:  # it is repeated only once
                summed = {s for s in senders if s.kind == "gradient"}
                mark = mark._replace(senders=mark.senders - summed)
            outputs.append(mark)
        if len(outputs) == len(eqn.outvars):
            return outputs
        return [_join(outputs)] * len(eqn.outvars)
