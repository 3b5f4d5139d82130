"""Predict the time of a step from its traffic, and fit the constants of the model."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from bagua_jax.network import Link, step_time

__all__ = ["Exchange", "Fit", "fit", "seconds"]


class Exchange(NamedTuple):
    """Traffic of a node in one step.

    Attributes:
        bytes: V, bytes that leave a node.
        busiest: Vc, bytes on its busiest connection.
        hops: H, sequential hops between nodes for one bucket.
        buckets: nb, number of sequential buckets; ``None`` if it is fitted.
        counted: whether V is counted in our compiled program, not from a formula.
    """

    bytes: float
    busiest: float
    hops: int
    buckets: int | None
    counted: bool


def seconds(
    exchange: Exchange,
    *,
    compute: float,
    link: Link,
    processing: float = math.inf,
    window: float = math.inf,
    buckets: float = 1.0,
    codec: float = 0.0,
) -> float:
    r"""Predict the time of a step.

    .. math::
        T = \max\Big(\frac{V}{g B},\; c + k + \frac{V}{C} +
        d\,\big(n_b H + \tfrac{2 V_c}{W}\big)\Big)

    The first term is the time to transfer the bytes, which overlaps with all other
    times. The second term adds up compute, compression, the host's work, latency, and
    the time that a connection waits for acknowledgements.

    Args:
        exchange: the bytes V that leave a node, the bytes Vc on its busiest connection,
            the hops H per bucket, and the number of buckets nb.
        compute: c, seconds of the step without communication.
        link: the bandwidth B, the goodput g and the one-way latency d between nodes.
        processing: C, bytes/s that a node's host copies and passes to TCP. This work
            does not overlap with compute.
        window: W, bytes in flight on a connection.
        buckets: nb, if the exchange does not state it.
        codec: k, seconds for compression and decompression, which do not overlap with
            compute. Measure it on the device; it is never fitted.

    Example (ten megabytes at 10 Gbit/s overlap with 20 ms of compute):
        >>> link = Link(latency=0, bandwidth=1.25e9)
        >>> seconds(Exchange(10e6, 1e7, 1, 1, True), compute=0.02, link=link)
        0.02
    """
    count = buckets if exchange.buckets is None else exchange.buckets
    trips = count * exchange.hops + 2 * exchange.busiest / window
    return step_time(
        compute,
        exchange.bytes / link.rate,
        latency=link.latency * trips if exchange.bytes else 0.0,
        host=codec + exchange.bytes / processing,
        overlap="transfer",
    )


class Fit(NamedTuple):
    """Fitted constants, and whether the data determine them."""

    constants: Mapping[str, float]
    identified: bool


def fit(
    predict: Callable[[Mapping[str, float]], np.ndarray],
    published: np.ndarray,
    start: Mapping[str, float],
) -> Fit:
    r"""Fit positive constants to a table.

    .. math:: \min_\theta \sum_{\text{cells}} \log^2 \frac{\hat y(\theta)}{y}

    The fit uses ratios, because values read off a plot have equal relative errors, and
    because a time and its inverse, a rate, then have equal errors.

    Args:
        predict: maps the constants theta to the predictions, shaped like ``published``.
        published: y, the cells of the table; NaN cells are ignored.
        start: initial constants by name.

    Returns:
        The constants, and whether the data determine them. The data do not determine
        them if some change of the constants leaves all predictions unchanged.

    Example:
        >>> x = np.array([1.0, 2.0, 4.0])
        >>> found = fit(lambda c: c["slope"] * x, 3 * x, {"slope": 1.0})
        >>> round(found.constants["slope"], 6), found.identified
        (3.0, True)
    """
    from scipy.optimize import least_squares

    names: Sequence[str] = list(start)
    known = np.isfinite(published)

    def residuals(logs: np.ndarray) -> np.ndarray:
        values = dict(zip(names, np.exp(logs).tolist(), strict=True))
        return np.log(predict(values) / published)[known]

    logs = np.log([start[name] for name in names])
    found = least_squares(residuals, logs, xtol=1e-12, ftol=1e-12, gtol=1e-12)
    singular = np.linalg.svd(found.jac, compute_uv=False)
    constants = dict(zip(names, np.exp(found.x).tolist(), strict=True))
    identified = len(singular) == len(names) and bool(singular[-1] > 1e-3)
    return Fit(constants, identified)
