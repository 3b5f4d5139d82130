"""Let a worker run its own shard of a ``shard_map`` over the workers' axis.

In the plain step, the body of such a map already has one worker's rows. If all workers
had these rows, all shards would compute the same. So the body may do anything with its
rows, a ``psum`` counts n times, and other collectives make rows meet.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._rows import pairs
from bagua_jax.training._rows.pairs import Problem

_TOTALS = kinds.PSUMS | {"pmax", "pmin"}
_GATHERS = "all_gather", "all_gather_invariant"

# What a value of the body depends on. A mark is a set of these, and of problems.
_ROWS = "the shard's rows"
_PART = "the shard's part of an array without rows"
_INDEX = "the shard's index"


class Team(NamedTuple):
    """The workers, as the step's meshes see them.

    Attributes:
        n: their number.
        axes: their axes in the user's mesh.
        is_simulated: whether they have no mesh.
    """

    n: int
    axes: tuple[str, ...] = ()
    is_simulated: bool = False

    def axes_in(self, form: forms.ShardMap) -> dict[str, int]:
        """Return the axes of a map that count the workers, with their sizes.

        If its mesh is not the workers', these are axes with n shards. Failing that, it
        is one axis with several shards for each worker.
        """
        sizes = form.mesh.shape
        choices = [self.axes] if form.axes >= {*self.axes} else []
        if self.is_simulated or not sizes.keys() >= {*self.axes}:
            entries = map(_names, itertools.chain(*form.in_specs))
            choices += [x[:k] for x in entries for k in range(1, len(x) + 1)]
        exact = [x for x in choices if math.prod(sizes[a] for a in x) == self.n]
        finer = [x for x in choices if len(x) == 1 and sizes[x[0]] % self.n == 0]
        return {a: sizes[a] for a in next(iter(exact + finer), ())}

    def is_mapped_in(self, closed: Any) -> bool:
        """Return whether a program has a ``shard_map`` over the workers."""
        found = map(forms.nested, forms.all_equations(closed.jaxpr))
        return any(isinstance(x, forms.ShardMap) and self.axes_in(x) for x in found)


class OwnShard(NamedTuple):
    """How a worker runs a ``shard_map`` over the workers.

    Attributes:
        sizes: of the workers' axes.
        is_own: for each input and then each output, whether the worker holds only its
            own shard. It holds all of the others, such as sharded weights.
        has_parts: for each output, whether it differs between shards that have the same
            rows.
        problems: for each output, the first operation in which rows have met.
        only_adds: whether its collectives over these axes are all sums or extremes.
        has_own_index: whether a shard's index only makes keys, so that the worker's
            index can stand for it.
        shards: the number of a worker's shards, which is usually one.
        counts_all: whether a ``psum`` counts n times, and not once.
    """

    sizes: Mapping[str, int]
    is_own: tuple[bool, ...]
    has_parts: tuple[bool, ...]
    problems: tuple[Problem | None, ...]
    only_adds: bool
    has_own_index: bool
    shards: int = 1
    counts_all: bool = True

    def needs_no_others(self, form: forms.ShardMap) -> bool:
        """Return whether the other workers' shards need not be run at all."""
        both = zip(divided_dimensions(form, self.sizes), self.is_own, strict=True)
        holds_all = any(dim is not None and not is_own for dim, is_own in both)
        return self.only_adds and self.has_own_index and not holds_all


def divided_dimensions(
    form: forms.ShardMap, axes: Mapping[str, int]
) -> list[int | None]:
    """Return the dimension that these axes divide, of each input and each output.

    Raises:
        Unpaired: if only some of them divide a dimension.
    """
    found = []
    for spec in (*form.in_specs, *form.out_specs):
        entries = [{*_names(entry)} for entry in spec]
        dims = [d for d, names in enumerate(entries) if not names.isdisjoint(axes)]
        if any(not entries[d] >= {*axes} for d in dims):
            raise pairs.unpaired()
        found.append(dims[0] if dims else None)
    return found


def read(
    form: forms.ShardMap, axes: Mapping[str, int], has_rows: Sequence[bool]
) -> OwnShard:
    """Read the body of a map; ``has_rows`` is true for inputs whose rows it divides."""
    problems: list[Problem] = []
    collectives: set[str] = set()
    sent: set[Any] = set()

    def rule(eqn: Any, marks: list[frozenset]) -> list[frozenset]:
        name = eqn.primitive.name
        mark = _union(marks)
        named = {*forms.axes_of(eqn)} & {*axes}
        if kinds.is_copy(eqn):
            return marks
        if name.startswith("random_") and _INDEX in mark:
            mark = mark - {_INDEX} | {_ROWS}
        elif named and name == "axis_index":
            mark = frozenset({_INDEX})
        elif named:
            has_groups = eqn.params.get("axis_index_groups") is not None
            collectives.add("in groups" if has_groups else name)
            sent.update(mark)
            if name in _TOTALS and named == {*axes} and not has_groups:
                return [x - {_ROWS, _PART, _INDEX} for x in marks]
            if _ROWS in mark and name not in _TOTALS | {"reduce_scatter"}:
                problems.append(Problem("moves rows between shards", (eqn,)))
                mark |= {len(problems) - 1}
            if name in _GATHERS and named == {*axes} and not has_groups:
                mark -= {_ROWS, _PART, _INDEX}
            elif name == "reduce_scatter":
                mark = mark - {_ROWS} | {_PART}
            elif name not in _TOTALS and mark.isdisjoint(range(len(problems))):
                mark |= {_PART}
        return [mark] * len(eqn.outvars)

    inputs = [
        frozenset(() if dim is None else [_ROWS if is_rows else _PART])
        for dim, is_rows in zip(divided_dimensions(form, axes), has_rows, strict=False)
    ]
    outputs = jaxprs.propagate(form.body.jaxpr, inputs, _union, rule)

    def first_problem(mark: frozenset) -> Problem | None:
        return next((x for k, x in enumerate(problems) if k in mark), None)

    return OwnShard(
        axes,
        is_own=(),
        has_parts=tuple(not x.isdisjoint({_PART, _INDEX}) for x in outputs),
        problems=tuple(map(first_problem, outputs)),
        only_adds=collectives <= _TOTALS,
        has_own_index=_INDEX not in sent.union(*outputs),
    )


def of(eqn: Any) -> OwnShard | None:
    """Return how a worker runs an equation, if that is a map over the workers."""
    return getattr(forms.nested(eqn), "own", None) if forms.is_rewritten(eqn) else None


def _names(entry: Any) -> tuple[str, ...]:
    return entry if isinstance(entry, tuple) else (entry,) if entry else ()


def _union(marks: Sequence[frozenset]) -> frozenset:
    return frozenset().union(*marks)
