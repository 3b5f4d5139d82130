"""How often a collective runs: trip counts of loops, and shares of branches."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from bagua_jax._internal.text.columns import show
from bagua_jax.wire.base import Collective, WireCount

__all__ = [
    "Shares",
    "Weights",
    "counted_trips",
    "in_warmup",
    "scoped_shares",
    "scoped_trips",
    "weighted",
]

Shares = Sequence[float] | np.ndarray

_FIRST_UPDATE = "only_first_update"  # a scope of `algorithms._first_update`


class Weights:
    """Weight collectives by how often they run: loop trip counts and branch shares.

    These numbers are read from the program, or passed in by the caller.

    Args:
        caller: name of the calling function, for error messages.
        branch_shares: as in :func:`bagua_jax.wire.count`.
        trip_counts: as in :func:`bagua_jax.wire.count`.
    """

    def __init__(
        self,
        caller: str,
        branch_shares: Mapping[str, Shares] | None,
        trip_counts: Mapping[str, int] | None,
    ):
        self._caller = caller
        self._shares = {k: [*map(float, v)] for k, v in (branch_shares or {}).items()}
        self._trips = dict(trip_counts or {})
        self._conditionals: set[str] = set()
        self._loops: set[str] = set()

    def loop(
        self,
        body: Sequence[Collective],
        condition: Sequence[Collective],
        *,
        name: str,
        path: str,
        known: int | None,
    ) -> list[Collective]:
        """Weight a loop's collectives by its trip count.

        The loop's condition runs once more than its body.
        """
        self._loops.update({name, path} - {""})
        given = _stated(self._trips, path, name)
        trips = given if known is None else known
        trips = scoped_trips(path) if trips is None else trips
        if trips is not None:
            return weighted(body, trips) + weighted(condition, trips + 1)
        if any(c.bytes_sent for c in [*body, *condition]):
            raise ValueError(
                f"{self._caller}: the trip count of {_label(name, path)} is unknown, "
                "and this loop communicates. Use lax.scan, or lax.fori_loop with "
                f"Python integers as bounds, or pass trip_counts={{{path or name!r}: "
                "...}."
            )
        return []

    def branches(
        self, parts: Sequence[Sequence[Collective]], *, name: str, path: str
    ) -> list[Collective]:
        """Weight the collectives of each branch by its share of the runs."""
        self._conditionals.update({name, path} - {""})
        shown = _label(name, path)
        counts = [WireCount(tuple(part)) for part in parts]
        totals = [(c.bytes_per_worker, c.messages_per_worker) for c in counts]
        shares = _stated(self._shares, path, name)
        if shares is None:
            shares = scoped_shares(path)
        if shares is None and np.allclose(totals, totals[0], rtol=1e-12):
            shares = [1 / len(parts)] * len(parts)
        if shares is None:
            sent = "; ".join(
                f"branch {i}: {show(b)} bytes in {show(m)} messages"
                for i, (b, m) in enumerate(totals)
            )
            raise ValueError(
                f"{self._caller}: the branches of {shown} send different amounts, and "
                f"it is unknown how often each is taken: {sent}. Use "
                "bagua_jax.branches.switch(..., shares=...), or pass "
                f"branch_shares={{{path or name!r}: (...)}}."
            )
        valid = len(shares) == len(parts) and min(shares) >= 0
        if not valid or not math.isclose(sum(shares), 1, abs_tol=1e-6):
            raise ValueError(
                f"{self._caller}: {shown} needs {len(parts)} shares, one per branch, "
                f"each at least 0, with sum 1; got {tuple(shares)}."
            )
        pairs = zip(parts, shares, strict=True)
        return [c for part, share in pairs for c in weighted(part, share)]

    def require_known_names(self) -> None:
        """Raise if the caller named a loop or conditional that the program lacks."""
        for argument, given, known in (
            ("branch_shares", self._shares, self._conditionals),
            ("trip_counts", self._trips, self._loops),
        ):
            if unknown := sorted(given.keys() - known - {*map(_plain, known)}):
                raise ValueError(
                    f"{self._caller}: {argument} must use names of the program, which "
                    f"are {sorted(known)}; got {unknown}."
                )


def _label(name: str, path: str) -> str:
    return f"{name} ({path})" if path not in ("", name) else name


def weighted(collectives: Sequence[Collective], factor: float) -> list[Collective]:
    """Multiply the weights of collectives."""
    return [c._replace(weight=c.weight * factor) for c in collectives]


def _plain(path: str) -> str:
    """Remove the names of algorithms from a path; callers may leave them out."""
    return re.sub(r"\balgorithm\.[^/()]+/?", "", path)


def _stated(given: Mapping[str, Any], path: str, name: str) -> Any:
    keys = path, _plain(path), name
    return next((given[key] for key in keys if key in given), None)


def scoped_shares(path: str) -> list[float] | None:
    """Read branch shares from the ``branch_shares`` name scope around a conditional.

    >>> scoped_shares("jit(f)/branch_shares(0.9,0.1)/cond/branch_1_fun/cond")
    >>> scoped_shares("jit(f)/vmap(branch_shares(0.9,0.1))/cond")
    [0.9, 0.1]
    """
    scope = re.search(r"branch_shares\(([^()]*)\)\)*/[^/]*$", path)
    return [float(share) for share in scope[1].split(",")] if scope else None


def scoped_trips(path: str) -> float | None:
    """Return the share of steps in which ``branches.update_if`` runs its function.

    >>> scoped_trips("jit(f)/branch_shares(0.75,0.25,0.0)/while")
    0.25
    """
    shares = scoped_shares(path)
    return None if shares is None else math.fsum(shares[1:])


def in_warmup(text: str) -> str:
    """Change a program's text so that a step of its warm-up is counted.

    Warm-up branches run only in the first steps, so their share is 0. In the returned
    text they are always taken. What only an algorithm's first update sends is left out.

    Args:
        text: the program, as for :func:`bagua_jax.wire.count` or ``intended``.

    Example:
        >>> in_warmup("branch_shares(0.0,1.0)/cond branch_shares(0.75,0.25)/cond")
        'branch_shares(1.0,0.0)/cond branch_shares(0.75,0.25)/cond'
    """

    def select_warmup(scope: re.Match) -> str:
        if scope["once"]:
            return scope[0]
        shares = [float(share) for share in scope["shares"].split(",")]
        if 0.0 in shares:
            warmup = shares.index(0.0)
            shares = [float(i == warmup) for i in range(len(shares))]
        return f"branch_shares({','.join(map(repr, shares))})"

    once = rf"(?P<once>{_FIRST_UPDATE}\)*/(\w+\()*)?"
    return re.sub(once + r"branch_shares\((?P<shares>[^()]*)\)", select_warmup, text)


def of_steps(collectives: Sequence[Collective]) -> WireCount:
    """Leave out the checksums of a first update, which are a late part of ``init``."""
    kept = (c for c in collectives if c.weight or _FIRST_UPDATE not in c.path)
    return WireCount(tuple(kept))


def counted_trips(start: Any, step: Any, limit: Any, direction: str) -> int | None:
    """Count the trips of ``i = start; while i < limit: i += step``; None if unknown.

    >>> counted_trips(0, 2, 5, "LT"), counted_trips(5, -1, 0, "GT")
    (3, 5)
    >>> counted_trips(0, 1, None, "LT"), counted_trips(0, -1, 5, "LT")
    (None, None)
    """
    if not all(isinstance(x, int) for x in (start, step, limit)):
        return None
    if direction in ("LT", "LE") and step > 0:
        return max(0, math.ceil((limit - start + (direction == "LE")) / step))
    if direction in ("GT", "GE") and step < 0:
        return max(0, math.ceil((start - limit + (direction == "GE")) / -step))
    return None
