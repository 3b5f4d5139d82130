"""Predicted times of synchronous runs on a stated network."""

import dataclasses
import functools
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from bagua_jax import network, virtual, wire
from bagua_jax._internal.warning import warn
from bagua_jax.entries import Late
from bagua_jax.experiments._reports import hosts, traffic
from bagua_jax.experiments._reports.terminal import Table
from bagua_jax.experiments.config import Run, catalog
from bagua_jax.experiments.config.messages import ConfigError, quote
from bagua_jax.experiments.config.networks import network_between, network_of
from bagua_jax.network import Network, ShiftedExponential

if TYPE_CHECKING:
    from bagua_jax.experiments._reports.comparison import Result


USUAL_NETWORKS = (
    *("10gbit", "25gbit", "100gbit", "400gbit", "ib100", "ib200", "ib400"),
    *("wan", "geo"),
)
"""The presets that a report's page offers."""

_BACKWARD_SHARE = 2 / 3  # share of the backward pass in a step's compute time


class Clock(NamedTuple):
    """A network and the compute time of a step.

    Attributes:
        network: a preset or a file, as for :func:`bagua_jax.network.load`.
        compute: seconds of a worker's step without communication.
        per_node: workers per node; by default taken from the run or the network.
        ports: network cards per node; by default taken from the network.
        gpu: the GPU, which determines the links inside a node.
    """

    network: str
    compute: ShiftedExponential
    per_node: int | None = None
    ports: int | None = None
    gpu: str = "h100"

    def __str__(self) -> str:
        """Return the value of the flag ``--clock``."""
        return f"{self.network}:{self.compute.shift:g}+{self.compute.scale:g}"

    def network_for(self, facts: Mapping[str, Any], run: Run) -> Network:
        """Return the network between the workers of a run with this traffic."""
        size = traffic.per_node(facts, run)
        per_node = self.per_node or (size if size > 1 else None)
        options = {"ports": self.ports, "gpu": self.gpu}
        return network_between(self.network, run, per_node, **options)

    def seconds(self, summary: Mapping[str, Any], run: Run) -> np.ndarray | None:
        """Predict the elapsed time after 0, 1, 2, ... steps, [steps + 1].

        Workers wait for each other at every exchange: at each step, or after the
        ``local_steps`` of the algorithm. All runs use the same random compute times. If
        an exchange runs in the background (:func:`delay`), or overlaps with the
        backward pass (:func:`overlapped`), only the part that outlasts the compute is
        added. The background also pays for its host (:mod:`.hosts`).

        Returns:
            ``None`` if the run's communication was not counted.
        """
        facts = summary["wire"]
        if not facts or "collectives" not in facts:
            return None
        net = self.network_for(facts, run)
        chosen, host = run.algorithm, _host_of(facts, run, net)
        rng = np.random.default_rng(run.seed)
        # Draw step by step, so that runs of different lengths start with equal times.
        compute = self.compute.sample(rng, (run.steps, run.taking)).T
        warm = min(facts["warmup_steps"], run.steps)
        ends = np.zeros(run.steps + 1)
        local = run.algorithm.arguments.get("local_steps") or 1
        for part, key, every in (
            (slice(0, warm), "warmup_collectives", 1),
            (slice(warm, run.steps), "collectives", local),
        ):
            sent = wire.WireCount.from_records(facts[key])
            parts = facts.get("parts", 1) if run.overlap else 1
            if host is None:
                took = self._wait_seconds(sent, net, parts, every)
            elif key == "collectives":
                given = chosen.name, chosen.arguments
                took = every * self._beside(sent, net, host, *given)
            else:  # in the warm-up every step waits for its exchange
                took = network.communication_time(sent, net).seconds
                took = host.waiting(took, self.compute.asynchronous, 1, None)
            if part.start < part.stop:
                times = virtual.step_times(compute[:, part], took, every)
                ends[part.start + 1 : part.stop + 1] = ends[part.start] + times
        return ends

    def _wait_seconds(
        self, sent: wire.WireCount, net: Network, parts: int, every: int
    ) -> float:
        """Predict how many seconds workers wait for one exchange."""
        exchange = every * network.communication_time(sent, net).seconds
        return overlapped(exchange, self.compute.asynchronous, parts)

    def _beside(
        self,
        sent: wire.WireCount,
        net: Network,
        host: hosts.Host,
        algorithm: str,
        arguments: Mapping[str, Any],
    ) -> float:
        """Predict how many seconds the background adds to a step."""
        exchange = network.communication_time(sent, net).seconds
        period, late = hosts.period(algorithm, arguments), delay(algorithm, arguments)
        return host.waiting(exchange, self.compute.asynchronous, period, late)


def _host_of(facts: Mapping[str, Any], run: Run, net: Network) -> hosts.Host | None:
    """Return a node's host, if devices would run the exchanges in the background."""
    if not run.background:
        return None
    from bagua_jax.experiments.runs._training import background

    try:
        if not background.applies_to(dataclasses.replace(run, where="devices")):
            return None
        parameters = facts.get("parameters") or _parameters_of(run.task)
    except ConfigError as error:
        warn(f"{run.label}: its time is predicted without the background. {error}")
        return None
    workers = int(np.bincount(net.nodes).max())  # each has a model of its own
    host = hosts.Host(workers * parameters, workers)
    if not host.has_room:
        warn(
            f"{run.label}: the background needs up to {host.memory / 1e9:,.0f} GB of a "
            "host's memory. If the hosts have less, remove background: true."
        )
    return host


