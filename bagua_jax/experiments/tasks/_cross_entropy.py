"""The cross-entropy of a large vocabulary, without the logits of all tokens at once.

Hidden states are [N, width], the matrix is [width, vocabulary], and targets are [N].
"""

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal.system import target

# The most logits at once.
_ON_CPUS = 2**23
_ON_ACCELERATORS = 2**28


def of_tokens(hidden: jax.Array, matrix: jax.Array, targets: jax.Array) -> jax.Array:
    """Return the loss of each token in nats, [N], in float32 or wider."""

    def of_chunk(chunk):
        rows, wanted = chunk
        return _forward(rows, wanted, matrix)[0]

    chunks = _chunked(hidden, targets, matrix)
    return lax.map(of_chunk, chunks).ravel()[: len(targets)]


@jax.custom_vjp
def mean(hidden: jax.Array, matrix: jax.Array, targets: jax.Array) -> jax.Array:
    """Return the mean of :func:`of_tokens`.

    Its gradient is computed together with each chunk's logits, so that these are
    neither stored nor computed twice.
    """
    return of_tokens(hidden, matrix, targets).mean()


def _mean_and_gradients(hidden: jax.Array, matrix: jax.Array, targets: jax.Array):
    count = len(targets)
    wide = jnp.promote_types(hidden.dtype, jnp.float32)

    def add(sums, chunk):
        rows, wanted = chunk
        losses, probabilities = _forward(rows, wanted, matrix)
        is_real = wanted >= 0
        slopes = probabilities - jax.nn.one_hot(wanted, matrix.shape[1], dtype=wide)
        slopes = slopes.astype(rows.dtype)
        of_matrix = jnp.matmul(rows.T, slopes, preferred_element_type=wide)
        total = sums[0] + jnp.where(is_real, losses, 0).sum()
        return (total, sums[1] + of_matrix), slopes @ matrix.T

    zeros = jnp.zeros((), wide), jnp.zeros(matrix.shape, wide)
    (total, of_matrix), of_rows = lax.scan(
        add, zeros, _chunked(hidden, targets, matrix)
    )
    of_hidden = lax.collapse(of_rows, 0, 2)[:count]
    return total / count, (of_hidden, of_matrix)


def _scaled(gradients: tuple[jax.Array, jax.Array], cotangent: jax.Array):
    dtype = gradients[0].dtype
    factor = cotangent / len(gradients[0])
    return *((factor * x).astype(dtype) for x in gradients), None


mean.defvjp(_mean_and_gradients, _scaled)


def _chunked(
    hidden: jax.Array, targets: jax.Array, matrix: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Cut both into equal chunks. The last is filled with zeros, whose target is -1."""
    most = _ON_CPUS if target.current().is_cpu else _ON_ACCELERATORS
    count = len(targets)
    chunks = -(-count // max(1, most // matrix.shape[1]))
    missing = -count % chunks
    hidden = jnp.pad(hidden, ((0, missing), (0, 0)))
    targets = jnp.pad(targets, (0, missing), constant_values=-1)
    return hidden.reshape(chunks, -1, hidden.shape[1]), targets.reshape(chunks, -1)


def _forward(
    rows: jax.Array, targets: jax.Array, matrix: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Return the losses of some tokens, and their probabilities."""
    logits = rows @ matrix
    logits = logits.astype(jnp.promote_types(logits.dtype, jnp.float32))
    normalizer = jax.nn.logsumexp(logits, axis=1, keepdims=True)
    chosen = jnp.take_along_axis(logits, targets[:, None], axis=1)
    return (normalizer - chosen)[:, 0], jnp.exp(logits - normalizer)
