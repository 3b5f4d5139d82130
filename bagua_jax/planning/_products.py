"""Count the FLOPs of the products in a compiled GPU program, and bound their time."""

import math
import re
from collections.abc import Mapping
from typing import NamedTuple

from bagua_jax.planning.clusters import GPUS
from bagua_jax.wire.base import num_bytes
from bagua_jax.wire.hlo import _Instruction

# Dense FLOP/s of the tensor cores for operands of two bytes, from NVIDIA's data sheets.
# They are twice as fast for one byte, and half as fast for float32, which runs as TF32.
_PEAKS = {"h100": 989e12, "h200": 989e12, "b200": 2250e12}
_CONTRACTED = r'lhs_contracting_dim(?:s=\{|ensions":\[)([^}\]]*)'


class Product(NamedTuple):
    """A matrix product or a convolution."""

    flops: float
    width: float  # bytes of an operand's element; 0 if it cannot use tensor cores
    is_convolution: bool = False

    def least_us(self, chip: str) -> float:
        """Return its microseconds at the peak of a GPU."""
        if self.width:
            return 1e6 * self.flops * self.width / (2 * _PEAKS[chip])
        units = GPUS[chip]["core_count"] * GPUS[chip]["fpus_per_core"]
        return 1e-3 * self.flops / (2 * units * GPUS[chip]["clock_rate_ghz"])


def product_of(op: _Instruction, around: Mapping[str, _Instruction]) -> Product | None:
    """Describe an instruction if it is a product, also one of cuBLAS or cuDNN."""
    if op.opcode not in ("dot", "convolution", "custom-call") or len(op.operands) < 2:
        return None
    result, left, right = (x.shape for x in (op, *map(around.get, op.operands[:2])))  # type: ignore[union-attr]
    if contracted := re.search(_CONTRACTED, op.tail):
        terms = (_sizes(left)[int(d)] for d in re.findall(r"\d+", contracted[1]))
        flops = 2 * math.prod(_sizes(result)) * math.prod(terms)
        return Product(flops, _width(left, op.tail))
    if labels := re.search(r"dim_labels=\w+_(\w+)->", op.tail):
        # The labels of a backward pass describe the forward one, which has its FLOPs.
        output, kernel = result, right
        if "convBackwardInput" in op.tail:
            output = left
        elif "convBackwardFilter" in op.tail:
            output, kernel = right, result
        terms = (n for n, d in zip(_sizes(kernel), labels[1], strict=False) if d != "o")
        flops = 2 * math.prod(_sizes(output)) * math.prod(terms)
        # The gradient of a stride puts zeros between its inputs, which cuDNN skips.
        if gaps := re.search(r"lhs_dilate=([\dx]+)", op.tail):
            flops /= math.prod(map(int, gaps[1].split("x")))
        return Product(flops, _width(left, op.tail), is_convolution=True)
    return None


def _sizes(shape: str) -> list[int]:
    """Return the dimensions of an array, or of the first array of a tuple."""
    return list(map(int, re.findall(r"\d+", shape[: shape.index("]")].split("[")[1])))


def _width(shape: str, attributes: str) -> float:
    dtype = shape.partition("[")[0]
    if dtype == "f32":  # an algorithm, such as BF16_BF16_F32, may name narrower parts
        if re.search(r"algorithm(=|\":\"ALG_)dot_bf16", attributes, re.IGNORECASE):
            return 2
        is_exact = re.search(r"operand_precision\W+highest", attributes, re.IGNORECASE)
        return 0 if is_exact else 4
    width = num_bytes(dtype, 8) / 8
    return width if width <= 2 else 0
