"""Walk through two traces of a program, and find what it does with its rows.

A problem travels with the values, and is raised only if it reaches a result that must
be lawful. So an operation that only feeds a log or a debugging print is no fault.
"""

import dataclasses
import functools
import itertools
from collections.abc import Sequence
from fractions import Fraction
from typing import Any

from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._rows import (
    kernels,
    loops,
    operations,
    orders,
    pairs,
    places,
    shards,
)
from bagua_jax.training._rows.facts import (
    CONSTANT,
    NO_ROLE,
    PLAIN,
    Fact,
    Meets,
    Order,
    Place,
    Role,
    Running,
)
from bagua_jax.training._rows.operations import Context
from bagua_jax.training._rows.pairs import Problem, RowsMeet

_NUMBERS = itertools.count(1)


@dataclasses.dataclass(eq=False)
class Reading:
    """One body in two traces.

    Attributes:
        few: the body with fewer rows.
        more: the same with more rows.
        constants: what is known of its constants.
        roles: the role of each equation.
        inner: for the index of an equation with bodies, their readings.
        counters: for the index of a loop over rows, the carries that count its steps.
        facts: what is known of each variable of ``few``.
        outputs: what is known of its results.
        first: the first problem in it, even if that reaches no result.
    """

    few: forms.Body
    more: forms.Body
    constants: list[Fact]
    roles: list[Role] = dataclasses.field(default_factory=list)
    inner: dict[int, list["Reading"]] = dataclasses.field(default_factory=dict)
    counters: dict[int, list[int]] = dataclasses.field(default_factory=dict)
    facts: dict[Any, Fact] = dataclasses.field(default_factory=dict)
    outputs: list[Fact] = dataclasses.field(default_factory=list)
    first: Problem | None = None

    def unlawful_outputs(self) -> set[int]:
        """Return the results that :meth:`require_lawful` would refuse."""
        both = enumerate(zip(self.outputs, self.few.jaxpr.outvars, strict=True))
        return {
            k
            for k, (x, var) in both
            if x.problem or (x.place and not places.is_spread(x, var))
        }

    def have_met(self, eqn: Any) -> bool:
        """Return whether rows have met on the way to all results of an equation."""
        return bool(eqn.outvars) and all(self.facts[x].problem for x in eqn.outvars)

    def require_lawful(self, count: int | None = None) -> None:
        """Raise :class:`RowsMeet` if rows have met on the way to the first results."""
        for x, var in zip(self.outputs[:count], self.few.jaxpr.outvars, strict=False):
            if x.problem:
                # Under jax.grad the loss is not used, but it has the user's line.
                scopes = [str(e.source_info.name_stack) for e in x.problem.equations]
                is_backward = any("transpose(" in scope for scope in scopes)
                raise RowsMeet((is_backward and self.first) or x.problem)
            if x.place and not places.is_spread(x, var):
                raise RowsMeet(Problem("returns the places of rows in the batch"))


def read(few: Any, more: Any, n: int | Fraction) -> Reading:
    """Read two closed jaxprs or bodies, of which the second has n times the rows.

    Raises:
        Unpaired: if they differ in more than their lengths and their constants.
        RowsMeet: if rows meet on the way into a ``jax.Ref``.
    """
    bodies = forms.Body.of(few), forms.Body.of(more)
    inputs = []
    for a, b in zip(*(body.jaxpr.invars for body in bodies), strict=True):
        dims = pairs.row_dimensions(a, b)
        rows = Fraction(shape_of(b)[dims[0]]) if dims else None
        inputs.append(Fact(Order(rows=rows)) if dims else PLAIN)
    return _Reader().body(*bodies, inputs, Context(n))


