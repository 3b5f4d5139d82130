"""Load and save networks: YAML files, tables, and the output of measuring tools."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax._internal.arguments import require
from bagua_jax._internal.system import extras
from bagua_jax._internal.text import tabular
from bagua_jax._internal.text.tabular import RATE, TIME
from bagua_jax._internal.text.yaml_numbers import decimal, read_plainly
from bagua_jax._internal.warning import warn
from bagua_jax.network import matrices
from bagua_jax.network._nccl import Nccl
from bagua_jax.network._rates import FORMS
from bagua_jax.network.base import GBIT, STATED, Link, Network
from bagua_jax.network.presets import PRESETS, TCP, _is_preset, nvlink, preset
from bagua_jax.network.reports import Report, read_report

__all__ = ["load", "save"]

_COMMON = ("name", "origin", "ports")
_MEASURED = {  # key in the file: attribute of Network
    "factors_by_message_bytes": "exchanges",
    "codec_seconds_per_element": "codecs",
}
_LEVEL_KEYS = ("num_nodes", "per_node", "inside", "between")
_PAIR_KEYS = ("nodes", "latency_seconds", "bytes_per_second")
_TABLE_KEYS = ("latency", "bandwidth", "round_trip")
_KNOWN_KEYS = (*_COMMON, *_LEVEL_KEYS, *_PAIR_KEYS, *_TABLE_KEYS, *_MEASURED, "nccl")
_LINK_KEYS = ("latency_seconds", "bytes_per_second", "gbit_per_second", "goodput")
_UNIT_KEYS = {"latency": "latency_seconds", "bandwidth": "bytes_per_second"}
_TABLE_SUFFIXES = (".csv", ".tsv", ".tab")
_MATRIX_START = re.compile(r"^(latency_seconds|bytes_per_second)[ \t]*:", re.MULTILINE)
_NEXT_FIELD = re.compile(r"^[^\s\[\]-]", re.MULTILINE)
# These characters of YAML syntax never occur in a plain matrix of numbers.
_COMPLEX_YAML = re.compile(r"[#&*\"'{}:!|>]")


def load(
    name: str | Path,
    workers: int | None = None,
    *,
    per_node: int | None = None,
    ports: int | None = None,
    latency: str | None = None,
    bandwidth: str | None = None,
    round_trip: bool | None = None,
    gpu: str = "h100",
) -> Network:
    """Return a network by the name of a preset, or from a file.

    The format of a file is detected from its content:

    - YAML, written by :func:`save` or by hand: see below;
    - a table (CSV, Markdown, or plain) of latencies or bandwidths between places, with
      or without names, with units in the cells or in the title;
    - a table with a row for each pair of places;
    - the output of iperf3, as text or JSON: the link between nodes;
    - the output of nccl-tests: the link inside a node, or between nodes.

    A YAML file written by :func:`save` restores the same network, bit for bit. A file
    written by hand needs only one line, and then fits any number of workers::

        between: {latency: 5 ms, bandwidth: 1 Gbit/s}

    - ``inside``, ``between``: the links inside a node and between nodes. ``latency``
      and ``bandwidth`` have units; ``latency_seconds``, ``gbit_per_second`` and
      ``bytes_per_second`` are plain numbers. A bandwidth in bits is nominal, and
      payloads get the share ``goodput`` of it (by default 1448/1538: TCP, MTU 1500). A
      bandwidth in bytes is that of payloads. A link may also be the name of a file with
      the output of iperf3 or nccl-tests. Without ``inside`` the devices of a node use
      NVLink, as in the presets; without ``between`` there is one node.
    - ``num_nodes``, ``per_node``, ``ports``, ``name``, ``origin``: as for
      :meth:`Network.from_levels`; all but ``num_nodes`` have defaults.
    - ``latency``, ``bandwidth``: instead of ``inside`` and ``between``, the name of a
      file with a table, or one value for all pairs. ``nodes`` then lists the place of
      each worker, by its name or number in the table; ``round_trip: true`` halves the
      latencies.
    - ``nodes``, ``latency_seconds``, ``bytes_per_second``: instead of ``inside`` and
      ``between``, the node of each device and the matrices of :class:`Network`.
    - ``factors_by_message_bytes``, ``codec_seconds_per_element``: measurements, the
      ``exchanges`` and ``codecs`` of :class:`Network`.
    - ``nccl``: the constants of ``Network.nccl``, as :func:`save` writes a preset's.

    If one half of a matrix is empty or zero, it is filled from the other half.

    Args:
        name: one of ``PRESETS``, a bandwidth as for :func:`preset`, or a path.
        workers: number of devices; required for a preset. By default the file's number.
        per_node: devices per node; by default as in the file, or 1.
        ports: network cards per node; by default as in the file, or 1.
        latency: for a file with only bandwidths: ``"5 ms"``, or another file.
        bandwidth: for a file with only latencies: ``"1 Gbit/s"``, or another file.
        round_trip: whether the latencies of a table are round trips. By default this is
            inferred from the table's title.
        gpu: if the file has no ``inside``, the GPU whose NVLink connects the devices of
            a node, as for :func:`preset`.

    Raises:
        ValueError: if there is no such preset or file; if a field is unknown, missing
            or out of range; if a cell is not a number; if a unit, the latency or the
            bandwidth is missing; or if the file does not fit the number of workers.
        ImportError: for a YAML file, if PyYAML is not installed.

    Example:
        >>> print(load("10gbit", workers=16, per_node=8))
        10gbit: 16 devices on 2 nodes of 1 port; constants stated, not measured
          inside a node: 3 us, 2,966 Gbit/s of payload
          between nodes: 20 us, 9.415 Gbit/s of payload
          collectives: as NCCL runs them
    """
    if _is_preset(name):
        rule = f"load: {name!r} is a preset and needs a number of workers"
        require(workers is not None, rule, workers, f"Write load({name!r}, workers=8).")
        shape = _cluster_shape(workers, per_node or 1, "load")
        return preset(str(name), *shape, ports=ports or 1, gpu=gpu)
    path = Path(name)
    rule = f"load: must be one of {', '.join(PRESETS)}, {FORMS}, or a file that exists"
    require(path.is_file(), rule, str(name))
    given = {"latency": latency, "bandwidth": bandwidth, "round_trip": round_trip}
    given = {key: value for key, value in given.items() if value is not None}
    fields = _read_fields(path, given)
    unknown = fields.keys() - {*_KNOWN_KEYS}
    if unknown:
        first = min(unknown, key=lambda key: fields.lines.get(key, 0))
        rule = f"{fields.where(first)}: fields must be among {', '.join(_KNOWN_KEYS)}"
        cure = "Write a space after the colon." if ":" in str(first) else ""
        require(False, rule, sorted(map(str, unknown)), cure)
    for key in ("name", "origin"):
        if key in fields and fields[key] in (None, ""):
            warn(f"{fields.where(key)}: {key} is empty; the default is used.")
            del fields[key]
    common = {
        "ports": _read_count(fields, "ports", 1) if ports is None else ports,
        "name": str(fields.get("name", path.stem)),
    }
    common |= {"origin": str(fields["origin"])} if "origin" in fields else {}
    if fields.keys() & {*_TABLE_KEYS, *_PAIR_KEYS}:
        mixed = sorted(fields.keys() & {*_LEVEL_KEYS} - {"per_node"})
        rule = f"{path}: must have either {', '.join(_PAIR_KEYS)} or levels, not both"
        require(not mixed, rule, mixed)
    if fields.keys() & {*_TABLE_KEYS}:
        network = _from_tables(fields, workers, per_node, common, nvlink(gpu))
    elif fields.keys() & {*_PAIR_KEYS}:
        network = _from_matrices(fields, workers, per_node, common)
    else:
        network = _from_levels(fields, workers, per_node, common, nvlink(gpu))
    if "nccl" in fields:
        network = dataclasses.replace(network, nccl=_read_nccl(fields))
    measured = {a: _to_floats(fields[k]) for k, a in _MEASURED.items() if k in fields}
    try:
        return dataclasses.replace(network, **measured)
    except (AttributeError, TypeError, ValueError) as error:
        rule = f"{path}: {' and '.join(_MEASURED)} must map names to numbers above 0"
        raise ValueError(f"{rule}: {error}") from None


def _read_nccl(fields: _Fields) -> Nccl:
    try:
        return Nccl(**_to_floats(fields["nccl"]))
    except (TypeError, ValueError) as error:
        known = ", ".join(field.name for field in dataclasses.fields(Nccl))
        rule = f"{fields.where('nccl')}: nccl must be a mapping of {known}"
        raise ValueError(f"{rule}: {error}") from None


def _to_floats(value: Any) -> Any:
    """Convert strings such as "1e3", which some programs write, to numbers."""
    if isinstance(value, Mapping):
        return {_to_floats(key): _to_floats(inner) for key, inner in value.items()}
    try:
        return float(value) if isinstance(value, str) else value
    except ValueError:
        return value


class _Fields(dict[str, Any]):
    """The fields of a file, with their line numbers."""

    def __init__(self, path: Path, fields: Mapping[str, Any], lines: Mapping[str, int]):
        super().__init__(fields)
        self.path, self.lines = path, dict(lines)
        self.rows: dict[str, list[int]] = {}  # line numbers of a matrix's rows
        self.origins: list[str] = []  # origins of links that were read from other files

    def row_lines(self, key: str) -> list[int]:
        """Return the line numbers of a matrix's rows, or else the line of its key."""
        return self.rows.get(key) or [self.lines.get(key, 1)]

    def where(self, key: str) -> str:
        """Return the file and line number of a field."""
        line = self.lines.get(key)
        return f"{self.path}, line {line}" if line else str(self.path)


