"""The form of quantizers that give each element a code, and each block its scales."""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.typing import ArrayLike

from bagua_jax._internal.arguments import require, require_integer
from bagua_jax._internal.precision import wide_dtype
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax._internal.worker_weights import times_weight
from bagua_jax.compressors._form import (
    Form,
    Messages,
    Plain,
    count_rows,
    sum_of_rows,
)
from bagua_jax.compressors.base import (
    Compressor,
    CompressorFacts,
    require_key,
    stateless,
)
from bagua_jax.compressors.numerics import joined, random_bits, saturate
from bagua_jax.compressors.packing import pack, packed_bytes, unpack

_MAX_FUSED = 8  # decoders in one kernel


class BlockwisePayload(NamedTuple):
    """The payload of :func:`blockwise`, and of every other :class:`Blocks`."""

    codes: jax.Array  # packed uint8
    ranges: jax.Array  # [blocks, ...]; blockwise has the least and largest element


@dataclasses.dataclass(frozen=True, eq=False)
class Blocks(Form):
    """The form of a quantizer whose blocks do not depend on each other.

    You write the arithmetic of blocks. The form cuts vectors, packs the codes into
    bytes, and lets many arrays share one call of ``to_codes``.

    Attributes:
        size: elements in a block. The last block of an array is filled up with copies
            of its last element, whose codes are not sent.
        levels: the number of different codes, 2 .. 256.
        to_codes: ``(blocks [k, size] float32, noise) -> (codes, scales)``. The codes
            are [k, size] uint8, each below ``levels``. The scales are one array
            [k, ...], in the dtype in which they are sent.
        to_values: ``(codes, scales) -> blocks [k, size] float32``. An element may
            depend only on its code and on its block's scales. Return NaN for a block
            that was not finite, because infinities are clipped.
        is_random: whether ``noise`` is [k, size] uint32, with 32 random bits for each
            element. Otherwise it is ``None``, and the compressor needs no key.

    Raises:
        ValueError: for a size or levels out of range; when compressing, if a result of
            ``to_codes`` has another shape.

    Example:
        >>> def to_codes(blocks, noise):
        ...     return jnp.uint8(blocks > 0), jnp.abs(blocks).mean(1, keepdims=True)
        >>> form = Blocks(2, 2, to_codes, lambda codes, s: (2.0 * codes - 1) * s)
        >>> c = form.compressor(CompressorFacts("signs", False, form.payload_bytes, ""))
        >>> x = jnp.array([3.0, -1.0, 0.5, 0.5])
        >>> c.decompress(c.compress(None, x, ())[0], x).tolist(), form.payload_bytes(x)
        ([2.0, -2.0, 0.5, 0.5], 9)
    """

    name = "blocks"

    size: int
    levels: int
    to_codes: Callable[[jax.Array, Any], tuple[jax.Array, jax.Array]]
    to_values: Callable[[jax.Array, jax.Array], jax.Array]
    is_random: bool = False
    _: dataclasses.KW_ONLY
    _name: str = "Blocks"
    # Whether filling changes no code, so that a short vector can be a shorter block.
    _ignores_filling: bool = False
    # Gives the result of `to_codes` and `to_values` in fewer kernels.
    _round: Callable[[jax.Array], jax.Array] | None = None

    def __post_init__(self) -> None:
        """Raise if a number is out of range."""
        why = "It counts the elements of a block."
        require_integer("Blocks", "size", self.size, 1, 2**31 - 1, why)
        require_integer("Blocks", "levels", self.levels, 2, 256, "4 bits have 16.")

    def compressor(self, facts: CompressorFacts) -> Compressor:
        """Return the compressor; ``block`` and ``padding`` of its facts are set."""
        form = dataclasses.replace(self, _name=facts.name)
        facts = facts._replace(block=self.size, padding="edge")
        return Compressor(stateless, form.compress, form.decompress, facts, form=form)

    def payload_bytes(self, like: Any) -> int:
        """Count the bytes of a vector's payload, for ``CompressorFacts``."""
        count = math.prod(like.shape)
        shape = self._shape(count)
        noise = jax.ShapeDtypeStruct(shape, jnp.uint32) if self.is_random else None
        blocks = jax.ShapeDtypeStruct(shape, jnp.float32)
        _, scales = jax.eval_shape(self._checked_codes, blocks, noise)
        return packed_bytes(self.levels, count) + scales.size * scales.dtype.itemsize

    def compress(
        self, key: jax.Array | None, x: jax.Array, state: tuple[()]
    ) -> tuple[BlockwisePayload, tuple[()]]:
        """Return the payload of a vector, and the empty state."""
        blocks = self._cut(x.astype(jnp.float32), "edge")
        noise = None
        if self.is_random:
            noise = self._noise(require_key(self._name, key), blocks.shape)
        codes, scales = self._checked_codes(blocks, noise)
        return BlockwisePayload(self._packed(joined(codes, len(x))), scales), state

    def decompress(self, payload: BlockwisePayload, like: Any) -> jax.Array:
        """Return the vector of a payload."""
        return _as_vector(self._decoded(payload, like), like)

    # --- the layout of a vector; a bundle of several arrays overrides it ---

    def _width(self, count: int) -> int:
        """Return the size of the blocks of a vector of so many elements."""
        return max(1, min(self.size, count)) if self._ignores_filling else self.size

    def _shape(self, count: int) -> tuple[int, int]:
        width = self._width(count)
        return -(-count // width), width

    def _cut(self, x: jax.Array, mode: Literal["constant", "edge"]) -> jax.Array:
        shape = self._shape(len(x))
        return jnp.pad(x, (0, math.prod(shape) - len(x)), mode).reshape(shape)

    def _noise(self, key: jax.Array, shape: tuple[int, ...]) -> jax.Array:
        return random_bits(jax.random.bits(key, (2,), jnp.uint32), shape)

    def _packed(self, codes: jax.Array) -> jax.Array:
        return pack(codes, self.levels)

    def _unpacked(self, packed: jax.Array, count: int) -> tuple[jax.Array, int]:
        """Return the codes as blocks, and how many of them were sent."""
        return self._cut(unpack(packed, self.levels, count), "constant"), count

    # --- blocks ---

    def _checked_codes(
        self, blocks: jax.Array, noise: jax.Array | None
    ) -> tuple[jax.Array, jax.Array]:
        codes, scales = self.to_codes(blocks, noise)
        shapes = jax.tree.map(jnp.shape, (codes, scales))
        has_rows = isinstance(scales, jax.Array) and scales.shape[:1] == shapes[0][:1]
        require(
            shapes[0] == blocks.shape and has_rows,
            f"{self._name}: for blocks {blocks.shape}, to_codes must return codes of "
            "that shape, and one array of scales with a row for each block",
            shapes,
            "Reduce with axis=1, and concatenate several scales along that axis.",
        )
        return codes.astype(jnp.uint8), scales

    def _decoded(self, payload: BlockwisePayload, like: Any) -> jax.Array:
        codes, sent = self._unpacked(payload.codes, math.prod(like.shape))
        if codes.size > sent:  # a CPU would not vectorize the filling with the decoder
            codes = stored(codes, on="cpu", is_private=True)
        return saturate(self.to_values(codes, payload.ranges), like.dtype)

    # --- for exchanges. A CPU vectorizes a decoder only if its result has blocks. ---

    def describes(self, compress: Any, decompress: Any) -> bool:
        """Return whether a compressor has both functions of this form."""
        return compress == self.compress and decompress == self.decompress

    @property
    def blocks(self) -> "Blocks":
        """The form itself."""
        return self

    def total(
        self, payloads: Any, like: Any, weights: ArrayLike = 1.0, divisor: int = 1
    ) -> jax.Array:
        """Add up payloads; a few of them are decoded inside the kernel of the sum."""
        if count_rows(payloads) > _MAX_FUSED:
            return super().total(payloads, like, weights, divisor)
        blocks = jax.vmap(lambda payload: self._decoded(payload, like))(payloads)
        return _as_vector(sum_of_rows(times_weight(blocks, weights), divisor), like)

    def total_in_turn(
        self, messages: Messages, like: Any, weights: ArrayLike
    ) -> jax.Array:
        """Add up messages; CPUs add blocks, and make a vector only of their sum."""
        as_vectors = functools.partial(super().total_in_turn, messages, like, weights)

        def as_blocks():  # an accelerator would need more kernels
            form = Plain(lambda payload, _: self._decoded(payload, like))
            blocks = jax.ShapeDtypeStruct(self._shape(like.size), like.dtype)
            return _as_vector(form.total_in_turn(messages, blocks, weights), like)

        return lax.platform_dependent(cpu=as_blocks, default=as_vectors)

    def round_trip(
        self, rows: jax.Array, by_payloads: Callable[[jax.Array], jax.Array]
    ) -> jax.Array:
        """Return what would arrive of rows; CPUs round whole blocks without bytes."""
        width = self._width(rows.shape[1])
        if self.is_random or rows.shape[1] % width:
            return by_payloads(rows)

        def rounded(blocks):
            if self._round is not None:
                return saturate(self._round(blocks), jnp.float32)
            values = self.to_values(*self._checked_codes(blocks, None))
            return saturate(values, jnp.float32)

        def at_once(rows):  # an accelerator would keep the rows instead of their codes
            blocks = rows.astype(jnp.float32).reshape(len(rows), -1, width)
            values = jax.vmap(rounded)(blocks).astype(wide_dtype(rows.dtype))
            return stored(values, on="cpu", is_private=True).reshape(rows.shape)

        return lax.platform_dependent(rows, cpu=at_once, default=by_payloads)


def _as_vector(blocks: jax.Array, like: Any) -> jax.Array:
    """Store decoded blocks, or a sum of such, and return them without their filling."""
    if len(blocks) > 1:
        blocks = stored(blocks, on="cpu", is_private=True)
    return joined(blocks, math.prod(like.shape))
