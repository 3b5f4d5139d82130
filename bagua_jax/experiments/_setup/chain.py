"""What stands around a run's algorithm on one worker: clipping and the optimizer.

A gradient reaches the optimizer by one of three routes: ``around`` in the usual step,
also with a clock; ``local_update`` with ``local_epochs``; and ``alone`` in the worker
of `async`. All call ``prepare``, so a field that needs no key and no state is applied
once, there. Any other field must be applied on each route, or be refused for it.
``tests/experiments/test_fields.py`` checks that for every field.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import optax

from bagua_jax._internal.extra_args import accepting, wrapped
from bagua_jax._internal.in_optax import place
from bagua_jax._internal.jaxprs import gathered
from bagua_jax._internal.local_steps import ClientFacts, true_model
from bagua_jax.algorithms import _around
from bagua_jax.entries import Placement
from bagua_jax.experiments._config import ConfigError, Run, names
from bagua_jax.experiments._setup import personal


@dataclasses.dataclass(frozen=True)
class Chain:
    """The parts of a worker's transform, without the algorithm.

    Attributes:
        run: the run.
        placement: the place of its algorithm.
        optimizer: the identity if the algorithm is itself an optimizer.
        correct: changes the optimizer's gradient by the algorithm's state, if set.
    """

    run: Run
    placement: Placement
    optimizer: optax.GradientTransformation
    correct: _around.Correct | None = None

    def prepare(self, grads: optax.Updates) -> optax.Updates:
        """Change a worker's gradient before the optimizer or the algorithm sees it."""
        return clip(grads, self.run.clip_before)

    def alone(self) -> optax.GradientTransformationExtraArgs:
        """Return the transform of a worker whose algorithm runs elsewhere."""
        return with_prepared_gradients(self.optimizer, self.prepare)

    def local_update(
        self,
        grads: optax.Updates,
        state: optax.OptState,
        params: optax.Params,
        facts: ClientFacts | None = None,
    ) -> tuple[optax.Updates, optax.OptState]:
        """Do all that precedes the algorithm; return the optimizer's results."""
        optimizer, algorithm = self.split(state)
        grads = self.prepare(grads)
        if self.correct:
            grads = self.correct(grads, algorithm, params)
        return self.optimizer.update(grads, optimizer, true_model(params, facts))

    def around(
        self, algorithm: optax.GradientTransformation, *, is_checked: bool = False
    ) -> optax.GradientTransformationExtraArgs:
        """Return the whole transform of a worker.

        Args:
            algorithm: the run's algorithm.
            is_checked: whether its update refuses a chain that trains wrongly.

        Raises:
            ConfigError: if ``clip_after`` has no averaged gradient to clip.
        """
        tx = accepting(algorithm)
        if names.is_own(self.run.algorithm.name):
            tx = gathered.with_true_types(tx)
        tx = personal.hidden_from(tx, self.run)
        norm = self.run.clip_after
        if self.placement == "gradient":
            after = () if norm is None else (optax.clip_by_global_norm(norm),)
            tx = optax.chain(tx, *after, self.optimizer)
        elif norm is not None:
            raise ConfigError(
                f"clip_after: {self.run.algorithm.name} does not average gradients "
                "before an optimizer. Use clip_before, which clips each worker's "
                "gradient."
            )
        elif self.correct:
            tx = _around.around(self.correct, self.optimizer, tx)
        elif self.placement == "weight":
            tx = optax.chain(self.optimizer, tx)
        tx = with_prepared_gradients(tx, self.prepare)
        return tx if is_checked else place.unchecked(tx)

    def split(self, state: Any) -> tuple[optax.OptState, optax.OptState]:
        """Return the states of the optimizer before the algorithm, and of that one."""
        if self.placement == "weight":
            return state
        return optax.EmptyState(), state[0] if self.placement == "gradient" else state

    def join(
        self, optimizer: optax.OptState, algorithm: optax.OptState
    ) -> optax.OptState:
        """Undo :meth:`split`, for an algorithm that is last in the chain."""
        return (optimizer, algorithm) if self.placement == "weight" else algorithm


def clip(grads: optax.Updates, norm: float | None) -> optax.Updates:
    """Clip a gradient to a norm; ``None`` leaves it as it is."""
    if norm is None:
        return grads
    return optax.clip_by_global_norm(norm).update(grads, optax.EmptyState())[0]


def with_prepared_gradients(
    tx: optax.GradientTransformation, prepare: Callable[[optax.Updates], optax.Updates]
) -> optax.GradientTransformationExtraArgs:
    """Apply a function to all gradients of a transform, also to its second ones."""
    inner = optax.with_extra_args_support(tx)

    def update(updates, state, params=None, **extra):
        extra = wrapped(extra, lambda gradient: lambda x: prepare(gradient(x)))
        return inner.update(prepare(updates), state, params, **extra)

    return optax.GradientTransformationExtraArgs(tx.init, update)
