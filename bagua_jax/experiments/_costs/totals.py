"""The costs of a finished run up to any step, for every table, figure and frame."""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from bagua_jax._internal.old_versions.runs import documents
from bagua_jax.experiments._config.timeline import SECONDS
from bagua_jax.experiments._config.waiting import NEVER
from bagua_jax.experiments._costs import (
    communication_rounds,
    origins,
    peer_traffic,
    timetable,
)
from bagua_jax.experiments._costs.finished_run import (
    PHASES,
    SAMPLE_STEPS,
    SAMPLE_UNIT,
    STEP_UNIT,
    Stored,
    Total,
    seconds,
)
from bagua_jax.experiments._store import series
from bagua_jax.experiments._store.folders import OUTER_MODEL
from bagua_jax.wire import WireCount

Axis = Callable[[np.ndarray], np.ndarray]
"""Maps numbers of steps, [k], to their cost, [k]."""

LINKS = ("uplink", "downlink", "uplink+downlink")
COUNTED = ("epochs", "bytes", "rounds", *LINKS, "samples")
"""The costs of :func:`of`."""

RECORDED = origins.RECORDED
EXPECTED = origins.EXPECTED
SIMULATED = origins.SIMULATED

_NO_PEERS = (
    "one client at a time talks to its server, and has no peers. Its traffic is "
    "`uplink+downlink`, and a config's `link` gives its time."
)
_DETAILS = (
    *("wire", "link_parts", SAMPLE_STEPS),
    *(origins.STEPS, origins.OF_CLOCK, timetable.KEY),
)


def axes(run: Stored) -> dict[str, Axis]:
    """Return the costs that a run has; one that is not defined for it gives NaN.

    They are ``steps``, those of :data:`COUNTED`, the measured ``seconds``, and the
    time of a simulated clock as ``predicted``. Another program's curve that counts
    epochs, say, has no ``steps``.
    """
    found: dict[str, Axis] = {"steps": np.asarray}
    if unit := run.summary.get(STEP_UNIT):
        found = _of_unit(run, unit)
    for cost in COUNTED:
        if total := of(run, cost):
            found[cost] = total
    if peer_traffic.has_no_peers(run.run):
        found["bytes"] = undefined
    if has_clock(run):
        found["predicted"] = Total(math.nan, exact=simulated_seconds(run))
    if run.timing:
        found["seconds"] = functools.partial(seconds, run.timing)
    return found


def _of_unit(run: Stored, unit: str) -> dict[str, Axis]:
    """Return the axis that a curve counts in place of steps, if we have it too."""
    first = run.metrics[0]
    # Keras and most scripts call their first epoch 0.
    is_from_zero = unit == "epochs" and not first["step"] and "train/loss" in first
    return (
        {unit: functools.partial(np.add, int(is_from_zero))} if unit in COUNTED else {}
    )


def undefined(steps: np.ndarray) -> np.ndarray:
    """Be the axis of a cost that has no meaning for a run, and so cannot win."""
    return np.full(np.shape(steps), math.nan)


def of(run: Stored, cost: str) -> Total | None:
    """Return one of :data:`COUNTED`; ``None`` if it is not counted, or not defined.

    The links are a worker's bits. ``bytes`` are those that a node sends to other nodes
    if :func:`has_nodes`, and otherwise those of :func:`of_worker`.
    """
    summary = run.summary
    if cost in LINKS:
        return _link_bits(run, cost.split("+"))
    if cost == "rounds":
        return communication_rounds.total(run, _warmup_steps(run))
    if cost == "bytes":
        if (sent := peer_traffic.of(summary, run.run)) and has_nodes(run):
            return sent.between_nodes()
        return of_worker(run)
    if summary.get(cost) is None:
        return None
    exact = None
    if SAMPLE_STEPS in summary:  # epochs grow with the samples
        samples = np.r_[0, origins.unpacked(summary[SAMPLE_STEPS]).cumsum()]
        exact = samples if cost == "samples" else samples * summary[cost] / samples[-1]
    return Total(summary[cost] / max(1, summary["steps"]), exact=exact)


def at_end(run: Stored, cost: str) -> float | None:
    """Return a cost of :func:`of` for the whole run."""
    total = of(run, cost)
    return float(total(run.summary["steps"])) if total else None


def per_step(run: Stored, cost: str) -> float | None:
    """Return a cost of :func:`of` for a mean step after the warm-up.

    For a run that is :func:`too_short` for one, it is the mean of the steps it took.
    """
    total = of(run, cost)
    return total and _mean_step(run, total)


