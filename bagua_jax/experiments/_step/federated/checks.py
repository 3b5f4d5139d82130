"""Refuse what a server and its clients cannot run, before any result."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
from optax.contrib import ScheduleFreeState

from bagua_jax.experiments._config import Conditions, Run, names
from bagua_jax.experiments._setup import building, catalog, personal, server
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._setup.pacing import is_schedule
from bagua_jax.experiments._step import stepping
from bagua_jax.experiments._step.federated import field_flow, lateness, memory
from bagua_jax.experiments._step.federated.roles import Role, Roles, find
from bagua_jax.experiments._step.federated.round import Round
from bagua_jax.experiments._step.needs import needs_of
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._step.sharing import Grid
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import Task

_NOTED_BYTES = 10**8  # a cohort's memory is printed from this size on


def check(run: Run, task: Task, data: Feed, say: Callable[[str], None]) -> None:
    """Check a run without training it; raise ``ConfigError`` with the cure."""
    # A resumed run's schedule also spans its ancestor's steps.
    whole = building.endless(run) if run.resume_from else run
    require_resettable(run, task)
    if not server.has_server(run):
        require_no_server_needed(whole, task)
        return
    roles = field_flow.with_unread(find(RunParts(whole, task)), task)
    source = stepping.Source(run, data, needs=needs_of(run, task))
    needed = memory.cohort_bytes(roles, checked_round(roles, task, source, Grid()))
    if needed >= _NOTED_BYTES:
        say(f"{run.label}: the cohort needs about {needed / 1e9:,.1f} GB on a device.")


def checked_round(
    roles: Roles, task: Task, source: stepping.Source, grid: Grid
) -> Round | None:
    """Check a run with a server; return its round, if it has ``local_epochs``."""
    run = source.run
    functions = None
    if unfit := grid.once("optimizer", lambda: _unfit_optimizer(run, task)):
        raise ConfigError(unfit)
    if run._is_by_rounds:
        functions = grid.once("round", lambda: Round(roles, task))
    is_weighted = source.needs.reads & {"weight", "size"}
    is_alone = source.needs.is_silent and personal.leaves_whole_models(
        run.algorithm.name
    )
    is_adapted = functions and functions.is_adapted
    if run._is_by_size and not (is_weighted or is_adapted or is_alone):
        raise ConfigError(
            f"weighting: the config weights clients by size, and {run.algorithm.name} "
            "never reads client.weight. Write weighting: equal, or average with "
            "client.mean; see docs/federated_reference.md."
        )
    if source.has_whole and not source.feed.is_equal and task.init_state:
        raise ConfigError(
            f"algorithms.{run.label}: full_gradient_fn of unequal clients is computed "
            "sample by sample, which a model state such as BatchNorm's rules out. Use "
            "a model without one, or a sharding into equal parts."
        )
    of_clients = {leaf.path for leaf in roles.leaves if leaf.role is Role.CLIENT}
    for leaf in roles.leaves:
        if leaf.mean_of and leaf.mean_of not in of_clients:
            raise ConfigError(
                f"algorithms.{run.label}: Sampling(means=...) averages {leaf.mean_of}, "
                "which is not a client's own. Mark it with worker_local in init."
            )
    if run._has_late_clients:
        grid.once("lateness", lambda: lateness.check(roles, task, source))
    memory.require_room(run, roles, functions)
    return functions


def require_resettable(run: Run, task: Task) -> None:
    """Refuse an optimizer that cannot start anew after ``local_steps``."""
    if run._resets_in_steps and (unfit := _unfit_optimizer(run, task)):
        raise ConfigError(f"{unfit} Or write client_optimizer: keep.")


def require_no_server_needed(run: Run, task: Task) -> None:
    """Refuse an algorithm that leaves a field of ``Sampling.means`` to a server."""
    name = run.algorithm.name
    sampling = catalog.entry(name).sampling
    if not (sampling and sampling.means and names.is_own(name)):  # ours compute theirs
        return
    try:
        roles = find(RunParts(run, task))
        flow = field_flow.follow(roles, task)
    except ConfigError:  # about sampling, or about a round of one step
        return
    for leaf in roles.leaves:
        if leaf.mean_of and leaf.like.size and leaf.path not in flow.averaged:
            raise ConfigError(
                f"participation: {name} leaves the mean {leaf.path} to a server, and "
                "this config has none. Write participation: 1.0."
            )


def doubts(run: Run) -> list[str]:
    """Return a warning if a run computes steps that its server never receives."""
    if run._is_by_rounds or not server.has_server(run):
        return []
    period = building.period(run)
    if not (rest := run.steps % period):
        return []
    return [
        f"steps: {run.label} ends inside a round of {period:,} steps. The server's "
        f"model is evaluated, so the last {rest:,} only cost time. Add "
        f"{period - rest:,} to steps, or give the length as rounds."
    ]


def require_same_rounds(ancestor: Run, run: Run, folder: Path) -> None:
    """Refuse a ``resume_from`` whose clients could not continue their rounds."""

    def is_tied(run: Run) -> bool:
        """Return whether a client's steps, weight or model depend on its samples."""
        return run._is_by_rounds or run._is_by_size or personal.has_own_models(run)

    def settings(run: Run) -> dict[str, object]:
        return {
            "workers": run.workers,
            "participation": run.participation,
            "local_epochs": run.local_epochs,
            "local_steps": building.period(run),
            **_treatment(run),
            "personal": run.personal,
            "sharding": is_tied(run) and run.sharding,
        }

    if ancestor.algorithm._wait:
        raise ConfigError(
            f"resume_from: {folder} has ended with jobs in flight, which only its own "
            "clock can continue. To take the parameters, use --start-from."
        )
    has_own_models = personal.has_own_models(ancestor)
    has_clients = ancestor._needs_server or run._needs_server or has_own_models
    compared = settings if has_clients else _treatment
    here = compared(run)
    for name, there in compared(ancestor).items():
        if there != here[name]:
            cure = " To take only the parameters, use --start-from."
            raise ConfigError(
                f"resume_from: clients continue their rounds, so {name} must be "
                f"{there} as in {folder}; got {here[name]}."
                + cure
                * (not has_own_models)
            )