def _from_levels(
    fields: _Fields,
    workers: int | None,
    per_node: int | None,
    common: Mapping[str, Any],
    default_inside: Link,
) -> Network:
    path = fields.path
    rule = f"{path}: must have the link `between` nodes, `inside` a node, or both"
    cure = "For example, between: {latency: 5 ms, bandwidth: 1 Gbit/s}."
    found = "inside" in fields or "between" in fields
    require(found, rule, sorted(fields), cure)
    inside = _read_link(fields, "inside") if "inside" in fields else default_inside
    node_size = _read_count(fields, "per_node", 1) if per_node is None else per_node
    if "between" in fields:
        between = _read_link(fields, "between")
    else:  # one node, of any size
        between, node_size = inside, workers or node_size
    if workers is None:
        rule = f"{path}: without num_nodes, pass the number of workers"
        require("num_nodes" in fields, rule, None, f"Write load({str(path)!r}, 8).")
        workers = node_size * _read_count(fields, "num_nodes", 1)
    shape = _cluster_shape(workers, node_size, str(path))
    origin = {"origin": "; ".join(fields.origins) or STATED}
    common = {**origin, **common}
    return Network.from_levels(*shape, inside=inside, between=between, **common)


def _from_tables(
    fields: _Fields,
    workers: int | None,
    per_node: int | None,
    common: Mapping[str, Any],
    inside: Link,
) -> Network:
    """Read latencies and bandwidths from tables, or one value for all pairs."""
    path = fields.path
    round_trip = fields.get("round_trip")
    rule = f"{fields.where('round_trip')}: round_trip must be true or false"
    require(round_trip in (None, True, False), rule, round_trip)
    found: dict[str, matrices.Pairs] = {}
    for key, kind in (("latency", TIME), ("bandwidth", RATE)):
        if key not in fields:
            continue
        value, where = fields[key], f"{fields.where(key)}: {key}"
        if isinstance(value, matrices.Pairs):
            pairs = value
        elif isinstance(value, list):
            pairs = matrices.from_rows(value, path, key, kind, fields.row_lines(key))
        elif (table := path.parent / str(value)).is_file():
            text = tabular.read_text(table)
            both = matrices.all_from_table(table, text, round_trip)
            pairs = max(both, key=lambda pairs, kind=kind: pairs.kind == kind)
            require(pairs.kind == kind, f"{where}: must be a {kind}", pairs.kind)
        else:
            pairs = matrices.from_text(str(value), where, kind)
        found[key] = pairs
    known = [pairs for pairs in found.values() if np.ndim(pairs.values)]
    cure = "If all pairs are equal, use `between`."
    require(bool(known), f"{path}: must have at least one table", [*found], cure)
    if per_node is None and "per_node" in fields:
        per_node = _read_count(fields, "per_node", 1)
    return matrices.from_pairs(
        found.get("latency"),
        found.get("bandwidth"),
        where=str(path),
        nodes=fields.get("nodes"),
        workers=workers,
        per_node=per_node,
        inside=inside,
        **common,
    )


