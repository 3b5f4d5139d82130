"""The train state, and the step of one worker."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import optax

from bagua_jax import (
    skip_not_finite,
    value_and_grad,
    worker_local,
)
from bagua_jax._internal import replication
from bagua_jax._internal.extra_args import extra_args
from bagua_jax._internal.local_steps import Briefing, ClientFacts, true_model
from bagua_jax._internal.workarounds import differences, fusion
from bagua_jax.compressors import numerics
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import building, catalog
from bagua_jax.experiments._step import float64, gradients, reports
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.primitives import AxisName
from bagua_jax.training.guards import SkipNotFiniteState


class TrainState(NamedTuple):
    """Everything that the next step needs, apart from the data."""

    params: optax.Params  # has a worker axis if each worker has its own model
    opt_state: optax.OptState  # worker-local leaves have a worker axis


class StatefulTrainState(NamedTuple):
    """A :class:`TrainState` of a task with a random key or a model state."""

    params: optax.Params
    opt_state: optax.OptState
    task: gradients.TaskState  # its model state has a worker axis
    at_exchange: Any = None  # the model state of an outer model; see `outer_model`


def model_state(state: Any) -> Any:
    """Return the workers' model states, such as batch statistics; or ``None``."""
    return state.task.model if isinstance(state, StatefulTrainState) else None


class Inputs(NamedTuple):
    """A batch, for an algorithm that needs more.

    Attributes:
        batch: leaves [batch size, ...].
        whole: all samples of the worker; ``None`` if the batch stands for them.
        facts: for ``client``; ``None`` if the algorithm reads none.
    """

    batch: Any
    whole: Any = None
    facts: ClientFacts | None = None


class Turn(NamedTuple):
    """The input of a step of a server's cohort.

    Attributes:
        batch: a batch or :class:`Inputs`, with leaves [m, ...].
        who: [m] int32, the cohort.
        is_last: [] bool, whether the step ends its round.
    """

    batch: Any
    who: Any
    is_last: Any


