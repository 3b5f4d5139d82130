"""The ``local_steps`` of an algorithm whose clients take different numbers of steps."""

import dataclasses
import operator
from collections.abc import Callable
from typing import Any

_CURE = (
    "with local_epochs, local_steps differs between clients, so it cannot shape the "
    "program. Use it in arithmetic, and in weights.every_h_steps"
)


def _arithmetic(op: Callable[[Any, Any], Any]) -> tuple[Any, Any]:
    return lambda self, x: op(self.steps, x), lambda self, x: op(x, self.steps)


def _at_least_one(bound: int, answer: bool) -> Any:
    """Make a comparison for checks of arguments, such as ``local_steps < 1``."""

    def compare(self, other):
        if isinstance(other, int) and other <= bound:
            return answer
        raise TypeError(_CURE)

    return compare


@dataclasses.dataclass(frozen=True, eq=False)
class LocalSteps:
    """Stands for ``local_steps`` in one step of one client.

    In arithmetic it is the client's number of steps. The algorithm's counter counts
    rounds and rests within one; ``count % local_steps`` still is the position in the
    round, and ``count // local_steps`` its number. Any other use raises ``TypeError``.

    Attributes:
        count: [] int, the algorithm's counter: the rounds before this one.
        position: [] int, the client's earlier steps in this round.
        steps: [] int, all its steps in this round.
        is_last: whether this step ends the round; static.

    Example:
        >>> h = LocalSteps(count=7, position=3, steps=4, is_last=True)
        >>> 2 / h, (7 + 1) % h, 7 // h
        (0.5, 0, 7)
    """

    count: Any
    position: Any
    steps: Any
    is_last: bool

    __array_ufunc__ = None  # NumPy's numbers then use the methods below
    __add__, __radd__ = _arithmetic(operator.add)
    __sub__, __rsub__ = _arithmetic(operator.sub)
    __mul__, __rmul__ = _arithmetic(operator.mul)
    __truediv__, __rtruediv__ = _arithmetic(operator.truediv)
    __pow__, __rpow__ = _arithmetic(operator.pow)
    __lt__, __ge__ = _at_least_one(1, False), _at_least_one(1, True)
    __le__, __gt__ = _at_least_one(0, False), _at_least_one(0, True)
    __eq__, __ne__ = _at_least_one(0, False), _at_least_one(0, True)

    def __rmod__(self, count: Any) -> Any:
        return (count - self.count + self.position) % self.steps

    def __rfloordiv__(self, count: Any) -> Any:
        return self.count + (count - self.count + self.position) // self.steps

    def __index__(self) -> int:
        raise TypeError(_CURE)


def counts_per_round(local_steps: int) -> int:
    """Return how far an algorithm's counter, and so a schedule, advances in a round."""
    return 1 if isinstance(local_steps, LocalSteps) else local_steps
