"""L, mu and L_max of a run's problem, for the formulas of a config."""

from typing import TYPE_CHECKING, Any

import jax

from bagua_jax._internal.patches.numpy_constants import enable_x64
from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import Conditions, ConfigError, quote
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup.data import inputs, partitions, split_seed
from bagua_jax.experiments.tasks import _curvature, _from_loss

if TYPE_CHECKING:
    from bagua_jax.theory._losses.problem import LossProblem


def of(config: Conditions, name: str, where: str) -> float:
    """Return a constant, computed in float64 whatever the run computes in.

    Args:
        config: names the task and its partition.
        name: ``L`` or ``mu``, the smoothness or the strong convexity of the loss on all
            samples; or ``L_max``, the largest smoothness of a worker's loss.
        where: the formula and its field, for the message.

    Raises:
        ConfigError: if the task does not have it.
    """
    seed = split_seed.of_partition(config)
    key = inputs.source_of(config), name, seed, config.workers, config.sharding
    known: dict[Any, float] = caches.command().problem_constants
    if key not in known:
        with enable_x64(True):
            known[key] = _compute(inputs.task_of(config), config, name, where)
    return known[key]


def _compute(task: tasks.Task, config: Conditions, name: str, where: str) -> float:
    if problem := _from_loss.problem_of(task):
        if name == "L_max" and config.workers == 1:
            problem = problem._pooled()
        return _of_problem(problem, name, where)
    curvature = _curvature.of(task)
    if curvature is None:
        raise ConfigError(
            f"{where} needs {name}, and the task {quote(config.task)} has no such "
            "constant. Write a number, or use libsvm, logistic, quadratic, "
            "breast_cancer or adult."
        )
    data = inputs.data_of(config)
    if name == "L":
        return curvature.largest(data.train)
    if name == "L_max":
        return max(
            curvature.largest(jax.tree.map(lambda x, own=own: x[own], data.train))
            for own in partitions.split(config, data)
        )
    if curvature.smallest is None:
        raise ConfigError(
            f"{where} needs mu, and the task {quote(config.task)} is not convex. Use L "
            "or L_max."
        )
    return curvature.smallest(data.train)


def _of_problem(problem: "LossProblem", name: str, where: str) -> float:
    if isinstance(reason := problem._hessians, str):
        raise ConfigError(
            f"{where} needs {name}, and the task has no such constant, as {reason}. "
            "Write a number."
        )
    if (value := problem._constant(name)) < 0:
        raise ConfigError(
            f"{where} needs mu, and the task is not convex. Use L or L_max."
        )
    return value
