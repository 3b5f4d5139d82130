"""A QR decomposition that does not deadlock on CPUs.

Given a batch of matrices, jaxlib before 0.12.2 blocks its thread until other threads of
the same pool have decomposed them. As many batches at once as the pool has threads
therefore hang. A single matrix needs no other thread, so CPUs loop over the batch.
"""

import jax
import jax.numpy as jnp
from jax import lax

__all__ = ["qr"]

_Factors = tuple[jax.Array, jax.Array]


@jax.jit
def qr(x: jax.Array) -> _Factors:
    """Return Q and R as ``jnp.linalg.qr`` does.

    Args:
        x: [..., m, n].

    Returns:
        Q [..., m, k] with orthonormal columns, and R [..., k, n]; k = min(m, n).

    Example:
        >>> [factor.shape for factor in qr(jnp.ones((5, 3, 2)))]
        [(5, 3, 2), (5, 2, 2)]
    """
    return lax.platform_dependent(x, cpu=_on_cpu, default=_at_once)


def _at_once(x: jax.Array) -> _Factors:
    q, r = jnp.linalg.qr(x)
    return q, r


@jax.custom_batching.custom_vmap
def _one_by_one(x: jax.Array) -> _Factors:
    is_sharded = any(jax.typeof(x).sharding.spec)  # JAX refuses to loop over shards
    if x.ndim == 2 or is_sharded:
        return _at_once(x)
    return lax.map(_one_by_one, x)


@_one_by_one.def_vmap
def _with_one_more_axis(size: int, is_batched: list[bool], x: jax.Array):
    del size, is_batched
    return _one_by_one(x), (True, True)


# custom_vmap alone has no reverse-mode derivative.
_on_cpu = jax.custom_jvp(lambda x: _one_by_one(x))
_on_cpu.defjvp(lambda primals, tangents: jax.jvp(_at_once, primals, tangents))
