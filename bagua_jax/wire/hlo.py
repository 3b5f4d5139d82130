"""Count the bytes that a compiled program sends, from its optimized HLO."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from functools import cache
from typing import Any, NamedTuple

from bagua_jax._internal.text.escapes import unquote
from bagua_jax.wire import _simulated
from bagua_jax.wire.base import (
    PAIRWISE,
    RING,
    Collective,
    WireCount,
    collective,
    num_bytes,
)
from bagua_jax.wire.groups import device_groups, integers, listed
from bagua_jax.wire.weights import Shares, Weights, counted_trips, of_steps

__all__ = ["count"]


def count(
    compiled: Any,
    *,
    branch_shares: Mapping[str, Shares] | None = None,
    trip_counts: Mapping[str, int] | None = None,
) -> WireCount:
    """Count the bytes and messages of one run of a compiled program.

    The optimized HLO shows the communication that really happens: a backend may widen
    (bfloat16 is sent as float32 on CPU), combine, move and remove collectives. Each
    collective is weighted with the trip counts of loops and the shares of branches
    around it. If workers share devices (``Workers.per_device``), these are the bytes of
    a device.

    With S operand bytes in a group of n workers, each worker sends 2S(n-1)/n in an
    all-reduce, S(n-1)/n in a reduce-scatter, all-to-all or broadcast, S(n-1) in an
    all-gather, and S x (pairs with source != target) / devices in a permute. A ragged
    all-to-all counts as an ordinary all-to-all of its whole operand. Remote copies
    inside custom kernels are not counted.

    Args:
        compiled: a ``jax.stages.Compiled``, or the text of its optimized HLO.
        branch_shares: for conditionals, by op_name or instruction name: the share of
            runs that takes each branch, the false branch first. They replace the shares
            that ``bagua_jax.branches.switch`` wrote into the program.
        trip_counts: number of iterations of loops with traced bounds, by op_name or
            instruction name.

    Raises:
        ValueError: if a loop with collectives has an unknown length, if branches send
            different amounts and have no shares, or if the text is not understood; or
            if the workers are simulated, so that the program does not show their bytes.

    Example:
        >>> text = '''HloModule step, replica_count=4
        ... ENTRY %main (x: u8[100]) -> u8[400] {
        ...   %x = u8[100]{0} parameter(0)
        ...   ROOT %all = u8[400]{0} all-gather(%x), replica_groups={}, dimensions={0}
        ... }'''
        >>> print(count(text))
        kind        dtype  ops  bytes  group  sent  weight  path
        all-gather  u8       1    100      4   300       1
        per worker: 300 bytes sent in 1 messages
    """
    compiled = getattr(compiled, "compiled", compiled)  # the wrapper of Equinox
    text = compiled.as_text() if hasattr(compiled, "as_text") else str(compiled)
    _simulated.refuse("wire.count", text or "")
    weights = Weights("wire.count", branch_shares, trip_counts)
    found = _weighted_collectives(_parse_module(text or ""), weights)
    weights.require_known_names()
    return of_steps(found)


class Origin(NamedTuple):
    """The name scopes and the Python stack of an instruction."""

    path: str
    frame: int  # row of the table StackFrames; 0 if there is none


def with_origins(
    text: str, weights: Weights
) -> list[tuple[Collective, tuple[Origin, ...]]]:
    """List the collectives of a program, each with the origin of each of its arrays.

    XLA combines collectives, names the result ``common/(first:second)``, and keeps only
    the first one's stack. The others get the stacks of the operands' instructions.
    """
    module = _parse_module(text)
    places = {name: ops for ops in module.computations.values() for name in ops}

    def origins(c: Collective) -> tuple[Origin, ...]:
        ops = places[c.name]
        op = ops[c.name]
        common, _, joined = op.path.partition("/(")
        members = joined.removesuffix(")").split(":")
        if not len(members) == len(op.operands) == c.operands > 1:
            return (op.origin,) * c.operands
        frames = [op.origin.frame]
        for source in map(ops.__getitem__, op.operands[1:]):
            while not source.path and source.operands and source.operands[0] in ops:
                source = ops[source.operands[0]]  # copies and casts that XLA added
            frames.append(source.origin.frame)
        return tuple(map(Origin, [f"{common}/{x}" for x in members], frames))

    return [(c, origins(c)) for c in _weighted_collectives(module, weights)]


def _unchanged_bytes(text: str) -> float:
    """Count the bytes of floats that a program returns as it got them, per device."""
    module = _parse_module(text)
    root = module.root(module.entry)
    names = root.operands if root.opcode == "tuple" else []
    sources = (module.source(module.entry, name) for name in names)
    shapes = [op.shape for op in sources if op and op.opcode == "parameter"]
    floats = [shape for shape in shapes if shape.startswith(("f", "bf"))]
    return sum(num_bytes(*array) for shape in floats for array in _parse_shape(shape))


def _weighted_collectives(module: _Module, weights: Weights) -> tuple[Collective, ...]:
    # TPU splits an asynchronous collective into several instructions. Map the name of
    # each instruction to a key that identifies its collective.
    chains = {
        name: (op.kind, op.attributes.get("channel_id"), chain[1])
        for ops in module.computations.values()
        for name, op in ops.items()
        if (chain := re.search(r'[{,]chain_id="([^"]*)"', op.tail))
    }

    @cache
    def visit(computation: str) -> tuple[Collective, ...]:
        found: list[Collective] = []
        started = set()
        for op in module.computations[computation].values():
            if op.opcode.endswith(("-done", "-update")) or op.stays_on_host:
                continue
            if op.kind.startswith(_COLLECTIVE_PREFIXES):
                inner = [_read_collective(op, computation, module)]
            elif op.kind == "while":
                parts = map(visit, op.computations("body", "condition"))
                known = _trip_count(op, computation, module)
                inner = weights.loop(*parts, name=op.name, path=op.path, known=known)
            elif op.kind == "conditional":
                keys = "branch_computations", "false_computation", "true_computation"
                parts = [visit(name) for name in op.computations(*keys)]
                inner = weights.branches(parts, name=op.name, path=op.path)
            else:  # calls, fusions, custom calls, wrapped asynchronous operations
                called = op.computations("calls", "to_apply", "called_computations")
                inner = [c for name in called for c in visit(name)]
            if op.opcode.endswith("-start") and '"is_sync":true' not in op.tail:
                inner = [c._replace(asynchronous=True) for c in inner]
            if op.kind == "fusion":
                inner = drop_repeats(op, inner, started)
            found += inner
        return tuple(found)

    def drop_repeats(
        fusion: _Instruction, inner: list[Collective], started: set
    ) -> list[Collective]:
        """Count a collective once, although TPU repeats it in overlapping fusions."""
        first = fusion.name.startswith("async-collective-start")
        kept = [c for c in inner if first or chains.get(c.name) not in started]
        started.update(chains[c.name] for c in kept if c.name in chains)
        return [c._replace(asynchronous=True) if c.name in chains else c for c in kept]

    return visit(module.entry)


# --- collectives ---

_COLLECTIVE_PREFIXES = ("all-", "collective-", "ragged-all-", "reduce-scatter", "send")


def _every_collective(text: str) -> dict[str, Collective]:
    """Return a GPU program's collectives by name, however often each one runs."""
    module = _parse_module(text)
    return {
        op.name: _read_collective(op, computation, module)
        for computation, ops in module.computations.items()
        for op in ops.values()
        if op.kind in (*RING, *PAIRWISE) and not op.stays_on_host
    }


