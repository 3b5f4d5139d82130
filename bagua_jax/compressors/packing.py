"""Pack small integers (codes) into bytes, and choose the narrowest index dtype."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal.workarounds.fusion import hide_constants_on_cpu
from bagua_jax._internal.workarounds.tracing import traced_once

__all__ = [
    "index_dtype",
    "pack",
    "packed_bytes",
    "summable",
    "summed_word",
    "unpack",
]


_MAX_PACKED_ALPHABET = 2**15  # larger alphabets are sent as uint16


def index_dtype(count: int) -> np.dtype:
    """Return the narrowest unsigned integer that holds 0 .. count - 1.

    Example:
        >>> [str(index_dtype(n)) for n in (1, 256, 257, 65536, 65537)]
        ['uint8', 'uint8', 'uint16', 'uint16', 'uint32']
    """
    return np.min_scalar_type(max(count, 1) - 1)


def _digits_per_byte(radix: int) -> int:
    """Count the digits of a radix that a byte holds."""
    digits = 1
    while radix ** (digits + 1) <= 256:
        digits += 1
    return digits


def _radices(alphabet: int) -> tuple[int, ...]:
    """Choose the digits into which codes are split, so that they take the fewest bytes.

    A code is either split into fields of 8, 4, 2 and 1 bits, or kept as a single digit.
    For example, a byte holds five digits of radix 3.
    """
    bits = max(1, (alphabet - 1).bit_length())
    fields = tuple(1 << width for width in (8, 4, 2, 1) if bits & width)
    if alphabet > 256:
        return fields
    return min(
        (fields, (alphabet,)),
        key=lambda radices: sum(1 / _digits_per_byte(r) for r in radices),
    )


def packed_bytes(alphabet: int, count: int) -> int:
    """Count the bytes that :func:`pack` makes of ``count`` codes."""
    if alphabet > _MAX_PACKED_ALPHABET:
        return 2 * count
    return sum(-(-count // _digits_per_byte(radix)) for radix in _radices(alphabet))


@traced_once
def pack(codes: jax.Array, alphabet: int) -> jax.Array:
    """Pack codes into bytes.

    A code is split into fields of 8, 4, 2 and 1 bits (7 bits as 4 + 2 + 1; 12 bits as
    8 + 4). Each field of all codes is packed separately, with one, two, four or eight
    to a byte. For alphabets of 3, 5 and 6 it takes fewer bytes to pack codes as digits
    of that radix: five, three and three to a byte. If a field takes b bytes, its byte i
    holds the elements i, i + b, i + 2b, ...

    Args:
        codes: [d] unsigned, each below ``alphabet``.
        alphabet: the number of different codes, 2 .. 65536; static.

    Returns:
        [``packed_bytes(alphabet, d)``] uint8. For alphabets above 32768, the unpacked
        codes as [d] uint16.

    Example:
        >>> codes = jnp.array([1, 0, 1, 1, 0, 0, 1, 0, 1], jnp.uint8)
        >>> pack(codes, 2).tolist()
        [27, 2]
    """
    dtype = np.uint8 if alphabet <= 256 else np.uint16
    codes = codes.astype(dtype)
    if alphabet > _MAX_PACKED_ALPHABET:
        return codes
    fields = []
    for radix in _radices(alphabet):
        per_byte = _digits_per_byte(radix)
        if radix == 256:
            fields.append(codes.astype(jnp.uint8))  # the lowest 8 bits
            codes = codes >> 8 if alphabet > 256 else codes
            continue
        digits, codes = (codes % dtype(radix)).astype(jnp.uint8), codes // dtype(radix)
        size = -(-len(digits) // per_byte)
        parts = [digits[i * size : (i + 1) * size] for i in range(per_byte)]
        parts = [jnp.pad(part, (0, size - len(part))) for part in parts]
        fields.append(sum(part * np.uint8(radix**i) for i, part in enumerate(parts)))
    return jnp.concatenate(fields)


@traced_once
def unpack(packed: jax.Array, alphabet: int, count: int) -> jax.Array:
    """Invert :func:`pack`.

    Args:
        packed: the result of ``pack``.
        alphabet: as given to ``pack``.
        count: d, the number of codes.

    Returns:
        [d] uint8; uint16 for alphabets above 256.

    Example:
        >>> codes = jnp.array([2, 0, 1, 1, 2, 0], jnp.uint8)
        >>> unpack(pack(codes, 3), 3, 6).tolist()
        [2, 0, 1, 1, 2, 0]
    """
    if alphabet > _MAX_PACKED_ALPHABET:
        return packed
    dtype = np.uint8 if alphabet <= 256 else np.uint16
    codes, start, place = jnp.zeros((count,), dtype), 0, 1
    for radix in _radices(alphabet):
        per_byte = _digits_per_byte(radix)
        size = -(-count // per_byte)
        field, start = packed[start : start + size], start + size
        if radix == 256:
            codes, place = field.astype(dtype), 256
            continue
        # The digits are concatenated instead of reshaped, so that XLA:CPU decodes whole
        # vectors. If the radix is a power of two, digits are read by shifts. Hiding the
        # shift amounts from XLA lets all shifts share a kernel. Other radices need
        # divisions, which would be slow with hidden constants.
        places = range(per_byte)
        if radix & (radix - 1) == 0:
            places = hide_constants_on_cpu(places)
        digits = [
            _extract_digit(field[: count - i * size], radix, at)
            for i, at in enumerate(places)
            if i * size < max(count, 1)
        ]
        codes = codes + jnp.concatenate(digits).astype(dtype) * dtype(place)
        place *= radix
    return codes


def _extract_digit(packed: jax.Array, radix: int, place: Any) -> jax.Array:
    """Read one digit of each byte."""
    if radix & (radix - 1):
        return packed // np.uint8(radix**place) % np.uint8(radix)
    shift = jnp.asarray(place * (radix.bit_length() - 1), jnp.uint8)
    return packed >> shift & np.uint8(radix - 1)


# --- a 32-bit integer in payloads that are summed ------------------------------------


def summable(word: jax.Array) -> jax.Array:
    """Encode a 32-bit integer so that it survives a sum or mean over workers.

    Args:
        word: [] uint32 or int32, equal on all workers.

    Returns:
        [5] float32: the constant 1, then the four bytes of the word. Sums of up to
        65536 such encodings are exact.

    Example:
        >>> int(summed_word(sum(summable(jnp.uint32(123_456_789)) for _ in range(7))))
        123456789
    """
    byte_values = lax.bitcast_convert_type(word, jnp.uint8).astype(jnp.float32)
    return jnp.concatenate([jnp.ones((1,), jnp.float32), byte_values])


def summed_word(total: jax.Array) -> jax.Array:
    """Decode a sum of :func:`summable` encodings with positive weights: [] uint32."""
    byte_values = jnp.rint(total[1:] / total[0]).astype(jnp.uint8)
    return lax.bitcast_convert_type(byte_values, jnp.uint32)
