"""Count the kernels of a compiled GPU program, and the bytes that they move.

A kernel reads each operand once and writes each result once. If it only slices or
gathers an operand, it reads that part; if it updates an array in place, it writes that
part. Caches and the memory traffic of collectives are not counted.
"""

import collections
import functools
import math
import re
from collections.abc import Iterable
from typing import Literal, NamedTuple

from bagua_jax.planning._products import Product, product_of
from bagua_jax.wire import scoped_shares, scoped_trips
from bagua_jax.wire.base import num_bytes
from bagua_jax.wire.hlo import (
    _Instruction,
    _Module,
    _parse_module,
    _parse_shape,
    _trip_count,
)

_NO_KERNEL = frozenset(
    "add-dependency after-all bitcast constant get-tuple-element opt-barrier parameter "
    "partition-id replica-id tuple AllocateBuffer ConcatBitcast".split()
)
COLLECTIVES = ("all-", "collective-", "ragged-", "reduce-scatter", "send", "recv")
_CONTROL = {  # opcode -> attributes that name the computations that it runs
    "while": ("body",),
    "conditional": ("branch_computations", "false_computation", "true_computation"),
    "call": ("to_apply",),
    "async-start": ("calls",),
}
# A slice of their result is counted as the same share of each operand.
_JOINS = ("concatenate", "pad")
# A fusion is named after the first of these operations that it contains.
_KINDS = ("scatter", "sort", "dot", "convolution", "gather", "transpose", "reduce")


class Kernel(NamedTuple):
    """One kernel or library call.

    Attributes:
        name: name of the instruction.
        kind: its main operation, such as ``sort``; ``loop`` if it is elementwise.
        path: the name scopes and the operation that it comes from.
        shape: of its results.
        bytes: read and written in one run.
        scattered: elements that it writes to places that depend on data.
        runs: how often it runs in a step.
        products: the matrix products and convolutions in it.
        is_opaque: whether it is a library's or a user's kernel of unknown arithmetic.
    """

    name: str
    kind: str
    path: str
    shape: str
    bytes: float
    scattered: int = 0
    runs: int = 1
    products: tuple[Product, ...] = ()
    is_opaque: bool = False


def traffic(found: Iterable[Kernel]) -> float:
    """Add up the bytes of kernels over all their runs."""
    return math.fsum(kernel.runs * kernel.bytes for kernel in found)


def kernels(
    hlo: str, step: Literal["busiest", "quietest", "all"] = "busiest"
) -> list[Kernel]:
    """List the kernels of a step, in order.

    Args:
        hlo: optimized HLO of a GPU program.
        step: which branches run: those with the most traffic (a step that exchanges),
            or with the least (a step between exchanges); a warm-up is in neither.
            ``"all"`` lists the kernels of every branch. A loop of unknown length
            counts once.

    Example:
        >>> text = '''HloModule step
        ... ENTRY %main (x: f32[100]) -> bf16[100] {
        ...   %x = f32[100]{0} parameter(0)
        ...   ROOT %half = bf16[100]{0} convert(%x)
        ... }'''
        >>> [(kernel.kind, kernel.bytes) for kernel in kernels(text)]
        [('convert', 600)]
    """
    module = _parse_module(hlo)

    def choose(branches: list[list[Kernel]], shares) -> list[Kernel]:
        if step == "all":
            return [kernel for branch in branches for kernel in branch]
        if shares is not None and len(shares) == len(branches):
            branches = [b for b, share in zip(branches, shares, strict=True) if share]
        return (max if step == "busiest" else min)(branches, key=traffic)

    def visit(computation: str) -> list[Kernel]:
        found: list[Kernel] = []
        for op in module.computations[computation].values():
            if op.opcode not in _CONTROL:
                found += _kernel(op, computation, module)
                continue
            parts = [visit(name) for name in op.computations(*_CONTROL[op.opcode])]
            if op.opcode == "conditional":
                found += choose(parts, scoped_shares(op.path))
            elif op.opcode != "while":
                found += parts[0]
            elif (share := scoped_trips(op.path)) is not None:  # branches.update_if
                found += choose([[], *parts], (1 - share, share))
            else:
                trips = _trip_count(op, computation, module)
                trips = 1 if trips is None else trips
                found += [k._replace(runs=k.runs * trips) for k in parts[0]]
        return found

    return visit(module.entry)


