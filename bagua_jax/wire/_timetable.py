"""Which branches run in which step, and so which collectives.

The shares that a branch states are those of the long run. Where counters decide it,
the true choices replace them. Steps that take the same branches are of one *kind*.
"""

import collections
import dataclasses
import functools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.jaxprs.collectives import is_collective
from bagua_jax.wire import _counters, _flow, _links, hlo, stablehlo
from bagua_jax.wire._links import Taken, stated_shares
from bagua_jax.wire.base import Collective
from bagua_jax.wire.weights import _FIRST_UPDATE, Weights, of_steps, scoped_shares

_MIN_STEPS = 2**13  # that are followed, so that a short run shows its period
_KINDS = {
    "all-reduce": "reduce",
    "all-to-all": "scatter",
    "reduce-scatter": "scatter",
    "all-gather": "gather",
    "collective-permute": "permute",
}

_Route = tuple[tuple[Any, int], ...]  # equations and their branches, from the outside


@dataclasses.dataclass(frozen=True)
class _Cost:
    """A collective, a gradient or a server's message, and the branches around it."""

    route: _Route
    kind: str | None = None  # only of a collective
    size: int = 0  # bytes of its operands
    group_size: int = 0

    def chance(self, taken: Taken) -> float:
        """Return the probability that a step runs it."""
        return math.prod(taken.shares(eqn)[k] for eqn, k in self.route)


@dataclasses.dataclass(frozen=True)
class Timetable:
    """The kinds of an algorithm's steps, and their order.

    Attributes:
        kinds: the branches that each kind takes.
        order: the kind of each step from the first, for more steps than were asked.
        warmup_steps: the steps before the stated shares hold.
        period: steps after which the order then repeats; ``None`` if it does not, or
            if the stated shares are not those of a period.
        costs: all that depends on a branch.
    """

    kinds: Sequence[Taken]
    order: np.ndarray
    warmup_steps: int
    period: int | None
    costs: Sequence[_Cost]

    def executions(self, text: str) -> np.ndarray:
        """Return how often each kind runs each collective of a program, [kinds, all].

        They are in the order of ``wire.count``. A column is NaN if its collective is
        in a branch that is not the algorithm's.
        """
        by_scopes = collections.defaultdict(list)
        for cost in self.costs:
            if cost.kind:
                scopes = (_scope(_links.path_of(eqn), k) for eqn, k in cost.route)
                by_scopes["".join(scopes)].append(cost)
        compiled = _with_scopes(text)
        table = np.ones((len(self.kinds), len(compiled)))
        for column, c in zip(table.T, compiled, strict=True):
            scopes = c.name[: c.name.rfind("|") + 1]
            siblings = [other for other in compiled if other.name == c.name]
            if sources := _sources(c, siblings, by_scopes[scopes]):
                chances = [[x.chance(kind) for x in sources] for kind in self.kinds]
                column[:] = np.average(chances, 1, [x.size or 1 for x in sources])
            elif scopes:
                column[:] = np.nan
            column *= c.weight
        return table


def forks(jaxpr: Any, axes: Mapping[str, int]) -> dict[int, Any]:
    """Return the equations whose branches differ in their costs, by their ids."""
    costs = _costs(forms.Body.of(jaxpr), axes, ())
    equations = {id(eqn): eqn for cost in costs for eqn, _ in cost.route}
    return {k: x for k, x in equations.items() if not _costs_the_same(x, axes)}


def permutes(jaxpr: Any, axes: Mapping[str, int]) -> list[_Cost]:
    """Return the collectives of all branches that send from worker to worker."""
    return [x for x in _costs(forms.Body.of(jaxpr), axes, ()) if x.kind == "permute"]


def graph_forks(jaxpr: Any, axes: Mapping[str, int]) -> dict[int, Any]:
    """Return :func:`forks`, and the equations that choose among graphs."""
    routes = (x.route for x in permutes(jaxpr, axes))
    return forks(jaxpr, axes) | {id(eqn): eqn for route in routes for eqn, _ in route}


def of_step(
    jaxpr: Any,
    axes: Mapping[str, int],
    steps: int,
    warmup_steps: int,
    equations: Mapping[int, Any] | None = None,
    *,
    coins: bool = False,
) -> Timetable:
    """Follow a traced ``_flow.noted_step`` over the steps of a run.

    Args:
        jaxpr: the step.
        axes: the sizes of the workers' axes.
        steps: the steps of the run, with those of its ancestors.
        warmup_steps: as the algorithm states them; counters overrule that.
        equations: those whose branches tell kinds apart; by default :func:`forks`.
        coins: whether to toss coins as a run with the trace's seed does. Otherwise
            their branches keep the stated shares.
    """
    costs = [x for x in _costs(forms.Body.of(jaxpr), axes, ()) if x.route]
    equations = equations or forks(jaxpr, axes)
    if all(stated_shares(x) == stated_shares(x, True) for x in equations.values()):
        warmup_steps = 0  # the argument means something else
    length = max(_MIN_STEPS, 2 ** (2 * steps).bit_length())
    chosen = _counters.choices(jaxpr, equations, length, coins=coins)
    chosen = {k: x for k, x in chosen.items() if _keeps_its_odds(x)}

    def taken(step: int) -> Taken:
        shares = {
            k: np.eye(len(forms.called(equations[k])))[x[step]].mean(0).tolist()
            for k, x in chosen.items()
            if _counters.UNDECIDED not in x[step]
        }
        return Taken(bool(step < warmup_steps), shares)

    is_early = np.arange(length)[:, None] < warmup_steps
    firsts, order = _distinct_rows(np.hstack([is_early, *chosen.values()]))
    kinds = [*map(taken, firsts)]
    chances = np.array([[x.chance(kind) for x in costs] for kind in kinds])
    kept, merged = _distinct_rows(chances)  # a branch may choose, and not be reached
    kinds, order = [kinds[k] for k in kept], merged[order]
    if coins:  # a short run of them may repeat by chance
        return Timetable(kinds, order, warmup_steps, None, costs)
    excess = np.unique(chances[kept] - [x.chance(Taken()) for x in costs], axis=1)
    first_change = int(np.argmax(order != order[0]))
    for start in warmup_steps, first_change * (first_change < steps):
        if period := _period(order[start:], excess, steps - start):
            return Timetable(kinds, order, start, period, costs)
    return Timetable(kinds, order, warmup_steps, None, costs)


