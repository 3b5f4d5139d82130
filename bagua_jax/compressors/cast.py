"""Rounding to a narrower floating-point format."""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import ArrayLike, DTypeLike

from bagua_jax._internal.workarounds import rounding
from bagua_jax._internal.workarounds.fusion import keep_bitcast_on_cpu, stored
from bagua_jax._internal.worker_weights import of_worker, times_weight
from bagua_jax.compressors._form import MAX_UNROLLED, Form, Messages, sum_of_rows
from bagua_jax.compressors.base import Compressor, CompressorFacts, stateless

__all__ = ["cast"]

_FORMATS = ("bfloat16", "float16", "float8_e4m3fn", "float8_e5m2")
MAX_READ_DIRECTLY = 2
"""The mean of so many casts is not stored: they have no more bytes than it."""


@dataclasses.dataclass(frozen=True, eq=False)
class _Cast(Form):
    """The form whose payload has the bits of a narrow float, in any shape."""

    name = "cast"

    dtype: np.dtype

    def compress(self, key: Any, x: jax.Array, state: Any) -> tuple[jax.Array, Any]:
        del key
        if self.dtype == jnp.bfloat16:
            return lax.bitcast_convert_type(rounding.to_bfloat16(x), jnp.uint16), state
        wire = jnp.dtype(f"uint{8 * self.dtype.itemsize}")
        bits = lax.bitcast_convert_type(x.astype(self.dtype), wire)
        return rounding.keep_bits(bits), state

    def decompress(self, payload: jax.Array, like: Any) -> jax.Array:
        return lax.bitcast_convert_type(payload, self.dtype).astype(like.dtype)

    def describes(self, compress: Any, decompress: Any) -> bool:
        return compress == self.compress and decompress == self.decompress

    @property
    def is_cast(self) -> bool:
        return True

    def with_residual(self, x: jax.Array, payload: Any) -> tuple[Any, jax.Array]:
        return super().with_residual(x, keep_bitcast_on_cpu(payload))

    def total(
        self, payloads: Any, like: Any, weights: ArrayLike = 1.0, divisor: int = 1
    ) -> jax.Array:
        if len(payloads) > MAX_UNROLLED:
            return super().total(payloads, like, weights, divisor)
        rows = [
            self.decompress(row, like) for row in payloads
        ]  # stacked rows stay apart
        terms = (times_weight(x, of_worker(weights, k)) for k, x in enumerate(rows))
        return sum_of_rows(terms, divisor)

    def mean_of_messages(
        self, messages: Messages, like: Any, weights: ArrayLike
    ) -> jax.Array:
        n = len(messages.packed)
        if n > MAX_UNROLLED:
            return super().mean_of_messages(messages, like, weights)
        mean = self.mean(messages.packed, like, weights)
        return mean if n <= MAX_READ_DIRECTLY else stored(mean, on="all")


def cast(dtype: DTypeLike) -> Compressor:
    r"""Round every element to the nearest value of a narrower format.

    .. math:: C(x)_j = \mathrm{RN}_p(x_j)

    where RN_p rounds to the nearest number with p significand bits, ties to even.

    Args:
        dtype: ``"bfloat16"``, ``"float16"``, ``"float8_e4m3fn"`` or ``"float8_e5m2"``;
            static.

    Returns:
        A biased compressor. Its payload is the rounded vector with its bits carried as
        u16 or u8, because backends without native support widen bfloat16 and fp8 on
        the wire.

    Raises:
        ValueError: for any other dtype.

    Notes:
        Values beyond the format's range become infinite (NaN in e4m3fn, which has no
        infinity), so that overflows are visible instead of clipped. Values below half
        the format's smallest value become zero, because nothing is scaled.
        ``facts.range`` has both limits, from :func:`jax.numpy.finfo`:

        =============  ========  =======
        format         smallest  largest
        =============  ========  =======
        float8_e4m3fn  2.0e-3    448
        float8_e5m2    1.5e-5    57344
        float16        6.0e-8    65504
        bfloat16       9.2e-41   3.4e38
        =============  ========  =======

        Gradients of large models, of 1e-4 and less, vanish in the 8-bit formats, so
        algorithms refuse those. ``fp8()`` and ``blockwise(8, 128)`` have scales.

    References:
        delta is 1 - (u/(1+u))^2 with u = 2^-p for values in the format's normal range:
        the rounding error of x is at most ``u/(1+u) |x|``, attained at 1+u times a
        power of two. Below the normal range the bound does not hold, and errors are at
        most half the smallest value.

    Example:
        >>> import jax.numpy as jnp
        >>> c = cast("bfloat16")
        >>> x = jnp.array([1.0, 1.01])
        >>> payload, _ = c.compress(None, x, ())
        >>> str(payload.dtype), c.decompress(payload, x).tolist()
        ('uint16', [1.0, 1.0078125])
    """
    name = getattr(dtype, "__name__", None) or str(dtype)
    if name not in _FORMATS:
        raise ValueError(
            f"cast: dtype must be one of {', '.join(_FORMATS)}, got {name!r}. To send "
            "vectors unchanged, use identity()."
        )
    target = jnp.dtype(name)
    info = jnp.finfo(target)
    unit = float(info.eps) / 2

    facts = CompressorFacts(
        name=f"cast({name})",
        unbiased=False,
        delta=lambda d: 1 - (unit / (1 + unit)) ** 2,
        payload_bytes=lambda like: math.prod(like.shape) * target.itemsize,
        source="round to nearest even, normal range",
        padding="edge",
        assumes="magnitudes in the format's normal range",
        range=(float(info.smallest_subnormal), float(info.max)),
    )
    form = _Cast(target)
    return Compressor(stateless, form.compress, form.decompress, facts, form=form)
