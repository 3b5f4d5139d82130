"""Refuse a loop that drops the workers' state, and so starts again in every call."""

import weakref
from collections.abc import Callable, Sequence
from typing import Any

_MOST = 8  # results may be dropped, as by a warm-up or by a cell that runs again


class Restarts:
    """The last calls in a row that have started from one ordinary state."""

    def __init__(self) -> None:
        self._weights: list[Callable[[], Any]] = []  # references
        self._results: list[weakref.ref] = []

    def clear(self) -> None:
        """Note that the caller has passed on a state of the workers, or made one."""
        self._weights = []
        self._results = []

    def require_few(self, weights: Sequence[Any], has_objects: bool) -> None:
        """Take the weights of an ordinary state; raise if its results were dropped.

        Args:
            weights: its parameters.
            has_objects: whether the plain step changes it in place. A loop then misses
                the new state even if it keeps the results, as in a list of losses.
        """
        pairs = zip(self._weights, weights, strict=False)
        if not self._weights or any(old() is not new for old, new in pairs):
            self._weights = list(map(_reference, weights))
            self._results = []
        dropped = [x for x in self._results if has_objects or x() is None]
        if len(dropped) >= _MOST:
            self.clear()  # the next call may be the first of the mended loop
            raise ValueError(
                f"local_training: {len(dropped)} calls have started from this ordinary "
                "state, and their new states were dropped, so nothing is trained. "
                "Pass on the state "
                "that the step returns, also for NNX objects: state, loss = "
                "step(state, batch). To repeat one step, as for timing, pass "
                "donate=False to local_training, and call the step with the result of "
                "step.init."
            )

    def note(self, array: Any) -> None:
        """Take an array of the state that such a call returns."""
        self._results.append(weakref.ref(array))


def _reference(x: Any) -> Callable[[], Any]:
    """Refer to an array without keeping its memory."""
    try:
        return weakref.ref(x)
    except TypeError:  # a number
        return lambda: x
