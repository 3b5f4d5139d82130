"""Who sends to whom in each step of workers without a server, and for how long."""

import contextlib
from typing import Any

import numpy as np

from bagua_jax.experiments._config import ConfigError, Run, names
from bagua_jax.experiments._config.waiting import NEVER
from bagua_jax.experiments._costs.clock.link import Links
from bagua_jax.experiments._costs.counted import Costs
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments.tasks import Task
from bagua_jax.virtual._waiting import Exchange
from bagua_jax.wire import _links, _timetable, _work

_Kinds = tuple[list[_links.Taken], np.ndarray]  # of steps, and the kind of each step


class Exchanges:
    """Reads a run's messages from its traced step.

    A mean goes through a server, so all wait for all, and each of its rounds takes two
    trips. In gossip a worker waits only for its senders, and a round takes one trip.
    """

    def __init__(self, run: Run, task: Task):
        self._run = run
        self._links = Links(run)
        costs = Costs(RunParts(run, task))
        trace = costs.trace()
        is_timed = self._links.take_time or run.algorithm._wait != NEVER
        self._needs_graphs = is_timed and _timetable.permutes(trace.jaxpr, trace.axes)
        if self._needs_graphs or names.is_own(run.algorithm.name):
            trace = costs.trace(may_share=False)
        self._trace = trace

    def first(self, steps: int) -> list[Exchange | None]:
        """Return the exchange of each step, or ``None`` for a local step.

        Raises:
            ConfigError: if the steps that exchange are not known before training, or
                their bytes on a link.
        """
        key = self._trace, steps
        known: dict[Any, _Kinds] = caches.command().kinds_of_steps
        if key not in known:
            known[key] = self._kinds(steps)
        kinds, order = known[key]
        of_kinds = [*map(self._of_kind, kinds)]
        exchanges = [of_kinds[k] for k in order.tolist()]
        arguments = self._run.algorithm.arguments
        if self._run.workers == 2 and "topology" in arguments:
            warmup = arguments.get("warmup_steps") or 0
            of_kinds = [self._of_kind(kind, is_pair=True) for kind in kinds]
            exchanges[warmup:] = [of_kinds[k] for k in order[warmup:].tolist()]
        return exchanges

    def _kinds(self, steps: int) -> _Kinds:
        jaxpr, axes = self._trace.jaxpr, self._trace.axes
        forks = self._trace.forks
        if self._needs_graphs:
            forks = _timetable.graph_forks(jaxpr, axes)
        if forks:
            warmup = self._run.algorithm.arguments.get("warmup_steps") or 0
            # If the counters do not run alone, the run's summary warns of that.
            with contextlib.suppress(Exception):
                table = _timetable.of_step(jaxpr, axes, steps, warmup, forks)
                return [*table.kinds], table.order[:steps]
        return [_links.Taken()], np.zeros(steps, int)

    def _of_kind(self, taken: _links.Taken, is_pair: bool = False) -> Exchange | None:
        """Time a kind of step; the mean of a gossiping pair needs no server."""
        jaxpr, links = self._trace.jaxpr, self._links
        ((axis, workers),) = self._trace.axes.items()
        step = self._trace.count(taken)
        rounds = step.work[2]
        if rounds is None or 0 < rounds < 1 - 1e-9:
            raise ConfigError(
                f"step_seconds: a coin or the data decide in which steps "
                f"{self._run.label} exchanges, so its waiting is not known before "
                "training. Use a method with a fixed period, or predict its time with "
                "--network and --compute."
            )
        if not rounds:
            return None
        if links.take_time and step.links.downlink is None:
            raise links.unknown()
        if step.links.uplink is None:
            return Exchange(0)
        routes = _links.routes_of(jaxpr, axis, workers, taken)
        sizes = routes.between
        if is_pair:
            sizes = dict.fromkeys([(0, 1), (1, 0)], step.links.uplink)
        if is_pair or (sizes and not (routes.to_server or routes.from_server)):
            pairs = np.array([*sizes]).T
            return Exchange(links.between(sizes, rounds), pairs, round(rounds))
        trips = _work.count_rounds(jaxpr, axis, taken, per_mean=2)
        return Exchange(
            links.one_way(routes.to_server, rounds)
            + links.one_way(routes.from_server, trips - rounds)
            + links.between(routes.between, 0)
        )
