"""The time of messages on a config's ``link``, in nanoseconds."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from bagua_jax.experiments._config import ConfigError, Run, paths
from bagua_jax.experiments._setup.networks import network_of
from bagua_jax.network import GBIT, Link, Network, _messages, _rates
from bagua_jax.network.presets import _is_preset
from bagua_jax.virtual._waiting import SECOND

_MAX_COMPARED = 720  # workers whose links are compared; nodes of usual sizes divide it
_RULE = "On a clock all workers have the same link"


class Links:
    """The equal links of a run's workers. Each sends and receives at the same time.

    Raises:
        ConfigError: if there is no such network, or the workers' links would differ.
    """

    def __init__(self, run: Run):
        self._run = run
        self._link = _link_of(run)
        self._networks: dict[int, Network] = {}  # by the number of their ends

    @property
    def take_time(self) -> bool:
        """Whether there is a link. A worker alone has nobody to send to."""
        return self._link is not None

    def one_way(self, size: float, trips: float = 1) -> int:
        """Return the time of so many bytes to or from a server, which has no queue.

        They travel in ``trips`` parts, each of which waits for the one before.
        """
        return self._time(2, {(0, 1): size}, trips)

    def between(self, sizes: Mapping[tuple[int, int], float], trips: float) -> int:
        """Return the time of the busiest link, given bytes by sender and receiver."""
        return self._time(self._run.workers, sizes, trips) if sizes else 0

    def unknown(self) -> ConfigError:
        """Make the error for messages that cannot be counted."""
        return ConfigError(
            f"link: the bytes of {self._run.label} are not known before training. "
            "Remove link, and messages take no time."
        )

    def _time(
        self, ends: int, sizes: Mapping[tuple[int, int], float], trips: float
    ) -> int:
        if (link := self._link) is None:
            return 0
        if ends not in self._networks:
            made = Network.from_levels(ends, 1, inside=link, between=link)
            self._networks[ends] = made
        source, target = np.array([*sizes]).T
        amounts = np.array([*sizes.values()])
        loads = _messages.seconds(self._networks[ends], source, target, amounts)
        return round(SECOND * (trips * link.latency + loads.max()))


def _link_of(run: Run) -> Link | None:
    is_file = Path(paths.expand(run.link)).is_file() and not _is_preset(run.link)
    if not run.link or (run.workers == 1 and is_file):
        return None
    found = _from_file(run) if is_file else _named(run, min(run.workers, 8))
    if run.workers == 1:
        return None
    pairs = ~np.eye(found.num_devices, dtype=bool)
    latency = found.latency[pairs]
    rate = found.bandwidth[pairs]
    if latency.min() < latency.max() or rate.min() < rate.max():
        mbits = 1e3 * rate.min() / _rates.TCP / GBIT
        slowest = f"{mbits:g}mbit@{1e3 * latency.max():g}ms"
        raise ConfigError(
            f"link: {run.link} gives the {run.workers:,} workers different links. "
            f"{_RULE}; for the least bandwidth and the largest latency, write link: "
            f"{slowest}. To time different links, use --network without a clock."
        )
    return Link(float(latency[0]), float(rate[0]))


def _from_file(run: Run) -> Network:
    """Load a file for the run's workers, unless it has only the link of two nodes."""
    count = min(run.workers, _MAX_COMPARED)
    try:
        return _named(run, count)
    except ConfigError as error:
        first = f" (Only {count} workers were compared.)" * (count < run.workers)
        refusal = ConfigError(f"{error}{first} {_RULE}, such as link: 100mbit@5ms.")
    try:
        pair = _named(run, 2)
    except ConfigError:
        raise refusal from None
    if pair.num_nodes < 2:
        raise refusal
    return pair


def _named(run: Run, workers: int) -> Network:
    return network_of(run.link, workers, flag="link")