def _treatment(run: Conditions) -> dict[str, str]:
    return {
        "weighting": "size" if run._is_by_size else "equal",
        "client_optimizer": "reset" if run._resets_optimizer else "keep",
    }


def describe(data: Feed) -> str:
    """Say how a run treats clients of different sizes."""

    def span(numbers: np.ndarray) -> str:
        return " to ".join(f"{x:,}" for x in sorted({numbers.min(), numbers.max()}))

    run = data.run
    text = f"{run.workers:,} clients with {span(data.sizes)} samples"
    if run._is_by_rounds:
        settings = ", ".join(f"{name}: {x}" for name, x in _treatment(run).items())
        steps = span(data.local_steps(slice(None)))
        if run.workers == 1:
            return f"A worker alone takes {steps} steps in a round."
        return f"{text} take {steps} steps in a round ({settings})."
    if run._is_by_size:
        return f"{text}: each cycles through its own, and is weighted by its size."
    return (
        f"{text}: each cycles through its own, and all have equal weight. So the "
        "run minimizes the mean of the clients' losses, not that of all samples."
    )


def _unfit_optimizer(run: Run, task: Task) -> str:
    """Say why an optimizer is not defined on a server's clients, if so."""
    entry = catalog.entry(run.algorithm.name)
    if entry.is_optimizer or not entry.own_params:
        return ""
    optimizer = catalog.optimizer(building.endless(run), task.stacks())
    state = jax.eval_shape(
        lambda key: optimizer.init(task.init(key)), jax.random.key(0)
    )

    def has(test: Callable[[Any], bool]) -> bool:
        return any(map(test, jax.tree.leaves(state, is_leaf=test)))

    where = f"optimizer: {run.optimizer.name}"
    if has(lambda x: isinstance(x, ScheduleFreeState)):
        return (
            f"{where} keeps a second model on each client, which the server neither "
            "averages nor tests. Use sgd or adam."
        )
    rate = building.evaluate(run)[0].optimizer.learning_rate
    lags = run.is_sampled or run._is_by_rounds or run._resets_optimizer
    if lags and isinstance(rate, str | dict) and not has(is_schedule):
        return (
            f"{where} has no separate counter for its schedule, which would follow a "
            "client's own steps. Use a constant rate, or sgd or adam."
        )
    return ""
