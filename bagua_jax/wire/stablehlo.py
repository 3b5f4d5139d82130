"""Count the bytes that a program sends before optimization, from its StableHLO."""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Mapping
from typing import Any

import numpy as np
from jax.extend.mlir import ir
from jax.interpreters.mlir import make_ir_context

from bagua_jax.wire import _simulated
from bagua_jax.wire.base import (
    PAIRWISE,
    RING,
    Collective,
    Groups,
    WireCount,
    collective,
)
from bagua_jax.wire.groups import device_groups
from bagua_jax.wire.weights import Shares, Weights, counted_trips, of_steps

__all__ = ["intended"]


def intended(
    lowered: Any,
    *,
    branch_shares: Mapping[str, Shares] | None = None,
    trip_counts: Mapping[str, int] | None = None,
) -> WireCount:
    """Count the communication of a lowered program, before a compiler changes it.

    The StableHLO that JAX passes to the compiler has every collective of the source, in
    its own dtype, also those that a compiler will combine or remove. The table, the
    formulae and the paths are those of :func:`bagua_jax.wire.count`. Nothing is
    compiled, so 128 workers take no longer than 8.

    Args:
        lowered: a ``jax.stages.Lowered``, or its StableHLO. Get the text with
            ``lowered.as_text(debug_info=True)``: otherwise it lacks the paths, and the
            shares of ``bagua_jax.branches.switch``.
        branch_shares: as in :func:`bagua_jax.wire.count`, by ``path``.
        trip_counts: as in :func:`bagua_jax.wire.count`, by ``path``.

    Raises:
        ValueError: in the same cases as :func:`bagua_jax.wire.count`; or if a
            collective runs over some axes of a mesh, and the partitioner still has to
            divide its operands over the others.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from bagua_jax import Workers
        >>> workers = Workers.abstract(128)
        >>> def f(x):
        ...     return jax.lax.pmean(x, workers.axis_name)
        >>> mean = workers.spmd(f, in_specs=workers.spec)
        >>> x = jax.ShapeDtypeStruct((128, 1000), jnp.bfloat16)
        >>> lowered = mean.trace(x).lower(lowering_platforms=("cpu",))
        >>> intended(lowered).by_kind()
        {'all-reduce': (1.0, 3968.75)}
    """
    module = _to_mlir(lowered)
    count = _Visitor(module, Weights(_CALLER, branch_shares, trip_counts)).count()
    if not count.collectives:  # the text of a program for many workers is long
        text = module.operation.get_asm(enable_debug_info=True, large_elements_limit=8)
        _simulated.refuse(_CALLER, text)
    return count


_CALLER = "wire.intended"
_RAGGED_TARGET = "ragged_all_to_all"
_CONTROL_FLOW = ("stablehlo.case", "stablehlo.if", "stablehlo.while")
_HLO_DTYPES = {"i1": "pred", "complex<f32>": "c64", "complex<f64>": "c128"}
_COLLECTIVE_OP = re.compile(
    r"(stablehlo|sdy|mhlo)\.(all_(?!slice)|collective_|ragged_|reduce_scatter|send$)"
)


def _to_mlir(lowered: Any) -> Any:
    if hasattr(lowered, "compiler_ir"):
        lowered = lowered.compiler_ir("stablehlo")
    if isinstance(lowered, ir.Module):
        return lowered
    try:
        with make_ir_context():
            return ir.Module.parse(str(lowered))
    except ir.MLIRError as error:
        raise ValueError(
            f"{_CALLER}: expected a lowered program, jax.jit(f).lower(*args), or its "
            f"StableHLO; got {str(lowered)[:40]!r}."
        ) from error


