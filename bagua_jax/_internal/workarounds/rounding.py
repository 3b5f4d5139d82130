"""Keep XLA's GPU compiler from removing a cast to fewer bits and back.

It removes such a pair also through reshapes and bitcasts. A sender would then take its
rounded message to be exact, and a guard would test a value from before its overflow.
``tests/planning/test_replayed_rounding.py`` shows the wrong result for each use.
"""

import jax
import jax.numpy as jnp
from jax import lax
from jax.core import Tracer

from bagua_jax._internal.workarounds.fusion import stored


def keep_bits(x: jax.Array) -> jax.Array:
    """Let all readers of the result see what x holds in memory; free on CPUs."""
    return stored(x, on="gpu") if isinstance(x, Tracer) else x


def keep_rounding(x: jax.Array) -> jax.Array:
    """Keep the cast that made x, if it is a float of fewer than 32 bits."""
    is_narrow = jnp.issubdtype(x.dtype, jnp.floating) and x.dtype.itemsize < 4
    return keep_bits(x) if is_narrow else x


def to_bfloat16(x: jax.Array) -> jax.Array:
    """Cast to bfloat16, and keep that cast.

    A barrier lets error feedback read its inputs twice. XLA never removes a
    ``reduce_precision``, which equals the cast between formats of the same exponents.
    """
    if x.dtype != jnp.float32 or not isinstance(x, Tracer):
        return keep_bits(x.astype(jnp.bfloat16))
    rounded = lax.platform_dependent(
        x, cpu=lambda x: x, default=lambda x: lax.reduce_precision(x, 8, 7)
    )
    return rounded.astype(jnp.bfloat16)


def keep_range(x: jax.Array) -> jax.Array:
    """Keep the overflows and underflows of the cast that made x.

    bfloat16 has the exponents of float32, so it needs no pass over memory for that.
    """
    return x if x.dtype == jnp.bfloat16 else keep_rounding(x)
