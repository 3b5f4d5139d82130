"""Read the logs of nccl-tests: any number of tests, behind any tags of a launcher."""

import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from bagua_jax._internal.warning import warn
from bagua_jax.network.base import Link, Network
from bagua_jax.network.calibration import fit_link
from bagua_jax.network.collectives import FORMULAE, Cost
from bagua_jax.network.presets import NVLINK

HEADER = re.compile(r"#[ \t\xa0]*(size[ \t\xa0]+count[ \t\xa0].*\bbusbw\b.*)")
_RANK = re.compile(r"Rank\s+(\d+)\s+(?:Group\s+(\d+))?.*?\bon\s+(\S+)\s+device")
_ROW = re.compile(r"(?<![\w.])(\d+)[ \t\xa0]+\d+[ \t\xa0]+([a-z]\w*)[ \t\xa0]+(.*)")
# A row is written in parts, and mpirun tags each: with its rank, its stream, a time.
_TAG = re.compile(
    r"(\w{3} \w{3} +\d+ \d\d:\d\d:\d\d \d{4})?(\[[^][\n]*\])*<std(out|err)>:|\[\d+\]"
)
_KINDS = {  # the first kind that a log has determines the link
    "all_reduce": "all-reduce",
    "all_gather": "all-gather",
    "reduce_scatter": "reduce-scatter",
    "sendrecv": "collective-permute",
    "alltoall": "all-to-all",
}
_RUN = "Run it with -b 1K -e 1G -f 2."
_MAX_SMALLEST, _MIN_LARGEST = 2**18, 2**24  # bytes; other logs are extrapolated
_PRECISE_RATE = 0.2  # GB/s from which two decimals give a time within 2.5 %


class Fit(NamedTuple):
    """The fields of a ``reports.Report``."""

    between: Link | None
    inside: Link
    shape: tuple[int, int]
    origin: str
    factors: dict[str, dict[float, float]]


class _Row(NamedTuple):
    size: float  # bytes
    seconds: float
    ratio: float  # bus bandwidth divided by algorithm bandwidth
    setting: tuple[str, str]  # dtype and operation
    has_root: bool
    checks: tuple[bool, ...]  # whether results were checked out of place, and in place


class _Test(NamedTuple):
    """One table of a log."""

    name: str
    shape: tuple[int, int]  # nodes, and ranks per node
    groups: np.ndarray  # [groups, n] devices; those of a node are consecutive
    rows: list[_Row]

    def predict(self, network: Network, size: float) -> tuple[float, Cost]:
        """Return the bytes of a message and the predicted time for a printed size."""
        formula, n = FORMULAE[_KINDS[self.name]], self.groups.shape[1]
        if self.name == "sendrecv":
            pairs = np.stack([self.groups, np.roll(self.groups, -1, 1)], -1)
            return size, formula(network, size, pairs.reshape(-1, 2))
        if self.name == "all_gather":
            return int(size / n), formula(network, int(size / n), self.groups)
        return size / n, formula(network, size, self.groups)


def read(text: str, path: Path) -> Fit:
    """Fit a link to one test of a log, and keep the times of all tests by size.

    Raises:
        ValueError: if no test determines a link.
    """
    tests = _chosen_tests(text, path)
    first = tests[0]
    num_nodes, per_node = first.shape
    nodes = first.groups // per_node
    crosses = bool((nodes != nodes[:, :1]).any())
    if num_nodes > 1 and not crosses:
        warn(
            f"{path}: the ranks are split into groups that stay inside their nodes, so "
            "the network between nodes was not measured. The result is one node."
        )
    inside = between = _fit(first, crosses)
    if crosses:
        inside = Link(NVLINK.latency, max(NVLINK.rate, between.bandwidth))
    network = Network.from_levels(*first.shape, inside=inside, between=between)
    factors: dict[str, dict[float, float]] = {}
    for test in tests:
        for row in test.rows:
            message, cost = test.predict(network, row.size)
            if message > 0:
                factor = float(f"{row.seconds / cost.seconds:.4g}")
                factors.setdefault(_KINDS[test.name], {})[message] = factor
    _check_sizes(first, path)
    origin = (
        f"{path.name}: nccl-tests, {', '.join(test.name for test in tests)} of "
        f"{num_nodes * per_node} GPUs on {num_nodes} node{'s' * (num_nodes > 1)}"
    )
    origin += f" in {len(first.groups)} groups" * (len(first.groups) > 1)
    if crosses:
        return Fit(between, inside, first.shape, origin, factors)
    return Fit(None, inside, (1, per_node), origin, factors)


