"""Round-robin sparsification: messages cycle through the parts of the vector."""

import math
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal.arguments import require_choice, require_share
from bagua_jax._internal.precision import wide, wide_dtype
from bagua_jax.compressors.base import Compressor, CompressorFacts
from bagua_jax.compressors.numerics import kept, poisoned, saturate
from bagua_jax.compressors.packing import summable, summed_word

__all__ = ["RoundRobinPayload", "round_robin"]


class RoundRobinPayload(NamedTuple):
    """The payload that :func:`round_robin` sends."""

    values: jax.Array  # [k] float32 or wider
    turn: jax.Array  # [5] float32: the sent part's index, as `packing.summable`


def round_robin(
    ratio: float = 0.1, cut: Literal["strides", "slices"] = "strides"
) -> Compressor:
    r"""Send the next part of the vector in every message, in turns.

    .. math:: C_t(x)_j = x_j \text{ for } j \in S_{t \bmod s},\quad
              0 \text{ otherwise};\quad
              S_t = \{t, t + s, t + 2 s, \dots\} \text{ or }
              \{t k, \dots, t k + k - 1\}

    The vector has s parts of k = ceil(d/s) elements, and S_t holds the indices of part
    t. Message t sends the part t mod s, and this number is called the *turn*. All
    workers send the same part, so that payloads may be summed, and neither indices nor
    masks are sent.

    Args:
        ratio: rho, the kept fraction, in (0, 1]: s = ceil(d / ceil(rho d)). Static.
        cut: ``"strides"``, every s-th element, or contiguous ``"slices"``; static.

    Returns:
        A biased, deterministic compressor. State: the next turn. Payload: k values
        (float32) and the turn (20 bytes), which can be decoded from a mean.

    Raises:
        ValueError: for an argument out of range.

    Notes:
        delta = 1/s on average over all turns, for every x. There is no bound for a
        single message, so use it with error feedback. A NaN or infinity anywhere in the
        vector makes all sent values NaN.

    References:
        From et al., `DeToNATION: Decoupled Torch Network-Aware Training on Interlinked
        Online Nodes`, 2025 (arXiv 2502.06728), which divides every parameter by rows.

    Example:
        >>> c = round_robin(0.5)
        >>> x = jnp.arange(1.0, 6.0)
        >>> state = c.init(x)
        >>> for _ in range(2):
        ...     payload, state = c.compress(None, x, state)
        ...     c.decompress(payload, x).tolist()
        [1.0, 0.0, 3.0, 0.0, 5.0]
        [0.0, 2.0, 0.0, 4.0, 0.0]
    """
    require_share(
        "round_robin", "ratio", ratio, "0.1 sends each element once in ten messages."
    )
    why = "Both send the same number of bytes."
    require_choice("round_robin", "cut", cut, ("strides", "slices"), why)
    axis = 1 if cut == "strides" else 0  # axis of `shape(d)` that indexes the parts

    def num_turns(d: int) -> int:
        return -(-d // kept(ratio, d)) if d else 1

    def shape(d: int) -> tuple[int, int]:
        """Return a matrix shape for the padded vector, one row or column per part."""
        s = num_turns(d)
        return (-(-d // s), s) if axis else (s, -(-d // s))

    def init(x):
        del x
        return jnp.zeros([], jnp.int32)

    def compress(key, x, state):
        del key
        d, x = x.shape[0], wide(x)
        rows, columns = shape(d)
        matrix = jnp.pad(x, (0, rows * columns - d)).reshape(rows, columns)
        values = lax.dynamic_index_in_dim(matrix, state, axis, keepdims=False)
        payload = RoundRobinPayload(poisoned(values, x), summable(state))
        return payload, (state + 1) % num_turns(d)

    def decompress(payload, like):
        d = math.prod(like.shape)
        matrix = jnp.zeros(shape(d), payload.values.dtype)
        turn = summed_word(payload.turn).astype(jnp.int32)
        matrix = lax.dynamic_update_index_in_dim(matrix, payload.values, turn, axis)
        return saturate(matrix.reshape(-1)[:d], like.dtype)

    facts = CompressorFacts(
        name=f"round_robin({ratio}, {cut})",
        unbiased=False,
        delta=lambda d: 1 / num_turns(d),
        payload_bytes=lambda like: (
            wide_dtype(like).itemsize * shape(math.prod(like.shape))[1 - axis] + 20
        ),
        linear=True,
        source="exact for every x",
        attained=lambda d: None if d % num_turns(d) else np.ones(d),
        assumes="the mean over a round of messages",
    )
    return Compressor(init, compress, decompress, facts)
