"""Causal attention: cuDNN's kernel where it can run, and blocks in plain JAX elsewhere.

Queries, keys, values and results are [B, T, heads, width of a head].
"""

import functools

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal.system import target

_BLOCK = 128  # queries
_MOST_BLOCKS = 8  # each is compiled
_MASKED = -1e30


def causal(q: jax.Array, k: jax.Array, v: jax.Array) -> jax.Array:
    """Attend in the fastest way that the device and the dtype allow."""
    device = target.current()
    if device.is_cpu:
        return in_blocks(q, k, v)
    # On an accelerator, scores are computed again faster than they are stored.
    plain = jax.checkpoint(in_blocks)
    is_odd = q.shape[1] % 2  # JAX refuses cuDNN's gradient for such a length
    if is_odd or not has_cudnn(device, q.dtype, q.shape[-1]):
        return plain(q, k, v)
    fused = functools.partial(
        jax.nn.dot_product_attention, is_causal=True, implementation="cudnn"
    )
    # A process with a GPU also compiles for its CPU, to count bytes.
    return lax.platform_dependent(q, k, v, cuda=fused, default=plain)


def has_cudnn(device: target.Target, dtype: jnp.dtype, width: int) -> bool:
    """Return whether cuDNN takes such heads. JAX would not fall back by itself."""
    if device.device is None or "cuda" not in device.device.client.platform_version:
        return False
    major = int(device.device.compute_capability.partition(".")[0])
    widest = 256 if major == 9 else 128
    is_narrow = dtype in (jnp.bfloat16, jnp.float16)
    return major >= 8 and is_narrow and width % 8 == 0 and width <= widest


def in_blocks(q: jax.Array, k: jax.Array, v: jax.Array) -> jax.Array:
    """Let each block of queries meet only the keys up to its end.

    That saves almost half of the work. Scores and their sums are in float32 or wider.
    """
    length, width = q.shape[1], q.shape[-1]
    wide = jnp.promote_types(q.dtype, jnp.float32)
    block = _BLOCK * -(-length // (_BLOCK * _MOST_BLOCKS))
    q, k, v = (x.swapaxes(1, 2) for x in (q, k, v))
    parts = []
    for start in range(0, length, block):
        end = min(start + block, length)
        scores = jnp.matmul(
            q[:, :, start:end], k[:, :, :end].mT, preferred_element_type=wide
        )
        is_seen = jnp.tri(end - start, end, start, dtype=bool)[None, None]
        scores = jnp.where(is_seen, scores * width**-0.5, _MASKED)
        weights = jnp.exp(scores - lax.stop_gradient(scores.max(-1, keepdims=True)))
        mixed = jnp.matmul(
            weights.astype(v.dtype), v[:, :, :end], preferred_element_type=wide
        )
        parts.append(mixed / weights.sum(-1, keepdims=True))
    return jnp.concatenate(parts, 2).swapaxes(1, 2).astype(v.dtype)


def dense(q: jax.Array, k: jax.Array, v: jax.Array) -> jax.Array:
    """Compute all scores, as the models of plans and of benchmarks do."""
    scores = jnp.einsum("bqhd,bkhd->bhqk", q, k) / q.shape[-1] ** 0.5
    causal_mask = jnp.tril(jnp.ones(scores.shape[-2:], bool))[None, None]
    scores = jnp.where(causal_mask, scores.astype(jnp.float32), -jnp.inf)
    return jnp.einsum("bhqk,bkhd->bqhd", jax.nn.softmax(scores).astype(v.dtype), v)
