"""A decoder-only transformer whose layers are stacked on a leading axis."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal.system import target
from bagua_jax.experiments.tasks import _attention, _cross_entropy

__all__ = ["GPT", "GPT_1B", "GPT_7B", "recomputed", "scanned"]

_MOST_UNROLLED = 12  # layers; a scan is slower, but compiles only one
_KEPT_ARRAYS = 20  # like the residual stream, for a layer's backward pass
_SHARE_OF_MEMORY = 1 / 8  # for them, before layers are recomputed


def scanned(layer: Callable[[Any, jax.Array], jax.Array], stacked: Any, x: jax.Array):
    """Apply stacked layers in sequence: ``x = layer(params_k, x)``."""
    return lax.scan(lambda x, p: (layer(p, x), None), x, stacked)[0]


def recomputed(
    layer: Callable[[Any, jax.Array], jax.Array], stacked: Any, x: jax.Array
):
    """Apply stacked layers and recompute activations in the backward pass."""
    return scanned(jax.checkpoint(layer), stacked, x)


def unrolled(layer: Callable[[Any, jax.Array], jax.Array], stacked: Any, x: jax.Array):
    """Apply stacked layers in a loop of Python."""
    leaves, structure = jax.tree.flatten(stacked)
    for weights in zip(*map(jnp.unstack, leaves), strict=True):
        x = layer(structure.unflatten(weights), x)
    return x


class GPT(NamedTuple):
    """Sizes of a decoder-only transformer; its functions are pure.

    Each kind of weight matrix is stacked over the layers into one leaf
    [layers, in, out]. :meth:`loss` and :meth:`token_losses` are tuned for training.
    :meth:`logits` is the plain form, which plans and benchmarks count.

    Attributes:
        vocabulary: number of different tokens.
        width: width of the residual stream; a multiple of twice ``heads``.
        heads: number of attention heads.
        layers: number of layers; each has attention and an MLP with a hidden
            width of four times ``width``.
        compute: dtype of activations and matrix products in :meth:`logits`.

    Example:
        >>> small = GPT(vocabulary=64, width=32, heads=4, layers=3)
        >>> params = small.init(jax.random.key(0))
        >>> params["layers"]["attend"].shape
        (3, 32, 96)
        >>> small.logits(params, jnp.zeros((2, 10), jnp.int32)).shape
        (2, 10, 64)
    """

    vocabulary: int
    width: int
    heads: int
    layers: int
    compute: Any = jnp.float32

    def init(self, key: jax.Array) -> dict[str, Any]:
        """Draw parameters: matrices from N(0, 1 / fan-in), gains of norms are 1.

        Matrices that write to the residual stream are divided by the square root of
        their number, ``2 * layers``.
        """
        n, d = self.layers, self.width
        shapes = {
            "embed": (self.vocabulary, d),
            "layers": {
                "attend": (n, d, 3 * d),  # queries, keys, values
                "attended": (n, d, d),
                "widen": (n, d, 4 * d),
                "narrow": (n, 4 * d, d),
            },
            "unembed": (d, self.vocabulary),
        }
        leaves, structure = jax.tree.flatten(
            shapes, is_leaf=lambda x: isinstance(x, tuple)
        )
        keys = jax.random.split(key, len(leaves))
        drawn = [
            jax.random.normal(k, shape) / math.sqrt(shape[-2])
            for k, shape in zip(keys, leaves, strict=True)
        ]
        params = jax.tree.unflatten(structure, drawn)
        params["embed"] *= math.sqrt(self.vocabulary)
        for name in ("attended", "narrow"):
            params["layers"][name] /= math.sqrt(2 * n)
        params["layers"] |= {"before": jnp.ones((n, d)), "between": jnp.ones((n, d))}
        return params | {"norm": jnp.ones(d)}

    def logits(
        self, params: dict[str, Any], tokens: jax.Array, run: Callable = scanned
    ) -> jax.Array:
        """Predict the next tokens: [B, T] integers -> [B, T, vocabulary] float32.

        Args:
            params: the result of :meth:`init`.
            tokens: the preceding tokens.
            run: ``run(layer, params["layers"], x)``: :func:`scanned`,
                :func:`recomputed`, or ``bagua_jax.overlap.scan`` with its options.
        """
        cast = self.compute
        layer = self._layer(tokens.shape, _attention.dense, cast)
        x = run(layer, params["layers"], params["embed"].astype(cast)[tokens])
        last = _rms_norm(x, params["norm"]) @ params["unembed"].astype(cast)
        return last.astype(jnp.float32)

    def loss(self, params: dict[str, Any], tokens: jax.Array) -> jax.Array:
        """Return the mean loss of rows [B, T + 1]; products use the weights' dtype."""
        hidden = self._hidden(params, tokens[:, :-1])
        return _cross_entropy.mean(hidden, params["unembed"], tokens[:, 1:].ravel())

    def token_losses(self, params: dict[str, Any], tokens: jax.Array) -> jax.Array:
        """Return the terms of :meth:`loss`, [B, T]."""
        hidden = self._hidden(params, tokens[:, :-1])
        targets = tokens[:, 1:]
        losses = _cross_entropy.of_tokens(hidden, params["unembed"], targets.ravel())
        return losses.reshape(targets.shape)

    def _hidden(self, params: dict[str, Any], tokens: jax.Array) -> jax.Array:
        """Return the input of the last matrix, [B * T, width].

        With the tokens of all rows along one axis, no gradient needs a transpose.
        """
        dtype = params["embed"].dtype
        # A frequent token's gradient is a long sum, which 16 bits would round away.
        table = params["embed"].astype(jnp.promote_types(dtype, jnp.float32))
        x = table[tokens.ravel()].astype(dtype)
        layer = self._layer(tokens.shape, _attention.causal, dtype)
        if self._needs_recomputation(tokens.shape, dtype):
            run = recomputed
        else:
            run = unrolled if self.layers <= _MOST_UNROLLED else scanned
            layer = jax.jit(layer)  # it is traced and differentiated only once
        return _rms_norm(run(layer, params["layers"], x), params["norm"])

    def _needs_recomputation(self, shape: tuple[int, ...], dtype: Any) -> bool:
        device = target.current()
        kept = _KEPT_ARRAYS * self.width * jnp.dtype(dtype).itemsize  # for a token
        if device.is_cpu:  # it also keeps the scores, of which half are masked
            kept += self.heads * shape[1] * 4
        activations = self.layers * math.prod(shape) * kept
        return activations > _SHARE_OF_MEMORY * device.memory_bytes

    def _layer(
        self, shape: tuple[int, ...], attend: Callable[..., jax.Array], dtype: Any
    ) -> Callable[[Any, jax.Array], jax.Array]:
        """Return a layer for tokens of a shape; its stream is [..., width]."""
        turns = _rope_angles(shape[1], self.width // self.heads)

        def layer(p, x):
            p = jax.tree.map(lambda w: w.astype(dtype), p)
            parts = jnp.split(_rms_norm(x, p["before"]) @ p["attend"], 3, axis=-1)
            q, k, v = (part.reshape(*shape, self.heads, -1) for part in parts)
            context = attend(_apply_rope(q, turns), _apply_rope(k, turns), v)
            x = x + context.reshape(x.shape) @ p["attended"]
            hidden = jax.nn.gelu(_rms_norm(x, p["between"]) @ p["widen"])
            return x + hidden @ p["narrow"]

        return layer


GPT_1B = GPT(vocabulary=32_768, width=2048, heads=16, layers=24, compute=jnp.bfloat16)
"""1.34 billion parameters."""

GPT_7B = GPT(vocabulary=32_768, width=4096, heads=32, layers=32, compute=jnp.bfloat16)
"""6.7 billion parameters."""


def _rms_norm(x: jax.Array, gain: jax.Array) -> jax.Array:
    wide = x.astype(jnp.promote_types(x.dtype, jnp.float32))
    wide = wide * lax.rsqrt(jnp.mean(wide * wide, axis=-1, keepdims=True) + 1e-6)
    return wide.astype(x.dtype) * lax.expand_dims(
        gain.astype(x.dtype), range(x.ndim - 1)
    )


def _rope_angles(length: int, width: int) -> jax.Array:
    """Return angles of rotary position embeddings, [T, width / 2]."""
    frequencies = 10_000 ** -(jnp.arange(0, width, 2) / width)
    return jnp.arange(length)[:, None] * frequencies[None]


def _apply_rope(x: jax.Array, turns: jax.Array) -> jax.Array:
    """Rotate pairs of features [B, T, heads, width] by their angles."""
    first, second = jnp.split(x, 2, axis=-1)
    cos, sin = (f(turns)[None, :, None].astype(x.dtype) for f in (jnp.cos, jnp.sin))
    return jnp.concatenate(
        [first * cos - second * sin, first * sin + second * cos], axis=-1
    )