def _kernel(op: _Instruction, computation: str, module: _Module) -> list[Kernel]:
    """Return the kernel of an instruction; none if it does not touch memory."""
    target = re.search(r'custom_call_target="([^"]*)"', op.tail)
    kind = target[1] if target else op.opcode
    is_end = op.opcode.endswith(("-done", "-update"))
    if kind in _NO_KERNEL or is_end or op.opcode.startswith(COLLECTIVES):
        return []
    if op.kind == "fusion":  # also one that runs asynchronously
        body = module.computations[op.computations("calls")[0]]
        opcodes = {inner.opcode for inner in body.values()}
        kind = next((name for name in _KINDS if name in opcodes), "loop")
        kind = "copy" if opcodes - _NO_KERNEL <= {"copy"} else kind
    else:  # the same as a fusion of one instruction
        around = module.computations[computation]
        body = {
            name: around[name]._replace(opcode="parameter", tail=")", is_root=False)
            for name in op.operands
        } | {op.name: op._replace(is_root=True)}
    scattered = sum(
        _elements(body[name])
        for inner in body.values()
        if inner.opcode == "scatter"
        for name in _updates(inner)
    )
    moved = _fusion_bytes(body)
    if kind.startswith("__cu") and len(results := _arrays(op.shape)) > 1:
        dtype, count = results[-1]  # NVIDIA's libraries return their workspace last
        moved -= count if dtype in ("s8", "u8") else 0
    products = tuple(filter(None, (product_of(inner, body) for inner in body.values())))
    found = Kernel(op.name, kind, op.path, op.shape, moved, scattered, 1, products)
    return [found._replace(is_opaque=bool(target) and not products)]


def _fusion_bytes(body: dict[str, _Instruction]) -> float:
    users = collections.defaultdict(list)
    for op in body.values():
        if op.opcode not in ("parameter", "constant"):
            for position, name in enumerate(op.operands):
                users[name].append((op, position))

    needed: dict[str, float] = {}  # the share of an instruction's elements
    for op in reversed(body.values()):  # users come after their operands
        parts, whole, size = 0.0, float(op.is_root), max(_elements(op), 1)
        for user, position in users[op.name]:
            if user.opcode in ("slice", "dynamic-slice", "gather") and position == 0:
                parts += needed[user.name] * _elements(user) / size
            elif user.opcode == "scatter" and position < len(_updates(user)):
                parts += _elements(body[_updates(user)[position]]) / size
            elif user.opcode != "dynamic-update-slice" or position > 0:
                is_copy = _elements(user) == size or user.opcode in _JOINS
                whole = max(whole, needed[user.name] if is_copy else 1)
        needed[op.name] = min(1, parts + whole)

    def written(op: _Instruction) -> float:
        if op.opcode in ("tuple", "bitcast"):
            return sum(written(body[name]) for name in op.operands)
        if op.opcode == "dynamic-update-slice":
            return _bytes(body[op.operands[1]])
        if op.opcode == "scatter":
            return sum(_bytes(body[name]) for name in _updates(op))
        return _bytes(op)

    inputs = [op for op in body.values() if op.opcode == "parameter"]
    root = next(op for op in body.values() if op.is_root)
    return sum(needed[op.name] * _bytes(op) for op in inputs) + written(root)


def _updates(scatter: _Instruction) -> list[str]:
    """Return the last operands of a scatter: they are targets, indices and updates."""
    operands = scatter.operands
    return operands[len(operands) // 2 + 1 :]


_arrays = functools.lru_cache(4096)(_parse_shape)


def _elements(op: _Instruction) -> int:
    return sum(count for _, count in _arrays(op.shape))


def _bytes(op: _Instruction) -> int:
    return sum(num_bytes(*array) for array in _arrays(op.shape))
