"""Error constants of compressors, from ``Compressor.facts``, and composition rules."""

import math
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax.compressors import Compressor

__all__ = [
    "EXACT",
    "Constants",
    "Message",
    "averaged",
    "composed",
    "constants",
    "induced",
    "interval_omega",
    "message",
    "payload_bytes",
    "scaled_delta",
    "subspace_contraction",
]
__dir__ = __all__.copy  # tab completion shows public names only


class Constants(NamedTuple):
    r"""Bounds on the error of a compressor for d elements.

    Attributes:
        omega: :math:`E\|C(x) - x\|^2 \le \omega \|x\|^2` for unbiased compressors;
            ``None`` for others, and if the compressor does not state it.
        delta: :math:`E\|C(x) - x\|^2 \le (1 - \delta) \|x\|^2`; for an unbiased one,
            after scaling by 1/(1 + omega). ``None`` if no bound is known.
        bits_per_element: payload bits per element.
        assumes: conditions on the input, beyond finite numbers.
        source: where the constants come from.
    """

    omega: float | None
    delta: float | None
    bits_per_element: float
    assumes: str
    source: str


def payload_bytes(compressor: Compressor, d: int) -> int:
    """Return the payload bytes for d float32 elements."""
    return compressor.facts.payload_bytes(jax.ShapeDtypeStruct((d,), np.float32))


def constants(compressor: Compressor, d: int) -> Constants:
    """Evaluate a compressor's constants for a vector of d elements.

    Args:
        compressor: any compressor.
        d: elements of the vector.

    Example:
        >>> from bagua_jax import compressors
        >>> constants(compressors.randk(0.25), 100)[:2]
        (3.0, 0.25)
    """
    facts = compressor.facts
    omega = facts.omega(d) if facts.unbiased and facts.omega else None
    delta = facts.delta(d) if facts.delta else None
    if delta is None and omega is not None:
        delta = scaled_delta(omega)
    bits = 8 * payload_bytes(compressor, d) / d
    return Constants(omega, delta, bits, facts.assumes, facts.source)


# --- rules ----------------------------------------------------------------------------


def scaled_delta(omega: float) -> float:
    """Return delta of an unbiased compressor that is divided by 1 + omega."""
    return 1 / (1 + omega)


def averaged(omega: float, n: int) -> float:
    """Return omega of the mean of n independent compressions of one vector."""
    return omega / n


def composed(outer: float, inner: float) -> float:
    """Return omega of two unbiased compressors in a row, given the omega of each."""
    return (1 + outer) * (1 + inner) - 1


def induced(omega: float, delta: float) -> float:
    """Return omega of the compressor C(x) + Q(x - C(x)).

    C is a compressor with the constant ``delta``. Q is an unbiased compressor with the
    constant ``omega``.
    """
    return omega * (1 - delta)


def interval_omega(low: float, high: float) -> float:
    """Return the largest relative variance of unbiased rounding to two grid points.

    If a value x is rounded to a or b, the relative variance is at most
    :math:`(b - a)^2 / (4 a b)`. This maximum is reached at x = 2ab/(a + b). It is
    infinite if a = 0.

    Args:
        low: a >= 0.
        high: b > a.

    Example:
        >>> interval_omega(1.0, 2.0)  # powers of two
        0.125
    """
    return (high - low) ** 2 / (4 * low * high) if low > 0 else math.inf


def subspace_contraction(singular_values: Any, rank: int) -> float:
    r"""Return how much a PowerSGD step shrinks the angle to the leading subspace.

    On a fixed matrix with singular values :math:`\sigma_i`, the factor is
    :math:`(\sigma_{r+1}/\sigma_r)^2`.

    Args:
        singular_values: the matrix's singular values, the largest first.
        rank: r.
    """
    s = np.asarray(singular_values, float)
    return float((s[rank] / s[rank - 1]) ** 2)


# --- compressors with exact second moments --------------------------------------------


class Message(NamedTuple):
    r"""The effect of a linear random compressor on one element of a vector.

    :math:`C(z) = q z + \varepsilon` with :math:`E \varepsilon = 0`, uncorrelated with
    z, and :math:`E \varepsilon^2 = v z^2`, exactly and for every z.

    Attributes:
        kept: q, the fraction of an element z that is kept on average.
        variance: v, the variance of the error relative to :math:`z^2`.
        shared: whether all workers draw the same mask if payloads are summed. In gossip
            they always draw different masks.
    """

    kept: float = 1.0
    variance: float = 0.0
    shared: bool = False


EXACT = Message()
"""No compression."""


def message(compressor: Compressor | None, d: int) -> Message:
    r"""Return the exact second moments of a compressor, if it has them.

    Random-k keeps an element with probability k/d. The masks of different elements are
    correlated, but this does not matter for a diagonal Hessian.

    Args:
        compressor: ``identity()``, ``randk``, or ``None`` for no compression.
        d: elements of a bucket.

    Raises:
        ValueError: for any other compressor, because its error depends on the vector.

    Example:
        >>> from bagua_jax import compressors
        >>> message(compressors.randk(0.25, scaled=False), 8)
        Message(kept=0.25, variance=0.1875, shared=True)
    """
    if compressor is None or compressor.facts.name == "identity":
        return EXACT
    facts = compressor.facts
    if not facts.name.startswith("randk("):
        raise ValueError(
            f"theory: there are no exact second moments for {facts.name}: the error of "
            "most compressors depends on the vector, and only bounds are known "
            "(theory.rates). Use randk or identity."
        )
    if facts.omega is not None:
        return Message(1.0, facts.omega(d), facts.linear)
    if facts.unbiased or facts.delta is None:
        raise ValueError(
            f"theory: {facts.name} does not state its omega, so its second moments are "
            "unknown. Set omega in its facts."
        )
    delta = facts.delta(d)
    return Message(delta, delta * (1 - delta), facts.linear)
