"""Count the costs of a run, before training and for its summary."""

import functools
from collections.abc import Collection, Sequence
from typing import Any

import numpy as np

from bagua_jax.experiments._config import Run
from bagua_jax.experiments._costs import (
    clock_summary,
    communication_rounds,
    disk_cache,
    executed,
    links,
    origins,
    recorded,
    samples,
    server,
    timetable,
)
from bagua_jax.experiments._setup import building, catalog, personal, round_length
from bagua_jax.experiments._setup import server as _server
from bagua_jax.experiments._setup.data import split_seed
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._step.counting import host_text, wire_facts
from bagua_jax.experiments._step.federated.roles import Roles, find
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.sharing import Grid
from bagua_jax.experiments._step.stepping import Source
from bagua_jax.experiments._store import series


class Costs:
    """The costs of a run, counted in its algorithm's program; nothing is trained."""

    def __init__(self, parts: RunParts):
        self._parts = parts
        self.run = parts.run
        self.task = parts.task

    def work(self) -> tuple[float | None, ...]:
        """Count a worker's batch gradients, full gradients and rounds in a mean step.

        Coins count by their shares. An unknown number is ``None``, with a warning.
        """
        return links.work_facts(self._parts.of_cohort)

    def trace(self, *, may_share: bool = True) -> links.Trace:
        """Return the traced step of the algorithm.

        A shared trace has the bytes of any seed, but not its graphs or own periods.
        """
        make = links.shared_trace if may_share else links.Trace
        return make(self._parts.of_cohort)

    def link_parts(self) -> dict[str, Any]:
        """Return the ``link_parts`` that the run's summary will have."""
        endless = RunParts(building.endless(self.run), self.task)
        facts = links.link_facts(endless.of_cohort)
        if _server.has_server(endless.run):
            facts = server.links(find(endless), self.task, facts)
        return facts["link_parts"]

    def warmup_sends_others(self) -> bool:
        """Return whether a step of the warm-up has another uplink than later ones."""
        facts = links.link_facts(self._parts.of_cohort)
        return (
            facts["warmup_uplink_bytes_per_worker"] != facts["uplink_bytes_per_worker"]
        )

    def program(self) -> str | None:
        """Compile the step for host devices; the text has its collectives."""
        return host_text(self._parts)

    def of_summary(
        self,
        source: Source,
        lines: series.Records,
        counts: Sequence[int],
        text: str | None,
        roles: Roles | None,
        grid: Grid,
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Count what the steps of a finished run have cost.

        Args:
            source: the batches of the run itself, without its ancestors.
            lines: its records.
            counts: the algorithm's counter before each step.
            text: the program that has trained; ``None`` to count in :meth:`program`.
            roles: of the state's leaves, if the run has a server.
            grid: shares a count with the other runs of a sweep.

        Returns:
            The lengths, such as ``epochs``; and the traffic, with a clock's numbers.
        """
        steps = lines[-1]["step"]
        of_method = recorded.links_in(lines)
        # A resumed state has the keys of its ancestor's seed.
        is_resumed = bool(source.run.resume_from)
        coins = not is_resumed or split_seed.seed_of(source.run) == source.run.seed

        def count() -> tuple[dict[str, Any], tuple[float | None, ...]]:
            program = text or grid.once("text", self.program)
            facts = self._of_algorithm(source.run, program, of_method, counts, coins)
            return facts, links.work_facts(self._parts.of_cohort, counts[:steps], coins)

        if text or grid.has_several_runs:  # they share their traces anyway
            facts, work = count()
        else:
            arguments = source.run.steps, steps, counts, [*of_method], coins
            facts, work = disk_cache.once(self._parts, arguments, count)
        batches, wholes, share = work
        traffic = self._with_server(source.run, facts, of_method, roles, grid)
        gradients = timetable.gradients(traffic)
        epochs, by_step = self._work(source, steps, batches, wholes, gradients)
        lengths = {
            "steps": steps,
            "epochs": epochs,
            "rounds": share and round(share * steps, 6),
        }
        costs = lengths | traffic
        talks = (
            None if self.run._is_by_rounds else communication_rounds.of_recorded(costs)
        )
        if talks is not None:
            costs["rounds"] = float(talks.sum())
            costs[origins.KEY] = costs[origins.KEY] | {"rounds": origins.RECORDED}
        costs = clock_summary.added(source.run, costs) | samples.stored(
            source.feed, by_step
        )
        return {name: costs.pop(name) for name in lengths}, costs

    def _of_algorithm(
        self,
        run: Run,
        text: str | None,
        of_method: Collection[str],
        counts: Sequence[int],
        coins: bool,
    ) -> dict[str, Any]:
        """Count the algorithm's own messages; ``run`` is without its ancestors."""
        cohort = self._parts.of_cohort
        shapes = personal.exchanged(run, cohort.shapes)
        sent = wire_facts(text, run.algorithm.arguments, shapes)
        if sent:  # a resumed run has only the rest of the warm-up
            earlier = self.run.steps - run.steps
            sent["warmup_steps"] = max(0, sent["warmup_steps"] - earlier)
        stated = links.link_facts(cohort, of_method) | {"wire": sent}
        return executed.with_timetable(stated, text, cohort, counts, coins)

    def _with_server(
        self,
        run: Run,
        facts: dict[str, Any],
        of_method: dict[str, np.ndarray],
        roles: Roles | None,
        grid: Grid,
    ) -> dict[str, Any]:
        """Add what a server moves, and the bytes that the method has recorded."""
        sent = facts.pop("wire")
        if roles is None:
            return {"wire": sent} | recorded.applied(facts, of_method, run)
        count = functools.partial(server.links, roles, self.task, facts)
        facts = grid.once(("links", repr(facts)), count)
        moved = server.state_bytes(roles)
        facts = recorded.applied(facts, of_method, run, roles.period, moved)
        return {"wire": sent and server.of_population(run, sent)} | facts

    def _work(
        self,
        source: Source,
        steps: int,
        batches: float | None,
        wholes: float | None,
        gradients: np.ndarray | None,
    ) -> tuple[float | None, np.ndarray | None]:
        """Return the epochs, and the samples of each step.

        ``batches`` and ``wholes`` are the gradients of a mean step; ``gradients`` has
        both for each step, if steps differ.
        """
        run = source.run
        data = source.feed
        if batches is None or wholes is None:
            return None, None
        if not run._is_by_rounds:
            epochs = batches * data.epochs(steps)
            epochs += wholes * steps * run.taking / run.workers
            if gradients is None:
                gradients = np.tile([batches, wholes], (steps, 1))
            return epochs, samples.of_steps(source, gradients[:steps])
        passes = np.full(run.workers, float(run.local_epochs or 1))
        if (batches, wholes) != (1, 0):
            passes = self._passes(data)
        if passes is None:
            return None, None
        cohorts = [source.cohort(k)[0] for k in range(steps)]
        used = sum(data.sizes[who] @ passes[who] for who in cohorts)
        owned = data.of_clients()
        by_round = np.array([owned[who] @ passes[who] for who in cohorts], float)
        return float(used / data.sizes.sum()), by_round

    def _passes(self, data: Feed) -> np.ndarray | None:
        """Count each client's passes over its samples in a round of local epochs."""
        entry = catalog.entry(self.run.algorithm.name)
        runs = (round_length.with_steps(self.run, entry, steps) for steps in (1, 2))
        one, two = (Costs(RunParts(run, self.task)).work()[:2] for run in runs)
        if None in (*one, *two):
            return None
        last = np.array(one, float)  # batch gradients and full gradients
        local = 2 * np.array(two, float) - last
        steps = data.local_steps(slice(None))
        batches, wholes = (np.outer(steps - 1, local) + last).T
        return self.run.local_epochs * batches / steps + wholes


def stepwise(traffic: dict[str, Any]) -> dict[str, Any]:
    """Return a run's traffic, with each exchange charged in its own step."""
    if timetable.KEY not in traffic:
        return traffic
    return traffic | {timetable.KEY: {**traffic[timetable.KEY], "is_stepwise": True}}