def _from_matrices(
    fields: _Fields,
    workers: int | None,
    per_node: int | None,
    common: Mapping[str, Any],
) -> Network:
    path = fields.path
    missing = [key for key in _PAIR_KEYS if key not in fields]
    require(not missing, f"{path}: must have {', '.join(_PAIR_KEYS)}", f"no {missing}")
    nodes = [decimal(node) for node in np.ravel(fields["nodes"]).tolist()]
    whole = all(isinstance(node, int) and not isinstance(node, bool) for node in nodes)
    rule = f"{fields.where('nodes')}: nodes must have one whole number for each device"
    require(whole, rule, fields["nodes"])
    sides = []
    for key, kind in (("latency_seconds", TIME), ("bytes_per_second", RATE)):
        lines = fields.row_lines(key)
        sides.append(matrices.from_rows(fields[key], path, key, kind, lines).values)
    matrices.warn_if_milliseconds(sides[0], fields.where("latency_seconds"))
    try:
        common = {"origin": STATED, **common}
        network = Network(sides[0], sides[1], np.array(nodes), **common)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None
    n = network.num_devices
    rule = f"{path}: the links differ, so workers must be the number of devices,"
    cure = "A file with levels (inside, between) fits any number."
    require(workers in (None, n), f"{rule} {n}", workers, cure)
    sizes = np.bincount(network.nodes)
    rule = (
        f"{path}: per_node must be the number of devices in each of its nodes, "
        f"{sizes.tolist()}"
    )
    require(per_node is None or bool((sizes == per_node).all()), rule, per_node)
    return network


