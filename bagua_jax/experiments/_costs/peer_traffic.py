"""The collectives that a summary stores: what workers send each other as peers."""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from bagua_jax import wire
from bagua_jax._internal.old_versions.runs import documents
from bagua_jax.experiments._config import Conditions, Run
from bagua_jax.experiments._costs import timetable
from bagua_jax.experiments._costs.finished_run import PHASES, Total

Summary = Mapping[str, Any]


@dataclasses.dataclass(frozen=True)
class Kind:
    """A kind of step.

    Attributes:
        sent: its collectives, in the mean.
        chance: the probability of its exchange, if a coin decides that.
    """

    sent: wire.WireCount
    chance: float = 1.0


@dataclasses.dataclass(frozen=True)
class Messages:
    """The messages of a run's steps; :func:`of` reads them from its summary."""

    _summary: Summary
    _run: Run

    @functools.cached_property
    def steady(self) -> wire.WireCount:
        """Those of a mean step after the warm-up."""
        return wire.WireCount.from_records(self._facts["collectives"])

    @property
    def warmup_steps(self) -> int:
        """The length of the warm-up."""
        return self._facts["warmup_steps"]

    @property
    def parts(self) -> int:
        """The buckets of a gradient."""
        return self._facts.get("parts", 1)

    @property
    def parameters(self) -> float | None:
        """The size of the model to which they were scaled, if they were."""
        return self._facts.get("parameters")

    @property
    def per_node(self) -> int:
        """The workers per node for which they are shown and timed."""
        return self._facts.get("per_node", self._run.per_node)

    @property
    def key(self) -> str:
        """A text that is equal for runs whose messages take equal times."""
        run = self._run
        nodes = run.workers, run.taking, run.per_node, run.places
        return repr((self._facts, self._summary.get(timetable.KEY), nodes))

    @property
    def _facts(self) -> Mapping[str, Any]:
        return self._summary["wire"]

    def total(self, cost: Callable[[wire.WireCount], float]) -> Total:
        """Add up a cost of each step's messages, such as their seconds."""
        first = wire.WireCount.from_records(self._facts["warmup_collectives"])
        kinds = map(wire.WireCount.from_records, timetable.records(self._summary))
        exact = timetable.totals_in(self._summary, [*map(cost, kinds)])
        return Total(cost(self.steady), cost(first), self.warmup_steps, exact)

    def between_nodes(self) -> Total:
        """Add up the bytes that a node sends to other nodes."""
        size = self.per_node
        nodes = np.array(self._run.places or range(self._run.workers)) // size
        return self.total(lambda sent: size * sent.bytes_between(nodes))

    def steps(self) -> tuple[list[Kind], np.ndarray]:
        """Return the kinds of the run's steps, and the kind of each step, [steps]."""
        steps = self._run.steps
        if records := timetable.records(self._summary):
            table = self._summary[timetable.KEY]
            rounds = table.get("rounds", [1] * len(records))
            kinds = [
                Kind(wire.WireCount.from_records(own), min(1, x or 1))
                for own, x in zip(records, rounds, strict=True)
            ]
            return kinds, timetable.order_of(table)[:steps]
        facts = self._facts
        warmup = self.warmup_steps
        stated = self._run.algorithm.arguments.get("local_steps")
        every = documents.even_period(self._summary, stated)
        last = [x | {"weight": every * x["weight"]} for x in facts["collectives"]]
        order = (np.arange(1 - warmup, steps + 1 - warmup) % every == 0).astype(int)
        order[:warmup] = 2
        records = [], last, facts["warmup_collectives"]
        return [Kind(wire.WireCount.from_records(own)) for own in records], order


def of(summary: Summary, run: Run | None) -> Messages | None:
    """Return a run's messages; ``None`` if they are not counted, or not defined."""
    if run is None or has_no_peers(run) or "collectives" not in (summary["wire"] or ()):
        return None
    return Messages(summary, run)


def has_no_peers(run: Conditions | None) -> bool:
    """Return whether one client talks to a server, which peers cannot imitate.

    Its program has an all-reduce of one worker, which is free, although the client
    uploads and downloads. A run of one worker is not meant: it really sends nothing.
    """
    return bool(run and run.taking == 1 < run.workers)


def flat(summary: Summary) -> dict[str, Any]:
    """Return the traffic of a summary in the form of ``search.Count``."""
    return summary["wire"] | {k: x for k, x in summary.items() if k != "wire"}


def summary_of(count: Mapping[str, Any]) -> dict[str, Any]:
    """Undo :func:`flat`."""
    return {"wire": count, timetable.KEY: count.get(timetable.KEY, {})}


def in_each_step(sent: wire.WireCount) -> dict[str, Any]:
    """Return the summary of a run whose steps all send these messages."""
    facts = {"bytes_per_worker": sent.bytes_per_worker, "warmup_steps": 0}
    return {"wire": facts | {"collectives": sent.records(), "warmup_collectives": []}}


def on_nodes(summary: Summary, per_node: int) -> dict[str, Any]:
    """Put the workers of a run on nodes, unless that was done before."""
    return {**summary, "wire": {"per_node": per_node} | summary["wire"]}


def scaled(summary: Summary, factor: float, parameters: float = 0) -> dict[str, Any]:
    """Multiply all traffic of a run; ``parameters`` is the size of its new model."""
    grown = {
        key: size * factor
        for key, size in summary.items()
        if key.endswith("link_bytes_per_worker") and size
    }
    if table := summary.get(timetable.KEY):
        grown[timetable.KEY] = timetable.scaled(table, factor)
    if "collectives" in (summary["wire"] or ()):
        facts = grown["wire"] = dict(summary["wire"])
        if parameters:
            facts["parameters"] = parameters
        for phase in PHASES:
            facts[f"{phase}bytes_per_worker"] *= factor
            facts[f"{phase}collectives"] = [
                one | {"arrays": [[d, math.ceil(n * factor)] for d, n in one["arrays"]]}
                for one in facts[f"{phase}collectives"]
            ]
    return {**summary, **grown}
