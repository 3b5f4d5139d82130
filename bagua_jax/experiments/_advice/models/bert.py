"""BERT-Large and BERT-Base with a head for SQuAD."""

import jax
import jax.numpy as jnp
from flax import linen as nn

__all__ = ["BERT", "bert_base", "bert_large"]


class BERT(nn.Module):
    """A transformer encoder with norms after each residual addition.

    The head predicts the start and end of an answer with one dense layer without bias.
    Pooling, dropout and padding are left out.

    Attributes:
        width: width of the residual stream.
        layers: number of layers.
        heads: number of attention heads.
        hidden: hidden width of the MLPs.
        vocabulary: number of different tokens.
        window: longest sequence.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> small = BERT(width=8, layers=1, heads=2, hidden=16, vocabulary=50, window=8)
        >>> tokens = jnp.zeros((2, 8), jnp.int32)
        >>> span, params = jax.eval_shape(
        ...     small.init_with_output, jax.random.key(0), tokens, tokens
        ... )
        >>> span.shape
        (2, 8, 2)

    References:
        Devlin et al., `BERT: Pre-training of Deep Bidirectional Transformers for
        Language Understanding`, 2018.
    """

    width: int
    layers: int
    heads: int
    hidden: int
    vocabulary: int = 30522
    window: int = 512

    @nn.compact
    def __call__(self, tokens: jax.Array, segments: jax.Array) -> jax.Array:
        """Return each token's logits for start and end: 2 x [B, T] -> [B, T, 2]."""
        positions = jnp.arange(tokens.shape[1])[None]
        x = nn.Embed(self.vocabulary, self.width)(tokens)
        x = x + nn.Embed(self.window, self.width)(positions)
        x = nn.LayerNorm()(x + nn.Embed(2, self.width)(segments))
        for _ in range(self.layers):
            context = nn.MultiHeadDotProductAttention(self.heads)(x)
            x = nn.LayerNorm()(x + context)
            inner = nn.gelu(nn.Dense(self.hidden)(x))
            x = nn.LayerNorm()(x + nn.Dense(self.width)(inner))
        return nn.Dense(2, use_bias=False)(x)


def bert_large() -> BERT:
    """Make BERT-Large with its SQuAD head: 334,094,336 parameters."""
    return BERT(width=1024, layers=24, heads=16, hidden=4096)


def bert_base() -> BERT:
    """Make BERT-Base with a SQuAD head: 108,893,184 parameters.

    The sizes are those of the paper. We do not know the head of BAGUA's task; this one
    is our choice.
    """
    return BERT(width=768, layers=12, heads=12, hidden=3072)
