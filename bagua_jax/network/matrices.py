"""Read networks from matrices of latencies and bandwidths in files."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bagua_jax._internal.arguments import require
from bagua_jax._internal.text import tabular
from bagua_jax._internal.warning import warn
from bagua_jax.network import _pair_rows
from bagua_jax.network.base import Link, Network
from bagua_jax.network.presets import NVLINK, TCP

__all__ = [
    "Pairs",
    "from_pairs",
    "from_rows",
    "from_text",
    "warn_if_milliseconds",
]

_ROUND_TRIP = re.compile(r"round[- ]?trip|\brtt\b|\bping\b", re.IGNORECASE)
# Largest plausible one-way latency, in seconds. Light travels halfway around the earth
# in 0.07 s.
_MAX_LATENCY = 1.0


class Pairs(NamedTuple):
    """A latency or a bandwidth for each pair of places (such as sites or hosts).

    Attributes:
        values: [n, n] seconds or bytes per second, or one number for all pairs.
        names: names of the places; may be empty.
        kind: ``tabular.TIME`` or ``tabular.RATE``.
        origin: description of the source of the values.
        cell: names the cell (row, column) of a table, whose values may have gaps (NaN).
    """

    values: np.ndarray | float
    names: Sequence[str]
    kind: str
    origin: str
    cell: Callable[[int, int], str] | None = None


def warn_if_milliseconds(latency: float | np.ndarray, where: str) -> None:
    """Warn about a latency that is probably in milliseconds."""
    longest = float(np.max(np.nan_to_num(latency), initial=0))
    if longest > _MAX_LATENCY:
        warn(
            f"{where}: a latency of {longest:,.6g} s one way is longer than that of "
            f"any network. If it is {longest:,.6g} ms, write {longest / 1e3:.6g} s."
        )


def all_from_table(path: Path, text: str, round_trip: bool | None) -> list[Pairs]:
    """Read a matrix, or a table with a row per pair, which may have both kinds."""
    if text.count("D\\D") > 1:
        raise ValueError(
            f"{path}: has several matrices of CUDA's p2pBandwidthLatencyTest. Keep one "
            "with its title, such as `Unidirectional P2P=Enabled Bandwidth`."
        )
    rows = tabular.read_rows(text, path)
    if columns := _pair_rows.read(rows, path):
        names = columns[0].names

        def pair(i: int, j: int) -> str:
            return f"{path}: the value from {names[i]!r} to {names[j]!r}"

        return [_completed(*column, pair, path, round_trip) for column in columns]
    table = tabular.as_matrix(rows, path)
    name = table.name(path)
    unit = tabular.unit_in(table.title)
    values, kind = tabular.numbers(table.cells, name, unit=unit, skip_diagonal=True)
    return [_completed(values, table.names, kind, table.title, name, path, round_trip)]


def _completed(
    values: np.ndarray,
    names: Sequence[str],
    kind: str,
    title: str,
    cell: Callable[[int, int], str],
    path: Path,
    round_trip: bool | None,
) -> Pairs:
    """Add missing directions, and halve round trips."""
    if not kind:
        raise _without_unit(values, path)
    values, gaps = tabular.mirrored(values)
    origin = path.name + f" ({gaps}; mirrored)" * bool(gaps)
    if kind == tabular.TIME:
        if round_trip is None:
            round_trip = bool(_ROUND_TRIP.search(title))
        values = values / 2 if round_trip else values
        origin += f" ({'half the round trip' if round_trip else 'read as one way'})"
        warn_if_milliseconds(values, str(path))
    return Pairs(values, names, kind, origin, cell)


def _without_unit(values: np.ndarray, path: Path) -> ValueError:
    if np.isin(values[~np.isnan(values)], (0, 1)).all():
        return ValueError(
            f"{path}: this is an adjacency matrix, without latencies or bandwidths. "
            "`bagua_jax.topologies.load` reads it as a topology."
        )
    return ValueError(
        f"{path}: the numbers have no unit, and may be latencies or bandwidths. Write "
        "the unit into the first cell of the table, such as ms or Gbit/s; with a row "
        "for each pair, into the column's name."
    )


def from_rows(
    rows: Any, path: Path, field: str, kind: str, lines: Sequence[int]
) -> Pairs:
    """Read a matrix in a YAML file; its unit is in the cells or in the field's name.

    Args:
        rows: a list of lists of numbers or text with units.
        path: path of the file, for errors.
        field: name of the matrix, for errors.
        kind: ``tabular.TIME`` or ``tabular.RATE``.
        lines: line numbers, for errors: one for the field, or one for each row.
    """
    where = f"{path}, line {lines[0]}: {field}"
    square = isinstance(rows, list) and all(isinstance(row, list) for row in rows)
    rule = f"{where} must hold numbers, in rows of equal length"
    require(square and len(rows) > 0, rule, rows)
    n = len(rows)
    lines = lines if len(lines) == n else [lines[0]] * n

    def name(i: int, j: int) -> str:
        return (
            f"{path}, line {lines[i]}: {field} must hold numbers: row {i}, column {j}"
        )

    for i, row in enumerate(rows):
        rule = f"{path}, line {lines[i]}: {field} must have {n} numbers in row {i}"
        require(len(row) == n, rule, len(row))
    cells = [
        ["" if x is None else x if isinstance(x, str) else str(x) for x in row]
        for row in rows
    ]
    values, found = tabular.numbers(cells, name, skip_diagonal=True)
    require(found in ("", kind), f"{where} must be a {kind}", found)
    pairs = Pairs(tabular.mirrored(values)[0], (), kind, "", name)
    if field not in ("latency", "bandwidth"):  # its name has the unit
        return _without_gaps(pairs, range(n))
    if not found and np.nan_to_num(values).any():
        example = "5 ms" if kind == tabular.TIME else "940 Mbit/s"
        raise ValueError(
            f"{where} has no unit. Write one in each cell, as in {example}."
        )
    return pairs


def from_text(text: str, where: str, kind: str) -> Pairs:
    """Read one value for all pairs, such as ``5 ms`` or ``1 Gbit/s``.

    A bandwidth in bits is nominal; payloads get the share that TCP over Ethernet leaves
    for them.
    """
    values, found = tabular.numbers([[text]], lambda i, j: where)
    value = float(values[0, 0])
    example = "5 ms" if kind == tabular.TIME else "1 Gbit/s"
    rule = f"{where}: must be a file, or a number with a unit, such as {example}"
    require(found == kind and value >= 0, rule, text)
    nominal = kind == tabular.RATE and re.search(r"b(it|ps|/s)", text) is not None
    return Pairs(value * (TCP if nominal else 1), (), kind, text)


def _without_gaps(pairs: Pairs, places: Sequence[int]) -> Pairs:
    """Return the pairs if there is a value between any two of the places."""
    if pairs.cell is None:
        return pairs
    at = np.unique(places)
    empty = np.isnan(np.asarray(pairs.values)[np.ix_(at, at)]) & (at[:, None] != at)
    if empty.any():
        cell = pairs.cell(*at[np.argwhere(empty)[0]])
        raise ValueError(f"{cell}: is empty, and so is the opposite direction.")
    return pairs


def from_pairs(
    latency: Pairs | None,
    bandwidth: Pairs | None,
    *,
    where: str,
    nodes: Sequence[Any] | None,
    workers: int | None,
    per_node: int | None,
    inside: Link = NVLINK,
    **common: Any,
) -> Network:
    """Make a network of places, each with one or several devices.

    Args:
        latency: latencies between places; ``None`` is refused.
        bandwidth: bandwidths between places; ``None`` is refused.
        where: the file, for errors.
        nodes: place of each device, by name or number. By default each place has
            ``per_node`` devices.
        workers: required number of devices.
        per_node: devices per place, by default 1.
        inside: the link between two devices of a place.
        common: ports, name and origin of the network.
    """
    if latency is None or bandwidth is None:
        key, value = ("bandwidth", "10 Gbit/s") if latency else ("latency", "5 ms")
        raise ValueError(
            f"{where}: states no {key}. Write `{key}: {value}` into a YAML file whose "
            f"`{'latency' if latency else 'bandwidth'}:` names the table, or pass "
            f"{key}={value!r} to network.load."
        )
    names = list(latency.names or bandwidth.names)
    row_of = {name.casefold(): i for i, name in enumerate(bandwidth.names)}
    if latency.names and row_of:
        lacks = [name for name in names if name.casefold() not in row_of]
        rule = f"{where}: latencies and bandwidths must have the same names"
        require(not lacks and len(row_of) == len(names), rule, lacks[:5] or len(row_of))
    tables = [x.values for x in (latency, bandwidth) if np.ndim(x.values)]
    n = len(names) or max(np.shape(values)[0] for values in tables)
    at = rows = _device_places(nodes, names, n, workers, per_node, where)
    if latency.names and row_of:
        rows = np.array([row_of[name.casefold()] for name in names])[at]
    sides = [
        np.broadcast_to(_without_gaps(x, own.tolist()).values, (n, n))[np.ix_(own, own)]
        for x, own in ((latency, at), (bandwidth, rows))
    ]
    same = at[:, None] == at
    common.setdefault(
        "origin", f"latency: {latency.origin}; bandwidth: {bandwidth.origin}"
    )
    latencies = np.where(same, inside.latency, sides[0])
    rates = np.where(same, inside.rate, sides[1])
    try:
        return Network(
            latencies, rates, np.unique(at, return_inverse=True)[1], **common
        )
    except ValueError as error:
        raise ValueError(f"{where}: {error}") from None


def _device_places(
    nodes: Sequence[Any] | None,
    names: Sequence[str],
    n: int,
    workers: int | None,
    per_node: int | None,
    where: str,
) -> np.ndarray:
    """Return the place of each device."""
    if nodes is None:
        size = per_node or 1
        rule = (
            f"{where}: has {n} places; with per_node={size} workers must be {n * size}"
        )
        some = ", ".join(names[:2])
        cure = (
            "To choose the places of the workers, write a YAML file with `latency: "
            f"{where}` and `nodes: [{some}, ...]`, one for each worker."
        )
        require(workers in (None, n * size), rule, workers, cure)
        return np.repeat(np.arange(n), size)
    known = {name.casefold(): i for i, name in enumerate(names)}
    at = []
    for node in nodes:
        place = known.get(str(node).casefold())
        rule = (
            f"{where}: nodes must be names of the table, such as {', '.join(names[:5])}"
        )
        require(place is not None, rule, node)
        at.append(place)
    require(
        workers in (None, len(at)),
        f"{where}: nodes has {len(at)} devices; workers must be the same number",
        workers,
    )
    return np.array(at)
