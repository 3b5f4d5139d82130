"""Compare a program's communication before and after compilation."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from bagua_jax._internal.text.columns import columns, show
from bagua_jax.wire.base import PAIRWISE, Collective, Nodes, WireCount, num_bytes
from bagua_jax.wire.hlo import count
from bagua_jax.wire.stablehlo import intended
from bagua_jax.wire.weights import Shares

__all__ = ["Change", "WireComparison", "compare"]


class Change(NamedTuple):
    """Related collectives of the source, and what the compiler turned them into."""

    intended: tuple[Collective, ...]  # empty: the compiler added it
    compiled: tuple[Collective, ...]  # empty: the compiler removed it
    differences: tuple[str, ...]  # descriptions; empty if nothing changed


class WireComparison(NamedTuple):
    """Intended and compiled traffic; each collective belongs to exactly one change."""

    changes: tuple[Change, ...]

    @property
    def intended(self) -> WireCount:
        """Everything that the source sends."""
        return WireCount(tuple(c for change in self.changes for c in change.intended))

    @property
    def compiled(self) -> WireCount:
        """Everything that the compiled program sends."""
        return WireCount(tuple(c for change in self.changes for c in change.compiled))

    @property
    def differences(self) -> dict[str, float]:
        """Map each difference to the bytes per worker that it adds or saves.

        A change with several differences is one entry, with their names joined.
        """
        found: dict[str, float] = {}
        for change in self.changes:
            if change.differences:
                name = ", ".join(change.differences)
                sent = WireCount(change.compiled).bytes_per_worker
                planned = WireCount(change.intended).bytes_per_worker
                found[name] = found.get(name, 0.0) + sent - planned
        return found

    def table(self, nodes: Nodes | None = None) -> str:
        """Return a table of intended and compiled traffic per worker, and differences.

        Args:
            nodes: the node of each device. With it, bytes inside a node and between
                nodes have separate columns.
        """
        links = ("bytes",) if nodes is None else ("inside", "between")
        side = ("messages", *links)
        rows = [
            ("", "", "", "intended", *("",) * len(links), "compiled")
            + ("",) * (len(links) + 1),
            ("kind", "dtype", "group", *side, *side, "difference"),
        ]
        grouped: dict[tuple[str, ...], list[Change]] = defaultdict(list)
        for change in self.changes:
            shown = change.intended or change.compiled
            labels = (
                _join_unique(c.kind for c in shown),
                _join_unique(c.dtype for c in shown),
                _join_unique(str(c.group_size) for c in shown),
            )
            grouped[*labels, ", ".join(change.differences)].append(change)
        for (*labels, difference), changes in grouped.items():
            part = WireComparison(tuple(changes))
            rows.append((*labels, *part._traffic_cells(nodes), difference))
        more = self.compiled.bytes_per_worker - self.intended.bytes_per_worker
        total = f"{more:+,.10g} bytes" if abs(more) > 1e-6 else ""
        rows.append(("total", "", "", *self._traffic_cells(nodes), total))
        return columns(rows, "<<>" + ">" * 2 * len(side) + "<")

    def _traffic_cells(self, nodes: Nodes | None) -> list[str]:
        shown = []
        for part in (self.intended, self.compiled):
            shown.append(part.messages_per_worker)
            if nodes is None:
                shown.append(part.bytes_per_worker)
            else:
                shown += [part.bytes_inside(nodes), part.bytes_between(nodes)]
        return [show(number) for number in shown]

    def __str__(self) -> str:
        """Return the table."""
        return self.table()


def compare(
    lowered: Any,
    compiled: Any,
    *,
    branch_shares: Mapping[str, Shares] | None = None,
    trip_counts: Mapping[str, int] | None = None,
) -> WireComparison:
    """List the changes that a compiler made to a program's communication.

    Collectives of :func:`intended` and :func:`count` are paired if kind, groups, dtype,
    elements, weight and source path are equal. The remaining ones are paired if their
    groups are equal and the changes below explain the difference:

    - *widened*, *narrowed*: another dtype is sent (bfloat16 as float32 on CPU, or a
      conversion that moved to the other side of a collective).
    - *rewritten*: another kind (TPU runs a reduce-scatter, or a small all-gather, as an
      all-reduce).
    - *moved*: it runs more or less often, for example outside of a loop. *unrolled*:
      one operation became several, with the same total number of executions.
    - *combined*: several messages became one. *split*: one became several.
    - *removed*: nothing is sent. The group has one worker, another collective sends the
      same data, or the result is not used.
    - *added*: the source has no such collective, for example if the partitioner
      reshards an array.

    Each collective of both programs is in exactly one change, so bytes and messages of
    the changes add up to those of the two counts.

    Args:
        lowered: as for :func:`intended`, or its result.
        compiled: as for :func:`count`, or its result.
        branch_shares: as in :func:`count`, by path; for both programs.
        trip_counts: as in :func:`count`, by path; for both programs.

    Raises:
        ValueError: in the same cases as :func:`intended` and :func:`count`.

    Example (a sum in bfloat16, and a program like that of XLA for CPU):
        >>> import jax, jax.numpy as jnp
        >>> from bagua_jax import Workers
        >>> workers = Workers.abstract(4)
        >>> def f(x):
        ...     return jax.lax.psum(x, workers.axis_name)
        >>> total = workers.spmd(f, in_specs=workers.spec)
        >>> x = jax.ShapeDtypeStruct((4, 100), jnp.bfloat16)
        >>> lowered = total.trace(x).lower(lowering_platforms=("cpu",))
        >>> path = intended(lowered).collectives[0].path
        >>> compiled = f'''HloModule jit_f, replica_count=4
        ... ENTRY %main (x: f32[100]) -> f32[100] {{
        ...   %x = f32[100] parameter(0)
        ...   ROOT %y = f32[100] all-reduce(%x), metadata={{op_name="{path}"}}
        ... }}'''
        >>> print(compare(lowered, compiled))
                                  intended         compiled
        kind        dtype  group  messages  bytes  messages  bytes  difference
        all-reduce  bf16       4         1    300         1    600  widened bf16 -> f32
        total                            1    300         1    600  +300 bytes
    """
    named: dict[str, Any] = {"branch_shares": branch_shares, "trip_counts": trip_counts}
    if not isinstance(lowered, WireCount):
        lowered = intended(lowered, **named)
    if not isinstance(compiled, WireCount):
        compiled = count(compiled, **named)
    return _Pairing(lowered.collectives, compiled.collectives).comparison()


class _Part(NamedTuple):
    """The data of one dtype that a collective sends: an operand, or several."""

    site: int  # index of the collective
    kind: str
    groups: frozenset  # the groups; for a permute, the pairs
    dtype: str
    # For an all-gather this is the size of the gathered array, so that it matches an
    # all-reduce that replaces the all-gather.
    elements: int
    weight: float
    path: str
    # Whether the path is unreliable: it is empty, or the collective has several
    # operands, so that the path may belong to another collective of the source.
    anonymous: bool


_MATCH_FIELDS = ("kind", "groups", "dtype", "elements", "weight")
_RELAXED_MATCHES = [
    tuple(k for k in _MATCH_FIELDS if k not in changed)
    for changed in (
        ("dtype",),
        ("kind",),
        ("kind", "dtype"),
        ("weight",),
        ("weight", "dtype"),
    )
]


class _Pairing:
    """Matches the collectives of the source with those of the compiled program."""

    def __init__(self, meant: Sequence[Collective], sent: Sequence[Collective]):
        self.sites = meant, sent
        self.pending = _to_parts(meant), _to_parts(sent)  # not paired yet
        self.changed: list[tuple[_Part, _Part]] = []
        self.links: list[tuple[int, int]] = []  # (source index, compiled index)
        self.unrolled: set[int] = set()  # indices of unrolled source collectives

    def comparison(self) -> WireComparison:
        self.one_to_one((*_MATCH_FIELDS, "path"))
        for kept in _RELAXED_MATCHES[:3]:
            self.one_to_one((*kept, "path"))
        self.one_to_one(_MATCH_FIELDS)
        self.many_to_many(("kind", "groups", "dtype", "weight"), lambda p: p.elements)
        self.many_to_many(("kind", "groups", "dtype", "elements", "path"), _weight_of)
        for kept in _RELAXED_MATCHES[3:]:
            self.one_to_one((*kept, "path"))
        for kept in _RELAXED_MATCHES:
            self.one_to_one(kept, only=lambda part: part.anonymous)
        return WireComparison(tuple(self.changes()))

    def one_to_one(
        self,
        kept: Sequence[str],
        only: Callable[[_Part], bool] = lambda part: True,
    ) -> None:
        """Pair source and compiled parts whose ``kept`` fields are equal, in order."""
        waiting = _group_by(kept, self.pending[0])
        for part in [p for p in self.pending[1] if only(p)]:
            if waiting[_key_of_fields(kept, part)]:
                self.pair(waiting[_key_of_fields(kept, part)].pop(0), part)

    def many_to_many(
        self, kept: Sequence[str], amount: Callable[[_Part], float]
    ) -> None:
        """Pair groups of parts with equal ``kept`` fields and equal total amount."""
        meant, sent = _group_by(kept, self.pending[0]), _group_by(kept, self.pending[1])
        for key in [k for k in sent if meant[k]]:
            totals = [round(sum(map(amount, parts[key])), 9) for parts in (meant, sent)]
            if totals[0] == totals[1]:
                sets = [(meant[key], sent[key])]
            else:
                sets = _match_subsets(meant[key], sent[key], amount)
            for sources, results in sets:
                if amount is _weight_of:
                    self.unrolled.update(part.site for part in sources)
                first, *rest = sources
                for part in results:
                    self.links.append((first.site, part.site))
                for part in rest:
                    self.links.append((part.site, results[0].site))
                self.mark_paired(sources, results)

    def pair(self, meant: _Part, sent: _Part) -> None:
        self.changed.append((meant, sent))
        self.links.append((meant.site, sent.site))
        self.mark_paired([meant], [sent])

    def mark_paired(self, meant: Iterable[_Part], sent: Iterable[_Part]) -> None:
        for side, done in zip(self.pending, (meant, sent), strict=True):
            for part in done:
                side.remove(part)

    def changes(self) -> list[Change]:
        """Return one change per set of linked collectives, in the compiled order."""
        root: dict[tuple[int, int], tuple[int, int]] = {}

        def find(x: tuple[int, int]) -> tuple[int, int]:
            while root.setdefault(x, x) != x:
                x = root[x]
            return x

        for a, b in self.links:
            root[find((0, a))] = find((1, b))
        sets: dict[tuple[int, int], tuple[list[int], list[int]]] = {}
        for side in (1, 0):
            for site in range(len(self.sites[side])):
                members = sets.setdefault(find((side, site)), ([], []))
                members[side].append(site)
        return [self.make_change(meant, sent) for meant, sent in sets.values()]

    def make_change(self, meant: list[int], sent: list[int]) -> Change:
        source = tuple(self.sites[0][i] for i in meant)
        result = tuple(self.sites[1][i] for i in sent)
        if not result:
            kept = {_duplicate_key(self.sites[0][site]) for site, _ in self.links}
            if not any(c.bytes_sent for c in source):
                words = ["removed (sends nothing)"]
            elif all(_duplicate_key(c) in kept for c in source):
                words = ["removed (another like it stays)"]
            else:
                words = ["removed"]
        elif not source:
            words = ["added"]
        else:
            words = [
                word
                for a, b in self.changed
                if a.site in meant
                for word in _describe_changes(a, b)
            ]
            numbers = f"{len(source)} -> {len(result)}"
            if any(site in self.unrolled for site in meant):
                words.append(f"unrolled {numbers}")
            elif len(source) > len(result):
                words.append(f"combined {numbers}")
            elif len(source) < len(result):
                words.append(f"split {numbers}")
        return Change(source, result, tuple(dict.fromkeys(words)))


# Matches repeats of a loop's scope, which are removed before paths are compared. The
# source may repeat the scope, but XLA's path has it only once.
_REPEATED_LOOP_SCOPE = re.compile(r"(while/body/\w+/)\1+")


def _duplicate_key(c: Collective) -> tuple:
    """Return a key that is equal for collectives that are duplicates."""
    return c.kind, c.groups, c.arrays, c.weight


def _to_parts(collectives: Sequence[Collective]) -> list[_Part]:
    parts = []
    for site, c in enumerate(collectives):
        arrays: Iterable[tuple[str, int]] = c.arrays
        if c.kind.endswith("all-to-all"):  # operands may be slices of one array
            sums: dict[str, int] = defaultdict(int)
            for dtype, elements in c.arrays:
                sums[dtype] += elements
            arrays = sums.items()
        groups: Iterable[Any] = c.groups
        if c.kind in PAIRWISE:
            groups = [pair for pair in groups if pair[0] != pair[1]]
        elif c.kind != "collective-broadcast":
            groups = [frozenset(group) for group in groups]
        several = not c.path or c.operands > 1
        for dtype, elements in arrays:
            elements *= c.group_size if c.kind == "all-gather" else 1
            weight = round(c.weight, 9)
            path = _REPEATED_LOOP_SCOPE.sub(r"\1", c.path)
            row = (c.kind, frozenset(groups), dtype, elements, weight, path, several)
            parts.append(_Part(site, *row))
    return parts


def _weight_of(part: _Part) -> float:
    return part.weight


def _key_of_fields(kept: Sequence[str], part: _Part) -> tuple:
    return tuple(getattr(part, name) for name in kept)


def _group_by(kept: Sequence[str], parts: Iterable[_Part]) -> dict[tuple, list[_Part]]:
    found: dict[tuple, list[_Part]] = defaultdict(list)
    for part in parts:
        found[_key_of_fields(kept, part)].append(part)
    return found


def _match_subsets(
    sources: list[_Part], sent: list[_Part], amount: Callable[[_Part], float]
) -> list[tuple[list[_Part], list[_Part]]]:
    """Match each compiled part with source parts whose amounts add up to its own."""
    found, left = [], list(sources)
    for part in sent:
        sums: dict[float, list[int]] = {0: []}
        for i, source in enumerate(left):
            for total, chosen in list(sums.items()):
                reached = round(total + amount(source), 9)
                if reached <= amount(part):
                    sums.setdefault(reached, [*chosen, i])
            if round(amount(part), 9) in sums or len(sums) > 10_000:
                break
        if chosen := sums.get(round(amount(part), 9)):
            found.append(([left[i] for i in chosen], [part]))
            left = [source for i, source in enumerate(left) if i not in chosen]
    return found


def _describe_changes(source: _Part, compiled: _Part) -> list[str]:
    words = []
    if source.kind != compiled.kind:
        words.append(f"rewritten {source.kind} -> {compiled.kind}")
    if source.dtype != compiled.dtype:
        sizes = [num_bytes(dtype, 8) for dtype in (source.dtype, compiled.dtype)]
        word = (
            "recast"
            if sizes[0] == sizes[1]
            else ("widened", "narrowed")[sizes[0] > sizes[1]]
        )
        words.append(f"{word} {source.dtype} -> {compiled.dtype}")
    if source.weight != compiled.weight:
        words.append(f"moved {source.weight:.6g} -> {compiled.weight:.6g} runs")
    return words


def _join_unique(words: Iterable[str]) -> str:
    return "+".join(dict.fromkeys(words))
