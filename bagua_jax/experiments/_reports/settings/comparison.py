"""Choose the finished runs of an experiment that belong in one comparison.

Later commands add runs to an experiment, and its report covers all run folders. A run
of an earlier command is compared if the config would still produce the same run. A run
with a different number of steps, seed or task is left out, and listed with its
differences.
"""

import dataclasses
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from bagua_jax.experiments._config import AlgorithmConfig, ExperimentConfig, Run, claims
from bagua_jax.experiments._reuse import decisions
from bagua_jax.experiments._setup import catalog, own_fields
from bagua_jax.experiments._store import folders
from bagua_jax.experiments.config.messages import ConfigError, RunError
from bagua_jax.experiments.runs import finished
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.experiments.tasks import Task


class Result(NamedTuple):
    """A finished run.

    Attributes:
        label: its name in tables and figures; runs of earlier commands end with ``*``.
        run: its complete config.
        found: the contents of its folder.
        earlier: whether an earlier command trained it.
    """

    label: str
    run: Run
    found: Finished
    earlier: bool = False


class LeftOut(NamedTuple):
    """A finished run that is not compared.

    Attributes:
        folder: its name.
        because: the reason.
        found: the contents of the folder, or ``None`` if it cannot be read.
    """

    folder: str
    because: str
    found: Finished | None = None


class Comparison(NamedTuple):
    """The finished runs of an experiment.

    Attributes:
        results: the compared runs, in the order of the config.
        left_out: runs of earlier commands with other settings.
        verdicts: results of the claims about the compared runs, and about runs that
            failed.
        unjudged: number of claims that were not checked, because they refer to other
            runs.
        holds: whether all claims about runs of this command hold.
    """

    results: list[Result]
    left_out: list[LeftOut]
    verdicts: list[claims.Verdict]
    unjudged: int
    holds: bool


def gather(
    config: ExperimentConfig,
    runs: Sequence[Run],
    done: Iterable[Run],
    listed: Sequence[AlgorithmConfig],
    stated: Sequence[claims.Claim] = (),
    task: Task | None = None,
) -> Comparison:
    """Collect the runs of a command, and comparable ones of earlier commands.

    Args:
        config: config of the experiment, with the flags of this command.
        runs: runs of this command, finished or not.
        done: the finished ones among them.
        listed: all algorithms of the config, also those that a flag left out.
        stated: claims of the config.
        task: the task; with it, runs whose code or data have changed are left out.

    Raises:
        RunError: if a file of a run in ``done`` is damaged.
    """
    own = {folders.find(run).folder.name for run in runs}
    now = {algorithm.label: algorithm for algorithm in listed}
    now |= {run.label: run.algorithm for run in runs}
    # A run's algorithm has neither its entry's fields nor its optimizer.
    now |= {x.label: x for x in config.algorithms if own_fields.of(x) or x.optimizer}
    results = [
        Result(found.label, run, found)
        for run in map(folders.find, done)
        if (found := finished.read_as(run, run.folder))
    ]
    left_out = []
    for folder in sorted((Path(config.output) / config.experiment).iterdir()):
        if folder.name in own or not folder.is_dir():
            continue
        try:
            found = _read_earlier_run(folder)
            if found is None:
                continue
            algorithm = found.run.algorithm
            expected = catalog.written_out(now.get(algorithm.label, algorithm), config)
        except (ConfigError, RunError) as error:
            left_out.append(LeftOut(folder.name, f"it cannot be compared: {error}"))
            continue
        because = _describe_differences(found.run, expected)
        if not because and task:
            because = decisions.changes(found.run, task)
        same = [r for r in results if r.run.label == algorithm.label]
        if not because and same:
            because = "another run has the same label, and the config names neither"
            if same[0].run.identity == found.run.identity:
                because = f"it is the same run as {same[0].run.folder.name}"
        if not because and algorithm.label not in now:  # its label was edited
            twins = (r.run for r in results if r.run.identity == found.run.identity)
            twin = next((x for x in twins if x.label in now), None)
            because = twin and f"it is the same run as {twin.folder.name}"
        if because:
            left_out.append(LeftOut(folder.name, because, found.found))
        else:
            results.append(found)
    order = [*now, *sorted(found.run.label for found in results)]
    results.sort(key=lambda found: order.index(found.run.label))

    labels = {run.label for run in runs}
    known = labels | {result.run.label for result in results}
    judged = [claim for claim in stated if claim.labels <= known]
    verdicts = claims.judge(
        judged,
        {result.run.label: result.found.summary for result in results},
        {result.run.label: result.found.metrics for result in results},
    )
    about = zip(judged, verdicts, strict=True)
    holds = all(verdict.holds for claim, verdict in about if claim.labels & labels)
    return Comparison(results, left_out, verdicts, len(stated) - len(judged), holds)


def _read_earlier_run(folder: Path) -> Result | None:
    """Read a finished run, or return ``None`` if `bagua-jax run` did not make it.

    Raises:
        ConfigError, RunError: if its config, summary or records are damaged.
    """
    stored = folders.read_run(folder)
    if stored is None or not folders.is_named_after(stored.run, folder):
        return None
    run = stored.run
    found = finished.read_as(run, folder)
    if found is None:
        return None
    # The folder may have been moved after the run.
    now = dataclasses.replace(
        run, output=str(folder.parent.parent), experiment=folder.parent.name
    )
    return Result(f"{found.label} *", now.stored_in(folder, run.key), found, True)


def _describe_differences(run: Run, expected: Run) -> str:
    """List the settings in which a run differs from the current config."""
    was, now = (finished.flat(each.identity) for each in (run, expected))
    changed = [k for k in was | now if was.get(k) != now.get(k)]
    if not changed and run.taking != expected.taking:  # 1 client, and the share 1.0
        changed = ["participation"]
    # An identity leaves out some fields if they have their defaults.
    return ", ".join(
        f"{k} {was.get(k, vars(run).get(k))}, now {now.get(k, vars(expected).get(k))}"
        for k in changed
    )