def too_short(run: Stored) -> str:
    """Say why a run has no mean step after its warm-up; empty if it has one."""
    warmup = _warmup_steps(run)
    if 0 < run.summary.get("steps", 0) <= warmup:
        return "warm-up only"
    period = run.summary.get(timetable.KEY, {}).get("period", 1)
    return "no whole round" if 0 < run.summary.get("steps", 0) - warmup < period else ""


def unscored_steps(run: Stored) -> int:
    """Count the last steps of a run that did not reach its outer model."""
    is_outer = OUTER_MODEL in run.summary and not run.summary.get("diverged")
    return timetable.steps_after_last_exchange(run.summary) if is_outer else 0


def is_irregular(run: Stored) -> bool:
    """Return whether a run's exchanges have no period, as if a coin decides them."""
    return run.summary.get(timetable.KEY, {}).get("period") == 1


def _mean_step(run: Stored, total: Total) -> float:
    if not too_short(run):
        return total.steady
    return float(total(run.summary["steps"])) / run.summary["steps"]


def of_worker(run: Stored) -> Total | None:
    """Return the bytes that a worker sends to its peers, over any link."""
    return None if peer_traffic.has_no_peers(run.run) else in_program(run.summary)


def in_program(summary: Mapping[str, Any]) -> Total | None:
    """Return the bytes that a worker's program sends, whatever the workers are."""
    if not (facts := summary.get("wire")):
        return None
    steady = facts.get("bytes_per_worker", 0)
    exact = timetable.totals_in(summary, timetable.by_kind(summary, "bytes"))
    warmup = facts.get("warmup_bytes_per_worker", steady)
    return Total(steady, warmup, facts.get("warmup_steps", 0), exact)


def messages_per_step(run: Stored) -> float | None:
    """Return the messages that a worker sends to its peers after the warm-up."""
    return numbers(run).get("messages_per_worker")


def numbers(run: Stored) -> dict[str, Any]:
    """Return the summary with the means of its traffic, as far as they are defined."""
    sent = None if peer_traffic.has_no_peers(run.run) else run.summary["wire"]
    means = (sent or {}) | run.summary
    if not too_short(run):
        return means
    if total := of_worker(run):
        means["bytes_per_worker"] = _mean_step(run, total)
        means["messages_per_worker"] = _messages_per_step_taken(run.summary)
    for link in "uplink", "downlink":
        if (bits := per_step(run, link)) is not None:
            means[f"{link}_bytes_per_worker"] = bits / 8
    return means


def _messages_per_step_taken(summary: Mapping[str, Any]) -> float | None:
    def count(records: Sequence[dict[str, Any]]) -> float:
        return WireCount.from_records(records).messages_per_worker

    exact = timetable.totals_in(summary, [*map(count, timetable.records(summary))])
    if exact is not None:
        return float(exact[summary["steps"]]) / summary["steps"]
    records = summary["wire"].get("warmup_collectives")
    return None if records is None else count(records)


