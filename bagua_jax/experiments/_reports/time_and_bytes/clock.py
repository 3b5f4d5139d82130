"""Predicted times of synchronous runs on a stated network."""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from bagua_jax import network
from bagua_jax._internal.warning import warn
from bagua_jax.entries import Late
from bagua_jax.experiments._config import Conditions, Run
from bagua_jax.experiments._config.durations import duration
from bagua_jax.experiments._costs import peer_traffic
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.terminal import Table
from bagua_jax.experiments._reports.time_and_bytes import hosts, simulated, waiting
from bagua_jax.experiments._reports.time_and_bytes.work import Work, of_runs
from bagua_jax.experiments._setup import algorithm_arguments, building, catalog
from bagua_jax.experiments._setup.networks import network_between, network_of
from bagua_jax.experiments.config.messages import ConfigError, quote
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.network import Network, ShiftedExponential, _rates
from bagua_jax.network.presets import _is_preset

if TYPE_CHECKING:
    from bagua_jax.experiments._reports.settings.comparison import Result


USUAL_NETWORKS = (
    *("10gbit", "25gbit", "100gbit", "400gbit", "1gbit", "100mbit", "10mbit"),
    *("ib100", "ib200", "ib400", "wan", "geo"),
)
"""The presets that a report's page offers."""

ALL_WAIT = (
    "Compute times are random, and workers wait for their senders in the step that "
    "sends, so staleness hides no slow worker. For workers that do not wait, give the "
    "config step_seconds and wait (docs/asynchrony.md), or use bagua_jax.virtual or "
    "`bagua-jax async`."
)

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

    def scaled(self, work: float) -> "Clock":
        """Return the clock of a run with ``work`` times the samples in a step."""
        compute = ShiftedExponential(
            work * self.compute.shift, work * self.compute.scale
        )
        return self._replace(compute=compute)

    def network_for(
        self, run: Run, sent: peer_traffic.Messages | None = None
    ) -> Network:
        """Return the network between the workers of a run with these messages."""
        size = sent.per_node if sent else run.per_node
        per_node = self.per_node or (size if size > 1 else None)
        options = {"ports": self.ports, "gpu": self.gpu}
        return network_between(self.network, run, per_node, **options)

    def seconds(self, summary: Mapping[str, Any], run: Run) -> np.ndarray | None:
        """Predict the elapsed time after 0, 1, 2, ... steps, [steps + 1].

        Workers wait for each other in the steps in which they communicate; with a
        ``topology``, each waits only for the neighbours that send to it. All runs use
        the same random compute times. If an exchange runs in the background
        (:func:`delay`), or overlaps with the backward pass (:func:`overlapped`), only
        the part that outlasts the compute is added. The background also pays for its
        host (:mod:`.hosts`).

        Returns:
            ``None`` if the run's communication was not counted, if it has no peers,
            or if its background needs code that is missing.
        """
        simulated.require_no_clock(run)
        sent = peer_traffic.of(summary, run)
        if sent is None:
            return None
        net = self.network_for(run, sent)
        kinds, order = sent.steps()
        took = [network.communication_time(kind.sent, net).seconds for kind in kinds]
        took = np.array(took)[order]
        try:
            host = _host_of(sent, run, net)
        except ConfigError as error:
            warn(f"{run.label}: its time in the background is not predicted. {error}")
            return None
        if host:
            took = self._in_background(took, sent, run, net, host)
        elif run.overlap:
            chance = np.array([kind.chance for kind in kinds])[order]
            work, parts = self.compute.asynchronous, sent.parts
            took = chance * [overlapped(x, work, parts) for x in took / chance]
        # Draw step by step, so that runs of different lengths start with equal times.
        rng = np.random.default_rng(run.seed)
        compute = self.compute.sample(rng, (run.steps, run.taking))
        coins = np.random.default_rng([run.seed, 1]).random(run.steps)
        gossips = "topology" in run.algorithm.arguments
        return waiting.ends(compute, took, kinds, order, coins, gossips)

    def _in_background(
        self,
        took: np.ndarray,
        sent: peer_traffic.Messages,
        run: Run,
        net: Network,
        host: hosts.Host,
    ) -> np.ndarray:
        """Turn the seconds of each step's messages into those that the step waits."""
        mean = network.communication_time(sent.steady, net).seconds
        work, warmup = self.compute.asynchronous, sent.warmup_steps
        given = run.algorithm.name, building.evaluate(run)[0].algorithm.arguments
        added = host.waiting(mean, work, hosts.period(*given), delay(*given))
        waits = took * added / mean if mean else np.full_like(took, added)
        # In the warm-up every step waits for its exchange.
        waits[:warmup] = [host.waiting(x, work, 1, None) for x in took[:warmup]]
        return waits