class _Reader:
    """Reads bodies; one that several equations call is read once."""

    def __init__(self) -> None:
        self._known: dict[tuple, Reading] = {}
        self._has_copies = False

    def body(
        self, few: forms.Body, more: forms.Body, xs: Sequence[Fact], context: Context
    ) -> Reading:
        key = id(few.jaxpr), id(more.jaxpr), tuple(map(_as_key, xs)), context
        if key not in self._known:
            self._known[key] = self._read(few, more, xs, context)
        return self._known[key]

    def _read(
        self, few: forms.Body, more: forms.Body, xs: Sequence[Fact], context: Context
    ) -> Reading:
        equations = pairs.equations(few.jaxpr, more.jaxpr)
        both = few.consts, more.consts, few.jaxpr.constvars, more.jaxpr.constvars
        constants = [_constant(*x, context.n) for x in zip(*both, strict=True)]
        reading = Reading(few, more, constants)
        known = reading.facts
        known.update(zip(few.jaxpr.constvars, constants, strict=True))
        known.update(zip(few.jaxpr.invars, xs, strict=True))

        def fact(a: Any, b: Any) -> Fact:
            if isinstance(a, Literal) != isinstance(b, Literal):
                raise pairs.unpaired()
            if isinstance(a, Literal):
                return _constant(a.val, b.val, a, b, context.n)
            return known[a]

        for k, (eqn, twin) in enumerate(equations):
            try:
                operands = list(map(fact, eqn.invars, twin.invars))
                role = NO_ROLE
                if shards.of(eqn) or shards.of(twin) or pairs.is_on_copies(eqn):
                    results, role = _operation(kernels, eqn, twin, operands, context)
                elif both := pairs.known_forms(eqn, twin):
                    is_backward = forms.is_backward(eqn, context.is_backward)
                    inside = context._replace(is_backward=is_backward)
                    results = self._nested(reading, k, both, operands, inside)
                    results = [_seen_from(eqn, x, operands) for x in results]
                elif kernels.is_kernel(eqn):
                    here = context._replace(follows_copies=self._has_copies)
                    results, role = _operation(kernels, eqn, twin, operands, here)
                    self._has_copies |= role.is_on_copies
                else:
                    results, role = _operation(operations, eqn, twin, operands, context)
            except RowsMeet as error:
                raise type(error)(error.problem.inside(eqn)) from None
            reading.roles.append(role)
            if reading.first is None:
                inner = [x.first for x in reading.inner.get(k, ()) if x.first]
                own = (x.problem for x in results if x.problem)
                reading.first = inner[0].inside(eqn) if inner else next(own, None)
            known.update(zip(eqn.outvars, results, strict=True))
        reading.outputs = list(map(fact, few.jaxpr.outvars, more.jaxpr.outvars))
        return reading

    def _nested(
        self,
        reading: Reading,
        k: int,
        both: tuple[Any, Any],
        xs: list[Fact],
        context: Context,
    ) -> list[Fact]:
        """Read the bodies of equation k, and return what is known of its results."""
        form, other = both
        eqn, twin = reading.few.jaxpr.eqns[k], reading.more.jaxpr.eqns[k]

        def run(xs: Sequence[Fact], context: Context = context) -> list[list[Fact]]:
            reading.inner[k] = [
                self.body(a, b, form.inputs_of(a, xs), context)
                for a, b in zip(form.bodies, other.bodies, strict=True)
            ]
            return [inner.outputs for inner in reading.inner[k]]

        match form:
            case forms.Scan() if form.length != other.length:
                reading.counters[k] = loops.counters(form, xs)
                return _over_rows(both, eqn, twin, xs, run, context)
            case forms.Scan():
                return _scan(form, eqn, xs, run, context)
            case forms.While():
                of_test, of_body, carry = form.split(xs)
                while True:
                    (goes_on,), new = run(of_test + of_body + carry)
                    new = list(map(_either, carry, new))
                    if new == carry:
                        return [_chosen_by(goes_on, x) for x in carry]
                    carry = new
            case forms.Cond():
                results = zip(*run(xs), strict=True)
                return [
                    _chosen_by(xs[0], functools.reduce(_either, x)) for x in results
                ]
            case forms.ShardMap():
                axes = context.axes | _dividing_axes(form, eqn, twin)
                (results,) = run(xs, context._replace(axes=axes))
                return [x._replace(partial=x.partial & context.axes) for x in results]
        return run(xs)[0]


def _as_key(x: Fact) -> Fact:
    return x._replace(problem=id(x.problem)) if x.problem else x  # type: ignore[arg-type]


