"""Infer from one trace which dimensions hold the rows.

It serves steps that JAX cannot trace for other numbers of rows. Dimensions that an
operation requires to be equal are one unknown, which the batch or the state decides.
A reshape, a kernel and a ``shard_map`` leave a choice. A wrong one is no wrong number:
:mod:`.reading` judges the result as it judges JAX's own traces.
"""

import dataclasses
import functools
import itertools
import math
import operator
from collections.abc import Iterator, Sequence
from typing import Any

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange import dimensions
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._rows import pairs, shards
from bagua_jax.training._rows.pairs import Problem, RowsMeet, Unpaired

_UNDIVIDED = "combines the rows with an array that the workers do not divide"
_CUTS = "concatenate", "pad", "slice", "split", "tile"
_FOLLOWED = kinds.ELEMENTWISE | kinds.MOVES | kinds.REDUCTIONS | kinds.CONTRACTIONS
_FOLLOWED |= kinds.CUMULATIVE | kinds.WINDOWS
_FOLLOWED |= {"bitcast_convert_type", "fft", "select_and_scatter_add", "sort", "top_k"}


@dataclasses.dataclass(eq=False)
class Dimension:
    """A dimension, and through ``same`` all that must be equal to it.

    Attributes:
        has_rows: ``None`` as long as that is unknown.
        rows: the number of the batch's rows along it.
        blocks: it has each row in this many blocks, as a flat [time, rows] has.
        is_scanned: whether a loop runs along it.
    """

    length: int
    has_rows: bool | None = None
    rows: int = 1
    blocks: int = 1
    is_scanned: bool = False
    same: "Dimension | None" = None

    @property
    def root(self) -> "Dimension":
        """The one that holds what is known of all."""
        root = self
        while root.same is not None:
            root = root.same
        if self.same is not None:
            self.same = root
        return root

    def decide(self, has_rows: bool, rows: int = 1, blocks: int = 1) -> None:
        """Decide it, unless that has been done."""
        root = self.root
        if root.has_rows is None:
            root.has_rows = has_rows
            root.rows = rows
            root.blocks = blocks

    def equal(self, other: "Dimension") -> None:
        """Note that two dimensions are equal; raise if only one can hold rows."""
        a = self.root
        b = other.root
        if a is b or a.length != b.length or a.length < 2:
            return
        if {a.has_rows, b.has_rows} == {False, True}:
            raise Unpaired(Problem(_UNDIVIDED))
        if a.has_rows is None:
            a, b = b, a
        a.is_scanned |= b.is_scanned
        b.same = a


Shape = list[Dimension]


@dataclasses.dataclass
class Inferred:
    """One call of a body.

    Attributes:
        body: the body.
        twin: the same in JAX's trace for twice the rows, if there is one.
        shapes: of its variables and literals, by their ``id``.
        inner: for the index of an equation, its bodies.
        lengths: for the index of a ``scan``, its length.
        shards: for the index of a map that divides the rows among the workers, how a
            worker runs it.
    """

    body: forms.Body
    twin: forms.Body | None
    shapes: dict[int, Shape] = dataclasses.field(default_factory=dict)
    inner: dict[int, list["Inferred"]] = dataclasses.field(default_factory=dict)
    lengths: dict[int, Dimension] = dataclasses.field(default_factory=dict)
    shards: "dict[int, shards.OwnShard]" = dataclasses.field(default_factory=dict)

    def of(self, atom: Any) -> Shape:
        """Return the dimensions of a variable or a literal."""
        if id(atom) not in self.shapes:
            self.shapes[id(atom)] = list(map(Dimension, shape_of(atom)))
        return self.shapes[id(atom)]

    def row_dimensions(self, atom: Any) -> list[int]:
        """Return those of its dimensions that hold rows."""
        return [d for d, x in enumerate(self.of(atom)) if x.root.has_rows]


