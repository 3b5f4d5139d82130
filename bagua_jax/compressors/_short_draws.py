"""Draw places of a short vector fast on CPUs; they are the same on all backends.

JAX's generator is a loop there, and XLA's top-k of integers sorts the whole vector.
"""

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal.workarounds.tracing import traced_once

MAX_LENGTH = 256
_ROTATIONS = (13, 15, 26, 6), (17, 29, 16, 24)
_PARITY = np.uint32(0x1BD11BDA)


@traced_once
def places_of_seed(seed: jax.Array, d: int, k: int) -> jax.Array:
    """Return what ``draw_places`` gives for the Threefry key with this data, [2].

    This is plain arithmetic, which no tool can know as a random draw. So the seed must
    come from JAX's generator, or all replicas of a study would get the same places.

    References:
        Salmon et al., `Parallel Random Numbers: As Easy as 1, 2, 3`, 2011.
    """
    keys = seed[0], seed[1], seed[0] ^ seed[1] ^ _PARITY
    x, y = keys[0], jnp.arange(d, dtype=jnp.uint32) + keys[1]
    for turn in range(1, 6):
        for bits in _ROTATIONS[(turn - 1) % 2]:
            x = x + y
            y = (y << bits | y >> 32 - bits) ^ x
        x, y = x + keys[turn % 3], y + keys[(turn + 1) % 3] + np.uint32(turn)
    return largest(x ^ y, k)


def largest(words: jax.Array, k: int) -> jax.Array:
    """Return the places of the k largest uint32."""
    return lax.platform_dependent(
        words,
        cpu=lambda words: lax.top_k(as_ordered_floats(words), k)[1],
        default=lambda words: lax.top_k(words, k)[1],
    )


def as_ordered_floats(bits: jax.Array) -> jax.Array:
    """Map uint32 to float32 one to one, so that the total order of floats is theirs.

    XLA's top-k orders every bit pattern: NaN by sign and payload, subnormal numbers,
    and both zeros.
    """
    sign = np.uint32(2**31)
    flipped = jnp.where(bits >= sign, bits ^ sign, ~bits)
    return lax.bitcast_convert_type(flipped, jnp.float32)
