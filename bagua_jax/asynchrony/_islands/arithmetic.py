"""What an island needs to compute with a fragment of the model."""

from collections.abc import Iterable, Sequence
from typing import Any, Protocol

import jax
import numpy as np
import optax

from bagua_jax._internal import precision
from bagua_jax.asynchrony.outer import Outer, OuterSteps, Unsent, on_host
from bagua_jax.averaging import averaging


class Arithmetic(Protocol):
    """The computations on one fragment of the model, for ``Island(arithmetic=...)``.

    :class:`~bagua_jax.asynchrony.outer.OuterSteps` is the default, and documents the
    arguments. Parameters (``part`` and ``own``) are lists of arrays. ``merge`` must
    give the same bits in all learners.

    These members are optional:

    - ``is_linear = True`` and ``rest(outer, own, unsent)``: a learner that leaves sends
      the uncompressed result of ``rest`` instead of an offer. ``merge`` then gets the
      keyword ``exact``, the number of such messages, which come last.
    - ``arrays(outer)``: the leaves of an outer state as NumPy arrays.
    - ``norm`` and ``moved`` of the state that ``offer`` returns: the norms of the
      residual and of the move. A move whose ``norm`` is NaN is not sent. Without
      ``moved``, no move is refused for its norm.
    """

    @property
    def message(self) -> tuple[jax.ShapeDtypeStruct, ...]:
        """Shapes and dtypes of the arrays of a message."""
        ...

    def start(self, part: Any, /) -> Outer:
        """Make the first outer model, and the state of its optimizer."""
        ...

    def nothing(self, outer: Outer, /) -> Any:
        """Return the state of a learner that has sent nothing yet."""
        ...

    def offer(
        self,
        outer: Outer,
        own: Any,
        unsent: Any,
        step: int,
        exchanges: int,
        learner: int,
        /,
    ) -> tuple[Sequence[Any], Any]:
        """Return the arrays of a message, and the learner's next state."""
        ...

    def merge(
        self,
        outer: Outer,
        messages: Iterable[Sequence[np.ndarray]],
        weights: Sequence[float],
        /,
    ) -> Outer:
        """Return the next outer state."""
        ...

    def blend(self, own: Any, outer: Outer, mixing: float, /) -> Any:
        """Return ``mixing * own + (1 - mixing) * outer.model``."""
        ...

    def place(self, like: Outer, arrays: Iterable[np.ndarray], /) -> Outer:
        """Build an outer state from its leaves."""
        ...

    def digest(self, outer: Outer, /) -> str:
        """Return a digest of the bytes of an outer state."""
        ...


def is_linear(steps: Arithmetic) -> bool:
    """Whether last moves are sent without compression."""
    return getattr(steps, "is_linear", False)


def host_arrays(steps: Arithmetic, outer: Outer) -> Iterable[np.ndarray]:
    """Return the leaves of an outer state as NumPy arrays."""
    return getattr(steps, "arrays", on_host)(outer)


def norms_of(unsent: Any) -> tuple[Any, Any]:
    """Return the norms of the residual and of the move; 0 if they are unknown."""
    return getattr(unsent, "norm", 0.0), getattr(unsent, "moved", 0.0)


class MeanSteps(OuterSteps):
    """Average statistics, such as running variances, without an outer optimizer.

    Learners send their values instead of moves, without compression. So the mean is
    between the learners' values even if a message is late, and a variance stays
    positive.
    """

    def __init__(self, part: Any):
        super().__init__(part, averaging("Island", None, "learners"), optax.identity())
        self._values = jax.jit(precision.copy)
        self.message = tuple(jax.tree.leaves(jax.eval_shape(precision.copy, part)))

    def offer(self, outer, own, unsent, step, exchanges, learner):
        """See :meth:`rest`."""
        return self.rest(outer, own, unsent)

    def rest(self, outer: Outer, own: Any, unsent: Unsent) -> tuple[list, Unsent]:
        """Return the learner's values, and the norms of their change."""
        _, unsent = super().rest(outer, own, Unsent(None, ()))
        return jax.tree.leaves(self._values(own)), unsent

    def merge(self, outer, messages, weights, exact=0) -> Outer:
        """Return the weighted mean of the messages."""
        return outer._replace(
            model=self._add_to_mean(outer.model, 0, messages, weights)
        )
