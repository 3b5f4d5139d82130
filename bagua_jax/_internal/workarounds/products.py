"""Matrix products in full precision."""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal.workarounds.fusion import stored

__all__ = ["in_full_precision", "low_rank_product", "matmul", "transposed_matmul"]


# An H100 computes about 10 multiply-adds in float32 while it moves a byte, and writing
# and reading the product moves 12 bytes per element. This rank is far below that limit.
_MAX_SUMMED_RANK = 8


def in_full_precision[**Args, Result](
    function: Callable[Args, Result],
) -> Callable[Args, Result]:
    """Return a copy of a function whose products do not round their float32 inputs.

    By default a GPU keeps 10 bits of them in a product of matrices, which ``vmap``
    makes of a product with a vector. An exact method then seems to stall. A product's
    own ``precision`` and the user's ``jax_default_matmul_precision`` still apply.

    Example:
        >>> x = jnp.ones(2)
        >>> "HIGHEST" in str(jax.make_jaxpr(in_full_precision(jnp.dot))(x, x))
        True
    """

    @functools.wraps(function)
    def precise(*args: Args.args, **kwargs: Args.kwargs) -> Result:
        chosen = jax.default_matmul_precision.value
        with jax.default_matmul_precision(chosen or "highest"):
            return function(*args, **kwargs)

    return precise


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


def low_rank_product(left: jax.Array, right: jax.Array) -> jax.Array:
    r"""Return :math:`L R^\top` for factors of few columns.

    On accelerators it is a sum of outer products, which XLA computes inside the kernels
    that read it. The result of a matrix product would be written to memory.

    Args:
        left: [..., m, r].
        right: [..., n, r].

    Returns:
        [..., m, n].

    Example:
        >>> low_rank_product(jnp.ones((1, 2)), jnp.ones((3, 2))).tolist()
        [[2.0, 2.0, 2.0]]
    """
    rank = left.shape[-1]

    def product(left, right):
        return matmul(left, right.mT)

    def outer_products(left, right):
        terms = (left[..., :, None, k] * right[..., None, :, k] for k in range(rank))
        return functools.reduce(jnp.add, terms)

    if rank > _MAX_SUMMED_RANK:
        return product(left, right)
    return lax.platform_dependent(left, right, cpu=product, default=outer_products)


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

    def direct(a, b):
        return matmul(a.mT, b)

    def swapped(a, b):
        return stored(matmul(b.mT, a), on="cpu").mT

    if 8 * b.shape[-1] <= a.shape[-1]:
        return swapped(a, b)
    # B has many columns, so transposing A costs less than the product. But the GPU
    # compiler of jax 0.10 finds no tiles for the direct form of simulated workers.
    return lax.platform_dependent(a, b, cpu=direct, default=swapped)
