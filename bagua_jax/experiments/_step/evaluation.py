"""Evaluate the model of a run, or the models of its workers."""

import functools
import math
import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from optax import MaskedNode
from optax.contrib import ScheduleFreeState, schedule_free_eval_params

from bagua_jax import processes
from bagua_jax._internal.jaxprs import sizes
from bagua_jax._internal.patches.numpy_constants import enable_x64
from bagua_jax._internal.system import target
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._step import statistics
from bagua_jax.experiments._step.devices import to_host
from bagua_jax.experiments._step.program import Program, TrainState
from bagua_jax.experiments.config.messages import Diverged, RunError
from bagua_jax.experiments.tasks import Data, Task, _from_loss, _scores
from bagua_jax.experiments.tasks._chunks import limited
from bagua_jax.experiments.tasks._owners import clients_of
from bagua_jax.experiments.tasks._supervised import Evaluation

_SMALL_LOSS = 2  # a smaller training loss can double by the noise of its batch
_QUEUED_BYTES = 2**20  # smaller evaluations start together; waiting would dominate
_ROUNDING = 1e-7  # relative to the largest weight of an array
_LONG_ON_CPUS = 2**28  # bytes of the results of all products
_LONG_ON_ACCELERATORS = 2**36
_SCORES = object()  # a judge returns them next to the metrics


class Judge:
    """A task's ``evaluate``, compiled. It keeps the order of the metrics."""

    def __init__(self, task: Task):
        self._names: list[object] = []

        def metric_values(params, test, state):
            found = _metrics_and_scores(task, params, test, state)
            self._names[:] = found  # jit would sort the keys of a returned dict
            return list(found.values())

        self._values = jax.jit(metric_values)

    def __call__(self, params: Any, test: Any, state: Any = None) -> dict:
        """Return the metrics of a model."""
        values = self._values(params, test, state)
        return dict(zip(self._names, values, strict=True))

    def takes_long(self, params: Any, test: Any, state: Any) -> bool:
        """Return whether a call takes about half a second or more, by its products."""
        traced = self._values.trace(params, test, state)
        long = _LONG_ON_CPUS if target.current().is_cpu else _LONG_ON_ACCELERATORS
        return sizes.of_products(traced.jaxpr.jaxpr.eqns) >= long


compile_judge = functools.lru_cache(maxsize=4)(Judge)


def _metrics_and_scores(task: Task, params: Any, test: Any, state: Any) -> dict:
    if not isinstance(task.evaluate, Evaluation):
        return task.metrics(params, test, state)
    scored = task._replace(evaluate=task.evaluate.with_scores)  # pyright: ignore
    metrics, scores = scored.metrics(params, test, state)
    return {**metrics, _SCORES: scores}  # pyright: ignore


def further_metrics(task: Task, data: Data) -> list[str]:
    """Name the metrics that a run records besides those of the task's ``evaluate``."""

    def scores(test):
        params, state = task.params_and_state(jax.random.key(0))
        found = _metrics_and_scores(task, params, test, state)
        return found.get(_SCORES, _scores.Scores())

    return _scores.names(jax.eval_shape(scores, data.test), clients_of(data))


