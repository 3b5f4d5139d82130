"""Notice if making its data changes what a task computes.

A task may keep a statistic of its training split, such as a mean, for its loss. Traces
and compiled steps are cached by task, so each such program needs a ``Task`` of its own.
"""

import contextlib
import functools
import warnings
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from bagua_jax import Workers
from bagua_jax._internal.jaxprs import digests
from bagua_jax.experiments._config import Conditions
from bagua_jax.experiments._setup.data import precision
from bagua_jax.experiments.tasks import Data, Task


class Versions:
    """The programs that a task has had.

    Args:
        task: the task.
        config: the run for which it has first made data.
        data: those data. All programs are traced for their shapes.

    Attributes:
        has_host_code: whether some code, such as a callback, may change unnoticed.
    """

    def __init__(self, task: Task, config: Conditions, data: Data):
        self.has_host_code = False
        self._task = task
        self._config = config
        self._shapes: tuple = ()
        with contextlib.suppress(TypeError, ValueError, LookupError):  # not traceable
            self._shapes = precision.shapes((data.train, data.test))
        self._known: dict[object, Task] = {}
        self._keeps_weights = False

    def __len__(self) -> int:
        return len(self._known)

    def note_first(self) -> None:
        """Trace the first program. Call it before the task makes other data."""
        if self._known:
            return
        first = self._digest(self._task)
        self._known[first] = self._task
        # Weights that NumPy draws stay those of the first trace, as in a single run.
        self._keeps_weights = self._digest(_untraced(self._task, False)) != first

    def current(self) -> Task:
        """Return the task as it is now; equal programs give the same object."""
        task = _untraced(self._task, self._keeps_weights)
        return self._known.setdefault(self._digest(task), task)

    def _digest(self, task: Task) -> object:
        config = self._config

        def rows(x: jax.Array) -> jax.Array:
            is_full = config.samples == "full"
            count = max(1, len(x) // config.workers) if is_full else config.batch_size
            return x[np.zeros(int(count), int)]

        def computed(model: Any, train: Any, test: Any) -> Any:
            batch = jax.tree.map(rows, train)
            (params, state), batch, test = precision.cast(config, (model, batch, test))
            loss = task.loss_and_state(params, batch, state, jax.random.key(0))
            weight = task.weight and task.weight(batch)
            return loss, weight, task.metrics(params, test, state)

        def initial(key: jax.Array) -> Any:  # jit keeps the first trace of a function
            params = jax.jit(task.init)(key)
            return params, task.init_state and jax.jit(task.init_state)(key)

        workers = Workers.simulate(config.shape)
        axes = [*zip(workers.axes, workers.shape, strict=True)]
        try:
            with warnings.catch_warnings(action="ignore"), jax.disable_jit(False):
                key = jax.random.key(0)
                start, model = jax.make_jaxpr(initial, return_shape=True)(key)
                trace = jax.make_jaxpr(computed, axis_env=axes)
                program = digests.of(trace(model, *self._shapes))
        except Exception:  # if it is the user's, the training reports it
            return object()
        self.has_host_code |= bool(program.opaque)
        return digests.of(start).exact, program.exact


def _untraced(task: Task, keeps_weights: bool) -> Task:
    """Return a task that no cache knows."""

    def renewed(init: Callable[..., Any]) -> Callable[..., Any]:
        return functools.partial(jax.jit(init) if keeps_weights else init)

    init_state = task.init_state and renewed(task.init_state)
    return task._replace(init=renewed(task.init), init_state=init_state)
