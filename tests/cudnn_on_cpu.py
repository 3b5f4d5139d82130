"""Let CPUs run ``jax.nn.dot_product_attention(implementation="cudnn")``.

Only the innermost call is replaced, by arithmetic. The primitives, their derivatives,
and their rules for ``vmap`` and for partitioning stay JAX's own.
"""

import jax
import jax.numpy as jnp
from jax._src.cudnn import fused_attention_stablehlo as cudnn
from jax.interpreters import mlir


def _attend(q, k, v, bias, k_lengths, *, scale, variadic_args, mask_type, **_):
    q, k, v = (x.astype(jnp.float32) for x in (q, k, v))
    scores = jnp.einsum("btnh,bsnh->bnts", q, k) * scale
    if variadic_args[0]:
        scores += bias.astype(jnp.float32)
    if "CAUSAL" in mask_type.name:
        is_earlier = jnp.tri(*scores.shape[-2:], dtype=bool)
        scores = jnp.where(is_earlier[None, None], scores, -1e30)
    if "PADDING" in mask_type.name:
        is_real = jnp.arange(k.shape[1])[None] < k_lengths[:, None]
        scores = jnp.where(is_real[:, None, None], scores, -1e30)
    out = jnp.einsum("bnts,bsnh->btnh", jax.nn.softmax(scores), v)
    return out, jax.nn.logsumexp(scores, -1)


def _forward(q, k, v, bias, q_lengths, k_lengths, *_, is_training, **options):
    out, statistics = _attend(q, k, v, bias, k_lengths, **options)
    return (out.astype(q.dtype), statistics)[: 1 + is_training]


def _backward(q, k, v, bias, q_lengths, k_lengths, *others, **options):
    def out(q, k, v, bias):
        return _attend(q, k, v, bias, k_lengths, **options)[0].astype(q.dtype)

    grads = jax.vjp(out, q, k, v, bias)[1](others[6])
    return grads[: 3 + options["variadic_args"][1]]


def install(set_attribute=setattr):
    """Pass ``monkeypatch.setattr``, so that JAX refuses the kernel again afterwards."""
    set_attribute(cudnn, "check_cudnn_version", lambda: 91500)
    set_attribute(cudnn, "check_compute_capability", lambda least: float(least) <= 9)
    for primitive, rule in (
        (cudnn._dot_product_attention_fwd_p, _forward),
        (cudnn._dot_product_attention_bwd_p, _backward),
    ):
        lowering = mlir.lower_fun(rule, multiple_results=True)
        mlir.register_lowering(primitive, lowering, platform="cpu")
