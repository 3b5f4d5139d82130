"""A problem of ``theory.quadratic`` as a task, with the noise that theory assumes.

Each worker has two rows, which differ only in the sign of their noise. So one row gives
a gradient with the noise N(0, sigma^2), B rows have 1/B of its variance, and the full
gradient has none.
"""

import sys
from typing import TYPE_CHECKING, Any, TypeGuard

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal import precision
from bagua_jax.experiments.tasks import _curvature
from bagua_jax.experiments.tasks._from_loss import ProblemData
from bagua_jax.experiments.tasks.base import Task

if TYPE_CHECKING:
    from bagua_jax.theory.problems import Quadratic

_SIGNS = 1.0, -1.0


def is_problem(thing: object) -> "TypeGuard[Quadratic]":
    """Return whether ``quadratic`` made this; other tasks need not import theory."""
    module = sys.modules.get("bagua_jax.theory.problems")
    return module is not None and isinstance(thing, module.Quadratic)


def fields_of(problem: "Quadratic") -> dict[str, Any]:
    """Return the fields of a config that a problem states."""
    batch_size = 1 if np.any(problem.sigma) else "full"
    return {"workers": problem.n, "sharding": "natural", "batch_size": batch_size}


def task_of(problem: "Quadratic") -> Task:
    """Return the task. It starts at 0, as predictions do by default."""
    has_noise = bool(np.any(problem.sigma))

    def init(key):
        return jnp.zeros(problem.d)

    def loss(x, batch, key=None):
        x, batch = precision.wide_floats((x, batch))
        squares = batch["curvature"] * (x[None] - batch["target"]) ** 2
        value = squares.sum(-1).mean() / 2
        if key is None:
            return value
        noise = batch["sigma"].mean(0) * jax.random.normal(key, x.shape, x.dtype)
        return value + jnp.sum(noise * (x - jax.lax.stop_gradient(x)))

    def data(seed, workers):
        owners = np.repeat(np.arange(problem.n), len(_SIGNS))
        signs = np.tile(_SIGNS, problem.n)[:, None]
        sigma = np.broadcast_to(problem.sigma, problem.target.shape)
        train = {
            "curvature": problem.curvature[owners],
            "target": problem.target[owners],
            "sigma": signs * sigma[owners],
        }
        test = {
            "curvature": problem.curvature.mean(0),
            "optimum": problem.optimum,
            "least_loss": np.array(problem.least_loss),
        }
        found = ProblemData(train, owners, test)
        found.owners = owners
        found.fields = fields_of(problem)
        return found

    def evaluate(x, test):
        away = precision.wide_floats(x) - test["optimum"]
        gap = jnp.sum(test["curvature"] * away**2) / 2
        return {
            "gap": gap,
            "distance_to_optimum": jnp.linalg.norm(away),
            "loss": gap + test["least_loss"],
            "gradient_norm_sq": jnp.sum((test["curvature"] * away) ** 2),
        }

    _curvature.declare(loss, _curvature.of_diagonals(evaluate))
    title = f"a quadratic of {problem.d:,} parameters"
    task = Task(title, init, loss, data, evaluate, takes_key=has_noise)
    vars(loss)["_made_of"] = problem, task
    return task


def problem_of(task: Task) -> "Quadratic | None":
    """Undo :func:`task_of`; ``None`` for another task, or one with a replaced part."""
    problem, made = getattr(task.loss, "_made_of", (None, None))
    return problem if made == task else None