def infer(
    whole: Any, divided: Sequence[int | None], team: shards.Team, double: Any = None
) -> Inferred:
    """Find the rows in all values of a program.

    Args:
        whole: its closed jaxpr for all rows.
        divided: for each input, its dimension of rows, or ``None``.
        team: the workers.
        double: JAX's trace for twice the rows, which then makes the choices.

    Raises:
        Unpaired: if the program needs rows where an input has none.
    """
    inputs = [
        [
            Dimension(length, d == dim, rows=length)
            for d, length in enumerate(shape_of(var))
        ]
        for var, dim in zip(whole.jaxpr.invars, divided, strict=True)
    ]
    solver = _Solver(team)
    twin = None if double is None else forms.Body.of(double)
    found = solver.body(forms.Body.of(whole), twin, inputs)
    solver.solve()
    return found


class _Solver:
    """Equates dimensions at once, and keeps the other rules until they can decide.

    Such a rule gets whether it may choose, and returns whether it is done.
    """

    def __init__(self, team: shards.Team):
        self._team = team
        self._rules: list[Any] = []

    def solve(self) -> None:
        """Apply all rules that need no choice, then the first that does, and so on."""
        rules = self._rules
        while True:
            left = [rule for rule in rules if not rule(may_choose=False)]
            if len(left) == len(rules):
                chosen = next((rule for rule in left if rule(may_choose=True)), None)
                if chosen is None:
                    return
                left.remove(chosen)
            rules = left

    def body(
        self, body: forms.Body, twin: forms.Body | None, inputs: Sequence[Shape]
    ) -> Inferred:
        found = Inferred(body, twin)
        found.shapes.update(zip(map(id, body.jaxpr.invars), inputs, strict=True))
        both = [(eqn, None) for eqn in body.jaxpr.eqns]
        if twin is not None:
            both = pairs.equations(body.jaxpr, twin.jaxpr)
        for k, (eqn, other) in enumerate(both):
            try:
                form = forms.nested(eqn)
                if isinstance(form, forms.Known):
                    self._nested(found, k, form, other)
                else:
                    self._operation(found, eqn, other)
            except RowsMeet as error:
                raise type(error)(error.problem.inside(eqn)) from None
        return found

    def _nested(self, found: Inferred, k: int, form: forms.Known, twin: Any) -> None:
        eqn = found.body.jaxpr.eqns[k]
        xs = list(map(found.of, eqn.invars))
        ys = list(map(found.of, eqn.outvars))
        if isinstance(form, forms.ShardMap) and (axes := self._team.axes_in(form)):
            self._add(_own_shard, found, k, form, axes, self._team.n)
            return
        both = None if twin is None else pairs.known_forms(eqn, twin)
        other: Any = both and both[1]
        carry: list[Shape] = []
        match form:
            case forms.Scan():
                consts, carry, scanned = form.split(xs)
                length = found.lengths[k] = Dimension(form.length, is_scanned=True)
                for shape in [*scanned, *ys[len(carry) :]]:
                    length.equal(shape[0])
                if other and other.length != form.length:
                    length.decide(True)
                xs = consts + carry + [shape[1:] for shape in scanned]
                ys = ys[: len(carry)] + [shape[1:] for shape in ys[len(carry) :]]
            case forms.While():
                carry = form.split(xs)[2]
            case forms.ShardMap():
                xs = list(map(self._of_a_shard, xs, form.body.jaxpr.invars))
                ys = list(map(self._of_a_shard, ys, form.body.jaxpr.outvars))
        twins = other.bodies if other else [None] * len(form.bodies)
        found.inner[k] = [
            self.body(a, b, form.inputs_of(a, xs))
            for a, b in zip(form.bodies, twins, strict=True)
        ]
        for old, new in zip(carry, ys, strict=False):
            _equate(old, new)
        for inner in found.inner[k][isinstance(form, forms.While) :]:
            for atom, shape in zip(inner.body.jaxpr.outvars, ys, strict=True):
                _equate(inner.of(atom), shape)

    def _of_a_shard(self, shape: Shape, var: Any) -> Shape:
        inner = list(map(Dimension, shape_of(var)))
        for a, b in zip(shape, inner, strict=True):
            self._link(a, b)
        return inner

    def _operation(self, found: Inferred, eqn: Any, twin: Any) -> None:
        name = eqn.primitive.name
        xs = list(map(found.of, eqn.invars))
        ys = list(map(found.of, eqn.outvars))
        if kinds.is_copy(eqn) or name in kinds.PSUMS:
            for x, y in zip(xs, ys, strict=False):
                _equate(x, y)
            return
        if twin is not None:
            for var, other in zip(eqn.outvars, twin.outvars, strict=True):
                for d in pairs.row_dimensions(var, other):
                    found.of(var)[d].decide(True)
        if name == "reshape":
            order = eqn.params["dimensions"] or range(len(xs[0]))
            for old, new in _segments([xs[0][d] for d in order], ys[0]):
                if len(old) == len(new) == 1:
                    old[0].equal(new[0])
                else:
                    self._add(_regroup, old, new, self._team.n)
        elif name.startswith("random_"):  # its keys have the first dimensions
            for x, y in itertools.product(xs, ys):
                _equate(x, y)
        elif name in _FOLLOWED or name.startswith("scatter"):
            self._follow(eqn, xs, ys)
            if name.startswith(("gather", "scatter")) and xs[0]:
                self._add(_own_entries, xs[0][0], xs[1][0])
        elif xs:
            self._add(_keep_apart, xs, ys)

    def _follow(self, eqn: Any, xs: list[Shape], ys: list[Shape]) -> None:
        """Apply the table of :mod:`.dimensions`."""
        for dims in _summed(eqn):
            same = [x[d] for x, d in zip(xs, dims, strict=False) if d is not None]
            for other in same[1:]:
                same[0].equal(other)
        name = eqn.primitive.name
        has_table = name in kinds.MOVES | kinds.REDUCTIONS | kinds.CONTRACTIONS
        has_table |= name.startswith("scatter")
        for var, y in zip(eqn.outvars, ys, strict=True):
            for k, x in enumerate(xs):
                if not has_table or name in (*_CUTS, "dynamic_update_slice"):
                    places = list(range(len(x)))
                else:
                    follow = functools.partial(dimensions.follow, eqn, k)
                    places = [follow(d, shape_of(var)) for d in range(len(x))]
                for old, at in zip(x, places, strict=True):
                    if at is not None and at < len(y):
                        if name in _CUTS:
                            self._link(old, y[at], keeps_rows=name != "pad")
                        else:
                            old.equal(y[at])

    def _link(self, a: Dimension, b: Dimension, keeps_rows: bool = True) -> None:
        """Let both of two dimensions hold rows or none, whatever their lengths."""
        if a.length == b.length:
            a.equal(b)
        elif min(a.length, b.length) > 1:
            self._add(_cut, a, b, keeps_rows)

    def _add(self, rule: Any, *args: Any) -> None:
        self._rules.append(functools.partial(rule, *args))