def _constant(few: Any, more: Any, var: Any, twin: Any, n: int | Fraction) -> Fact:
    dims = pairs.row_dimensions(var, twin)
    try:
        if len(dims) > 1:
            raise Meets(operations.PAIRED)
        if dims:
            return places.of_constant(few, more, dims[0])
    except Meets as error:
        return _failed(str(error))
    if shape_of(var):
        return CONSTANT._replace(is_listed=True)
    factor = pairs.ratio(few, more, n)
    if factor is None:
        return CONSTANT._replace(is_sized=True)
    if factor == 1:
        is_zero = var.aval.dtype in ("int32", "int64") and isinstance(var, Literal)
        return CONSTANT._replace(is_zero=True) if is_zero and not few else CONSTANT
    return CONSTANT._replace(growth=1 if factor > 1 else -1, is_sized=True)


def _failed(reason: str) -> Fact:
    return Fact(problem=Problem(reason))


def _operation(
    rules: Any, eqn: Any, twin: Any, xs: list[Fact], context: Context
) -> tuple[list[Fact], Role]:
    """Read an equation without bodies; ``rules`` is the module that knows it."""
    name = eqn.primitive.name
    if name == "select_n" and xs[0].is_false:
        has_place = xs[1].place is not None
        return [xs[1]], Role(as_written=(1, 2) if has_place else ())
    if name == kinds.EXPECTATION:
        return [PLAIN, *xs[1:]], NO_ROLE
    if len(xs) > 1 and (kinds.is_copy(eqn) or name in kinds.PSUMS):
        done = {*forms.axes_of(eqn)} if name in kinds.PSUMS else set()
        return [x._replace(partial=x.partial - done) for x in xs], NO_ROLE
    problems = [x.problem for x in xs if x.problem]
    problem = min(problems, key=lambda x: x.number, default=None)
    if problem is None:
        try:
            return rules.read(eqn, twin, xs, context)
        except Meets as error:
            problem = Problem(str(error), (eqn,), next(_NUMBERS))
    elif not problem.equations:  # that of a constant, or of a loop's input
        problem = problem.inside(eqn)
    if any(map(operations.is_ref, eqn.invars)):
        raise RowsMeet(problem)
    return [Fact(problem=problem)] * len(eqn.outvars), NO_ROLE


def _seen_from(eqn: Any, x: Fact, operands: Sequence[Fact]) -> Fact:
    """Add an equation to a problem that has come up inside of it."""
    if x.problem is None or any(x.problem is y.problem for y in operands):
        return x
    return Fact(problem=x.problem.inside(eqn))


def _either(a: Fact, b: Fact) -> Fact:
    """Describe a value that is one of two, in a branch or in a loop."""
    if a.problem or b.problem:
        return a if a.problem else b
    if a == b:
        return a
    try:
        order = orders.common(a.order, b.order) if a.order and b.order else None
        running = None
        if a.running or b.running:
            if not (a.running and b.running):
                raise Meets(loops.CARRIED)
            running = loops.common([a.running, b.running])
    except Meets as error:
        return _failed(str(error))
    return Fact(
        order,
        a.group if b.group is None else b.group,
        Place(is_stepped=True) if a.place or b.place else None,
        is_constant=a.is_constant and b.is_constant,
        running=running,
        partial=a.partial | b.partial,
    )


def _chosen_by(predicate: Fact, x: Fact) -> Fact:
    if predicate.problem:
        return predicate
    if predicate.running or predicate.place:
        return _failed(loops.CARRIED if predicate.running else orders.BY_PLACE)
    return x if predicate.is_constant else x._replace(is_constant=False)


def _sliced(x: Fact) -> Fact:
    """Describe one entry along the first dimension."""
    if x.running:
        return _failed(loops.CARRIED)
    group = x.group - 1 if x.group else None
    return x._replace(group=group, is_listed=False)


def _stacked(x: Fact, is_of_groups: bool) -> Fact:
    if x.running:
        return _failed(loops.CARRIED)
    group = 0 if is_of_groups and not x.is_constant else None
    return x._replace(group=group if x.group is None else x.group + 1)


