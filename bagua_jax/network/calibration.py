"""Fit latencies and bandwidths to measured messages and collectives."""

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

import numpy as np

from bagua_jax._internal.arguments import require
from bagua_jax.network.base import Link, Network
from bagua_jax.network.collectives import BOTH_WAYS, FORMULAE, permute

__all__ = ["LinkFit", "Residual", "Timing", "calibrate", "fit_network", "residuals"]


class LinkFit(NamedTuple):
    """Latency and bandwidth fitted to measurements, with standard errors."""

    latency: float  # seconds; noise may make it slightly negative
    bandwidth: float  # bytes/s of payload
    latency_error: float
    bandwidth_error: float
    # Root mean square of the residuals: in seconds, or relative to the measured times
    # if noise="relative".
    residual: float
    measurements: int

    @property
    def link(self) -> Link:
        """The fit as a ``Link``, for building a network; its goodput is 1."""
        return Link(max(0.0, self.latency), self.bandwidth)


def calibrate(
    measurements: Mapping[str, Iterable[tuple[float, float]]],
    *,
    noise: Literal["absolute", "relative"] = "absolute",
) -> dict[str, LinkFit]:
    r"""Fit a latency and a bandwidth to measured messages, by least squares.

    .. math:: t_i = \alpha + b_i / \beta + \varepsilon_i

    Message i has b_i bytes and takes t_i seconds; alpha is the latency, beta the
    bandwidth, and epsilon_i the noise. The standard error of the bandwidth follows from
    that of 1/beta, to first order.

    Args:
        measurements: for each kind of link, the size in bytes and the one-way time in
            seconds of each measured message.
        noise: ``"absolute"`` if the noise is the same for all times; ``"relative"`` if
            it is proportional to the time, as is usual if sizes span several orders of
            magnitude.

    Returns:
        The fit for each kind of link.

    Raises:
        ValueError: if the measurements do not determine a link: fewer than three of
            them, a single size, a time per byte below three standard errors, or a
            latency more than three standard errors below 0. Also if sizes or times are
            not valid numbers.

    Example:
        >>> rows = [(0, 1.1e-3), (1e6, 9.0e-3), (2e6, 16.9e-3), (4e6, 33.0e-3)]
        >>> fit = calibrate({"between": rows})["between"]
        >>> f"{fit.latency * 1e3:.2f} +- {fit.latency_error * 1e3:.2f} ms"
        '1.04 +- 0.07 ms'
        >>> f"{fit.bandwidth / 1e6:.1f} +- {fit.bandwidth_error / 1e6:.1f} MB/s"
        '125.4 +- 0.5 MB/s'
    """
    rule = "calibrate: noise must be 'absolute' or 'relative'"
    require(noise in ("absolute", "relative"), rule, noise)
    return {
        name: _fit_lstsq(np.array([*rows], np.float64), noise, f"calibrate: {name!r}")
        for name, rows in measurements.items()
    }


def _fit_lstsq(data: np.ndarray, noise: str, caller: str) -> LinkFit:
    rule = f"{caller} needs at least 3 measurements (bytes, seconds)"
    require(data.shape == (len(data), 2) and len(data) >= 3, rule, data.shape)
    size, seconds = data.T
    valid = np.isfinite(data).all() and (size >= 0).all() and (seconds > 0).all()
    rule = f"{caller} needs sizes of at least 0 bytes and times above 0 seconds"
    require(valid, rule, data.tolist())
    rule = f"{caller} needs two sizes to separate latency and bandwidth"
    require(np.ptp(size) > 0, rule, size.tolist())

    weight = 1 / seconds if noise == "relative" else np.ones_like(seconds)
    unit = size.max()  # makes both columns of the design matrix similar in size
    design = np.stack([weight, weight * size / unit], axis=1)
    covariance = np.linalg.inv(design.T @ design)
    latency, slope = covariance @ design.T @ (weight * seconds)
    residual = weight * seconds - design @ [latency, slope]
    variance = residual @ residual / (len(data) - 2)
    latency_error, slope_error = np.sqrt(variance * np.diag(covariance))

    rule = (
        f"{caller} does not determine a bandwidth: seconds per byte must be clearly "
        "above 0"
    )
    found = f"{slope / unit:.3g} +- {slope_error / unit:.3g}"
    cure = "Measure larger messages, or more of them."
    require(slope > 3 * slope_error, rule, found, cure)
    rule = (
        f"{caller} does not follow latency + bytes / bandwidth: the latency in seconds "
        "must be at least 0"
    )
    found = f"{latency:.3g} +- {latency_error:.3g}"
    cure = "Small messages are faster than large ones suggest: fit a narrower range."
    rounding = 1e-9 * seconds.max()
    require(latency >= -3 * latency_error - rounding, rule, found, cure)
    return LinkFit(
        latency=float(latency),
        bandwidth=float(unit / slope),
        latency_error=float(latency_error),
        bandwidth_error=float(unit / slope**2 * slope_error),
        residual=float(np.sqrt(np.mean(residual**2))),
        measurements=len(data),
    )


