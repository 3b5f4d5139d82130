"""Check runs against their task and data, before any loop trains them."""

import dataclasses
import functools
import sys
import warnings
from collections.abc import Callable, Sequence

import jax
import numpy as np

from bagua_jax import processes
from bagua_jax._internal import warning
from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import Conditions, Run, names, sharding
from bagua_jax.experiments._config.mistakes import together
from bagua_jax.experiments._costs import recorded
from bagua_jax.experiments._costs.clock import idle_settings as clock_doubts
from bagua_jax.experiments._costs.counted import Costs
from bagua_jax.experiments._costs.links import in_words
from bagua_jax.experiments._setup import building, catalog, personal, server
from bagua_jax.experiments._setup.data import inputs, lengths
from bagua_jax.experiments._setup.data.feed import Feed, feed
from bagua_jax.experiments._step import (
    background,
    federated,
    float64,
    gradients,
    memory,
    own_models,
)
from bagua_jax.experiments._step.needs import needs_of, require_no_facts
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.step import takes_local_steps
from bagua_jax.experiments._train import batched
from bagua_jax.experiments.config.messages import (
    ConfigError,
)
from bagua_jax.experiments.tasks import Data, Shards, Task, _checks
from bagua_jax.experiments.tasks._owners import owners_of


def try_out(
    runs: Sequence[Run], task: Task, data: Data, say: Callable[[str], None]
) -> list[str]:
    """Check the partition, the task and the clients of runs that share their data.

    Args:
        runs: the runs.
        task: their task.
        data: its data.
        say: prints how the runs treat their clients.

    Returns:
        The names of the task's metrics.

    Raises:
        ConfigError: if the data cannot be split so, an algorithm does not fit
            ``local_epochs``, or the clients' state does not fit into memory.
        RunError: if a function of the task fails.
    """
    own = feed(runs[0], data)
    first = own.indices(0, [0])
    shards = Shards(data.train, first, own.batch_size, lambda epoch: first)
    metrics = tasks.try_out(task, shards, data.test)
    if own.draw is None and not own.is_equal:
        gradients.require_paddable(task)
    with together() as noted:
        with noted:
            if any(run.compute == "bfloat16" for run in runs):
                _checks.require_fit_for_bfloat16(task, data.train)
        with noted:
            skips = all(run.on_nan != "stop" for run in runs)
            _checks.require_masked(task, data, own.batch_size, skips=skips)
        for run in runs:
            with noted:
                _check_method(run, task, own, say)
                own_models.scorer_of(run, task, own, data)
                is_whole = personal.leaves_whole_models(run.algorithm.name)
                if run.personal and not is_whole:
                    say(f"{run.label}: {personal.describe(run, task)}")
    for run in runs:
        if task.weight and takes_local_steps(run):
            say(
                f"{run.label}: the task's weight counts within each worker's batch, "
                "and not in the mean of the models."
            )
    if not own.is_equal or runs[0]._is_by_rounds:
        say(federated.describe(own))
    if owners_of(data) is not None and sharding.read(runs[0].sharding)[0] not in (
        "natural",
        "own",
    ):
        say("The task's own clients are not used; sharding: natural uses them.")
    return metrics


def _check_method(run: Run, task: Task, data: Feed, say: Callable[[str], None]) -> None:
    try:
        federated.check(run, task, data, say)
    except (TypeError, ValueError) as error:
        if fault := building.fault(run, error):
            raise fault from error
        raise
    if names.is_own(run.algorithm.name) and background.applies_to(run):
        require_no_facts(run, task, "background")


def try_out_settings(
    runs: Sequence[Run], say: Callable[[str], None], *, strict: bool = False
) -> None:
    """Call :func:`try_out` once for each precision, and for each setting with clients.

    Raises:
        ConfigError: if no setting is possible, or with ``strict`` if one is not.
            Otherwise an impossible setting fails when its runs begin.
    """
    say, settings = functools.cache(say), {}
    of_each_precision = {run.compute: run for run in reversed(runs)}
    for run in [*reversed(of_each_precision.values()), *filter(_has_clients, runs)]:
        settings.setdefault(batched.kind(run), run)
    refusals = []
    for run in settings.values():
        made = inputs.of(run)
        with float64.if_asked(run):
            if not _has_clients(run) and run.samples != "full":
                # A batch that is too large fails only its own run of a sweep.
                size = min(int(run.batch_size), len(made.data.labels))
                alone = {"workers": 1, "per_node": 1, "placement": "", "accumulate": 1}
                run = dataclasses.replace(run, batch_size=size, sharding="iid", **alone)
            try:
                try_out([run], made.task, made.data, say)
            except ConfigError as error:
                refusals.append(error)
    if refusals and (strict or len(refusals) == len({*map(batched.kind, runs)})):
        with together() as noted:
            for error in refusals:
                noted.add(error)


def without_training(
    runs: Sequence[Run], say: Callable[[str], None], *, is_here: bool = True
) -> None:
    """Do the work of `--check`. A custom task is loaded only to check its clients.

    ``is_here`` is whether the runs will train on this machine's device.
    """
    name, chosen = runs[0].task, [*filter(_has_clients, runs)]
    if names.is_own(name) and not chosen:
        return
    try:
        task = inputs.task_of(runs[0])
    except ConfigError as error:
        if not names.is_own(name):
            raise
        # This may be the login node of a cluster, without the data.
        warning.warn(f"the clients are not checked: {error}")
    else:
        try_out_settings(chosen, say, strict=True)
        if any(server.has_server(x) or names.is_own(x.algorithm.name) for x in runs):
            _list_links(runs, task, say)
        _list_sizes(runs, say, is_here=is_here)


