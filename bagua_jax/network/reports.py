"""Read links from the output of ``iperf3 --json`` and nccl-tests."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np

from bagua_jax._internal.warning import warn
from bagua_jax.network.base import Link, Network
from bagua_jax.network.calibration import Timing, factors, fit_link
from bagua_jax.network.presets import NVLINK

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


def read_report(text: str, path: Path) -> Report | None:
    """Read the output of a measuring tool; None if the tool is unknown.

    Raises:
        ValueError: if the tool reports an error, or the output does not determine a
            link.
    """
    if text.lstrip()[:1] == "{" and re.search(r'"(intervals|end)"\s*:', text):
        return _read_iperf(text, path)
    header = re.search(r"^#\s+(size\s+count\s.*\bbusbw\b.*)$", text, re.MULTILINE)
    if header:
        return _read_nccl_tests(text, header[1].split(), text[header.end() :], path)
    return None


def _read_iperf(text: str, path: Path) -> Report:
    try:
        found = json.loads(text)
    except json.JSONDecodeError as error:
        raise ValueError(f"{path}: incomplete output of iperf3: {error}.") from None
    if found.get("error"):
        raise ValueError(f"{path}: iperf3 ended with an error: {found['error']}.")
    end = found.get("end") or {}
    total = end.get("sum_received") or end.get("sum") or {}
    rate = float(total.get("bits_per_second") or 0) / 8
    if not rate > 0:
        raise ValueError(f"{path}: iperf3 received no data; run it for some seconds.")
    streams = end.get("streams") or []
    trips = [stream.get("sender", {}).get("min_rtt") for stream in streams]
    trips = [trip for trip in trips if trip]  # microseconds
    if not trips:
        warn(
            f"{path}: there are no round-trip times, which only TCP senders on Linux "
            "report; a latency of 0 s is assumed. To set it, write `between: {latency: "
            f"5 ms, bandwidth: {rate * 8 / 1e9:.4g} Gbit/s}}` into a YAML file."
        )
    link = Link(min(trips, default=0) * 1e-6 / 2, rate)
    words = f"{path.name}: iperf3, {len(streams)} connection{'s' * (len(streams) != 1)}"
    return Report(link, None, None, words, {})


_NCCL_KINDS = {  # test name: (HLO name, ranks -> (rounds, chunks of the buffer))
    "all_reduce": ("all-reduce", lambda n: (2 * (n - 1), n)),
    "all_gather": ("all-gather", lambda n: (n - 1, n)),
    "reduce_scatter": ("reduce-scatter", lambda n: (n - 1, n)),
    "alltoall": ("all-to-all", lambda n: (1, n / (n - 1))),
    "sendrecv": ("collective-permute", lambda n: (1, 1)),
}


def _read_nccl_tests(text: str, columns: list[str], table: str, path: Path) -> Report:
    """Fit a link to the measured times of one collective."""
    time, bus = columns.index("time"), columns.index("busbw")
    rows = []
    for line in table.splitlines():
        cells = line.split()
        if "test starting" in line:  # another collective
            break
        if len(cells) == len(columns) and cells[0].isdecimal():
            rows.append([float(cells[i]) for i in (0, time, time + 1, bus)])
    ranks = re.findall(r"Rank\s+(\d+)\b.*?\bon\s+(\S+)\s+device", text)
    hosts = dict(ranks)
    n, num_nodes = len(hosts), len({*hosts.values()})
    if n < 2 or n % num_nodes:
        raise ValueError(
            f"{path}: lists {n} ranks on {num_nodes} hosts. At least two ranks are "
            "needed, and equally many on each host. Keep the lines that begin with `#  "
            "Rank`."
        )
    if len({row[0] for row in rows}) < 2:
        raise ValueError(
            f"{path}: has {len(rows)} rows of nccl-tests, but a latency and a "
            "bandwidth need two sizes. Run it with -b 1K -e 1G -f 2."
        )
    size, micros, alg_rates, bus_rates = np.array(rows).T
    named = re.search(r"([a-z_]+)_perf", text)
    kind = named[1] if named else _guess_collective(alg_rates, bus_rates, n)
    if kind not in _NCCL_KINDS:
        known = ", ".join(f"{name}_perf" for name in _NCCL_KINDS)
        raise ValueError(f"{path}: {kind}_perf is not supported; use {known}.")
    name, rounds_and_parts = _NCCL_KINDS[kind]
    rounds, parts = rounds_and_parts(n)
    inside = between = fit_link(size / parts, micros * 1e-6 / rounds)
    # The fitted latency is a mean over all hops of the ring. Subtract the hops inside
    # nodes, with NVLink's latency, to get the latency between nodes.
    if num_nodes > 1:
        hops = n * between.latency - (n - num_nodes) * NVLINK.latency
        between = Link(max(hops / num_nodes, 0.0), between.bandwidth)
        inside = Link(NVLINK.latency, max(NVLINK.rate, between.bandwidth))
    shape = num_nodes, n // num_nodes
    network = Network.from_levels(*shape, inside=inside, between=between)
    operands = size / n if kind == "all_gather" else size
    timings = [
        Timing(name, int(count), (took * 1e-6,))
        for count, took in zip(operands, micros, strict=True)
        if count >= 1
    ]
    words = f"{path.name}: nccl-tests, {kind} of {n} GPUs on {num_nodes} node"
    return Report(
        between if num_nodes > 1 else None,
        inside,
        shape,
        words + "s" * (num_nodes > 1),
        factors(network, timings),
    )


def _guess_collective(alg: np.ndarray, bus: np.ndarray, n: int) -> str:
    """Guess the collective from the ratio of bus bandwidth to algorithm bandwidth."""
    largest = int(np.argmax(alg))
    ratio = bus[largest] / max(alg[largest], 1e-9)
    known = {"all_reduce": 2 * (n - 1) / n, "all_gather": (n - 1) / n, "sendrecv": 1.0}
    return min(known, key=lambda kind: abs(known[kind] - ratio))