# --- fitting a network to measured collectives ----------------------------------------


class Timing(NamedTuple):
    """Repeated measurements of a collective among all devices of a network.

    Attributes:
        kind: the kind of collective, as in ``Network.exchanges``.
            ``"collective-permute"`` sends from each device to the next;
            ``"collective-permute both ways"`` exchanges between the two halves
            (:func:`swaps`). Three more kinds measure only the links inside nodes or
            only those between nodes: ``"inside"`` sends from each device to the next
            one in its node; ``"between"`` from the first device of each node to that of
            the next node; ``"nodes"`` from every device to the same device of the next
            node.
        operand_bytes: bytes of one device's operand.
        seconds: the time of each repeat, until the slowest device finished.
    """

    kind: str
    operand_bytes: int
    seconds: tuple[float, ...]

    @property
    def median(self) -> float:
        """Median of the repeats, in seconds."""
        return float(np.median(self.seconds))

    @property
    def spread(self) -> float:
        """Median absolute deviation, as a share of the median."""
        deviations = np.abs(np.subtract(self.seconds, self.median))
        return float(np.median(deviations) / self.median)


_LEVEL_KINDS = ("inside", "between", "nodes")


def fit_network(
    timings: Sequence[Timing],
    num_nodes: int,
    per_node: int,
    *,
    name: str = "measured",
    origin: str = "measured",
    codecs: Mapping[str, float] | None = None,
) -> Network:
    r"""Fit a network to collectives that were measured on it.

    It uses the median of the repeats, so that a few outliers do not matter. The latency
    alpha and bandwidth beta of a link minimize the sum of relative errors over all
    message sizes b_i, with measured times t_i:

    .. math:: \min_{\alpha, \beta} \sum_i |1 - (\alpha + b_i / \beta) / t_i|

    The ratio of measured to predicted time is kept for each collective and size
    (``Network.exchanges``). It covers summation, copies, and switches that drop packets
    if many workers send to one.

    Args:
        timings: the measurements. With several nodes of several devices each, they
            must include the kinds ``"inside"``, ``"between"`` and ``"nodes"``, and
            otherwise ``"collective-permute"``; each link needs at least two sizes.
        num_nodes: number of nodes of the measured network.
        per_node: devices per node.
        name: name of the network.
        origin: where the numbers come from.
        codecs: as for :class:`Network`.

    Raises:
        ValueError: if a link was measured with fewer than two sizes, or a time is not
            above 0.

    Example (1 ms and 1 MB/s; all-to-alls take twice the predicted time):
        >>> rows = [Timing("collective-permute", b, (1e-3 + b * 1e-6,) * 3)
        ...         for b in (100, 10_000, 1_000_000)]
        >>> rows.append(Timing("all-to-all", 400_000, (0.602,)))
        >>> net = fit_network(rows, num_nodes=4, per_node=1)
        >>> print(net)
        measured: 4 devices on 4 nodes of 1 port; constants measured
          between nodes: 1,000 us, 0.008 Gbit/s of payload
          measured, by size: collective-permute, all-to-all
        >>> round(net.factor("all-to-all", 1e5), 3)
        2.0
    """
    rule = "fit_network: seconds must be finite and above 0"
    for timing in timings:
        valid = np.isfinite(timing.seconds).all() and min(timing.seconds) > 0
        require(bool(valid), rule, timing)
    ports = 1
    if min(num_nodes, per_node) > 1:
        inside, between = (_fit_kind(timings, level) for level in _LEVEL_KINDS[:2])
        alone, together = (
            {t.operand_bytes: t.median for t in timings if t.kind == kind}
            for kind in _LEVEL_KINDS[1:]
        )
        largest = max(alone.keys() & together.keys())
        shared = per_node * alone[largest] / together[largest]
        ports = min(max(round(shared), 1), per_node)
    else:
        inside = between = _fit_kind(timings, "collective-permute")
    network = Network.from_levels(
        num_nodes,
        per_node,
        inside=inside,
        between=between,
        ports=ports,
        name=name,
        origin=origin,
    )
    found = factors(network, [t for t in timings if t.kind not in _LEVEL_KINDS])
    return dataclasses.replace(network, exchanges=found, codecs=codecs or {})


