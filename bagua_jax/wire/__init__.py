"""Count the bytes and messages that a program sends, from the program itself.

:func:`count` reads the optimized HLO of a compiled program, :func:`intended` the
StableHLO that JAX passes to the compiler, and :func:`compare` lists the differences.
:func:`assert_bytes` is for tests. Nothing is guessed: an unknown operation, a loop of
unknown length, or a conditional with unknown branch probabilities raises an error.
"""

from bagua_jax.wire.asserting import assert_bytes
from bagua_jax.wire.base import Collective, WireCount
from bagua_jax.wire.comparison import Change, WireComparison, compare
from bagua_jax.wire.groups import replica_groups
from bagua_jax.wire.hlo import count
from bagua_jax.wire.stablehlo import intended
from bagua_jax.wire.weights import in_warmup, scoped_shares, scoped_trips

__all__ = [
    "Change",
    "Collective",
    "WireComparison",
    "WireCount",
    "assert_bytes",
    "compare",
    "count",
    "in_warmup",
    "intended",
    "replica_groups",
    "scoped_shares",
    "scoped_trips",
]
__dir__ = __all__.copy  # tab completion shows public names only
