"""The operations of an exchange on payloads, and their form for any compressor.

An exchange subtracts what it sent, adds up the payloads of n workers, and decodes.
:class:`Form` does all that through ``decompress``. Its subclasses know the payload, and
save passes over memory: ``Blocks``, ``Entries`` and the form of ``cast``.
"""

import abc
import dataclasses
import functools
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.typing import ArrayLike

from bagua_jax._internal.warning import warn
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax._internal.worker_weights import is_one, of_worker, times_weight
from bagua_jax.compressors import _sums

if TYPE_CHECKING:
    from bagua_jax.compressors._blocks import Blocks

MAX_UNROLLED = 32
"""Loops over workers are unrolled up to this many; longer programs compile slowly."""
_MAX_DECODED = 2**25  # elements of dense payloads that accelerators decode at a time

ReadEntries = Callable[[Any, Any], tuple[jax.Array, jax.Array]]


class Messages(NamedTuple):
    """The payloads of n workers, still packed as they arrived.

    Attributes:
        packed: [n, ...], a row from each worker.
        unpack_one: ``(packed, sender) -> payload``.
        unpack_rows: ``packed [k, ...] -> payloads [k, ...]``.
        name: of the compressor, for warnings.
    """

    packed: jax.Array
    unpack_one: Callable[[jax.Array, Any], Any]
    unpack_rows: Callable[[jax.Array], Any]
    name: str