def _read_collective(op: _Instruction, computation: str, module: _Module) -> Collective:
    if op.kind not in (*RING, *PAIRWISE) or "slice_sizes=" in op.tail:
        raise ValueError(
            f"wire.count: {op.name} ({op.path}) is of an unknown form: {op.opcode}. "
            "Count the program compiled for another backend."
        )
    # The other operands of a ragged all-to-all are its output and index tables.
    names = op.operands[:1] if op.kind == "ragged-all-to-all" else op.operands
    shapes = [module.computations[computation][name].shape for name in names]
    arrays = [array for shape in shapes for array in _parse_shape(shape)]
    attributes = op.attributes
    if op.kind in PAIRWISE:
        pairs = re.search(r'source_target_pairs="?(\{[{}\d,]*\})', op.tail)
        if not pairs:
            raise ValueError(f"wire.count: {op.name} ({op.path}) has no pairs.")
        numbered = listed(pairs[1])
    else:
        numbered = attributes.get("replica_groups", "{}")
    groups = device_groups(
        numbered,
        kind=op.kind,
        replicas=module.replicas,
        partitions=module.partitions,
        channel="channel_id" in attributes,
        global_ids="use_global_device_ids" in attributes,
    )
    devices = module.replicas * module.partitions
    return collective(op.kind, arrays, groups, devices, op.path, op.name)