def _host_of(sent: peer_traffic.Messages, run: Run, net: Network) -> hosts.Host | None:
    """Return a node's host, if devices would run the exchanges in the background."""
    if not run.background:
        return None
    from bagua_jax.experiments._setup.data import inputs
    from bagua_jax.experiments._step import background

    if not background.applies_to(dataclasses.replace(run, where="devices")):
        return None
    parameters = sent.parameters or inputs.size_of(run)
    workers = int(np.bincount(net.nodes).max())  # each has a model of its own
    host = hosts.Host(workers * parameters, workers)
    if not host.has_room:
        warn(
            f"{run.label}: the background needs up to {host.memory / 1e9:,.0f} GB of a "
            "host's memory. If the hosts have less, remove background: true."
        )
    return host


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


def caption(
    network: str, compute: float, parameters: int = 0, runs: Sequence[Finished] = ()
) -> str:
    """Say what the predicted seconds of some runs consist of."""
    text = f"predicted s: communication on {_rates.described(network)}"
    if compute:
        text += f", plus {compute:g} s per step (--compute)."
        if not runs or any(x.run and x.run.background for x in runs):
            text += " Only runs with background: true hide a delayed exchange. They pay"
            text += " for copies and for the host's CPU, as docs/overlap.md states."
        elif any(map(_may_be_late, runs)):
            text += " No delayed exchange is hidden behind compute."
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


def all_reduce_note(
    networks: Sequence[str], runs: Sequence[Conditions], **layout: Any
) -> str:
    """Say how an all-reduce travels on each network; latency costs a ring far more."""
    workers = max((run.workers for run in runs if run), default=0)
    if not (workers and any(networks)):
        return ""
    ways = {}
    for name in filter(None, networks):
        if _is_preset(name):  # building one for thousands of clients takes seconds
            has_tree = network_of(name, 2).nccl
        else:
            has_tree = network_of(name, workers, **layout).nccl
        ways[name] = "the faster of NCCL's ring and tree" if has_tree else "a ring"
    names = seeds.by_value(ways)
    parts = [f"{way} on {', '.join(x)}" for way, x in names.items()]
    return f"An all-reduce uses {'; '.join(parts if parts[1:] else names)}."


def _may_be_late(run: Finished) -> bool:
    if run.run is None:
        return False
    try:
        return bool(algorithm_arguments.late(run.run))
    except ConfigError:  # a user's algorithm whose code is gone
        return True


def _work(results: Sequence["Result"]) -> Work:
    return of_runs({result.label: result.found for result in results})


def of_results(
    clock: Clock, results: Sequence["Result"]
) -> dict[str, np.ndarray | None]:
    """Return :meth:`Clock.seconds` by label; more samples in a step take longer."""
    factors = _work(results).factors
    return {
        x.label: clock.scaled(factors.get(x.label, 1)).seconds(x.found.summary, x.run)
        for x in results
    }


def assumptions(clock: Clock, results: Sequence["Result"]) -> str:
    """Return the footnote of :func:`table`."""
    note = all_reduce_note([clock.network], [result.run for result in results])
    if clock.compute.scale:
        note += f" {ALL_WAIT}"
    return (
        f"{note} {_work(results).note}".strip() if clock.compute.asynchronous else note
    )


def table(
    clock: Clock, seconds: Mapping[str, np.ndarray | None], results: Sequence["Result"]
) -> Table:
    """Tabulate predicted times of runs, and the share of communication."""
    factors = _work(results).factors
    rows = []
    for result in results:
        found = seconds[result.label]
        if found is None:
            rows.append([result.label, "not counted", "", ""])
            continue
        compute = clock.scaled(factors.get(result.label, 1)).compute
        alone = compute.asynchronous * result.run.steps
        each = 1e3 * found[-1] / result.run.steps
        cells = f"{found[-1]:.3g}", f"{each:.3g}", f"{1 - alone / found[-1]:.0%}"
        rows.append([result.label, *cells])
    title = f"predicted seconds ({clock})"
    if not clock.compute.asynchronous:
        title = f"predicted seconds on {clock.network}, without compute (--compute)"
    headers = ["algorithm", title, "ms per step", "waiting and sending"]
    return Table(headers, rows, title=f"On {_rates.described(clock.network)}")