class _Visitor:
    """Count the collectives of a StableHLO module.

    The methods' argument ``free`` is the number of shards into which the partitioner
    will still divide an array. It is 1 inside a ``shard_map`` over every axis of the
    mesh.
    """

    def __init__(self, module: Any, weights: Weights):
        # Hold a reference to the module, because it keeps its operations alive.
        self.weights, self.module = weights, module
        operations = [op.operation for op in module.body.operations]
        named = [op for op in operations if "sym_name" in op.attributes]
        self.symbols = {_string_value(op.attributes["sym_name"]): op for op in named}
        given = module.operation.attributes
        names = "mhlo.num_replicas", "mhlo.num_partitions"
        self.replicas, self.partitions = (
            ir.IntegerAttr(given[name]).value if name in given else 1 for name in names
        )
        if self.partitions == 1:  # lowered for an abstract mesh
            meshes = [op for op in named if op.name == "sdy.mesh"]
            sizes = [
                math.prod(size for _, size in _mesh_axes(mesh)[0]) for mesh in meshes
            ]
            self.partitions = max(sizes, default=1)
        self.ids = itertools.count()
        self.without_collectives: set[str] = set()  # names of functions

    def count(self) -> WireCount:
        found = self.visit_func("main", "", self.partitions)
        self.weights.require_known_names()
        return of_steps(found)

    def visit_func(self, name: str, prefix: str, free: int) -> list[Collective]:
        if name in self.without_collectives:
            return []
        body = self.symbols[name].regions[0] if name in self.symbols else None
        if body is None or not [op for block in body.blocks for op in block.operations]:
            raise ValueError(f"{_CALLER}: the program has no function named {name!r}.")
        found = self.visit_region(body, prefix, free)
        if not found:
            self.without_collectives.add(name)
        return found

    def visit_region(self, region: Any, prefix: str, free: int) -> list[Collective]:
        return [
            c
            for block in region.blocks
            for op in block.operations
            for c in self.visit_op(op.operation, prefix, free)
        ]

    def visit_op(self, op: Any, prefix: str, free: int) -> list[Collective]:
        path = "/".join(filter(None, (prefix, _location_name(op))))
        if _COLLECTIVE_OP.match(op.name) or _custom_call_target(op) == _RAGGED_TARGET:
            return self.read_collective(op, path, free)
        if called := _callees(op):
            inside = 1 if _takes_shards(op) else free
            return [c for name in called for c in self.visit_func(name, path, inside)]
        if op.name == "sdy.manual_computation":
            inside = free // self.num_manual_shards(op)
            return [c for r in op.regions for c in self.visit_region(r, path, inside)]
        parts = [self.visit_region(r, prefix, free) for r in op.regions]
        if not any(parts) and op.name not in _CONTROL_FLOW:
            return []
        if op.name == "stablehlo.while":
            condition, body = parts
            known = _trip_count(op) if condition or body else None
            return self.weights.loop(body, condition, name=path, path=path, known=known)
        if op.name == "stablehlo.case":
            return self.weights.branches(parts, name=path, path=path)
        if op.name == "stablehlo.if":  # the false branch first, as in HLO
            return self.weights.branches(parts[::-1], name=path, path=path)
        raise ValueError(
            f"{_CALLER}: {op.name} ({path}) contains a collective, and it is unknown "
            "how often it runs."
        )

    def num_manual_shards(self, op: Any) -> int:
        """Return the number of shards in a manual computation, over all its axes."""
        shardings = [str(op.attributes[f"{side}_shardings"]) for side in ("in", "out")]
        mesh = re.search(r"<@([\w.]+)", "".join(shardings))
        axes = re.findall(r'"([^"]*)"', str(op.attributes["manual_axes"]))
        if axes and (not mesh or mesh[1] not in self.symbols):
            raise ValueError(
                f"{_CALLER}: {op.name} names no mesh that the program defines: "
                f"{shardings}."
            )
        sizes = dict(_mesh_axes(self.symbols[mesh[1]])[0]) if mesh else {}
        return math.prod(sizes[axis] for axis in axes)

    def read_collective(self, op: Any, path: str, free: int) -> list[Collective]:
        attributes = op.attributes
        if _custom_call_target(op) == _RAGGED_TARGET:
            kind, attributes = "ragged-all-to-all", attributes["backend_config"]
            channel = "channel_id" in attributes
        else:
            kind = op.name.partition(".")[2].replace("_", "-")
            channel = "channel_handle" in attributes
        if kind == "send" and "true" in str(attributes["is_host_transfer"]):
            return []
        if kind not in (*RING, *PAIRWISE) or op.name.startswith("sdy."):
            raise ValueError(f"{_CALLER}: {op.name} ({path}) is an unknown collective.")
        if free != 1 and self.partitions > 1:
            raise ValueError(
                f"{_CALLER}: the partitioner still divides the operands of {kind} "
                f"({path}) into {free} parts, so its bytes are unknown. Map every axis "
                "of the mesh with shard_map, or count the compiled program."
            )
        if kind in PAIRWISE:
            groups = _unpadded_rows(attributes["source_target_pairs"])
        else:
            groups = self.read_groups(attributes["replica_groups"])
        # Count only the first operand of these two kinds. The others are a token
        # (send), or the output buffer and index tables (ragged all-to-all).
        first = kind in ("send", "ragged-all-to-all")
        operands = list(op.operands)[: 1 if first else None]
        groups = device_groups(
            groups,
            kind=kind,
            replicas=self.replicas,
            partitions=self.partitions,
            channel=channel,
            global_ids="use_global_device_ids" in attributes,
        )
        arrays = [_dtype_and_size(operand.type, path) for operand in operands]
        devices = self.replicas * self.partitions
        name = f"{kind}.{next(self.ids)}"
        return [collective(kind, arrays, groups, devices, path, name)]

    def read_groups(self, attribute: Any) -> Groups | str:
        """Return groups as lists, or mesh axes in the notation of HLO."""
        if isinstance(attribute, ir.DenseElementsAttr):
            return _unpadded_rows(attribute) or "{}"
        text = str(attribute)
        mesh = re.search(r"mesh = @([\w.]+)", text)
        axes = re.findall(r'axis_ref<name = "([^"]*)"(?:[^<>]*?(\(\d+\)\d+))?', text)
        if not text.startswith("#stablehlo.replica_group_mesh_axes") or not mesh:
            raise ValueError(f"{_CALLER}: unknown notation of groups: {text}.")
        sizes, ids = _mesh_axes(self.symbols[mesh[1]])
        listed = ",".join(f"'{name}'={size}" for name, size in sizes)
        ids = f",device_ids=({ids})" if ids else ""
        along = ",".join(f"'{name}'" + f":{part}" * bool(part) for name, part in axes)
        return f"mesh[{listed}]{ids} {{{along}}}"


