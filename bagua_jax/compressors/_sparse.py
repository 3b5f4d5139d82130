"""The form of payloads that list entries of a vector; only results are dense."""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any

import jax
from jax import lax
from jax.typing import ArrayLike

from bagua_jax._internal.arguments import require
from bagua_jax._internal.workarounds.fusion import stored, zeros_after
from bagua_jax._internal.worker_weights import is_one, times_weight
from bagua_jax.compressors import _sums
from bagua_jax.compressors._form import Form, Messages, ReadEntries
from bagua_jax.compressors.base import Compressor, CompressorFacts, Payload, stateless

_MIN_SPARSE = 256  # shorter rows are decoded: that needs fewer kernels


@dataclasses.dataclass(frozen=True, eq=False)
class Entries(Form):
    """The form of a sparsifier: it sends some entries of a vector, and zero for others.

    Exchanges then add and subtract these entries, and never decode a whole message.

    Attributes:
        read: ``(payload, like) -> (places, values)``, both [k]; ``like`` has the shape
            and dtype of the vector. Places are int32, distinct and not negative. Those
            beyond the end of the vector are padding, whatever their values.

    Example:
        >>> import jax.numpy as jnp
        >>> form = Entries(lambda value, like: (jnp.array([0]), value))
        >>> facts = CompressorFacts("first", False, lambda like: 4, "")
        >>> c = form.compressor(lambda key, x, state: (x[:1], state), facts)
        >>> x = jnp.array([3.0, -1.0])
        >>> c.decompress(c.compress(None, x, ())[0], x).tolist()
        [3.0, 0.0]
    """

    name = "entries"

    read: ReadEntries

    def compressor(
        self, compress: Callable[..., tuple[Payload, Any]], facts: CompressorFacts
    ) -> Compressor:
        """Return the stateless compressor whose payloads ``compress`` makes."""
        return Compressor(stateless, compress, self.decompress, facts, self.add, self)

    def decompress(self, payload: Payload, like: Any) -> jax.Array:
        """Return the vector of a payload."""
        places, values = self.read(payload, like)
        return scattered(places, values, math.prod(like.shape)).astype(like.dtype)

    # --- for exchanges ---

    @property
    def entries(self) -> ReadEntries:
        """The function ``read``."""
        return self.read

    def with_residual(self, x: jax.Array, payload: Payload) -> tuple[Any, jax.Array]:
        """Return the payload, and x minus its entries."""
        places, values = self.read(payload, x)
        # Values are rounded before they are subtracted, as receivers see them.
        return payload, add_entries(x, places, -stored(values, on="cpu"))

    def _residuals(self, rows: jax.Array, payloads: Payload) -> jax.Array:
        length = rows.shape[-1]
        if length < _MIN_SPARSE:
            return super()._residuals(rows, payloads)
        # A scatter that reads its values from the rows would work on a copy of them.
        payloads = stored(payloads, on="gpu")
        _, residuals = jax.vmap(self.with_residual)(rows.reshape(-1, length), payloads)
        return residuals.reshape(rows.shape)

    def decode(self, payloads: Payload, like: Any) -> jax.Array:
        """Return the vectors [n, d]."""
        dense = functools.partial(super().decode, like=like)
        if like.size < _MIN_SPARSE:
            return dense(payloads)

        def on_gpu(payload):
            places, values = self.read(payload, like)
            zeros = zeros_after(like.shape, like.dtype, places, on="gpu")
            return _set_entries(zeros, places, values)

        return lax.platform_dependent(payloads, cpu=dense, default=jax.vmap(on_gpu))

    def mean(self, payloads: Payload, like: Any, weights: ArrayLike) -> jax.Array:
        """Average n payloads; [d]."""
        if like.size < _MIN_SPARSE:
            return super().mean(payloads, like, weights)
        places, values = self._all_entries(payloads, like)
        values = times_weight(values, weights)
        n = len(places)

        def add(sender, total):
            return add_entries(total, *_sums.of_sender((places, values), sender))

        in_turn = functools.partial(_sums.in_turn, add, n, like, values)
        at_once = functools.partial(_sums.sum_entries, places, values, like.size)
        return _sums.in_turn_or_at_once(n, like, in_turn, at_once) / n

    def add(
        self, total: jax.Array, payload: Payload, weight: ArrayLike = 1.0
    ) -> jax.Array:
        """Add the vector of one payload to a sum."""
        if not is_one(weight):  # a scatter would round each product before the sum
            return super().add(total, payload, weight)
        return add_entries(total, *self.read(payload, total))

    def _total_at_once(self, messages: Messages, like: Any) -> jax.Array:
        payloads = messages.unpack_rows(messages.packed)
        return _sums.sum_entries(*self._all_entries(payloads, like), like.size)

    def _all_entries(self, payloads: Payload, like: Any) -> tuple[jax.Array, jax.Array]:
        places, values = jax.vmap(lambda payload: self.read(payload, like))(payloads)
        return places, values.astype(like.dtype)


def require_indexable(caller: str, count: int) -> None:
    """Refuse a vector whose places do not fit in int32; ``count`` includes padding."""
    require(
        count < 2**31,
        f"{caller}: a vector must have fewer than 2^31 elements, because positions are "
        "32-bit integers",
        count,
        "If a leaf holds scanned layers, wrap the algorithm in bagua_jax.stacked. "
        "Otherwise split the leaf into several arrays, and keep bucket_bytes below "
        "2^31.",
    )


def scattered(places: jax.Array, values: jax.Array, size: int) -> jax.Array:
    """Return the vector [size] that has these entries, and zeros elsewhere."""
    zeros = zeros_after((size,), values.dtype, values, on="cpu")
    return _set_entries(zeros, places, values)


def add_entries(total: jax.Array, places: jax.Array, values: jax.Array) -> jax.Array:
    """Add values at distinct places of a vector; drop those beyond its end."""
    values = values.astype(total.dtype)
    return total.at[places].add(values, mode="drop", unique_indices=True)


def _set_entries(zeros: jax.Array, places: jax.Array, values: jax.Array) -> jax.Array:
    values = values.astype(zeros.dtype)
    return zeros.at[places].set(values, mode="drop", unique_indices=True)