# --- trip counts: XLA annotates loops with them on CPU and GPU, but not on TPU ---


def _trip_count(op: _Instruction, computation: str, module: _Module) -> int | None:
    """Return the trip count of a loop with constant bounds and step; else None."""
    if known := re.search(r'"known_trip_count\\?":\{\\?"n\\?":\\?"?(\d+)', op.tail):
        return int(known[1])
    (body,), (condition,) = op.computations("body"), op.computations("condition")
    body_root, test = (module.root(name) for name in (body, condition))
    initial = module.computations[computation].get(op.operands[0])
    direction = re.search(r"direction=(\w\w)", test.tail)
    if not (initial and initial.opcode == body_root.opcode == "tuple"):
        return None
    if test.opcode != "compare" or not direction:
        return None

    def invariant(value: _Scalar) -> int | None:
        """Read a constant, or a carried value that the loop does not change."""
        if isinstance(value, _CarryElement):
            if module.scalar(body, body_root.operands[value.index]) != value:
                return None
            value = module.scalar(computation, initial.operands[value.index])
        return value if isinstance(value, int) else None

    counter, limit = (module.scalar(condition, name) for name in test.operands)
    if not isinstance(counter, _CarryElement):
        return None
    start = module.scalar(computation, initial.operands[counter.index])
    add = module.source(body, body_root.operands[counter.index])
    if not add or add.opcode != "add":
        return None
    terms = [module.scalar(body, name) for name in add.operands]
    if counter not in terms:
        return None
    terms.remove(counter)
    return counted_trips(start, invariant(terms[0]), invariant(limit), direction[1])


class _CarryElement(NamedTuple):
    """An element of the tuple that a loop carries."""

    index: int


_Scalar = int | _CarryElement | None


# --- parsing: a module has computations, which have instructions ---


class _Instruction(NamedTuple):
    name: str
    shape: str
    opcode: str
    tail: str  # "operands), attributes"
    is_root: bool = False

    @property
    def kind(self) -> str:
        return self.opcode.removesuffix("-start")

    @property
    def stays_on_host(self) -> bool:
        return "is_host_transfer=true" in self.tail

    @property
    def path(self) -> str:
        name = re.search(r'op_name=("(?:[^"\\]|\\.)*")', self.tail)
        return unquote(name[1]) if name else ""

    @property
    def origin(self) -> Origin:
        frame = re.search(r"\bstack_frame_id=(\d+)", self.tail)
        return Origin(self.path, int(frame[1]) if frame else 0)

    @property
    def operands(self) -> list[str]:
        return [operand.split()[-1].lstrip("%") for operand in _split(self.tail)[0]]

    @property
    def attributes(self) -> dict[str, str]:
        _, end = _split(self.tail)
        attributes = _parse_key_values(_split(self.tail, end + 1)[0])
        if "device_ids" in attributes:  # printed inside replica_groups=mesh[...]
            attributes["replica_groups"] += ",device_ids=" + attributes["device_ids"]
        return attributes

    def computations(self, *keys: str) -> list[str]:
        keys = tuple(key for key in keys if f"{key}=" in self.tail)
        attributes = self.attributes if keys else {}  # parsing them is slow
        named = ",".join(attributes.get(key, "").strip("{}") for key in keys)
        return [name.strip(" %") for name in named.split(",") if name]


class _Module(NamedTuple):
    replicas: int
    partitions: int
    entry: str
    computations: dict[str, dict[str, _Instruction]]

    def root(self, computation: str) -> _Instruction:
        """Return the result instruction of a computation."""
        return next(op for op in self.computations[computation].values() if op.is_root)

    def source(self, computation: str, name: str) -> _Instruction | None:
        """Return the instruction that computes a value, skipping copies."""
        op = self.computations[computation].get(name)
        while op and op.kind in ("copy", "copy-done", "bitcast"):
            op = self.computations[computation].get(op.operands[0])
        return op

    def scalar(self, computation: str, name: str) -> _Scalar:
        """Read a constant integer, or an element of the computation's parameter."""
        op = self.source(computation, name)
        if op and op.opcode == "constant":
            constant = re.match(r"-?\d+(?=\))", op.tail)
            return int(constant[0]) if constant else None
        if op and op.opcode == "get-tuple-element":
            operand = self.source(computation, op.operands[0])
            if operand and operand.opcode == "parameter":
                return _CarryElement(int(op.attributes["index"]))
        return None