def _read_link(fields: _Fields, name: str) -> Link:
    value: Any = fields[name]
    where = f"{fields.where(name)}: {name}"
    if isinstance(value, Link):
        return value
    if isinstance(value, str) and (file := fields.path.parent / value).is_file():
        report = read_report(tabular.read_text(file), file)
        rule = f"{where} must be the name of an output of iperf3 or nccl-tests"
        require(report is not None, rule, value)
        assert report is not None
        fields.origins.append(report.origin)
        found = report.inside if name == "inside" else report.between
        require(found is not None, f"{where} must be measured {name} nodes", value)
        assert found is not None
        return found
    link: Mapping[str, Any] = value if isinstance(value, Mapping) else {"": value}
    known = link.keys() <= {*_LINK_KEYS, *_UNIT_KEYS}
    cure = "For example: {latency: 5 ms, bandwidth: 1 Gbit/s}."
    require(known, f"{where} must be a mapping of {', '.join(_LINK_KEYS)}", value, cure)
    given = {}
    for key, written in link.items():
        unit = _UNIT_KEYS.get(key)
        number = _read_quantity(written, f"{where}.{key}", unit is not None)
        if unit and re.search(r"b(it|ps|/s)", str(written)):
            unit, number = "gbit_per_second", number / GBIT
        name_with_unit = unit or key
        rule = f"{where} must have each value once"
        require(name_with_unit not in given, rule, value)
        given[name_with_unit] = number
    rates = given.keys() & {"bytes_per_second", "gbit_per_second"}
    rule = f"{where} must have latency_seconds and one of bytes_per_second (payload) "
    rule += "and gbit_per_second (nominal)"
    require("latency_seconds" in given and len(rates) == 1, rule, dict(link))
    (rate,) = rates
    nominal = rate == "gbit_per_second"
    bandwidth = given[rate] * (GBIT if nominal else 1.0)
    goodput = given.get("goodput", TCP if nominal else 1.0)
    try:
        made = Link(given["latency_seconds"], bandwidth, goodput)
    except ValueError as error:
        raise ValueError(f"{where}: {error}") from None
    matrices.warn_if_milliseconds(made.latency, where)
    return made