def _costs(body: forms.Body, axes: Mapping[str, int], route: _Route) -> Iterator[_Cost]:
    for eqn in body.jaxpr.eqns:
        if is_collective(eqn, [*axes]):
            n = math.prod(axes.get(axis, 1) for axis in forms.axes_of(eqn))
            groups = eqn.params.get("axis_index_groups") or [range(n)]
            members = eqn.params.get("perm", groups[0])
            size = _links.bytes_of(eqn.invars)
            yield _Cost(route, _links.kind_of(eqn, ""), size, len(members))
        elif _flow.notes_of(eqn).keys() & {"gradient", "server"}:
            yield _Cost(route)
        elif isinstance(form := forms.nested(eqn), forms.Known):
            for k, inner in enumerate(form.bodies):
                turn = ((eqn, k),) if stated_shares(eqn) else ()
                yield from _costs(inner, axes, route + turn)


def _costs_the_same(eqn: Any, axes: Mapping[str, int]) -> bool:
    """Return whether all branches send the same, as the turns of most graphs do."""
    first, *others = ([*_costs(forms.Body(x), axes, ())] for x in forms.called(eqn))
    return all(x.kind for x in first) and all(x == first for x in others)


def _keeps_its_odds(chosen: np.ndarray) -> bool:
    """Return whether the stated shares are also those of the undecided steps alone.

    They are not if a coin is only tossed in every few steps.
    """
    undecided = np.flatnonzero((chosen == _counters.UNDECIDED).any(1))
    return bool((np.diff(undecided) == 1).all())


def _distinct_rows(table: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Number rows as they first occur; return those places, and each row's number."""
    numbers: dict[bytes, int] = {}
    order = np.array([numbers.setdefault(x.tobytes(), len(numbers)) for x in table])
    return np.unique(order, return_index=True)[1], order


def _period(order: np.ndarray, excess: np.ndarray, steps: int) -> int | None:
    """Return the first length that has the stated shares, if it repeats in ``steps``.

    ``excess`` is [kinds, costs], the chance of each cost minus the stated one.
    """
    is_even = np.ones(len(order) // 2, bool)
    for column in excess.T:
        is_even &= abs(column[order[: len(is_even)]].cumsum()) < 1e-5
    if not is_even.any():
        return None
    period = int(np.argmax(is_even)) + 1
    seen = order[: max(steps, 2 * period)]
    return period if (seen[period:] == seen[:-period]).all() else None


# --- the collectives of the compiled step ---


def _scope(path: str, branch: int) -> str:
    return f"{scoped_shares(path)}{branch}|"


class _EveryBranch(Weights):
    """Count each branch with shares in full, and rename the collectives inside of it.

    A name is then the scopes of its branches, and a number for the innermost.
    """

    def __init__(self) -> None:
        super().__init__("wire.count", None, None)
        self._branches = 0

    def loop(self, body, condition, *, name, path, known):
        if scoped_shares(path) is None or known is not None or _FIRST_UPDATE in path:
            return super().loop(body, condition, name=name, path=path, known=known)
        return self.branches([condition, body], name=name, path=path)

    def branches(self, parts, *, name, path):
        if scoped_shares(path) is None:
            return super().branches(parts, name=name, path=path)
        self._branches += 1
        number = str(self._branches)
        return [
            c._replace(name=_scope(path, k) + (c.name if "|" in c.name else number))
            for k, part in enumerate(parts)
            for c in part
        ]


@functools.lru_cache(maxsize=1)  # runs that share a program have the same text
def _with_scopes(text: str) -> tuple[Collective, ...]:
    weights = _EveryBranch()
    if not text.lstrip().startswith("HloModule"):
        return stablehlo._Visitor(stablehlo._to_mlir(text), weights).count().collectives
    found = hlo._weighted_collectives(hlo._parse_module(text), weights)
    return of_steps(found).collectives


def _sources(
    compiled: Collective, siblings: list[Collective], costs: list[_Cost]
) -> list[_Cost]:
    """Find the traced collectives that a compiled one may come from.

    Scopes do not tell branches with equal shares apart, so their messages must. If
    several fit, each counts by its size, which keeps the sum of the bytes.

    Args:
        compiled: a collective of the program.
        siblings: all that are in its branch. XLA may have combined some.
        costs: the traced collectives with its scopes.
    """
    costs = [x for x in costs if x.kind == _KINDS.get(compiled.kind)] or costs
    size = sum(c.operand_bytes for c in siblings if c.kind == compiled.kind)
    sizes: collections.Counter[_Route] = collections.Counter()
    for cost in costs:
        sizes[cost.route] += cost.size
    costs = [x for x in costs if sizes[x.route] == size] or costs
    return [x for x in costs if x.group_size == compiled.group_size] or costs