def judge_of(run: Run, task: Task, batch_size: int) -> Judge:
    """Return the task's ``evaluate``, for at most as many samples at once as a step."""
    at_once = run.taking if run.where == "simulate" and not run._is_by_rounds else 1
    task = _from_loss.as_evaluated(task)
    return compile_judge(limited(task, at_once * batch_size // run.accumulate))


def judged_params(state: TrainState) -> Any:
    """Return the parameters to evaluate.

    With a schedule-free optimizer, ``state.params`` is the point at which gradients are
    computed, and differs from the model to evaluate.
    """
    is_free = lambda x: isinstance(x, ScheduleFreeState)  # noqa: E731
    params = state.params
    for own in filter(is_free, jax.tree.leaves(state.opt_state, is_leaf=is_free)):
        params = jax.tree.map(functools.partial(_averaged, own), params, own.z)
    return params


def _averaged(state: ScheduleFreeState, y: jax.Array, z: Any) -> Any:
    if isinstance(z, MaskedNode):  # another optimizer of a partition has this leaf
        return y
    return schedule_free_eval_params(state._replace(z=z), y)


def evaluate(
    program: Program,
    judge: Callable[..., dict],
    params: Any,
    test: Any,
    state: Any = None,
) -> dict[str, float]:
    """Call :func:`measure` for a program's workers, and :func:`require_finite`."""
    return require_finite(measure(judge, params, test, state, stacked=program.stacked))


def measure(
    judge: Callable[..., dict],
    params: Any,
    test: Any,
    state: Any,
    *,
    stacked: bool,
    outer: tuple[Any, Any] | None = None,
    each_worker: bool = True,
    is_rising: bool = False,
    loss: float = math.inf,
    by_client: _scores.ByClient | None = None,
    is_robust: bool = False,
) -> dict[str, Any]:
    """Evaluate a model on the test data.

    Args:
        judge: the task's ``evaluate``, compiled.
        params: parameters, with a leading worker axis if each worker has its own model.
        test: test data of the task.
        state: the model states, with a leading worker axis, if the task has one. The
            average model is evaluated with their mean.
        stacked: whether each worker has its own parameters.
        outer: the parameters and the model states of an outer model, both with a
            leading axis. Their mean takes the place of the average model.
        each_worker: whether to evaluate the workers' own models, too.
        is_rising: whether the training loss is far above its first. An infinite
            metric then is an overflow, and otherwise undefined.
        loss: the training loss. If it is rising and not small, a NaN is an overflow
            too, unless the task has a metric ``loss`` that would show one.
        by_client: groups the average model's results by the test samples' clients.
        is_robust: whether the median of the model states takes the place of their mean.

    Returns:
        ``eval/<name>`` for each metric of the task. If workers have their own
        parameters or model states, these are metrics of the average model, and
        ``eval/<name>_worker_min``, ``_max`` and ``_mean`` are those of the workers' own
        models, where they are finite. ``consensus/distance_sq`` is the mean squared
        distance of their own parameters from the average. A metric of a finite model
        that is undefined, such as a precision of 0/0, is ``None``.

    Raises:
        RunError: if the task returns no metric.
    """
    if not _stays_on_devices():
        params, state, outer = jax.tree.map(to_host, (params, state, outer))

    def begin(params, state):
        if _stays_on_devices():  # for small models this takes longer than `judge`
            params, state = jax.device_put((params, state), jax.local_devices()[0])
        found = judge(params, test) if state is None else judge(params, test, state)
        return split(found)

    def of_states(states):
        mean, _, are_equal = _reduced(states)
        if is_robust and not are_equal:
            mean, _, _ = _reduced(statistics.middle(states))
        return mean, are_equal

    state_mean, are_equal = of_states(state)
    mean, distance, are_params_equal = (
        _reduced(params) if stacked else (params, 0, True)
    )
    are_all_scored = are_equal and are_params_equal
    if outer is not None:
        scored = _reduced(outer[0])[0], of_states(outer[1])[0]
        are_all_scored = are_all_scored and _are_close(scored, (mean, state_mean))
        mean, state_mean = scored
    means, scores = begin(mean, state_mean)
    each = [numbers(means, scores)]
    metrics = each[0] | (of_clients(by_client, scores) if by_client else {})
    metrics = without_undefined(
        metrics, (mean, state_mean), is_rising=is_rising, loss=loss
    )
    own = params if stacked else None, state
    rows = max(map(len, jax.tree.leaves(own)), default=1)
    if each_worker and (stacked or rows > 1):
        if not are_all_scored:
            models = (jax.tree.map(operator.itemgetter(i), own) for i in range(rows))
            begun = (begin(p if stacked else params, s) for p, s in models)
            arrays = jax.tree.leaves((params, state, test))
            if sum(getattr(x, "nbytes", math.inf) for x in arrays) <= _QUEUED_BYTES:
                begun = [*begun]
            each = [numbers(*result) for result in begun]
        metrics |= of_workers(each)
    return metrics | {"consensus/distance_sq": distance} if stacked else metrics


def split(judged: dict) -> tuple[dict[str, Any], _scores.Scores]:
    """Separate a judge's metrics from its scores; raise ``RunError`` without any."""
    if not judged:
        raise RunError("the task's evaluate must return at least one number; got none.")
    means = {name: x for name, x in judged.items() if name != _SCORES}
    return means, judged.get(_SCORES, _scores.Scores())


def numbers(means: Mapping[str, Any], scores: _scores.Scores) -> dict[str, float]:
    """Wait for the metrics of an evaluation, and add those of its classes."""
    values = {name: float(np.asarray(x)) for name, x in means.items()}
    values |= _scores.of_classes(scores)
    return {f"eval/{name}": value for name, value in values.items()}


def of_clients(by_client: _scores.ByClient, scores: _scores.Scores) -> dict[str, float]:
    """Return the metrics of the worst clients."""
    return {f"eval/{name}": x for name, x in by_client.extremes(scores).items()}


def of_workers(each: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the least, the largest and the mean value of the workers' metrics."""
    metrics = {}
    for name in each[0]:
        # A worker's precision is 0/0 if its model predicts no positives.
        if values := [x[name] for x in each if math.isfinite(x[name])]:
            metrics[f"{name}_worker_min"] = min(values)
            metrics[f"{name}_worker_max"] = max(values)
            metrics[f"{name}_worker_mean"] = sum(values) / len(values)
    return metrics


def without_undefined(
    metrics: dict[str, float], model: Any, *, is_rising: bool, loss: float
) -> dict[str, Any]:
    """Put ``None`` for the metrics of a finite model that are undefined, as 0/0 is.

    ``is_rising`` and ``loss`` are as in :func:`measure`.
    """
    has_blown_up = is_rising and loss > _SMALL_LOSS and "eval/loss" not in metrics
    undefined = [
        name
        for name, value in metrics.items()
        if name != "eval/loss"
        and not has_blown_up
        and (math.isnan(value) or (math.isinf(value) and not is_rising))
    ]
    if undefined and all(np.isfinite(x).all() for x in jax.tree.leaves(model)):
        return metrics | dict.fromkeys(undefined)
    return metrics


def require_finite(metrics: dict[str, Any]) -> dict[str, Any]:
    """Return the metrics; raise ``Diverged`` if one is not finite."""
    if not all(x is None or math.isfinite(x) for x in metrics.values()):
        raise Diverged(
            f"the evaluation gives {metrics}, but all values must be finite."
        )
    return metrics


def _stays_on_devices() -> bool:
    """On a CPU NumPy reads the same memory, and compiles nothing."""
    return processes.count() == 1 and jax.default_backend() != "cpu"


def _reduced(tree: Any) -> tuple[Any, float, bool]:
    """Return the workers' mean, their mean squared distance, and if they are equal."""
    leaves, structure = jax.tree.flatten(tree)
    with enable_x64(True), np.errstate(invalid="ignore", over="ignore"):
        found = [
            (jax.jit(_of_leaf) if isinstance(x, jax.Array) else _of_leaf)(x)
            for x in leaves
        ]
        distance = float(sum(np.float64(own[1]) for own in found))
    return (
        structure.unflatten(own[0] for own in found),
        distance,
        all(own[2] for own in found),
    )


def _are_close(first: Any, second: Any) -> bool:
    """Return whether two models are equal up to the rounding of an update."""
    return all(
        bool(abs(x - y).max(initial=0) <= _ROUNDING * abs(x).max(initial=0))
        for x, y in zip(*map(jax.tree.leaves, (first, second)), strict=True)
        if jnp.issubdtype(x.dtype, jnp.inexact)
    )


def _of_leaf(x: Any) -> tuple[Any, Any, Any]:
    mean = x.mean(0, dtype=np.float64)
    return (
        mean.astype(x.dtype),
        ((x - mean[None]) ** 2).sum() / len(x),
        (x == x[:1]).all(),
    )