def _read_quantity(value: Any, where: str, needs_unit: bool) -> float:
    """Read a number, or a string with a unit, as seconds or bytes per second."""
    value = decimal(value)
    try:
        if isinstance(value, str):
            found, kind = tabular.numbers([[value]], lambda i, j: where)
        else:
            found, kind = (
                np.array([[float("nan" if isinstance(value, bool) else value)]]),
                "",
            )
    except (TypeError, ValueError):
        found, kind = np.array([[np.nan]]), ""
    rule = f"{where} must be a number"
    if needs_unit:
        expected = TIME if where.endswith("latency") else RATE
        rule += f" with a unit, such as {'5 ms' if expected == TIME else '1 Gbit/s'}"
        is_no_delay = expected == TIME and found[0, 0] == 0  # a zero has no kind
        require(kind == expected or is_no_delay, rule, value)
    elif kind:
        expected = TIME if where.endswith("latency_seconds") else RATE
        require(kind == expected and not where.endswith("goodput"), rule, value)
        if where.endswith("gbit_per_second"):
            found = found / GBIT
    require(not np.isnan(found[0, 0]), rule, value)
    return float(found[0, 0])


def _read_count(fields: _Fields, key: str, default: int) -> int:
    value = decimal(fields.get(key, default))
    valid = isinstance(value, int) and not isinstance(value, bool) and value >= 1
    require(valid, f"{fields.where(key)}: {key} must be an integer >= 1", value)
    return value


def _cluster_shape(workers: Any, per_node: Any, caller: str) -> tuple[int, int]:
    """Return the number of nodes and the number of devices per node."""
    valid = all(isinstance(x, int) and x >= 1 for x in (workers, per_node))
    rule = f"{caller}: workers and per_node must be integers >= 1"
    require(valid, rule, (workers, per_node))
    rule = f"{caller}: per_node must divide the {workers} workers"
    require(workers % per_node == 0, rule, per_node)
    return workers // per_node, per_node


# --- file formats ---


def _read_fields(path: Path, given: Mapping[str, Any]) -> _Fields:
    """Read a file of any format into the fields of a YAML file.

    Args:
        path: path of the file.
        given: fields that the caller passed.
    """
    text = tabular.read_text(path)
    latency = None
    if "latency" in given and tabular.is_number(str(given["latency"])):
        latency = _read_quantity(given["latency"], f"{path}: latency", True)
    if report := read_report(text, path, latency):
        return _fields_from_report(report, path)
    suffix = path.suffix.lower()
    is_markdown = suffix not in (".yaml", ".yml") and tabular.is_markdown(text)
    if suffix in _TABLE_SUFFIXES or is_markdown or not _is_yaml(text):
        _reject_host_list(text, path)
        tables = matrices.all_from_table(path, text, given.get("round_trip"))
        found = {"latency" if x.kind == TIME else "bandwidth": x for x in tables}
        for key in found:
            rule = f"{path}: already gives the {key}, so do not pass it"
            require(key not in given, rule, given)
        return _Fields(path, found | dict(given), {})
    fields = _read_yaml(text, path)
    again = sorted(fields.keys() & given.keys())
    require(not again, f"{path}: already has these fields, so do not pass them", again)
    fields.update(given)
    return fields


