"""Group the operations of a step into programs, and order the programs."""

from collections.abc import Collection, Iterable, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from bagua_jax.experimental._operations import FlatStep, is_exchange

_CASTS = ("pcast", "pvary", "retype")
_ALIASES = (*_CASTS, "reshape", "squeeze")  # these do not change the data


class Group(NamedTuple):
    """The operations of one program.

    Attributes:
        kind: ``"exchange"`` for a single exchange, otherwise ``"compute"``.
        operations: indices of the operations that it runs, in order.
        makes: values that this program alone makes. Some operations run again in each
            program that needs them.
    """

    kind: Literal["compute", "exchange"]
    operations: list[int]
    makes: list[int]


def group_operations(step: FlatStep, wanted: Sequence[Any]) -> list[Group]:
    """Group the operations that the wanted values need, in the order to run them.

    A cut (``step.cuts``) is a value at which a program must end. Operations between two
    cuts are in one group. A group runs right before the first exchange that needs it.
    """
    ops = step.operations
    producer = {v: k for k, op in enumerate(ops) for v in op.makes}
    parents = [[producer[v] for v in op.numbers if v in producer] for op in ops]

    def producers(values: Iterable[Any]) -> list[int]:
        return [producer[v] for v in values if isinstance(v, int) and v in producer]

    needed = _ancestors(parents, producers(wanted))
    exchanges = {k for k in needed if is_exchange(ops[k].equation)}
    awaited: dict[int, frozenset[int]] = {}  # exchanges that an operation depends on
    # Repeated operations run again in each program that needs them. There are two
    # kinds: operations that need no input, and aliases of a program's results, because
    # a program could return an alias only as a copy.
    repeated: set[int] = set()
    aliases: set[int] = set()
    depends: dict[int, set[int]] = {}  # dependencies that are not repeated
    given = {*step.inputs, *step.constants}
    for k in needed:
        own = exchanges & {k}
        awaited[k] = frozenset(own.union(*(awaited[b] for b in parents[k])))
        depends[k] = set().union(
            *(depends[b] if b in repeated else {b} for b in parents[k])
        )
        name, reads = ops[k].equation.primitive.name, set(ops[k].numbers)
        others = reads & {v for b in set(parents[k]) - aliases for v in ops[b].makes}
        if name in _CASTS and others <= step.cuts.keys():
            aliases.add(k)
        elif name in _ALIASES and not others and not depends[k]:
            aliases.add(k)
        elif own or given & reads or set(parents[k]) - (repeated - aliases):
            continue
        repeated.add(k)
    exchanges = _order_exchanges(sorted(exchanges), awaited)
    position = {k: i for i, k in enumerate(exchanges)}
    # Position of the last exchange that an operation waits for.
    latest = {k: max((position[e] for e in awaited[k]), default=-1) for k in needed}

    groups: list[tuple[Literal["compute", "exchange"], list[int]]] = []
    done = set(repeated)
    used_by: dict[int, list[int]] = {}
    for k in needed:
        for b in depends[k]:
            used_by.setdefault(b, []).append(k)
    # Positions of the exchanges waited for so far. All exchanges before the last entry
    # have finished.
    waited_for = [-1]

    def schedule_compute(ends: Iterable[int]) -> None:
        """Schedule ``ends`` and their inputs, ordered by the exchange they wait for."""
        ends = {m for k in ends for m in (depends[k] if k in repeated else {k})}
        missing = _ancestors(depends, ends, done)
        waits: dict[int, int] = {}
        for k in reversed(missing):
            users = [waits[u] for u in used_by.get(k, ()) if u in waits]
            is_ready = latest[k] <= waited_for[-1]
            waits[k] = min(users, default=waited_for[-1]) if is_ready else latest[k]
        for last in sorted(set(waits.values())):
            waited_for.append(last)
            split_at_cuts([k for k in missing if waits[k] == last])

    def split_at_cuts(missing: list[int]) -> None:
        for k in missing:
            for v in ops[k].makes:
                if v in step.cuts and k not in done:
                    ends = [m for m in producers(step.cuts[v]) if m in missing]
                    add_group(_ancestors(depends, ends, done))
        add_group([k for k in missing if k not in done])

    results = set(producers(wanted))

    def add_group(group: list[int]) -> None:
        # If an operation's only user is an alias (such as a reshape) that the step
        # returns, add it to this group, because a later program would have to copy it.
        for k in group:
            users = results.intersection(used_by.get(k, ())).difference(group)
            if len(used_by.get(k, ())) == 1 and all(map(is_alias, users)):
                group = [*group, *users]
        if group:
            groups.append(("compute", group))
            done.update(group)

    def is_alias(k: int) -> bool:
        reads, makes = ops[k].numbers, ops[k].makes
        sizes = [np.prod(step.types[v].shape) for v in (*reads, *makes)]
        name = ops[k].equation.primitive.name
        return name in (*_ALIASES, "broadcast_in_dim") and sizes[1:] == sizes[:-1]

    for k in exchanges:
        schedule_compute(parents[k])
        groups.append(("exchange", [k]))
        done.add(k)
    ends: dict[tuple[int, ...], list[int]] = {}
    for k in producers(wanted):
        seen = sorted(position[e] for e in awaited[k])
        ends.setdefault(tuple(reversed(seen)), []).append(k)
    for _, last in sorted(ends.items(), key=lambda end: end[0]):
        schedule_compute(last)

    again = {k: [b for b in parents[k] if b in repeated] for k in needed}
    in_groups = {k for _, group in groups for k in group}
    ungrouped = [k for k in set(producers(wanted)) if k not in in_groups]
    if ungrouped:
        groups.append(("compute", _ancestors(again, ungrouped)))
    return [
        Group(kind, _ancestors(again, group), [v for k in group for v in ops[k].makes])
        for kind, group in groups
    ]


def _order_exchanges(
    exchanges: Iterable[int], awaited: dict[int, frozenset[int]]
) -> list[int]:
    """Order the exchanges phase by phase, in the same order on all workers.

    Phase 1 has the exchanges that depend on no other exchange, phase 2 those that
    depend only on phase 1, and so on. Within a phase, exchanges normally run in the
    order in which their inputs are computed. The exception is exchanges that each
    depend on a single exchange of the previous phase. They run in the order in which
    their results are needed, so that the next step's forward pass overlaps with the
    last messages of this step.
    """
    depth: dict[int, int] = {}
    chained: set[int] = set()
    for k in exchanges:
        depths = [depth[e] for e in awaited[k] if e != k]
        depth[k] = 1 + max(depths, default=0)
        if depths.count(depth[k] - 1) == 1:
            chained.add(k)
    # For each exchange: the position of the first operation that needs both this
    # exchange and another one of the same phase.
    needed = dict.fromkeys(depth, len(awaited))
    for position, k in enumerate(sorted(awaited)):
        for e in awaited[k] & chained:
            if any(depth[other] == depth[e] for other in awaited[k] if other != e):
                needed[e] = position
                chained.remove(e)
    return sorted(depth, key=lambda k: (depth[k], needed[k], k))


def _ancestors(parents, ends: Iterable[int], done: Collection[int] = ()) -> list[int]:
    """Return ``ends`` and their dependencies in order, except those in ``done``."""
    found: set[int] = set()
    stack = list(ends)
    while stack:
        k = stack.pop()
        if k not in found and k not in done:
            found.add(k)
            stack += parents[k]
    return sorted(found)