def _list_sizes(
    runs: Sequence[Run], say: Callable[[str], None], *, is_here: bool
) -> None:
    """Say for each setting how large its model is, what it needs, and what it reads."""
    lines: dict[str, dict[str, None]] = {}
    with together() as noted:
        for run in {(run.label, batched.kind(run)): run for run in runs}.values():
            made = inputs.of(run)
            with noted, float64.if_asked(run):
                facts = [f"{inputs.size_of(run):,} parameters"]
                if is_here and memory.applies_to(run):
                    facts.append(memory.prediction(run, made.task, made.data))
                facts.append(_repetitions(run, feed(run, made.data)))
                lines.setdefault("; ".join(facts), {})[run.label] = None
    for facts, labels in lines.items():
        say(f"{', '.join(labels)}: {facts}.")


def _repetitions(run: Run, data: Feed) -> str:
    unit = "samples" if data.tokens is None else "tokens"
    whole = f"its {data.of_clients().sum():,} {unit}"
    passes = data.epochs(run.steps)
    if passes <= 1:
        return f"it reads {100 * passes:.3g} % of {whole}, and repeats none"
    return f"it reads {whole} {passes:,.{2 if passes < 10 else 0}f} times"


def _list_links(runs: Sequence[Run], task: Task, say: Callable[[str], None]) -> None:
    """Say what the uplink and the downlink of each setting are made of."""
    said = set()
    for run in {(run.label, batched.kind(run)): run for run in runs}.values():
        with float64.if_asked(run), warnings.catch_warnings(action="ignore"):
            parts = Costs(RunParts(run, task)).link_parts()  # the run will warn
            records = needs_of(run, task).records
        lines = [
            f"  {link}: {recorded.PART} during the run"
            if f"{link}_bytes" in records
            else f"  {link}: {in_words(parts.get(link))}"
            for link in ("uplink", "downlink")
        ]
        if (run.label, *lines) in said:
            continue
        said.add((run.label, *lines))
        others = [x.algorithm.arguments for x in runs if x.label == run.label]
        varied = [
            f"{name} {value}"
            for name, value in run.algorithm.arguments.items()
            if name not in ("seed", "learning_rate")
            and any(x.get(name) != value for x in others)
        ]
        for line in [", ".join([run.label, *varied, f"per {parts['per']}:"]), *lines]:
            say(line)


def _has_clients(run: Run) -> bool:
    return (
        server.has_server(run)
        or run._resets_optimizer
        or personal.has_own_models(run)
        or sharding.read(run.sharding)[0] not in sharding.EQUAL
    )


def doubts(run: Run, task: Task, data: Feed) -> list[str]:
    """Return a warning for each way in which a run is not what its config suggests."""
    found, count = [], len(jax.tree.leaves(data.train)[0])
    is_full = run.samples == "full"
    if unused := is_full and count - len(np.unique(np.concatenate(data.members))):
        found.append(
            f"batch_size: full leaves out {unused:,} of the {count:,} samples, which "
            f"sharding: {run.sharding} gives to none of the {run.workers:,} workers. "
            "Use a number of workers that divides them, or a split that has every row "
            "of data.train."
        )
    return found + federated.doubts(run) + clock_doubts.of(run, task)


def tell_of_nodes(runs: Sequence[Run]) -> None:
    """Say once for each label that the workers of a node train alone, if they do."""
    told = set()
    for run in runs if processes.is_first() else ():
        if run.per_node == 1 or run.label in told:
            continue
        is_partial = catalog.entry(run.algorithm.name)._declared._averages_a_part
        if is_partial or takes_local_steps(run):
            told.add(run.label)
            # No UserWarning: it is a right use, also where warnings are errors.
            print(f"bagua-jax: warning: {_advice_on_islands(run)}", file=sys.stderr)


def _advice_on_islands(run: Run) -> str:
    size = run.batch_size if run.batch_size == "full" else run.batch_size * run.per_node
    return (
        f"per_node: with {run.label}, the {run.per_node} workers of a node train alone "
        "until an exchange averages them. In local_training and what-if, a node is an "
        "island, which averages its gradients in every step. For that, remove "
        f"per_node, and write workers: {run.peers} and batch_size: {size}."
    )


def warn_of_the_length(config: Conditions, runs: Sequence[Run], task: Task) -> None:
    """Warn if a table will not show the length that its config asks for."""
    unit = "tokens" if config.tokens else "epochs"
    asked = config.tokens or config.epochs
    if config._is_by_rounds or not (asked or config.rounds):
        return
    for run in runs:
        with warnings.catch_warnings(action="ignore"):  # the summary names unknowns
            batches, wholes, rounds = Costs(
                RunParts(building.endless(run), task)
            ).work()
        if asked and batches is not None and wholes is not None:
            passes = wholes * run.steps * run.taking / run.workers
            cost = batches * asked + passes * lengths.of_epoch(run, unit)
            if cost > 1.01 * asked:
                warning.warn(
                    f"{unit}: {run.label} evaluates second gradients, so its "
                    f"{run.steps:,} steps cost {cost:.3g} {unit}, not {asked:g}. For "
                    f"equal cost, run it with --{unit} {asked**2 / cost:.3g}."
                )
        if config.rounds and rounds and rounds * run.steps < 0.9 * config.rounds:
            warning.warn(
                f"rounds: {run.label} exchanges {rounds * run.steps:.3g} times in its "
                f"{run.steps:,} steps, not {config.rounds:,}. Use steps, or state the "
                "length of its round with @algorithm(..., round_steps=...)."
            )
