"""The objects of one run, which its step, its costs and its digest share."""

import copy
import functools
from collections.abc import Mapping
from typing import Any

import optax

from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import building, catalog, server
from bagua_jax.experiments._setup.chain import Chain
from bagua_jax.experiments._step import scalars
from bagua_jax.experiments._step.needs import model_shapes
from bagua_jax.experiments.tasks import Task
from bagua_jax.primitives import AxisName


class RunParts:
    """A run and its task, with the objects that follow from them.

    Each object is built on first use, and only once. A factory may compute with JAX's
    arrays, so do not ask for one inside a trace that these parts outlive.

    Args:
        run: the run, with the steps of its ancestors.
        task: its task.
        shapes: parameters of one worker, or their shapes; by default the task's.
    """

    def __init__(self, run: Run, task: Task, shapes: optax.Params | None = None):
        self.run = run
        self.task = task
        self._shapes = shapes
        self._algorithms: dict[AxisName, Any] = {}

    @property
    def shapes(self) -> optax.Params:
        """The shapes and dtypes of one worker's parameters."""
        if self._shapes is None:
            self._shapes = model_shapes(self.run, self.task)
        return self._shapes

    def algorithm(self, axis_name: AxisName) -> Any:
        """Return the transform of the algorithm, without the optimizer.

        Raises:
            ConfigError: if one of its arguments is not valid.
        """
        if axis_name not in self._algorithms:
            layers = self.task.stacks()
            built = building.relaxation(self.run, axis_name, layers=layers)
            self._algorithms[axis_name] = built
        return self._algorithms[axis_name]

    @functools.cached_property
    def chain(self) -> Chain:
        """The optimizer and the clipping around the algorithm."""
        return building.chain_of(self.run, self.task.stacks())

    def transform(self, axis_name: AxisName) -> optax.GradientTransformationExtraArgs:
        """Return the whole transform of a worker."""
        algorithm = self.algorithm(axis_name)
        return self.chain.around(algorithm)

    @property
    def of_cohort(self) -> "RunParts":
        """The parts as the workers of one round see them: they are all there are."""
        return self._sampled if self.run.is_sampled else self

    @functools.cached_property
    def _sampled(self) -> "RunParts":
        return RunParts(server.of_cohort(self.run), self.task, self.shapes)

    def with_task(self, task: Task) -> "RunParts":
        """Return the same objects for another loss of the same model."""
        other = copy.copy(self)
        other.task = task
        vars(other).pop("_sampled", None)
        return other

    def with_numbers(self, numbers: Mapping[scalars.Place, Any]) -> "RunParts":
        """Return the parts for other numbers, which may be traced.

        They have the algorithms that are built so far, unless a number reaches them.
        """
        evaluated, _ = building.evaluate(self.run)
        run = scalars.with_inputs(evaluated, numbers)
        other = RunParts(run, self.task, self._shapes)
        if not any(map(self.reaches_algorithm, numbers)):
            other._algorithms = self._algorithms.copy()
        return other

    def reaches_algorithm(self, place: scalars.Place) -> bool:
        """Return whether the algorithm's factory gets the number at a place."""
        takes = catalog.entry(self.run.algorithm.name)._declared.takes
        is_schedule = place[0] == "optimizer" and "schedule" in takes
        return place[0] == "algorithm" or is_schedule
