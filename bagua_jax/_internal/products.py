"""Matrix products in full precision."""

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal.fusion import no_fuse

__all__ = ["matmul", "transposed_matmul"]


def matmul(a: jax.Array, b: jax.Array) -> jax.Array:
    """Return ``a @ b`` in full precision.

    At the default precision, GPUs and TPUs would round float32 inputs.

    Args:
        a: [..., m, n].
        b: [..., n, r].

    Returns:
        [..., m, r].
    """
    return jnp.matmul(a, b, precision=lax.Precision.HIGHEST)


def transposed_matmul(a: jax.Array, b: jax.Array) -> jax.Array:
    r"""Return :math:`A^\top B`, without a transposed copy of A if B has few columns.

    XLA's CPU compiler transposes A first, which takes ten times as long as the product
    with a few columns. It does the same for :math:`(B^\top A)^\top`, unless a barrier
    separates the product and the last transpose.

    Args:
        a: [..., m, n].
        b: [..., m, r].

    Returns:
        [..., n, r].

    Example:
        >>> transposed_matmul(jnp.ones((3, 16)), jnp.ones((3, 1))).shape
        (16, 1)
    """
    # B has many columns, so transposing A costs less than the product.
    if 8 * b.shape[-1] > a.shape[-1]:
        return matmul(a.mT, b)
    return no_fuse(matmul(b.mT, a)).mT