class Form(abc.ABC):
    """What exchanges do with the payloads of a compressor.

    ``payloads`` are stacked, [n, ...]. ``like`` has the shape [d] and the dtype of one
    decoded vector, float32 or wider. ``weights`` are [n], or the number 1.
    """

    name: ClassVar[str] = "none"

    @abc.abstractmethod
    def decompress(self, payload: Any, like: Any) -> jax.Array:
        """Return the vector of a payload."""

    def describes(self, compress: Any, decompress: Any) -> bool:
        """Return whether a compressor still has the functions that this form needs."""
        return decompress == self.decompress

    @property
    def is_cast(self) -> bool:
        """Whether ``compress`` rounds each element alone, in arrays of any shape."""
        return False

    @property
    def entries(self) -> ReadEntries | None:
        """The function that lists a sparse payload's places and values."""
        return None

    @property
    def blocks(self) -> "Blocks | None":
        """The form itself, if many arrays can share one call of its encoder."""
        return None

    # --- subtract what was sent ---

    def with_residual(self, x: jax.Array, payload: Any) -> tuple[Any, jax.Array]:
        """Return the payload to send, and the vector x minus its decoded payload."""
        return payload, x - self.decompress(payload, x)

    def with_residuals(self, rows: jax.Array, payloads: Any) -> tuple[Any, jax.Array]:
        """Do :meth:`with_residual` for rows [n, d]; one row may be [d]."""
        # A GPU then writes both in one kernel.
        return stored(payloads, on="gpu"), self._residuals(rows, payloads)

    def _residuals(self, rows: jax.Array, payloads: Any) -> jax.Array:
        like = jax.ShapeDtypeStruct(rows.shape[-1:], rows.dtype)
        return rows - self.decode(payloads, like).reshape(rows.shape)

    # --- decode ---

    def decode(self, payloads: Any, like: Any) -> jax.Array:
        """Return the vectors [n, d]."""
        return jax.vmap(lambda payload: self.decompress(payload, like))(payloads)

    def round_trip(
        self, rows: jax.Array, by_payloads: Callable[[jax.Array], jax.Array]
    ) -> jax.Array:
        """Return what would arrive of rows [n, d]; ``by_payloads`` computes it too."""
        return by_payloads(rows)

    # --- add up the parts that an owner got, which together are as long as a vector ---

    def total(
        self, payloads: Any, like: Any, weights: ArrayLike = 1.0, divisor: int = 1
    ) -> jax.Array:
        """Add up n payloads in their order, and divide the sum; [d]."""
        rows = times_weight(self.decode(payloads, like), weights)
        return sum_of_rows(rows, divisor)

    def mean(self, payloads: Any, like: Any, weights: ArrayLike) -> jax.Array:
        """Average n payloads; [d]."""
        return self.total(payloads, like, weights, count_rows(payloads))

    # --- add up whole vectors, of which only a few fit in memory ---

    def add(self, total: jax.Array, payload: Any, weight: ArrayLike = 1.0) -> jax.Array:
        """Add the vector of one payload to a sum."""
        return total + times_weight(self.decompress(payload, total), weight)

    def mean_of_messages(
        self, messages: Messages, like: Any, weights: ArrayLike
    ) -> jax.Array:
        """Average gathered messages, with the same bits on all workers; [d]."""
        return self.total_of_messages(messages, like, weights) / len(messages.packed)

    def total_of_messages(
        self, messages: Messages, like: Any, weights: ArrayLike
    ) -> jax.Array:
        """Add up gathered messages, with the same bits on all workers; [d]."""
        in_turn = functools.partial(self.total_in_turn, messages, like, weights)
        if not is_one(weights):
            return in_turn()
        at_once = functools.partial(self._total_at_once, messages, like)
        try:  # both are traced on every platform
            return _sums.in_turn_or_at_once(
                len(messages.packed), like, in_turn, at_once
            )
        except (NotImplementedError, ValueError) as error:  # a callback, or a kernel
            reason = str(error).partition("\n")[0]
        total = in_turn()
        warn(
            f"On accelerators the messages of {messages.name} are decoded one by one, "
            f"because jax.vmap refuses its code: {reason}"
        )
        return total

    def total_in_turn(
        self, messages: Messages, like: Any, weights: ArrayLike
    ) -> jax.Array:
        """Do :meth:`total_of_messages` in a loop over the senders, as CPUs do."""

        def add(sender, total):
            payload = messages.unpack_one(messages.packed, sender)
            return self.add(total, payload, of_worker(weights, sender))

        return _sums.in_turn(add, len(messages.packed), like, messages.packed)

    def _total_at_once(self, messages: Messages, like: Any) -> jax.Array:
        """Add as many vectors at a time as fit. A reduction has a fixed order."""
        packed = messages.packed
        count = max(1, _MAX_DECODED // like.size)
        first = (len(packed) - 1) % count + 1

        def total_of(rows):
            return self.decode(messages.unpack_rows(rows), like).sum(0)

        def add(turn, total):
            start = first + turn * count
            return total + total_of(lax.dynamic_slice_in_dim(packed, start, count))

        total = total_of(packed[:first])
        turns = (len(packed) - first) // count
        return lax.fori_loop(0, turns, add, total) if turns else total


@dataclasses.dataclass(frozen=True, eq=False)
class Plain(Form):
    """The form of a compressor that states none.

    Attributes:
        decoder: its ``decompress``.
        adder: its ``add``, or ``None``.
    """

    decoder: Callable[[Any, Any], jax.Array]
    adder: Callable[[jax.Array, Any], jax.Array] | None = None

    def decompress(self, payload: Any, like: Any) -> jax.Array:
        return self.decoder(payload, like)

    def add(self, total: jax.Array, payload: Any, weight: ArrayLike = 1.0) -> jax.Array:
        if self.adder is not None and is_one(weight):
            return self.adder(total, payload)
        return super().add(total, payload, weight)

    def total_of_messages(
        self, messages: Messages, like: Any, weights: ArrayLike
    ) -> jax.Array:
        if self.adder is not None:
            return self.total_in_turn(messages, like, weights)
        return super().total_of_messages(messages, like, weights)


def count_rows(payloads: Any) -> int:
    """Return the n of payloads [n, ...]."""
    return len(jax.tree.leaves(payloads)[0])


def sum_of_rows(rows: jax.Array | Iterable[jax.Array], divisor: int) -> jax.Array:
    """Add up rows in their order, and divide the sum."""
    if isinstance(rows, jax.Array) and len(rows) > MAX_UNROLLED:
        total = rows.sum(0)
    else:  # a CPU does not vectorize a sum over the first axis: it is 50 times slower
        total = functools.reduce(jnp.add, rows)
    return total if divisor == 1 else total / divisor
