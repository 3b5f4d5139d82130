"""Keep readers of the algorithm's state behind the exchange that is under way.

Gathering an array from several processes, as for a checkpoint, is a collective on the
host's devices. XLA:CPU starts it as soon as that array is ready, and gloo would then
mix up its messages with those of the exchange. So no such array may be ready before the
exchange has ended, not even one that the exchange does not touch.
"""

from collections.abc import Collection, Mapping
from typing import Any

import jax

from bagua_jax.training._local.arrays import placing
from bagua_jax.training._local.background.graph import Value


class Gate:
    """Delays the arrays of a state, and keeps copies for merges that come earlier."""

    def __init__(self, host: Any, donate: bool):
        self._host = host
        self._delayed = jax.jit(_after, donate_argnums=(1,) * donate)
        self._last: Mapping[Value, jax.Array] = {}  # what the copies stand for
        self._unmerged: set[Value] = set()  # written by an exchange, and not read since
        self._copies: dict[Value, jax.Array] = {}

    def begin_step(self, state: Mapping[Value, jax.Array]) -> None:
        """Drop the copies, unless a step continues from the last one's state."""
        if any(self._last.get(x) is not state[x] for x in self._copies):
            self._copies = {}

    def end_step(self, state: Mapping[Value, jax.Array]) -> None:
        """Take the state that a step returns."""
        self._last = {x: state[x] for x in self._copies}

    def for_merge(self, x: Value, array: jax.Array) -> jax.Array:
        """Return an array of the state, or an equal one that is ready sooner."""
        self._unmerged.discard(x)
        return self._copies.pop(x, array)

    def close(
        self,
        state: dict[Value, jax.Array],
        written: Collection[Value],
        merged: Collection[Value],
        receipt: jax.Array,
    ) -> None:
        """Replace arrays of a state by ones that are ready only after an exchange.

        Args:
            state: the state after a step that has started an exchange.
            written: the arrays that the exchange computes.
            merged: the arrays that any merge on the devices reads.
            receipt: that of the exchange.
        """
        held = [
            x
            for x, a in state.items()
            if x not in written and not a.is_fully_replicated
        ]
        self._copies = {
            x: self._copies[x]
            if x in self._copies
            else placing.copy(state[x], self._host)
            for x in held
            if x in self._unmerged and x in merged
        }
        self._unmerged.update(written)
        with placing.context(self._host):
            _, arrays = self._delayed(receipt, [state[x] for x in held])
        state.update(zip(held, arrays, strict=True))


def _after(receipt: jax.Array, arrays: list) -> tuple[jax.Array, list]:
    return jax.lax.optimization_barrier((receipt, arrays))