def _are_weights(x: Fact, var: Any) -> bool:
    """Return whether a loop scans numbers that the program lists, one for each part."""
    return x.is_listed and x.order is None and places.is_float(var)


def _scan(
    form: forms.Scan, eqn: Any, xs: list[Fact], run: Any, context: Context
) -> list[Fact]:
    """Read a loop whose length does not depend on the rows."""
    consts, carry, scanned = form.split(xs)
    is_of_groups = any(x.group == 0 for x in scanned)
    inside = context._replace(is_in_part=context.is_in_part or is_of_groups)
    counters = loops.counters(form, xs)
    for k in counters:
        carry[k] = CONSTANT._replace(stride=1, steps=form.length)
    while True:
        (results,) = run(consts + carry + list(map(_sliced, scanned)), inside)
        new = [
            old if k in counters else _either(old, results[k])
            for k, old in enumerate(carry)
        ]
        if new == carry:
            break
        carry = new
    if is_of_groups and any(map(_are_weights, scanned, form.split(eqn.invars)[2])):
        return [_failed(operations.GROUPED)] * len(results)
    stacks = [_stacked(x, is_of_groups) for x in results[len(carry) :]]
    return [x._replace(stride=0, steps=0) if x.stride else x for x in carry] + stacks


def _over_rows(
    both: tuple[forms.Scan, forms.Scan],
    eqn: Any,
    twin: Any,
    xs: list[Fact],
    run: Any,
    context: Context,
) -> list[Fact]:
    """Read a loop over the rows, or over micro-batches whose number depends on them."""
    form, other = both
    consts, first, scanned = form.split(xs)
    counters = loops.counters(form, xs)
    carry = []
    for k, (x, var) in enumerate(zip(first, eqn.outvars, strict=False)):
        if k in counters:
            carry.append(places.COUNTING._replace(order=None, steps=form.length))
        elif x.problem or x.order or loops.is_key(var):
            carry.append(x._replace(is_constant=False))
        else:
            carry.append(Fact(running=Running(k)))
    entries = [_sliced(x)._replace(order=None) for x in scanned]
    inside = context._replace(is_in_loop=True)
    (results,) = run(consts + carry + entries, inside)
    # A backward pass carries the cotangent of a sum, and never changes it.
    if kept := [k for k, x in enumerate(carry) if x.running and x == results[k]]:
        carry = [first[k] if k in kept else x for k, x in enumerate(carry)]
        (results,) = run(consts + carry + entries, inside)
    try:
        if context.is_in_loop:
            raise Meets(operations.PAIRED)
        if other.length != context.n * form.length:
            raise Meets(orders.BY_PLACE)
        order = orders.of_all([x.order for x in scanned if x.order])
    except Meets as error:
        return [_failed(str(error))] * len(results)
    if order.rows is None:
        order = order._replace(rows=Fraction(other.length))

    def last(k: int) -> Fact:
        old, new = carry[k], results[k]
        if new.problem or old.running is None:
            return PLAIN if k in counters else new
        if new.running is None or new.running.carry != k:
            return _failed(loops.CARRIED)
        return Fact(partial=context.axes)

    def stacked(k: int) -> Fact:
        if len(pairs.row_dimensions(eqn.outvars[k], twin.outvars[k])) > 1:
            return _failed(operations.PAIRED)
        return _stacked(results[k], False)._replace(order=order)

    count = len(carry)
    return [*map(last, range(count)), *map(stacked, range(count, len(results)))]


def _dividing_axes(form: forms.ShardMap, eqn: Any, twin: Any) -> frozenset[str]:
    """Return the mesh axes over which a ``shard_map`` divides the rows."""
    entries = [
        spec[dim]
        for spec, a, b in zip(form.in_specs, eqn.invars, twin.invars, strict=True)
        for dim in pairs.row_dimensions(a, b)
        if dim < len(spec)
    ]
    axes = {a for x in entries for a in (x if isinstance(x, tuple) else (x,))}
    return frozenset(a for a in axes & form.axes if form.mesh.shape[a] > 1)
