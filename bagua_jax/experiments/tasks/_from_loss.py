"""A problem of ``theory.from_loss`` as a task, with the batches that theory assumes."""

import dataclasses
import sys
from typing import TYPE_CHECKING, Any, TypeGuard

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal import precision
from bagua_jax._internal.warning import warn
from bagua_jax.experiments.tasks._owners import _Owned
from bagua_jax.experiments.tasks.base import Task

if TYPE_CHECKING:
    from bagua_jax.theory._losses.problem import LossProblem


class ProblemData(_Owned):
    """Rows that their workers draw with replacement.

    Attributes:
        fields: the problem's :func:`fields_of`.
    """

    fields: dict[str, Any]

    def _replace(self, **changes: Any) -> Any:  # pyright: ignore
        data = ProblemData(**self._asdict() | changes)
        vars(data).update(vars(self))
        return data


def is_problem(thing: object) -> "TypeGuard[LossProblem]":
    """Return whether ``from_loss`` made this; other tasks need not import theory."""
    module = sys.modules.get("bagua_jax.theory._losses.problem")
    return module is not None and isinstance(thing, module.LossProblem)


def fields_of(problem: "LossProblem") -> dict[str, Any]:
    """Return the fields of a config that a problem states."""
    batch_size = problem._batch_size or "full"
    return {"workers": problem.n, "sharding": "natural", "batch_size": batch_size}


def task_of(problem: "LossProblem") -> Task:
    """Return the task. Its metrics are of the workers' mean loss on all rows."""
    train = [a.reshape(-1, *a.shape[2:]) for a in problem._columns]
    owners = np.repeat(np.arange(problem.n), problem._samples)

    def init(key):
        return jax.tree.map(lambda x: jnp.asarray(x, float), problem.params)

    def loss(params, batch):
        x = _vector(params)
        fixed = jax.lax.stop_gradient(x)
        value, gradient = problem._loss_on(len(batch[0])).value_and_grad(fixed, batch)
        return value + jnp.sum(gradient * (x - fixed))  # its derivative is the gradient

    def data(seed, workers):
        test: dict[str, Any] = {"rows": problem._columns}
        try:
            test["optimum"] = problem._minimum
        except ValueError as error:
            warn(_without_optimum(problem, error))
        found = ProblemData(train, owners, test)
        found.owners = owners
        found.fields = fields_of(problem)
        return found

    title = f"a loss of {problem.d:,} parameters on {len(owners):,} rows"
    return Task(title, init, loss, data, _Evaluation(problem, parts=(init, loss, data)))


def problem_of(task: Task) -> "LossProblem | None":
    """Undo :func:`task_of`; ``None`` for another task, or one with a replaced part."""
    evaluate = task.evaluate
    if isinstance(evaluate, _Evaluation):
        if task == Task(task.title, *evaluate.parts, evaluate):
            return evaluate.problem
    return None


def _without_optimum(problem: "LossProblem", reason: ValueError) -> str:
    if problem._infimum is None:
        return f"task: the runs record no distance and no gap, because {reason}."
    return (
        f"task: default tables show the loss and no gap, because {reason}. The gap to "
        "the least loss is recorded, for compare(metric='gap'); the distance is not."
    )


@dataclasses.dataclass(frozen=True)
class _Evaluation:
    """The ``evaluate`` of a problem; see :func:`as_digested` for ``is_complete``."""

    problem: "LossProblem"
    is_complete: bool = True
    parts: tuple[Any, Any, Any] = dataclasses.field(compare=False, kw_only=True)

    def __call__(self, params: Any, test: dict[str, Any]) -> dict[str, jax.Array]:
        of_workers = jax.vmap(self.problem._full.value_and_grad, (None, 0))
        x = _vector(params)
        losses, gradients = of_workers(x, test["rows"])
        metrics = {}
        if "optimum" in test:
            optimum = test["optimum"].astype(x.dtype)
            least, _ = of_workers(optimum, test["rows"])
            metrics["gap"] = jnp.mean(losses - least)
            metrics["distance_to_optimum"] = jnp.linalg.norm(x - optimum)
        metrics["loss"] = losses.mean()
        if not self.is_complete:
            return metrics
        if "gap" not in metrics and self.problem._infimum is not None:
            metrics["gap"] = metrics["loss"] - self.problem._infimum
        return metrics | {"gradient_norm_sq": jnp.sum(gradients.mean(0) ** 2)}


def as_digested(task: Task) -> Task:
    """Leave out the metrics of a problem that the digests of stored runs lack.

    They follow from the loss and the data, so they could show no further change.
    """
    if not isinstance(task.evaluate, _Evaluation):
        return task
    return task._replace(evaluate=dataclasses.replace(task.evaluate, is_complete=False))


def as_evaluated(task: Task) -> Task:
    """Make all tasks of one problem equal, so that their evaluation compiles once.

    Its loss is frozen, whereas another task's ``evaluate`` may read edited globals.
    """
    if not isinstance(task.evaluate, _Evaluation):
        return task
    return task._replace(init=None, loss=None, data=None)  # pyright: ignore


def _vector(params: Any) -> jax.Array:
    leaves = jax.tree.leaves(precision.wide_floats(params))
    return jnp.concatenate([jnp.ravel(x) for x in leaves])