@functools.cache
def _parameters_of(task: str) -> int:
    import jax

    from bagua_jax.experiments import tasks

    shapes = jax.eval_shape(tasks.load(task).init, jax.random.key(0))
    return sum(x.size for x in jax.tree.leaves(shapes))


def delay(algorithm: str, arguments: Mapping[str, Any]) -> Late | None:
    """Return how long an exchange may take in the background; ``None`` if steps wait.

    In one compiled program every exchange ends within its step, whatever its delay.
    """
    entry = catalog.entry(algorithm)
    if not entry._declared.overlaps:
        return None
    defaults = {k: v.default for k, v in catalog.parameters(algorithm).items()}
    late = entry.late(defaults | dict(arguments))
    if late is None or not late.steps:
        return None
    # Without local steps, the next step already starts the next exchange.
    steps = int(late.steps) if entry.family == "local steps" else 1
    return Late(max(late.period, steps), steps, late.inside)  # one exchange at a time


def overlapped(exchange: float, compute: float, parts: int) -> float:
    r"""Predict the exposed time of an exchange that overlaps with the backward pass.

    .. math:: \max\Big(\frac km,\ k - \frac{2w}3 \Big(1 - \frac1m\Big)\Big)

    The gradient is sent in m equal parts. The first part is ready after 1/m of the
    backward pass, which takes two thirds of the compute time. The last part overlaps
    with nothing.

    Args:
        exchange: k, seconds of the exchange.
        compute: w, seconds of the step without communication.
        parts: m; 1 means no overlap.

    Example:
        >>> [round(overlapped(0.2, 0.3, parts), 3) for parts in (1, 4, 1000)]
        [0.2, 0.05, 0.0]
    """
    return max(exchange / parts, exchange - _BACKWARD_SHARE * compute * (1 - 1 / parts))


_NUMBER = r"((?:\d+\.?\d*|\.\d+)(?:e-?\d+)?)"


def duration(text: str, flag: str) -> ShiftedExponential:
    """Parse the seconds of a worker's step, ``A`` or ``A+B``.

    A is a constant time, and B is the mean of an additional exponential time.

    Raises:
        ConfigError: if the text has another form; the message names the flag.

    Example:
        >>> duration("0.01+0.005", "--compute")
        ShiftedExponential(shift=0.01, scale=0.005)
    """
    found = re.fullmatch(rf"{_NUMBER}(?:\+{_NUMBER})?", text)
    if not found:
        raise ConfigError(
            f"{flag}: must be seconds A, or A+B to add an exponentially distributed "
            f"time with mean B, such as 0.01+0.005; got {quote(text)}."
        )
    return ShiftedExponential(float(found[1]), float(found[2] or 0))


def parse(text: str, workers: int) -> Clock:
    """Parse ``NETWORK:A+B``.

    Args:
        text: value of the flag.
        workers: number of workers in the network.

    Raises:
        ConfigError: if the text has another form, or there is no such network.

    Example:
        >>> str(parse("10gbit:0.01+0.005", 8))
        '10gbit:0.01+0.005'
    """
    name, colon, seconds = text.rpartition(":")
    if not colon:
        raise ConfigError(
            "--clock: must be NETWORK:A+B, with the seconds of a worker's step, such "
            f"as 10gbit:0.01+0.005; got {quote(text)}."
        )
    compute = duration(seconds, "--clock")
    network_of(name, workers, flag="--clock")
    return Clock(name, compute)


def from_flags(clock: str, network: str, compute: str, workers: int) -> Clock | None:
    """Read ``--network`` and ``--compute``, or ``--clock``, which holds both.

    Raises:
        ConfigError: as :func:`parse`, or if the flags do not fit together.
    """
    if clock and (network or compute):
        raise ConfigError("--clock: holds --network and --compute; give it or them.")
    if compute and not network:
        raise ConfigError("--compute: needs --network, such as --network 10gbit.")
    if not network:
        return parse(clock, workers) if clock else None
    network_of(network, workers)
    return Clock(network, duration(compute or "0", "--compute"))


def caption(network: str, compute: float, parameters: int = 0) -> str:
    """Say what predicted seconds consist of."""
    text = f"predicted s: communication on {network}"
    if compute:
        text += f", plus {compute:g} s per step (--compute)."
        text += " Only runs with background: true hide a delayed exchange. They pay"
        text += " for copies and for the host's CPU, as docs/overlap.md states."
    else:
        text += (
            " alone. Without --compute SECONDS, this ranks by messages, and "
            "overstates the gain of sending less."
        )
    if parameters:
        text += (
            f" Messages are scaled to {parameters:,} parameters, which overestimates "
            "low-rank ones."
        )
    return text


def table(
    clock: Clock, seconds: Mapping[str, np.ndarray | None], results: Sequence["Result"]
) -> Table:
    """Tabulate predicted times of runs, and the share of communication."""
    rows = []
    for result in results:
        found = seconds[result.label]
        if found is None:
            rows.append([result.label, "not counted", "", ""])
            continue
        alone = clock.compute.asynchronous * result.run.steps
        each = 1e3 * found[-1] / result.run.steps
        cells = f"{found[-1]:.3g}", f"{each:.3g}", f"{1 - alone / found[-1]:.0%}"
        rows.append([result.label, *cells])
    title = f"predicted seconds ({clock})"
    if not clock.compute.asynchronous:
        title = f"predicted seconds on {clock.network}, without compute (--compute)"
    return Table(["algorithm", title, "ms per step", "waiting and sending"], rows)