def without_details(summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return a summary without its long lists."""
    return {key: value for key, value in summary.items() if key not in _DETAILS}


def has_nodes(run: Stored) -> bool:
    """Return whether a run has several nodes with several workers each."""
    sent = peer_traffic.of(run.summary, run.run)
    return bool(sent and 1 < sent.per_node < run.run.workers)


def sample_unit(run: Stored) -> str:
    """Name what ``samples`` counts."""
    return run.summary.get(SAMPLE_UNIT, "samples")


def tokens_per_second(run: Stored) -> float | None:
    """Return the measured tokens of all workers; ``None`` if the task counts none."""
    tokens = per_step(run, "samples") if sample_unit(run) == "tokens" else None
    speed = run.summary.get("time/steps_per_s")
    return tokens * speed if tokens and speed else None


def _warmup_steps(run: Stored) -> int:
    stated = run.settings.get("algorithm.warmup_steps") or 0
    return (run.summary.get("wire") or {}).get("warmup_steps", stated)


# --- uplink and downlink ---


def _link_bits(run: Stored, links: Sequence[str]) -> Total | None:
    summary = run.summary
    means = []
    for phase in PHASES:
        sizes: list[Any] = [summary.get(f"{phase}{x}_bytes_per_worker") for x in links]
        if None in sizes:
            return None
        means.append(8 * sum(sizes))
    if not origins.by_step(summary).keys() & links:
        by_link = (timetable.by_kind(summary, f"{x}_bytes") for x in links)
        by_kind = [8 * sum(kind) for kind in zip(*by_link, strict=False)]
        exact = timetable.totals_in(summary, by_kind)
    else:
        exact = np.sum([_bits_by_step(run, link) for link in links], axis=0)
    return Total(means[0], means[1], _warmup_steps(run), exact)


def _bits_by_step(run: Stored, link: str) -> np.ndarray:
    """Return the bits of a known uplink or downlink after 0, 1, 2, ... steps."""
    recorded = origins.recorded_totals(run.summary, link)
    if recorded is not None:
        return 8 * recorded
    counted = _link_bits(run, [link])
    assert counted is not None
    return counted(np.arange(run.summary["steps"] + 1))


def link_means(run: Stored) -> dict[str, Any]:
    """Return the part of a summary that a seed without links can take over."""
    return {key: x for key, x in run.summary.items() if "link_bytes" in key}


def link_parts(run: Stored) -> dict[str, Any]:
    """Return what each link is made of, and under ``per`` the unit; may be empty."""
    return run.summary.get("link_parts") or {}


# --- where a cost comes from ---


def records_links(run: Stored) -> bool:
    """Return whether a method has recorded its uplink or its downlink."""
    return origins.STEPS in run.summary


def origin(run: Stored, cost: str) -> str:
    """Return :data:`RECORDED` or :data:`EXPECTED`; empty for a counted cost."""
    unmarked = documents.expected_costs(run.summary, run.settings)
    stored = run.summary.get(origins.KEY) or dict.fromkeys(unmarked, EXPECTED)
    if cost == "rounds" and not communication_rounds.are_steps(run):
        if communication_rounds.of_recorded(run.summary) is not None:
            return RECORDED
    return stored.get("epochs" if cost == "samples" else cost, "")


def luck(run: Stored, cost: str, steps: np.ndarray) -> np.ndarray:
    """Return the share by which a cost up to some steps, [k], may miss the true one.

    It is 0 unless the cost is :data:`EXPECTED`. If the rarest branch has the share p,
    the relative variance of a step's cost is at most (1 - p) / p. The result is three
    standard deviations of the sum.
    """
    is_expected = any(origin(run, part) == EXPECTED for part in cost.split("+"))
    total = of(run, cost) if is_expected else None
    if total is None:
        return np.zeros(len(steps))
    collectives = (run.summary["wire"] or {}).get("collectives", ())
    shares = [x["weight"] for x in collectives] + [per_step(run, "rounds") or 1]
    rarest = min(1, *filter(None, shares))
    tosses = np.maximum(0, steps - total.warmup_steps)
    margins = 3 * total.steady * np.sqrt(tosses * (1 - rarest) / rarest)
    return margins / np.maximum(total(steps), np.finfo(float).tiny)


def why_unknown(run: Stored, cost: str) -> str:
    """Say why :func:`of` has no result, or why no time can be predicted."""
    if cost == "rounds":
        return "its records do not tell in which steps it communicates."
    if cost == "samples":
        if "samples" in run.summary:
            return "its data decide how many gradients it takes."
        return (
            "the run has no such record. `bagua-jax run` and `sweep` count them; "
            "their --overwrite repeats a stored run."
        )
    if cost not in LINKS:
        return _NO_PEERS
    return run.summary.get("unknown_uplink_or_downlink") or (
        "the run has no such record. `bagua-jax run` and `sweep` count both links; "
        "their --overwrite repeats a stored run."
    )


# --- simulated clocks ---


def has_clock(run: Stored) -> bool:
    """Return whether a run has simulated seconds."""
    return SECONDS in run.summary


def simulated_seconds(run: Stored) -> np.ndarray:
    """Return the time of a run's clock after 0, 1, 2, ... steps."""
    return series.curve(run.metrics, SECONDS)[1]


def of_clock(run: Stored, name: str) -> float | None:
    """Return ``seconds``, ``staleness_mean``, ``unheard_workers`` or such a number."""
    return run.summary.get(f"clock/{name}")


def unused_share(run: Stored) -> float | None:
    """Return the share of a clock's jobs that no update has used."""
    unused = of_clock(run, "unused_jobs")
    return None if unused is None else unused / (of_clock(run, "jobs") or 1)


def batches(run: Stored, steps: float) -> float:
    """Return the batches that all workers have ended in a run of so many steps."""
    if run.run.algorithm._wait == NEVER:  # only some workers end a batch in a step
        return run.summary["clock/jobs"] - run.summary["clock/unused_jobs"]
    return run.run.taking * steps