def _fields_from_report(report: Report, path: Path) -> _Fields:
    num_nodes, per_node = report.shape or (None, None)
    fields = {
        "origin": report.origin,
        "inside": report.inside,
        "between": report.between,
        "num_nodes": num_nodes,
        "per_node": per_node,
        "factors_by_message_bytes": report.factors or None,
    }
    return _Fields(path, {k: v for k, v in fields.items() if v is not None}, {})


def _is_yaml(text: str) -> bool:
    """Guess whether a text is YAML, from its first characters and from its keys."""
    starts = text.lstrip()[:2]
    field = r"^[\"']?(" + "|".join(_KNOWN_KEYS) + r")\b|^[\"']?\w+[\"']?[ \t]*:(\s|$)"
    return (
        starts[:1] in ("", "{", "[", "%")
        or starts in ("- ", "--")
        or bool(re.search(field, text, re.MULTILINE))
    )


def _reject_host_list(text: str, path: Path) -> None:
    lines = [line for line in text.splitlines() if line.strip()]
    require(len(lines) > 0, f"{path}: must have a table, or YAML fields", text)
    hosts = re.compile(r"\s*[\w.-]+(:\d+|(\s+\w+\s*=\s*\d+)+)?\s*")
    cure = (
        "Describe the links in YAML: `between: {latency: 5 ms, bandwidth: 1 Gbit/s}`."
    )
    rule = f"{path}, line 1: this is a list of hosts, without links"
    is_list = all(map(hosts.fullmatch, lines)) and not lines[0].strip().isdecimal()
    require(not is_list, rule, lines[0].strip(), cure)


def _read_yaml(text: str, path: Path) -> _Fields:
    yaml = _import_yaml("network.load")
    text, blocks = _extract_matrices(text)

    class Loader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):
        pass

    loader = read_plainly(Loader)(text)
    lines: dict[str, int] = {}
    try:
        node = loader.get_single_node()
        if isinstance(node, yaml.MappingNode):
            for mapping in (node, *(value for _, value in node.value)):
                if isinstance(mapping, yaml.MappingNode):
                    keys = [key.value for key, _ in mapping.value]
                    again = sorted({str(key) for key in keys if keys.count(key) > 1})
                    require(not again, f"{path}: each field must occur once", again)
            lines = {key.value: key.start_mark.line + 1 for key, _ in node.value}
        fields = None if node is None else loader.construct_document(node)
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        reason = getattr(error, "problem", None) or " ".join(str(error).split())
        cure = " Indent with spaces, not with tabs." if "\\t" in reason else ""
        if "expected ':'" in reason:  # the parser reports this error one line late
            mark = getattr(error, "context_mark", None) or mark
            cure = " Write `name: value`, with a colon and a space."
        at = f", line {mark.line + 1}" if mark else ""
        raise ValueError(f"{path}{at}: not valid YAML: {reason}.{cure}") from None
    if not isinstance(fields, dict):
        kind = {list: "a list", str: "text"}.get(type(fields), "a value")
        first = node.start_mark.line + 1 if node else 1
        cure = "Write `name: value`, with a colon and a space, one field per line."
        rule = f"{path}, line {first}: must be a mapping of fields, not {kind}"
        raise ValueError(f"{rule}; got {repr(fields)[:100]}. {cure}")
    found = _Fields(path, fields, lines)
    for key, (rows, at) in blocks.items():
        found[key], found.rows[key] = rows, at
    return found