def factors(
    network: Network, timings: Sequence[Timing]
) -> dict[str, dict[float, float]]:
    """Return the ratios of measured to predicted time; see ``Network.exchanges``."""
    found: dict[str, dict[float, float]] = {}
    for timing in timings:
        factor = timing.median / _predict_seconds(network, timing)
        size = _message_bytes(network, timing)
        found.setdefault(timing.kind, {})[size] = float(f"{factor:.4g}")
    return found


class Residual(NamedTuple):
    """A measured time, and the fitted network's predictions for it.

    Attributes:
        timing: the measurement.
        links: seconds predicted from latency and bandwidth alone.
        others: seconds predicted from the measurements of all other sizes; for the
            smallest and largest size this is an extrapolation.
    """

    timing: Timing
    links: float
    others: float


def residuals(network: Network, timings: Sequence[Timing]) -> list[Residual]:
    """Compare measured times with the predictions of the network fitted to them.

    Args:
        network: the result of :func:`fit_network`.
        timings: the measurements that it was fitted to. The kinds ``"inside"``,
            ``"between"`` and ``"nodes"`` are skipped.
    """
    plain, found = dataclasses.replace(network, exchanges={}), []
    for timing in timings:
        if timing.kind in _LEVEL_KINDS:
            continue
        links, size = _predict_seconds(plain, timing), _message_bytes(network, timing)
        rest = {k: v for k, v in network.exchanges[timing.kind].items() if k != size}
        less = dataclasses.replace(plain, exchanges={timing.kind: rest} if rest else {})
        found.append(Residual(timing, links, _predict_seconds(less, timing)))
    return found


def _predict_seconds(network: Network, timing: Timing) -> float:
    kind, _, dtype = timing.kind.partition(" ")
    size, n = timing.operand_bytes, network.num_devices
    if kind == "collective-permute":
        pairs = [(i, (i + 1) % n) for i in range(n)]
        pairs = swaps(n) if dtype == BOTH_WAYS else pairs
        return permute(network, size, pairs).seconds
    options = {"dtype": dtype} if dtype else {}
    return FORMULAE[kind](network, size, **options).seconds


def swaps(n: int) -> list[tuple[int, int]]:
    """Pair the first half of n devices with the second, in both directions."""
    half = n // 2
    forward = [(i, i + half) for i in range(half)]
    return forward + [(j, i) for i, j in forward]


def _message_bytes(network: Network, timing: Timing) -> float:
    """Return the bytes that a device sends to another at once."""
    whole = timing.kind.startswith(("all-gather", "collective-permute"))
    return timing.operand_bytes / (1 if whole else network.num_devices)


def _fit_kind(timings: Sequence[Timing], kind: str) -> Link:
    """Fit a link to the measurements of one kind."""
    rows = [(t.operand_bytes, t.median) for t in timings if t.kind == kind]
    rule = f"fit_network: {kind!r} must be timed with at least two sizes"
    require(len({size for size, _ in rows}) > 1, rule, rows)
    return fit_link(*np.array(rows, np.float64).T)


def fit_link(size: np.ndarray, seconds: np.ndarray) -> Link:
    """Fit latency and bandwidth by least absolute relative errors.

    Args:
        size: [k] bytes.
        seconds: [k], above 0.
    """
    # The best line passes through two measurements, or through one measurement and the
    # origin (latency 0). So try all such lines.
    latencies, slopes = [np.zeros(len(size))], [seconds / np.maximum(size, 1)]
    for k in range(len(size)):
        other = size != size[k]
        slope = (seconds[other] - seconds[k]) / (size[other] - size[k])
        latencies.append(seconds[k] - slope * size[k])
        slopes.append(slope)
    latency, slope = np.concatenate(latencies), np.concatenate(slopes)
    possible = (latency >= 0) & (slope > 0)
    latency, slope = latency[possible], slope[possible]
    error = np.abs(1 - (latency[:, None] + slope[:, None] * size) / seconds).sum(1)
    best = int(np.argmin(error))
    return Link(float(latency[best]), float(1 / slope[best]))