def _equate(a: Shape, b: Shape) -> None:
    for x, y in zip(a, b, strict=False):
        x.equal(y)


def _summed(eqn: Any) -> list[tuple[int | None, ...]]:
    """List the dimensions of operands that are equal, and that the result lacks."""
    if not eqn.primitive.name.startswith("scatter"):
        return dimensions.summed(eqn)
    window = eqn.params["dimension_numbers"].update_window_dims
    indexed = [d for d in range(len(shape_of(eqn.invars[2]))) if d not in window]
    return [(None, k, d) for k, d in enumerate(indexed)]


def _segments(old: Shape, new: Shape) -> Iterator[tuple[Shape, Shape]]:
    """Yield the shortest runs of dimensions that a reshape turns into each other."""
    if any(x.length == 0 for x in old):
        return
    left = iter([x for x in old if x.length > 1])
    right = iter([x for x in new if x.length > 1])
    for first in left:
        a = [first]
        b = [next(right)]
        while _size(a) != _size(b):
            if _size(a) < _size(b):
                a.append(next(left))
            else:
                b.append(next(right))
        yield a, b


def _size(shape: Shape) -> int:
    return math.prod(x.length for x in shape)


def _with_rows(shape: Shape) -> int | None:
    return next((d for d, x in enumerate(shape) if x.root.has_rows), None)


