"""Read links from the output of iperf3 and nccl-tests."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from bagua_jax._internal.warning import warn
from bagua_jax.network import _nccl_tests
from bagua_jax.network.base import Link

__all__ = ["Report", "read_report"]


class Report(NamedTuple):
    """Links that a tool measured.

    Attributes:
        between: the link between nodes; None if only one node was measured.
        inside: the link inside a node; None if it was not measured.
        shape: number of nodes, and devices per node; None if unknown.
        origin: description of the measurement.
        factors: ratios of measured to predicted time, as in ``Network.exchanges``.
    """

    between: Link | None
    inside: Link | None
    shape: tuple[int, int] | None
    origin: str
    factors: Mapping[str, Mapping[float, float]]


_IPERF_ROW = re.compile(
    r"\[\s*(SUM|\d+)\].*?\ssec\s.*?Bytes\s+([\d.]+) ([KMGT]?)(bits|Bytes)/sec(.*)"
)
_SATURATED_LOSS = 1.0  # percent of UDP datagrams that a full link drops at least


def read_report(text: str, path: Path, latency: float | None = None) -> Report | None:
    """Read the output of a measuring tool; None if the tool is unknown.

    Args:
        text: the output.
        path: its file, for messages.
        latency: seconds one way, instead of those that iperf3 reports.

    Raises:
        ValueError: if the tool reports an error, or the output does not determine a
            link.
    """
    start = re.search(r"^\s*\{", text, re.MULTILINE)  # warnings may come first
    if start and re.search(r'"(intervals|end)"\s*:', text):
        return _read_iperf_json(text[start.end() - 1 :], path, latency)
    if _nccl_tests.HEADER.search(text):
        return Report(*_nccl_tests.read(text, path))
    if _IPERF_ROW.search(text):
        return _read_iperf_text(text, path, latency)
    if failed := re.search(r"iperf3: error - (.*)", text):
        raise ValueError(f"{path}: iperf3 ended with an error: {failed[1]}.")
    if re.search(r"#\s*(nThread|Avg bus bandwidth)", text):
        raise ValueError(
            f"{path}: is a log of nccl-tests without the header of its table, the line "
            "`# size count type ...`. The test may have failed before it."
        )
    return None


def _read_iperf_json(text: str, path: Path, latency: float | None) -> Report:
    try:
        found, length = json.JSONDecoder().raw_decode(text)
    except json.JSONDecodeError as error:
        raise ValueError(f"{path}: incomplete output of iperf3: {error}.") from None
    if found.get("error"):
        raise ValueError(f"{path}: iperf3 ended with an error: {found['error']}.")
    if '"end"' in text[length:]:
        warn(f"{path}: has several runs of iperf3; the first is used.")
    end: Any = found.get("end") or {}
    total = end.get("sum_received") or end.get("sum") or {}
    rate = float(total.get("bits_per_second") or 0) / 8
    streams = end.get("streams") or []
    settings = (found.get("start") or {}).get("test_start") or {}
    if settings.get("protocol") == "UDP" or "lost_percent" in total:
        lost = float(total.get("lost_percent") or 0)
        _require_saturated(lost, rate, path)
        rate *= 1 if "sum_received" in end else 1 - lost / 100
    elif 0 < settings.get("target_bitrate", 0) * len(streams) < 8 * rate / 0.95:
        raise ValueError(
            f"{path}: iperf3 reached the rate to which -b limited it, so the link may "
            "be faster. Run it without -b."
        )
    trips = [stream.get("sender", {}).get("min_rtt") for stream in streams]
    if latency is None and any(trips):
        latency = min(filter(None, trips)) * 1e-6 / 2
    return _iperf_report(rate, latency, len(streams), path)


def _read_iperf_text(text: str, path: Path, latency: float | None) -> Report:
    first, *others = text.split("iperf Done")
    if any(map(_IPERF_ROW.search, others)):
        warn(f"{path}: has several runs of iperf3; the first is used.")
    rows = _IPERF_ROW.findall(first)
    datagrams = [r for r in rows if re.search(r"\([\d.e+-]+%\)", r[4])]
    totals = [row for row in rows if "receiver" in row[4]] or datagrams[-1:]
    if not totals:
        raise ValueError(
            f"{path}: this output of iperf has no line that ends with `receiver`. Let "
            "iperf3 finish, best with --json."
        )
    _, number, prefix, unit, rest = max(totals, key=lambda row: row[0] == "SUM")
    power = " KMGT".index(prefix or " ")
    rate = float(number) * (1000**power / 8 if unit == "bits" else 1024**power)
    if loss := re.search(r"\(([\d.e+-]+)%\)", rest):
        _require_saturated(float(loss[1]), rate, path)
        rate *= 1 if "receiver" in rest else 1 - float(loss[1]) / 100
    return _iperf_report(rate, latency, sum(row[0] != "SUM" for row in totals), path)


def _require_saturated(lost_percent: float, rate: float, path: Path) -> None:
    if lost_percent < _SATURATED_LOSS:
        raise ValueError(
            f"{path}: iperf3 sent UDP at a fixed rate, {rate * 8 / 1e6:.4g} Mbit/s, "
            "which did not fill the link. Run it without -u and -b."
        )


def _iperf_report(
    rate: float, latency: float | None, connections: int, path: Path
) -> Report:
    if not rate > 0:
        raise ValueError(f"{path}: iperf3 received no data; run it for some seconds.")
    if latency is None:
        raise ValueError(
            f"{path}: states no latency; only TCP senders on Linux report one, with "
            f"--json. Write `between: {{latency: 5 ms, bandwidth: {rate / 1e6:.4g} "
            "MB/s}` into a YAML file, or pass latency='5 ms' to network.load."
        )
    words = f"{path.name}: iperf3, {connections} connection{'s' * (connections != 1)}"
    return Report(Link(latency, rate), None, None, words, {})