def _extract_matrices(
    text: str,
) -> tuple[str, dict[str, tuple[list[list[str]], list[int]]]]:
    """Cut matrices out of a YAML text: PyYAML needs 20 s for a million numbers.

    Returns:
        The text with the matrices blanked out, and their rows and line numbers by key.
    """
    blocks, kept, end = {}, [], 0
    for field in _MATRIX_START.finditer(text):
        found = _NEXT_FIELD.search(text, field.end())
        body = text[field.end() : found.start() if found else None]
        between = re.sub(r"\[[^\[\]]*\]", "", body)
        if _COMPLEX_YAML.search(body) or between == body or between.strip(" \n,[]-"):
            continue
        line, before, rows, lines = text.count("\n", 0, field.end()) + 1, 0, [], []
        for row in re.finditer(r"\[([^\[\]]*)\]", body):
            line += body.count("\n", before, row.start())
            before = row.start()
            cells = row[1].replace(".inf", "inf").split(",")
            rows.append([cell.strip() for cell in cells if cell.strip()])
            lines.append(line)
        blocks[field[1]] = rows, lines
        kept += [text[end : field.end()], " null", "\n" * body.count("\n")]
        end = field.end() + len(body)
    return "".join([*kept, text[end:]]), blocks


def _import_yaml(caller: str) -> Any:
    try:
        import yaml
    except ImportError as error:
        raise ImportError(extras.missing(error, caller)) from None
    return yaml


def save(network: Network, path: str | Path) -> None:
    """Write a network to a YAML file from which :func:`load` restores it exactly.

    A network of identical nodes with identical links is written as two links,
    ``inside`` and ``between``, which fit any number of workers. Other networks are
    written as matrices.

    Args:
        network: the network.
        path: path of the file; an existing one is replaced.

    Raises:
        ImportError: if PyYAML is not installed.

    Example:
        >>> import tempfile
        >>> from pathlib import Path
        >>> path = Path(tempfile.mkdtemp()) / "lab.yaml"
        >>> link = Link(latency=1e-3, bandwidth=1e6)
        >>> save(Network.from_levels(4, 1, inside=link, between=link, name="lab"), path)
        >>> print(path.read_text(), end="")
        name: lab
        origin: stated, not measured
        ports: 1
        num_nodes: 4
        per_node: 1
        between: {latency_seconds: 0.001, bytes_per_second: 1000000.0}
        >>> load(path).num_devices, load(path, workers=64).num_devices
        (4, 64)
    """
    fields: dict[str, Any] = {key: getattr(network, key) for key in _COMMON}
    levels, matrices = _level_fields(network), ""
    # Matrices are formatted here, because PyYAML needs a minute for a million numbers.
    if levels is None:
        fields["nodes"] = network.nodes.tolist()
        sides = {
            "latency_seconds": network.latency,
            "bytes_per_second": network.bandwidth,
        }
        for key, side in sides.items():
            rows = (", ".join(map(repr, row)) for row in side.tolist())
            lines = (f"- [{row.replace('inf', '.inf')}]\n" for row in rows)
            matrices += f"{key}:\n" + "".join(lines)
    fields |= levels or {}
    for key, attribute in _MEASURED.items():
        if found := getattr(network, attribute):
            fields[key] = dict(found)
    if network.nccl:
        fields["nccl"] = dataclasses.asdict(network.nccl)
    options: Any = {"sort_keys": False, "default_flow_style": None, "width": 88}
    text = _import_yaml("network.save").safe_dump(fields, **options)
    Path(path).write_text(text + matrices, encoding="utf-8")


def _level_fields(network: Network) -> dict[str, Any] | None:
    """Return the YAML fields of a network with uniform nodes and links, else None."""
    num_nodes, n = network.num_nodes, network.num_devices
    fields: dict[str, Any] = {"num_nodes": num_nodes, "per_node": n // num_nodes}
    if not np.array_equal(network.nodes, np.arange(n) * num_nodes // n):
        return None
    if n % num_nodes:
        return None
    cross = network.nodes[:, None] != network.nodes
    inside = ~cross & ~np.eye(n, dtype=bool)
    for level, pairs in (("inside", inside), ("between", cross)):
        found = {*zip(network.latency[pairs], network.bandwidth[pairs], strict=True)}
        if len(found) > 1:
            return None
        for latency, rate in found:
            link = {"latency_seconds": float(latency), "bytes_per_second": float(rate)}
            fields[level] = link
    return None if n == 1 else fields
