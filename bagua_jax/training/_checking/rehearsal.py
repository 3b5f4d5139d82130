"""Run a step that calls ``local_training``, and leave no trace in that step.

A :class:`LocalStep` counts its calls, and remembers its last state. So while the user's
function runs, each one that it calls has the attributes of a new one. That also serves
a step inside of a ``lambda``.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from bagua_jax.training._checking.arrays import Path
from bagua_jax.training._local import step
from bagua_jax.training._local.analysis import batches
from bagua_jax.training._local.arrays import trees
from bagua_jax.training._local.state.layout import is_local_state
from bagua_jax.training._local.step import LocalStep
from bagua_jax.training._local.variant import split_inputs


class Call(NamedTuple):
    """A call of a stand-in, with the state of all workers or an ordinary one."""

    step: LocalStep
    state: Any
    inputs: tuple
    named: dict

    def lower(self) -> Any:
        """Lower the step."""
        return self.step.lower(self.state, *self.inputs, **self.named)

    def jaxpr(self) -> Any:
        """Trace the step."""
        return self.step.trace(self.state, *self.inputs, **self.named).jaxpr.jaxpr

    def divided(self) -> list[batches.Input]:
        """Say for each input how the workers divide it."""
        return self.step._settings.divide(split_inputs(self.inputs, self.named)[1])

    def of_worker(self) -> tuple[Any, Any, tuple, dict]:
        """Return the step that each worker runs, the types of its state, and inputs."""
        ordinary = self.step._layout.ordinary
        state = ordinary.unflatten(ordinary.types)
        return self.step._settings.train_step, state, self.inputs, self.named

    def unexchanged(self) -> set[Path]:
        """Return the paths of the arrays in the state that ``params=`` leaves out."""
        selected = set(self.step._layout.params.indices)
        return {path for k, path in enumerate(self._paths()) if k not in selected}

    def personal(self) -> set[Path]:
        """Return the paths of the arrays that ``personal=`` selects."""
        paths = self._paths()
        return {paths[k] for k in self.step._variants.last.personal}

    def _paths(self) -> list[Path]:
        form = self.step._layout.ordinary.form
        return form.pick(trees.paths(form.structure))


class Rehearsal:
    """The stand-ins of one function's local steps.

    Attributes:
        first: the first call of a stand-in; None if the function has made none.
    """

    def __init__(self, change: Callable[[Any], Any] = lambda train_step: train_step):
        """A stand-in runs ``change(train_step)`` on each worker."""
        self.first: Call | None = None
        self._change = change
        self._stand_ins: dict[LocalStep, LocalStep] = {}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Let the stand-ins take the calls."""
        originals: dict[LocalStep, dict] = {}

        def notify(called: LocalStep, state: Any, inputs: tuple, named: dict) -> None:
            if called in originals or called in self._stand_ins.values():
                return
            if called not in self._stand_ins:
                self._add(called, state, inputs, named)
            originals[called] = vars(called)
            called.__dict__ = vars(self._stand_ins[called])

        token = step.listener.set(notify)
        try:
            yield
        finally:
            step.listener.reset(token)
            for called, attributes in originals.items():
                called.__dict__ = attributes

    def _add(self, original: LocalStep, state: Any, inputs: tuple, named: dict) -> None:
        settings = original._settings
        stand_in = LocalStep(
            self._change(settings.train_step),
            settings.algorithm,
            settings.workers,
            params=settings.params,
            personal=settings.personal,
            metrics=settings.metrics,
            noise=settings.noise,
            batch_axes=settings.batch_axes,
            written_for=settings.written_for,
            donate=False,
            background=False,  # it gives the same numbers, and its bytes can be counted
            not_finite="undo" if settings.undoes else "report",
        )
        self._stand_ins[original] = stand_in
        if is_local_state(state):
            stand_in.init(original.average(state), *inputs, **named)
        self.first = self.first or Call(stand_in, state, inputs, named)