def _fit(test: _Test, crosses: bool) -> Link:
    """Fit the link between nodes if the groups cross them, else that inside a node."""
    free = Link(0.0, math.inf)

    def cost(inside: Link, between: Link) -> Cost:
        unit = Network.from_levels(*test.shape, inside=inside, between=between)
        return test.predict(unit, math.prod(test.shape))[1]

    # Rounds of the collective, and bytes through the link per printed byte.
    rounds = cost(Link(1.0, math.inf), Link(1.0, math.inf)).latency
    links = (free, Link(0.0, 1.0)) if crosses else (Link(0.0, 1.0), free)
    share = cost(*links).transfer / math.prod(test.shape)
    size, seconds = np.array([row[:2] for row in test.rows]).T
    link = fit_link(share * size / rounds, seconds / rounds)
    if not crosses or test.name in ("alltoall", "sendrecv"):
        return link
    # The fitted latency is a mean over all hops of the ring. Subtract the hops inside
    # nodes, with NVLink's latency, to get the latency between nodes.
    n, k = test.groups.shape[1], np.unique(test.groups[0] // test.shape[1]).size
    hops = n * link.latency - (n - k) * NVLINK.latency
    return Link(max(hops / k, 0.0), link.bandwidth)


def _check_sizes(test: _Test, path: Path) -> None:
    sizes = [row.size for row in test.rows]
    if max(sizes) < _MIN_LARGEST:
        raise ValueError(
            f"{path}: the largest size is {max(sizes):,.0f} bytes, so the bandwidth "
            f"was not measured. {_RUN}"
        )
    if min(sizes) > _MAX_SMALLEST:
        warn(
            f"{path}: the smallest size is {min(sizes):,.0f} bytes, so the latency was "
            f"not measured, and times of smaller messages are extrapolated. {_RUN}"
        )


def _chosen_tests(text: str, path: Path) -> list[_Test]:
    """Return one test of each supported kind, all on the same ranks."""
    parts = HEADER.split(text)  # text, header, text, header, ..., text
    tests, errors, ranks = [], [], []
    for before, header, table in zip(
        parts[::2], parts[1::2], parts[2::2], strict=False
    ):
        ranks = _RANK.findall(before) or ranks
        try:
            tests.append(_read_test(before, ranks, _rows(header, table, path), path))
        except ValueError as error:
            errors.append(error)
    if not tests:
        raise errors[0]
    for error in errors:
        warn(f"{error} This test of the log is left out.")
    tests.sort(key=lambda t: (-t.shape[0], -t.groups.shape[1], [*_KINDS].index(t.name)))
    chosen: dict[str, _Test] = {}
    for test in tests:
        alike = np.array_equal(test.groups, tests[0].groups)
        if alike and test.shape == tests[0].shape:
            chosen.setdefault(test.name, test)
    if len(chosen) < len(tests):
        warn(
            f"{path}: {len(tests) - len(chosen)} of its {len(tests)} tests are left "
            "out, because they repeat a collective or use fewer ranks. The first "
            f"{' and '.join(chosen)} on {tests[0].groups.size} ranks is used."
        )
    return [*chosen.values()]


def _read_test(
    before: str, ranks: Sequence[tuple[str, str, str]], rows: list[_Row], path: Path
) -> _Test:
    """Read a test from the text above its table, its ranks, and its rows."""
    ranks = [*dict.fromkeys(ranks)]  # a launcher may repeat lines
    hosts = [*dict.fromkeys(host for _, _, host in ranks)]
    ranks.sort(key=lambda rank: hosts.index(rank[2]))
    on_host = {sum(rank[2] == host for rank in ranks) for host in hosts}
    members: dict[str, list[int]] = {}
    for device, (_, group, _) in enumerate(ranks):
        members.setdefault(group, []).append(device)
    sizes = {*map(len, members.values())}
    if len(on_host) != 1 or len(sizes) != 1 or min(sizes) < 2:
        raise ValueError(
            f"{path}: lists {len(ranks)} ranks on {len(hosts)} hosts. At least two "
            "ranks are needed, and equally many on each host and in each group. Keep "
            "the lines that begin with `#  Rank`."
        )
    if len({row.size for row in rows}) < 2:
        raise ValueError(
            f"{path}: has {len(rows)} rows of nccl-tests, but a latency and a "
            f"bandwidth need two sizes. {_RUN}"
        )
    # The name of the previous test may follow its table: "test concluded: NAME".
    named = re.findall(r"([a-z_]+)_perf", re.sub(r".*test concluded.*", "", before))
    shape = len(hosts), len(ranks) // len(hosts)
    name = named[-1] if named else _identify(rows, min(sizes), min(shape) > 1, path)
    if name not in _KINDS:
        known = ", ".join(f"{kind}_perf" for kind in _KINDS)
        raise ValueError(f"{path}: {name}_perf is not supported; use {known}.")
    return _Test(name, shape, np.array([*members.values()]), rows)


def _rows(header: str, table: str, path: Path) -> list[_Row]:
    """Read the out-of-place results for the first dtype and operation of a table."""
    columns, rows = header.split(), []
    for size, dtype, rest in _ROW.findall(_TAG.sub(" ", table)):
        cells = rest.split()
        operation = cells.pop(0) if cells and cells[0].isalpha() else "none"
        root = cells.pop(0) if cells and "root" in columns else "-1"
        try:
            micros, rate, bus = map(float, cells[:3])
        except ValueError:  # not a row, or one that another process wrote into
            continue
        if "cputime" in columns:  # only the rate has the time of the GPUs
            micros = float(size) / rate / 1e3 if rate >= _PRECISE_RATE else 0.0
        if micros > 0 and int(size):  # with fewer elements than ranks, nothing is sent
            checks = tuple(cell != "N/A" for cell in cells[3:8:4])
            ratio = bus / rate if rate else math.nan
            facts = (dtype, operation), root != "-1", checks
            rows.append(_Row(float(size), micros * 1e-6, ratio, *facts))
    if "cputime" in columns:
        warn(
            f"{path}: has the CPU's times (-C 1). The GPUs' times are computed from "
            f"algbw, for the rows with at least {_PRECISE_RATE} GB/s."
        )
    return [row for row in rows if row.setting == rows[0].setting]


def _identify(rows: Sequence[_Row], n: int, shares_ports: bool, path: Path) -> str:
    """Name the collective of a test from its columns; old logs do not name it."""
    row = max(rows, key=lambda row: row.size / row.seconds)
    sums, only_out_of_place = row.setting[1] != "none", row.checks == (True, False)
    partial = "alltoall" if only_out_of_place else "all_gather"
    ratios = {"reduce_scatter" if sums else partial: (n - 1) / n}
    if not sums:
        ratios["broadcast"] = 1.0
    elif n > 2 or only_out_of_place:
        ratios["sendrecv"] = 1.0
    ratios["all_reduce"] = 2 * (n - 1) / n
    name = min(ratios, key=lambda name: abs(ratios[name] - row.ratio))
    if row.has_root:
        return "reduce" if sums else "broadcast"
    if name == "all_gather" and shares_ports and not any(row.checks):
        raise ValueError(
            f"{path}: this may be all_gather_perf or alltoall_perf, which load the "
            "network very differently. Write the name into a line above the table."
        )
    return name