def functions(
    parts: RunParts, axis_name: AxisName, *, exchanges: bool = True
) -> tuple[Callable[..., Any], Callable[..., tuple[Any, jax.Array]]]:
    """Make the functions that initialize a worker and take one step.

    Args:
        parts: of the run.
        axis_name: axis of the workers.
        exchanges: if false, a weight-side algorithm is left out.

    Returns:
        ``params -> state`` and ``(state, batch) -> state, report``, per-worker
        functions for ``Workers.specs`` and ``Workers.spmd``. Leaves of the batch are
        [batch size, ...]. The report is a vector of :mod:`.reports`: the loss of the
        worker's batch, whether it is finite, the skipped steps in a row, and what the
        algorithm records.

    Raises:
        ConfigError: if ``on_nan`` is "drop".
    """
    run = parts.run
    task = parts.task
    if run.on_nan == "drop":
        raise ConfigError(
            "on_nan: drop works only with `bagua-jax async --exchange pairs` or "
            "`islands`; here every step needs all workers. Use stop or skip."
        )
    if exchanges:
        tx = parts.transform(axis_name)
    else:
        tx = parts.chain.around(optax.identity())
    skips = run.on_nan == "skip"
    if skips:
        tx = skip_not_finite(tx, axis_name)  # train() counts skipped steps
    stacked = catalog.entry(run.algorithm.name).own_params
    # Comparing the weights of the workers' batches costs a message in every step.
    weighed = None if task.weight and takes_local_steps(run) else axis_name
    # With local_epochs, the step that exchanges is compiled apart from the others.
    exchanges_in_loop = exchanges and takes_local_steps(run) and not run._is_by_rounds
    update = _update_in_place if exchanges_in_loop else _update

    def init(params):
        params = float64.cast(run, params)
        if stacked:
            params = worker_local(params, axis_name)
        own = gradients.initial_state(task, run.seed)
        if own is None:
            return TrainState(params, tx.init(params))
        own = own._replace(model=worker_local(float64.cast(run, own.model), axis_name))
        return StatefulTrainState(params, tx.init(params), own)

    def step(state, batch):
        differentiate = functools.partial(value_and_grad, axis_name=axis_name)
        compute, compute_whole = (
            gradients.stateful_gradient(run, task, differentiate, weighed, parts=count)
            for count in (run.accumulate, 1)
        )
        batch, whole, facts = batch if isinstance(batch, Inputs) else Inputs(batch)
        whole = batch if whole is None else whole
        before = state.task if gradients.is_stateful(task) else None
        worker = None if before is None else replication.axis_index(axis_name)
        model = functools.partial(true_model, facts=facts)
        loss, grads, after = compute(model(state.params), batch, before, worker)
        is_finite, in_a_row = jnp.ones([], bool), jnp.zeros([], jnp.int32)
        if skips:
            # A NaN or infinite loss can have a finite gradient. Set the gradient to
            # NaN in that case, so that the step is skipped.
            grads = jax.tree.map(
                lambda g: jnp.where(numerics.is_finite(loss), g, jnp.nan), grads
            )
            finite = [numerics.all_finite(g) for g in jax.tree.leaves(grads)]
            is_finite = jnp.stack(finite).all()
        extra = extra_args(
            lambda params: compute(model(params), batch, before, worker)[1],
            lambda params: compute_whole(model(params), whole, before, worker)[1],
        )
        briefing = Briefing(facts=facts, population=run.workers, seed=run.seed)
        if facts:
            extra["briefing"] = briefing
        params, opt_state = update(tx, grads, state.opt_state, state.params, extra)
        if skips:
            in_a_row = cast(SkipNotFiniteState, opt_state).consecutive
        dtype = jnp.float64 if run.compute == "float64" else jnp.float32
        numbers = {
            reports.LOSS: loss,
            reports.IS_FINITE: is_finite,
            reports.SKIPS: in_a_row,
        }
        report = reports.pack(numbers, briefing.numbers, dtype)
        if before is None:
            return TrainState(params, opt_state), report
        if skips:  # the statistics of a skipped batch may not be finite
            keep = functools.partial(jnp.where, in_a_row > 0)
            after = after._replace(model=jax.tree.map(keep, before.model, after.model))
        if facts and facts.tick:  # in other ticks the worker takes no batch
            model_now = optax.tree.where(facts.tick.begins, after.model, before.model)
            after = after._replace(model=model_now)
        return StatefulTrainState(params, opt_state, after), report

    return init, step


def _update(
    tx: Any, grads: Any, state: Any, params: Any, extra: Any
) -> tuple[Any, Any]:
    """Return the new parameters and the new state of the transform."""
    updates, state = tx.update(grads, state, params, **extra)
    return optax.apply_updates(params, updates), state


def _update_in_place(
    tx: Any, grads: Any, state: Any, params: Any, extra: Any
) -> tuple[Any, Any]:
    """Compute :func:`_update` without a second copy of the parameters.

    A rare exchange is a loop in the program. The old parameters would have to outlive
    it, only to be subtracted and added again. And on a GPU, XLA would fuse their update
    with the backward pass's transposes, which cannot run in place.
    """
    params = fusion.stored(params, on="gpu")
    with differences.simplified():
        updates, state = tx.update(grads, state, params, **extra)
        return optax.tree.cast_like(differences.add(params, updates), params), state


def takes_local_steps(run: Run) -> bool:
    """Return whether a run's workers take steps in which they exchange no models."""
    entry = catalog.entry(run.algorithm.name)
    steps = building.round_steps(run)
    if steps is None:
        steps = 2 if entry.family == "local steps" else 1
    is_rare = isinstance(steps, jax.Array) or steps > 1  # a sweep may trace them
    return entry.own_params and bool(is_rare or run._is_by_rounds)