def _trip_count(op: Any) -> int | None:
    """Return the trip count of a loop with constant bounds and step; else None."""
    condition, body = (region.blocks[0] for region in op.regions)
    test = _defining_op(_terminator(condition).operands[0])
    if test is None or test.name != "stablehlo.compare":
        return None
    direction = re.search(r"(\w\w)>$", str(test.attributes["comparison_direction"]))

    def carry_index(value: Any, block: Any) -> int | None:
        """Return the index of a carried value; None for other values."""
        is_argument = isinstance(value, ir.BlockArgument) and value.owner == block
        return value.arg_number if is_argument else None

    def invariant(value: Any, block: Any) -> int | None:
        """Read a constant, or a carried value that the loop does not change."""
        index = carry_index(value, block)
        if index is not None:
            unchanged = carry_index(_terminator(body).operands[index], body) == index
            return _constant_int(op.operands[index]) if unchanged else None
        return _constant_int(value)

    counter, limit = test.operands
    index = carry_index(counter, condition)
    if index is None or direction is None:
        return None
    add = _defining_op(_terminator(body).operands[index])
    if add is None or add.name != "stablehlo.add":
        return None
    steps = [value for value in add.operands if carry_index(value, body) != index]
    if len(steps) != 1:
        return None
    start, step = _constant_int(op.operands[index]), invariant(steps[0], body)
    return counted_trips(start, step, invariant(limit, condition), direction[1])