def _parse_module(text: str) -> _Module:
    if len(re.findall(r"^ENTRY ", text, re.MULTILINE)) != 1:
        raise ValueError(
            "wire.count: expected the optimized HLO of one program, with one ENTRY "
            f"computation; got {text[:40]!r}. Compile the program first: "
            "wire.count(jax.jit(f).lower(*args).compile())."
        )
    header, entry, computations, body = {}, "", {}, {}
    for line in re.sub(r"/\*index=\d+\*/", "", text).splitlines():
        if line.startswith("HloModule"):
            header = _parse_key_values(_split(line)[0])
        elif line.startswith("  ") and " = " in line:
            root = line.startswith("  ROOT ")
            name, _, rest = line.strip().removeprefix("ROOT ").partition(" = ")
            end = _split(rest, 1)[1] + 1 if rest.startswith("(") else rest.index(" ")
            opcode, _, tail = rest[end:].strip().partition("(")
            name = name.lstrip("%")
            op = _Instruction(name, rest[:end], opcode, tail, root)
            for operand in op.operands if "#" in tail else ():
                _add_element(body, operand)
            body[name] = op
        elif line.endswith("{") and (name := re.match(r"(ENTRY )?%?([^\s(]+)", line)):
            body = computations[name[2]] = {}
            entry = name[2] if name[1] else entry
    replicas = int(header.get("replica_count", 1))
    partitions = int(header.get("num_partitions", 1))
    return _Module(replicas, partitions, entry, computations)


def _add_element(body: dict[str, _Instruction], name: str) -> None:
    """Define ``x#1``, which the dumps of jax 0.12 write for an element of a tuple."""
    whole, _, index = name.rpartition("#")
    if whole and name not in body:
        _add_element(body, whole)
        shape = _split(body[whole].shape, 1)[0][int(index)]
        tail = f"%{whole}), index={index}"
        body[name] = _Instruction(name, shape, "get-tuple-element", tail)


_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|[()\[\]{},]')


def _split(text: str, start: int = 0) -> tuple[list[str], int]:
    """Split at the commas outside brackets and quotes, up to the end of a list.

    The list ends with the text, or at the bracket that closes one opened before
    ``start``. The second result is that position.

    >>> _split('f(a, {b, c}), kind="x, y"', 2)
    (['a', '{b, c}'], 11)
    """
    fields, depth, begin, end = [], 0, start, len(text)
    for token in _TOKEN.finditer(text, start):
        depth += (token[0] in "([{") - (token[0] in ")]}")
        if depth < 0:
            end = token.start()
            break
        if token[0] == "," and depth == 0:
            fields.append(text[begin : token.start()].strip())
            begin = token.end()
    last = text[begin:end].strip()
    return fields + [last] * bool(last), end


def _parse_key_values(fields: list[str]) -> dict[str, str]:
    return {key: value for key, _, value in (f.partition("=") for f in fields)}


def _parse_shape(shape: str) -> list[tuple[str, int]]:
    """Return dtype and elements of each array in a shape; tokens send nothing.

    >>> _parse_shape("(u8[3,4]{1,0}, (s4[3]{0:T(8)E(4)}, f32[]), token[])")
    [('u8', 12), ('s4', 3), ('f32', 1)]
    """
    if shape.startswith("("):
        return [array for part in _split(shape, 1)[0] for array in _parse_shape(part)]
    dtype, _, dims = shape.partition("]")[0].partition("[")
    if dtype == "token":
        return []
    if not re.fullmatch(r"[\d,<=]*", dims):
        raise ValueError(f"wire.count: the size of {shape!r} is unknown.")
    num_bytes(dtype, 0)  # raises for an unknown dtype
    return [(dtype, math.prod(integers(dims)))]
