"""A fragment of the model, as one learner's training thread sees it."""

import math
import time
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from bagua_jax._internal import precision
from bagua_jax.asynchrony._islands.arithmetic import Arithmetic
from bagua_jax.asynchrony._islands.versions import Chain
from bagua_jax.asynchrony.outer import Outer, OuterSteps


class Outcome(NamedTuple):
    """The result of an exchange."""

    is_sent: bool
    refusal: str  # why the move was refused; empty if it was not
    residual: float  # the norm of the residual
    version: int
    who: Sequence[int]  # the learners whose moves made that version
    took_s: float


class Fragment:
    """A part of the model that is exchanged on its own schedule.

    Args:
        indices: the positions of its leaves among those of the parameters.
        steps: the computations of the training thread.
        turn: the step of a round after which its exchange begins.
    """

    chain: Chain  # only in the process that talks to the store
    shared: Any  # `steps`, in a form that background threads may call

    def __init__(self, indices: Sequence[int], steps: Arithmetic, turn: int):
        self.indices, self.steps, self.turn = indices, steps, turn
        self.version = 0  # the outer version that the parameters continue from
        # That version's model; a running exchange may already have a newer one.
        self.merged: Any = None
        self.unsent: Any = None  # the residual: the model change not yet sent
        self.offered: Any = None  # the residual once the current update is sent
        self.residual = 0.0  # the norm of the residual
        self.refusals = 0  # moves that were refused in a row
        self.exchange: Future | None = None
        self.begun = 0  # the step after which the exchange began
        self.began_s = 0.0
        # The sum of the `size` arguments of `Island.step` since the last exchange
        # began, and the same for the round before.
        self.size: Any = 0
        self._last_size = 1.0
        self.sent = 0  # the last step whose update has reached the store
        self.sent_into = 0  # the version that will contain that step
        # What rounding took from each leaf that is narrower than float32. It is added
        # back before the next move, which would otherwise undo small outer steps.
        self._remainder: list[Any] = []

    @property
    def outer(self) -> Any:
        """The outer model and the state of its optimizer."""
        return (self.chain if self.shared is self.steps else self.shared).outer

    def leaves(self, params: Any) -> list[Any]:
        """Return this fragment's leaves of the parameters."""
        leaves = jax.tree.leaves(params)
        return [leaves[k] for k in self.indices]

    def compile(self, params: Any, mixing: float) -> None:
        """Run an exchange locally, so that no later step waits for compilation."""
        if not isinstance(self.steps, OuterSteps):
            return
        if any(map(_is_narrow, own := self.leaves(params))):
            self._remainder = _rounding_error(own, own)
            self._round(self.exact(params), own)
        self.steps.compile(self.exact(params), mixing)
        self.steps.release()

    def exact(self, params: Any) -> list[Any]:
        """Return this fragment's leaves, with what rounding has taken from them."""
        own = self.leaves(params)
        return _add_remainder(own, self._remainder) if self._remainder else own

    def arrive_at(self, version: int) -> None:
        """Record a version and its outer model; no exchange may be running."""
        self.version, outer = version, self.outer
        self.merged = outer._replace(state=()) if isinstance(outer, Outer) else outer

    def blend(self, params: Any, mixing: float) -> Any:
        """Mix the outer model into the parameters, from which training continues."""
        new = self.steps.blend(self.exact(params), self.merged, mixing)
        if self._remainder:
            new = self._round(new, self.leaves(params))
        return self._replace(params, new)

    def with_outer_model(self, params: Any) -> Any:
        """Return the parameters with the outer model in this fragment's leaves."""
        new = self.steps.blend(self.leaves(params), self.merged, 0.0)
        return self._replace(params, new)

    def close_round(self, steps: int) -> float:
        """Return the size of this round's move, and start the next round.

        The size weights the move in the mean over learners. A move without steps holds
        only the residual, and has the size of the round that left it.
        """
        size = float(self.size) if steps > self.begun else self._last_size
        if not 0 <= size < math.inf:
            raise ValueError(
                "Island.step: size must be a count, such as the number of tokens; the "
                f"sizes of this round add up to {size}."
            )
        self.begun, self.began_s, self.size = steps, time.time(), 0
        self._last_size = size
        return size

    def _round(self, exact: list[Any], like: list[Any]) -> list[Any]:
        # Two programs, because within one XLA may skip the rounding.
        rounded = self.steps.blend(like, Outer(exact, ()), 0.0)
        self._remainder = _rounding_error(exact, rounded)
        return rounded

    def _replace(self, params: Any, new: Sequence[Any]) -> Any:
        leaves, structure = jax.tree.flatten(params)
        for k, leaf in zip(self.indices, new, strict=True):
            leaves[k] = leaf
        return structure.unflatten(leaves)


def _is_narrow(x: Any) -> bool:
    return jnp.dtype(x.dtype).itemsize < 4


@jax.jit
def _rounding_error(exact: list[Any], rounded: list[Any]) -> list[Any]:
    return [
        precision.wide(x) - precision.wide(y) if _is_narrow(y) else None
        for x, y in zip(exact, rounded, strict=True)
    ]


@jax.jit
def _add_remainder(own: list[Any], remainder: list[Any]) -> list[Any]:
    return [
        x if rest is None else precision.wide(x) + rest
        for x, rest in zip(own, remainder, strict=True)
    ]