def _defining_op(value: Any) -> Any:
    """Return the operation that computes a value; None for an argument of a block."""
    return None if isinstance(value, ir.BlockArgument) else value.owner.operation


def _terminator(block: Any) -> Any:
    return block.operations[len(block.operations) - 1].operation


def _constant_int(value: Any) -> int | None:
    op = _defining_op(value)
    if op is None or op.name != "stablehlo.constant":
        return None
    number = np.array(op.attributes["value"])
    is_int = number.size == 1 and np.issubdtype(number.dtype, np.integer)
    return int(number.item()) if is_int else None


def _location_name(op: Any) -> str:
    return op.location.name_str if isinstance(op.location, ir.NameLoc) else ""


def _string_value(attribute: Any) -> str:
    return ir.StringAttr(attribute).value


def _custom_call_target(op: Any) -> str:
    custom = op.name == "stablehlo.custom_call"
    return _string_value(op.attributes["call_target_name"]) if custom else ""


def _callees(op: Any) -> list[str]:
    """Return the names of the functions that an operation calls."""
    if op.name == "stablehlo.custom_call":
        given = op.attributes
        called = given["called_computations"] if "called_computations" in given else []
        return [ir.FlatSymbolRefAttr(symbol).value for symbol in called]
    key = {"func.call": "callee", "stablehlo.composite": "decomposition"}.get(op.name)
    return [ir.FlatSymbolRefAttr(op.attributes[key]).value] if key else []


def _takes_shards(op: Any) -> bool:
    """Return whether a call's operands are per-device shards (GSPMD lowering)."""
    owners = [owner for operand in op.operands if (owner := _defining_op(operand))]
    return any(
        _custom_call_target(owner) == "SPMDFullToShardShape"
        and _string_value(owner.attributes["mhlo.sharding"]) == "{manual}"
        for owner in owners
    )


def _mesh_axes(mesh: Any) -> tuple[list[tuple[str, int]], str]:
    """Return names and sizes of a mesh's axes, and its device ids."""
    text = str(mesh.attributes["mesh"])
    sizes = [(name, int(size)) for name, size in re.findall(r'"([^"]*)"=(\d+)', text)]
    ids = re.search(r"device_ids=\[([\d, ]*)\]", text)
    return sizes, ids[1].replace(" ", "") if ids else ""


def _unpadded_rows(attribute: Any) -> Groups:
    """Read rows of ids, and drop the -1 that pads short rows."""
    rows = np.array(attribute).tolist()
    return tuple(tuple(number for number in row if number >= 0) for row in rows)


def _dtype_and_size(kind: Any, path: str) -> tuple[str, int]:
    """Return the dtype, by its name in HLO, and the number of elements."""
    kind = ir.RankedTensorType(kind)
    if not kind.has_static_shape:
        raise ValueError(f"{_CALLER}: {path} sends {kind}, whose size is unknown.")
    name = str(kind.element_type)
    name = _HLO_DTYPES.get(name) or re.sub(r"^i(?=\d)", "s", name)
    name = re.sub(r"^ui(?=\d)", "u", name).lower()
    return name, math.prod(kind.shape)


def coarsest_rounding(lowered: Any) -> float:
    """Return the machine epsilon of the narrowest floats that a lowered program uses.

    Floats of 8 bits count as bfloat16, because sums of their products are not narrower.

    >>> coarsest_rounding("tensor<8xf32>"), coarsest_rounding("tensor<8xbf16>")
    (1.1920928955078125e-07, 0.0078125)
    """
    text = lowered if isinstance(lowered, str) else lowered.as_text()
    mantissas = {"f64": 52, "f32": 23, "tf32": 10, "f16": 10, "bf16": 7, "f8": 7}
    types = set(re.findall(r"(?:[<x]|_type = )(b?f16|t?f32|f64|f8)[>,E]", text))
    reduced = re.findall(r"reduce_precision .*format = e\d+m(\d+)", text)
    bits = [mantissas[name] for name in types] + [*map(int, reduced)]
    return 2.0 ** -max(min(bits, default=52), 7)
