"""Keep account of what a gradient call sends between the workers.

Bytes are estimates from shapes: an all-reduce counts its array twice, and a gather or a
scatter once. They decide what is exchanged and what is warned about, never a number.
"""

import math
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple

import jax.numpy as jnp

from bagua_jax._internal import jaxprs
from bagua_jax.training._exchange.dimensions import shape_of

ROWS = (
    "Rows of the batch leave their workers there. If the loss allows it, keep that "
    "work on each worker, in a shard_map."
)
SUMS = (
    "XLA runs a sum over the batch exactly if the function itself reads it (batch "
    "statistics, an inner gradient, a callback, a jax.Ref), or if it is much smaller "
    "than the gradients that it ends in (a slice of a table, one head of many). In a "
    "shard_map each worker keeps its own sums; take slices outside of the loss."
)
WEIGHTS = (
    "gather_weights= compresses the gathers of sharded parameters, but not lookups or "
    "weights that the loss computes. None in its tree keeps a weight exact on purpose."
)
GRADIENTS = (
    "A gradient is exchanged as a whole, also if the loss reads only a slice of the "
    "parameter, and short arrays compress less. Take slices outside of the loss."
)


class Traffic(NamedTuple):
    """The bytes of one operation or array, in all iterations of its loops.

    Attributes:
        name: returns the user's line or parameter.
        plain: bytes in the plain step.
        sent: bytes in our step, if the compressor has 8 bits.
        advice: why they are not compressed, and the cure.
    """

    name: Callable[[], str]
    plain: float
    sent: float
    advice: str = ROWS


class Crossings:
    """The operations that combine the rows of different workers; each is one bit.

    Attributes:
        has_sum: whether any sum over rows was found.
        scattered: the program's own scatters of gradients that stay exact.
        forced: the crossings that XLA must run for an effect, such as a callback.
        certain: the traffic that does not depend on which gradients are exchanged.
        merges: reshapes that put the rows behind another axis, by their ``blocks``.
        merged: the first of them whose rows are summed.
        cut: the first scan or dynamic slice along the rows.
        integers: the crossings that are products of integers.
        sorts: the crossings that sort along the rows.
        reordered: the first gather of activations in the order of such a sort.
        has_undivided_noise: whether random numbers without known rows are drawn.
        unknown: the first primitive in which the rows cannot be followed.
    """

    def __init__(self):
        self._places: dict[Hashable, int] = {}
        self._traffic: list[Traffic] = []
        self._sizes: list[float] = []
        self.has_sum = False
        self.scattered = self.forced = 0
        self.certain: dict[Hashable, Traffic] = {}
        self.merges: dict[int, Traffic] = {}
        self.merged: Traffic | None = None
        self.cut: Traffic | None = None
        self.integers = 0
        self.sorts = 0
        self.reordered: Traffic | None = None
        self.has_undivided_noise = False
        self.unknown = ""

    def bit(self, key: Hashable, eqn: Any, sent: float, size: float = 0) -> int:
        """Return the bit of an equation. Later equations have higher bits.

        Args:
            key: identifies the equation, with the calls that lead to it.
            eqn: the equation.
            sent: the bytes that XLA sends for it.
            size: of a sum, the elements of its results in all iterations.
        """
        if key not in self._places:
            self._places[key] = len(self._traffic)
            self._traffic.append(
                exact(eqn, sent)._replace(advice=SUMS if size else ROWS)
            )
            self._sizes.append(size)
        return 1 << self._places[key]

    def traffic(self, mask: int) -> list[Traffic]:
        """Return what XLA sends for some crossings."""
        return [x for at, x in enumerate(self._traffic) if mask >> at & 1]

    def size(self, mask: int) -> float:
        """Count the elements of some sums."""
        return sum(x for at, x in enumerate(self._sizes) if mask >> at & 1)

    def describe(self, mask: int) -> list[str]:
        """Name some crossings, each with its source line."""
        return [x.name() for x in self.traffic(mask)]


def exact(eqn: Any, sent: float) -> Traffic:
    """Describe the current equation, which sends as much as in the plain step."""
    return Traffic(jaxprs.describe(eqn), sent, sent)


def bytes_of(*variables: Any) -> int:
    """Add up the bytes of a jaxpr's variables; a key counts as one word."""
    dtypes = (getattr(v.aval, "dtype", None) for v in variables)
    return sum(
        math.prod(shape_of(v)) * (t.itemsize if isinstance(t, jnp.dtype) else 4)
        for v, t in zip(variables, dtypes, strict=True)
    )
