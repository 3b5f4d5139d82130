"""Compressors of vectors, one family per file."""

from collections.abc import Callable

from bagua_jax._internal import submodules as _submodules
from bagua_jax.compressors._blocks import Blocks
from bagua_jax.compressors._sparse import Entries
from bagua_jax.compressors.base import Compressor, CompressorFacts, Payload
from bagua_jax.compressors.blockwise import BlockwisePayload, blockwise
from bagua_jax.compressors.cast import cast
from bagua_jax.compressors.chain import ChainPayload, chain
from bagua_jax.compressors.dct import dct_topk
from bagua_jax.compressors.dithering import DitheredPayload
from bagua_jax.compressors.hadamard import HadamardPayload, hadamard
from bagua_jax.compressors.identity import identity
from bagua_jax.compressors.microscaling import (
    ScaledPayload,
    fp8,
    mxfp4,
    mxfp8,
    nvfp4,
)
from bagua_jax.compressors.minmax import MinMaxPayload, minmax_uint8
from bagua_jax.compressors.natural import NaturalPayload, natural, natural_dithering
from bagua_jax.compressors.powersgd import PowerSGDPayload, powersgd
from bagua_jax.compressors.qsgd import qsgd
from bagua_jax.compressors.randk import RandKPayload, randk
from bagua_jax.compressors.round_robin import RoundRobinPayload, round_robin
from bagua_jax.compressors.sign import SignPayload, sign
from bagua_jax.compressors.table import TablePayload, table
from bagua_jax.compressors.terngrad import terngrad
from bagua_jax.compressors.topk import SparsePayload, block_topk, threshold, topk

__all__ = [
    "REGISTRY",
    "Blocks",
    "BlockwisePayload",
    "ChainPayload",
    "Compressor",
    "CompressorFacts",
    "DitheredPayload",
    "Entries",
    "HadamardPayload",
    "MinMaxPayload",
    "NaturalPayload",
    "Payload",
    "PowerSGDPayload",
    "RandKPayload",
    "RoundRobinPayload",
    "ScaledPayload",
    "SignPayload",
    "SparsePayload",
    "TablePayload",
    "block_topk",
    "blockwise",
    "cast",
    "chain",
    "dct_topk",
    "fp8",
    "hadamard",
    "identity",
    "minmax_uint8",
    "mxfp4",
    "mxfp8",
    "natural",
    "natural_dithering",
    "nvfp4",
    "powersgd",
    "qsgd",
    "randk",
    "round_robin",
    "sign",
    "table",
    "terngrad",
    "threshold",
    "topk",
]
__dir__ = __all__.copy  # tab completion shows public names only

REGISTRY: dict[str, Callable[..., Compressor]] = {
    "identity": identity,
    "cast": cast,
    "minmax_uint8": minmax_uint8,
    "blockwise": blockwise,
    "fp8": fp8,
    "mxfp8": mxfp8,
    "mxfp4": mxfp4,
    "nvfp4": nvfp4,
    "table": table,
    "qsgd": qsgd,
    "terngrad": terngrad,
    "natural": natural,
    "natural_dithering": natural_dithering,
    "sign": sign,
    "topk": topk,
    "block_topk": block_topk,
    "threshold": threshold,
    "randk": randk,
    "round_robin": round_robin,
    "powersgd": powersgd,
    "dct_topk": dct_topk,
    "hadamard": hadamard,
    "chain": chain,
}
"""Every compressor by the name that configs use. All but ``cast`` have defaults for all
arguments."""


def __getattr__(name: str) -> object:
    return _submodules.load(__name__, name)