# --- the rules that wait ---


def _cut(a: Dimension, b: Dimension, keeps_rows: bool, may_choose: bool) -> bool:
    for known, other in (a.root, b), (b.root, a):
        if known.has_rows is not None:
            other.decide(known.has_rows, known.rows if keeps_rows else 1, known.blocks)
            return True
    return False


def _regroup(old: Shape, new: Shape, n: int, may_choose: bool) -> bool:
    """Follow the rows through a reshape, in either direction."""
    for known, other in (old, new), (new, old):
        if all(x.root.has_rows is False for x in known):
            for x in other:
                x.decide(False)
            return True
        if (at := _with_rows(known)) is None:
            continue
        free = [d for d, x in enumerate(other) if x.root.has_rows is None]
        if not free or _with_rows(other) is not None:
            return True
        if len(free) > 1 and not may_choose:
            return False
        rows = known[at].root.rows
        before = _size(known[:at]) * known[at].root.blocks
        starts = [1, *itertools.accumulate((x.length for x in other), operator.mul)]
        # Each worker keeps whole groups of adjacent rows, if it can. But a loop keeps
        # its length, because its micro-batches are there to save memory.
        dim = next((d for d in free if starts[d + 1] > before), free[-1])
        if other[dim].root.is_scanned or other[dim].length % n:
            fits = (d for d in free if d > dim and other[d].length % n == 0)
            dim = next((d for d in fits if rows * before % (starts[d] * n) == 0), dim)
        groups = max(1, starts[dim] // before)
        other[dim].decide(True, max(1, rows // groups), max(1, before // starts[dim]))
        return True
    return False


def _keep_apart(xs: list[Shape], ys: list[Shape], may_choose: bool) -> bool:
    """Assume that a kernel has the rows at the same place in all of its arrays."""
    arrays = [*xs, *ys]
    places = [(x, at) for x in arrays if (at := _with_rows(x)) is not None]
    if not may_choose or not places:
        return False
    for (known, at), shape in itertools.product(places, arrays):
        rows = known[at].root
        if _with_rows(shape) is None and shape[at:] and shape[at].length == rows.length:
            shape[at].decide(True, rows.rows, rows.blocks)
    return True


def _own_entries(array: Dimension, indices: Dimension, may_choose: bool) -> bool:
    """Assume that as many indices as rows count these rows, as ``arange`` does."""
    if array.length != indices.length or indices.root.has_rows is not None:
        return True
    if may_choose and array.root.has_rows:
        indices.decide(True, array.root.rows)
        return True
    return False


def _own_shard(
    found: Inferred,
    k: int,
    form: forms.ShardMap,
    axes: dict[str, int],
    n: int,
    may_choose: bool,
) -> bool:
    """If a map over the workers divides rows, take all that it divides for rows.

    So a worker holds only its own shard of per-shard results, such as the activations
    that the backward pass needs. Parts of weights and of their gradients stay whole.
    """
    eqn = found.body.jaxpr.eqns[k]
    shapes = [found.of(x) for x in (*eqn.invars, *eqn.outvars)]
    if not may_choose or all(_with_rows(shape) is None for shape in shapes):
        return False
    dims = shards.divided_dimensions(form, axes)
    divided = [None if d is None else x[d] for x, d in zip(shapes, dims, strict=True)]
    inputs = divided[: len(eqn.invars)]
    for x in filter(None, inputs):
        x.decide(True, x.length)
    own = shards.read(form, axes, [bool(x and x.root.has_rows) for x in inputs])
    for x, has_parts in zip(divided[len(inputs) :], own.has_parts, strict=True):
        if x is not None:
            x.decide(not has_parts, x.length)
            if has_parts and x.root.has_rows:
                raise pairs.unpaired(eqn)
    found.shards[k] = own._replace(shards=math.prod(axes.values()) // n)
    return True
