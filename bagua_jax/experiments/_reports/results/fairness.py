"""Say if runs are ranked although their budgets, data or scored models differ."""

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._reports.quality import digits
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._store.folders import OWN_MODELS
from bagua_jax.experiments.runs.finished import Finished

_GREAT = 2.0  # a ratio of budgets
_NOT_POOLED = 1.5  # a ratio of data; equal shards drop or repeat only a few samples
_UNTRAINED = (
    "Such a client is scored with its own parameters as they were at the start."
)


@dataclasses.dataclass(frozen=True)
class Doubt:
    """A sentence; it is ``serious`` if runs on a clock share neither time nor work."""

    text: str
    is_serious: bool


def of(table: Standings) -> Doubt | None:
    """Compare the simulated times and the epochs of the settings of each problem.

    Work may differ if the times are alike, because that is what a clock is for.
    """
    doubts = []
    for names in table.problems.values():
        groups = {x: table.groups[x] for x in names if not table.has_diverged(x)}
        runs = [run for own in groups.values() for run in own]
        work = _gap(groups, lambda run: totals.at_end(run, "epochs"), "the epochs")
        if all(map(totals.has_clock, runs)):
            if time := _gap(groups, _budget, "the simulated time"):
                cure = "give the length as `seconds`, or compare with --until"
                doubts.append(Doubt(_sentence(time, cure), bool(work)))
        elif work:
            cure = "compare with --until and --against epochs"
            doubts.append(Doubt(_sentence(work, cure), False))
    return max(doubts, key=lambda doubt: doubt.is_serious, default=None)


def notes(table: Standings) -> list[str]:
    """Return the sentence of :func:`of`, if there is one."""
    doubt = of(table)
    return [doubt.text] if doubt else []


def unnamed(table: Standings) -> list[str]:
    """Say in what the settings differ, if their names do not."""
    return seeds.unnamed([runs[0] for runs in table.groups.values()])


def other_data(runs: Sequence[Finished]) -> list[str]:
    """Name an entry with one worker whose task has made it less data than the rest."""
    sizes = {}
    for run in runs:
        samples = totals.at_end(run, "samples")
        epochs = totals.at_end(run, "epochs")
        if samples and epochs:
            sizes[run.label, run.run.task, run.run.workers] = samples / epochs
    alone = {
        label: None
        for (label, task, workers), size in sizes.items()
        for (other, its_task, _), its_size in sizes.items()
        if workers == 1 and other != label and its_task == task
        if its_size > _NOT_POOLED * size
    }
    return [
        f"{label} does not train on the pooled data of the others, but on a part: the "
        "task makes samples for each worker. Its results are of another problem."
        for label in alone
    ]


def scored_models(runs: Sequence[Finished]) -> list[str]:
    """Say which models were scored, where a reader would expect others."""
    return _outer_models(runs) + _own_models(runs)


def _outer_models(runs: Sequence[Finished]) -> list[str]:
    """Name the runs whose last steps reached no exchange."""
    ends: dict[str, set[tuple[int, int]]] = {}
    for run in runs:
        if rest := totals.unscored_steps(run):
            ends.setdefault(run.label, set()).add((run.summary["steps"], rest))
    labels: dict[str, list[str]] = {}
    for label, of_label in ends.items():
        (steps, rest), *others = sorted(of_label)
        if others:
            sentence = (
                f"up to {max(x for _, x in of_label):,} last steps of some runs "
                "reached no exchange, so their score is that of an earlier outer model"
            )
        else:
            last = f"last {rest:,} of {steps:,} steps" if rest > 1 else "last step"
            sentence = (
                f"the {last} reached no exchange, so the score is that of the outer "
                f"model of step {steps - rest:,}"
            )
        labels.setdefault(sentence, []).append(label)
    return [f"{', '.join(names)}: {sentence}." for sentence, names in labels.items()]


def _own_models(runs: Sequence[Finished]) -> list[str]:
    """Say how the clients' own models were scored, and name the untrained ones."""
    labels: dict[str, dict[str, None]] = {}
    with_one_model = {x.label for x in runs if OWN_MODELS not in x.summary}
    by_label: dict[str, list[Mapping[str, Any]]] = {}
    for run in runs:
        if OWN_MODELS in run.summary:
            label = run.label + " with own models" * (run.label in with_one_model)
            by_label.setdefault(label, []).append(run.summary[OWN_MODELS])
    for label, of_runs in by_label.items():
        for facts in of_runs:
            for sentence in _of_own_models(facts):
                labels.setdefault(sentence, {})[label] = None
    for label, of_runs in by_label.items():
        if sentence := _without_turn([x["without_turn"] for x in of_runs]):
            labels.setdefault(sentence, {})[label] = None
    return [f"{', '.join(names)}: {sentence}" for sentence, names in labels.items()]


def _of_own_models(facts: Mapping[str, Any]) -> list[str]:
    if not facts["by_client"]:
        return ["each score is the mean of the clients' own models on all test rows."]
    sentences = ["each test row is scored by the model of its own client."]
    if clients := facts["without_rows"]:
        sentences += [f"{_some(clients)} had no training rows. {_UNTRAINED}"]
    return sentences


def _without_turn(of_runs: Sequence[Sequence[object]]) -> str:
    most = max(of_runs, key=len)
    if not most:
        return ""
    which = "" if all(x == most for x in of_runs) else " in one run, the most of any"
    return f"{_some(most)} had no turn{which}. {_UNTRAINED}"


def _some(clients: Sequence[object]) -> str:
    """Count clients, and name the first.

    >>> _some(["west"]), _some(range(1000))
    ('the client west', '1,000 clients (0, 1, 2, ...)')
    """
    if len(clients) == 1:
        return f"the client {clients[0]}"
    names = [*map(str, clients[:3]), *["..."] * (len(clients) > 3)]
    return f"{len(clients):,} clients ({', '.join(names)})"


def _budget(run: Finished) -> float | None:
    return run.run.seconds or totals.of_clock(run, "seconds")


def _gap(
    groups: Mapping[str, Sequence[Finished]],
    cost: Callable[[Finished], float | None],
    what: str,
) -> str:
    """Name the settings with the most and the least of a cost, if that is a lot."""
    means = {
        name: seeds.over_seeds([cost(run) or math.nan for run in runs])[0]
        for name, runs in groups.items()
    }
    known = [name for name, mean in means.items() if mean > 0]
    if not known:
        return ""
    most = max(known, key=means.__getitem__)
    least = min(known, key=means.__getitem__)
    ratio = means[most] / means[least]
    if ratio <= _GREAT * (1 + 1e-9):
        return ""
    return f"{most} had {digits.written(float(f'{ratio:.2g}'))} times {what} of {least}"


def _sentence(gap: str, cure: str) -> str:
    return f"Final values are of unequal budgets: {gap}. For a fair ranking, {cure}."
