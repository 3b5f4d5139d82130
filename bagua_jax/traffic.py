"""Formulas for the bytes and messages that an algorithm sends.

Each function returns a formula. It maps the number of workers and the elements of each
bucket to the bytes and messages that a worker sends per step in the long run. Each test
case of an algorithm states a formula, which is compared with the numbers that
:func:`bagua_jax.wire.count` reads from the compiled program.
"""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp

from bagua_jax import topologies
from bagua_jax.compressors import Compressor

__all__ = [
    "Sends",
    "allreduce",
    "gather",
    "gossip",
    "payload",
    "ring",
    "scatter_reduce",
    "together",
]

Sends = Callable[[int, tuple[int, ...]], tuple[float, float]]
"""(workers, elements of each bucket) -> (bytes, messages) of a worker per step."""


def payload(compressor: Compressor, elements: int) -> int:
    """Return the bytes of a compressed float32 vector.

    Example:
        >>> from bagua_jax import compressors
        >>> payload(compressors.minmax_uint8(), 100)  # codes, and a range
        108
    """
    like = jax.ShapeDtypeStruct((elements,), jnp.float32)
    return compressor.facts.payload_bytes(like)


def allreduce(share: float = 1.0) -> Sends:
    """Describe one all-reduce of all buckets, run on a fraction ``share`` of steps.

    Example:
        >>> allreduce()(8, (100,))
        (700.0, 1.0)
    """
    return lambda n, sizes: (share * 2 * (n - 1) / n * 4 * sum(sizes), share)


def scatter_reduce(compressor: Compressor, share: float = 1.0) -> Sends:
    """Describe a compressed scatter-reduce, as in ``primitives.c_lp_s``.

    The vector is split into n parts, and each worker owns one. Workers send each part
    to its owner, and the owners send the means back. In each of the two phases a worker
    sends n - 1 payloads.

    Example:
        >>> from bagua_jax import compressors
        >>> scatter_reduce(compressors.minmax_uint8())(4, (100,))
        (198.0, 2.0)
    """

    def sends(n: int, sizes: tuple[int, ...]) -> tuple[float, float]:
        parts = sum(payload(compressor, math.ceil(d / n)) for d in sizes)
        return share * 2 * (n - 1) * parts, share * 2 * len(sizes)

    return sends


def ring(compressor: Compressor) -> Sends:
    """Describe a compressed ring: partial sums go around it, and means come back.

    Example:
        >>> from bagua_jax import compressors
        >>> ring(compressors.minmax_uint8())(4, (100,))
        (198, 4)
    """

    def sends(n: int, sizes: tuple[int, ...]) -> tuple[float, float]:
        parts = sum(payload(compressor, math.ceil(d / n)) for d in sizes)
        return 2 * (n - 1) * parts, n * len(sizes)

    return sends


def gather(compressor: Compressor, share: float = 1.0) -> Sends:
    """Describe an all-gather: one payload goes to each other worker.

    Example:
        >>> from bagua_jax import compressors
        >>> gather(compressors.sign())(4, (80,))  # ten bytes of signs, and a scale
        (42.0, 1.0)
    """

    def sends(n: int, sizes: tuple[int, ...]) -> tuple[float, float]:
        total = sum(payload(compressor, d) for d in sizes)
        return share * (n - 1) * total, share * len(sizes)

    return sends


def gossip(
    topology: str = "ring",
    compressor: Compressor | None = None,
    share: float = 1.0,
    extra: int = 0,
) -> Sends:
    """Describe gossip: one message along each permutation of a graph.

    Args:
        topology: its name in ``bagua_jax.topologies.REGISTRY``.
        compressor: compresses the messages; ``None`` means full precision.
        share: the share of the steps that communicate.
        extra: number of floats that are added to each step's message.

    Example:
        >>> gossip("ring")(8, (100,))
        (800.0, 2.0)
    """

    def sends(n: int, sizes: tuple[int, ...]) -> tuple[float, float]:
        graph = topologies.resolve(topology, n, "gossip")
        ways = share * sum(len(step.sends) for step in graph.steps) / graph.period
        sent = sum(payload(compressor, d) if compressor else 4 * d for d in sizes)
        return ways * (sent + 4 * extra), ways * len(sizes)

    return sends


def together(*kinds: Sends) -> Sends:
    """Add up the traffic of several kinds of steps, each weighted by its share.

    Example:
        >>> together(allreduce(1 / 4), gossip("ring", share=3 / 4))(8, (100,))
        (775.0, 1.75)
    """

    def sends(n: int, sizes: tuple[int, ...]) -> tuple[float, float]:
        each = [kind(n, sizes) for kind in kinds]
        return sum(nbytes for nbytes, _ in each), sum(messages for _, messages in each)

    return sends
