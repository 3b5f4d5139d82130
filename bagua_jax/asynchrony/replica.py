"""A worker's model, shared by its training loop and its communication thread."""

import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import jax
import jax.numpy as jnp
import optax

from bagua_jax._internal import checks

__all__ = ["Moment", "Replica"]

Result = TypeVar("Result")


class Moment(NamedTuple):
    """The time of an event at a replica, in steps of its training loop."""

    steps: int  # local steps that had ended
    in_step: bool  # whether the next step was running
    seconds: float = 0.0  # Unix time; 0 if not recorded


class Replica:
    r"""The parameters of one worker, to which two threads add their changes.

    The training loop calls :meth:`step`; a thread that talks to other workers calls
    :meth:`snapshot` and, when an answer arrives, :meth:`apply`. Neither waits for the
    other for longer than an addition takes. The changes of both threads are kept,
    because nothing is overwritten:

    .. math::
        x \leftarrow x + (\mathrm{step}(x_0) - x_0) \quad\text{and}\quad
        x \leftarrow x + (\text{mean} - \text{snapshot})

    where x is the model, :math:`x_0` is the model at the start of the step, and the
    *correction* (mean - snapshot) results from averaging with other workers. If no
    correction is applied during a step, the result is :math:`\mathrm{step}(x_0)`
    itself, bit for bit.

    Args:
        params: the initial parameters, a tree of floating arrays on this worker's
            device.
        steps: number of local steps already taken, if the worker resumes from saved
            parameters.
        staleness: maximum number of steps that may end between a snapshot for other
            workers and its correction, at least 1. The training loop waits before it
            would exceed this number. By default it never waits.

    Raises:
        ValueError: if a leaf is not floating point, or a number is out of its range.

    Attributes:
        waited_s: seconds that the loop has waited because of ``staleness``.
        add: ``(x, correction) -> x + correction`` in float32, cast back; compiled.

    Example:
        >>> replica = Replica(jnp.zeros(2))
        >>> snapshot, _ = replica.snapshot()
        >>> replica.step(lambda x: (x + 1.0, "loss"))
        'loss'
        >>> replica.apply(jnp.array([0.5, -0.5]) - snapshot).steps
        1
        >>> replica.params.tolist(), replica.steps
        ([1.5, 0.5], 1)
    """

    def __init__(self, params: Any, steps: int = 0, staleness: int | None = None):
        checks.require_floats(params, "Replica")
        if staleness is not None:
            why = "A step may be running when a snapshot is taken."
            checks.require_at_least("Replica", "staleness", staleness, 1, why)
        checks.require_at_least(
            "Replica", "steps", steps, 0, "It counts local steps that were taken."
        )
        self._lock = threading.Condition()
        self._staleness = staleness
        # The step count at the snapshot whose correction is pending.
        self._sent: int | None = None
        self.waited_s = 0.0
        self._params = jax.tree.map(jnp.asarray, params)
        self._moment = Moment(steps, False)
        self._failure: BaseException | None = None
        self.finished = False
        # Compiled here, so that no step waits for a compilation.
        zeros = optax.tree.zeros_like(self._params, dtype=jnp.float32)
        self.add = jax.jit(_add).lower(self._params, zeros).compile()
        self._rebase = jax.jit(_rebase).lower(*(self._params,) * 3).compile()

    @property
    def params(self) -> Any:
        """The current parameters: immutable arrays that later changes do not affect."""
        with self._lock:
            return self._params

    @property
    def steps(self) -> int:
        """Number of finished local steps, including those of a copied peer's model."""
        with self._lock:
            return self._moment.steps

    def step(self, local_step: Callable[[Any], tuple[Any, Result]]) -> Result:
        """Take one local step.

        Args:
            local_step: ``params -> (new params, anything)``. It must not donate its
                argument: a snapshot of it may be on its way to other workers.

        Returns:
            The second result of ``local_step``.

        Raises:
            ValueError: if the step donated the parameters.
            Exception: the error of the exchange thread, if it failed.
        """
        start = self.begin()
        new, result = jax.block_until_ready(local_step(start))
        if any(leaf.is_deleted() for leaf in jax.tree.leaves(start)):
            raise ValueError(
                "Replica.step: the local step donated the parameters, and a snapshot "
                "of them may be in transit to other workers. Donate only the "
                "optimizer's state."
            )
        self.end(start, new)
        return result

    def begin(self) -> Any:
        """Start a step: return the parameters that it starts from.

        Raises:
            Exception: the error of the exchange thread, if it failed.
        """
        with self._lock:
            if self._must_wait():
                begun = time.monotonic()
                self._lock.wait_for(lambda: not self._must_wait())
                self.waited_s += time.monotonic() - begun
            if self._failure is not None:
                raise self._failure
            self._moment = Moment(self._moment.steps, True)
            return self._params

    def end(self, start: Any, new: Any) -> None:
        """End a step that went from ``start`` to ``new``."""
        with self._lock:
            if self._params is not start:
                new = jax.block_until_ready(self._rebase(self._params, new, start))
            self._params, self._moment = new, Moment(self._moment.steps + 1, False)

    def _must_wait(self) -> bool:
        """Return whether one more step would make a correction too stale."""
        if self._staleness is None or self._sent is None or self._failure is not None:
            return False
        return self._moment.steps - self._sent >= self._staleness

    def send(self) -> tuple[Any, Moment]:
        """Take a snapshot for other workers, and start to expect its correction."""
        with self._lock:
            self._sent = self._moment.steps
            return self.snapshot()

    def give_up(self) -> None:
        """Stop expecting a correction for the snapshot that :meth:`send` took."""
        with self._lock:
            self._sent = None
            self._lock.notify_all()

    def snapshot(self) -> tuple[Any, Moment]:
        """Return the parameters and the current :class:`Moment`."""
        with self._lock:
            return self._params, self._moment._replace(seconds=time.time())

    def apply(self, correction: Any) -> Moment:
        """Add a float32 tree to the parameters; return the current :class:`Moment`."""
        with self._lock:
            self._params = jax.block_until_ready(self.add(self._params, correction))
            self.give_up()
            return self._moment._replace(seconds=time.time())

    def adopt(self, params: Any, steps: int) -> None:
        """Take over a peer's parameters and count of steps, before the first step.

        Raises:
            RuntimeError: if a step was taken before.
        """
        with self._lock:
            if self._moment != Moment(0, False):
                raise RuntimeError(
                    f"Replica.adopt: {self._moment.steps} local steps would be lost. "
                    "Call adopt before the first local step."
                )
            cast = optax.tree.cast_like(params, self._params)
            self._params, self._moment = cast, Moment(steps, False)

    def fail(self, error: BaseException) -> None:
        """Store an error of the exchange thread: the next step raises it."""
        with self._lock:
            self._failure = self._failure or error
            self._lock.notify_all()


def _add(x: Any, correction: Any) -> Any:
    return jax.tree.map(
        lambda x, c: (x.astype(jnp.float32) + c).astype(x.dtype), x, correction
    )


def _rebase(x: Any, new: Any, start: Any) -> Any:
    """Add the change from ``start`` to ``new`` to x."""
    wide = jnp.float32
    return jax.tree.map(
        lambda x, new, start: (
            x.astype(wide) + (new.astype(wide) - start.astype(wide))
        ).astype(x.dtype),
        x,
        new,
        start,
    )
