"""Run a step once for each side of the coins that all workers share.

A *coin* is one number of ``jax.random.uniform`` that is only compared with constants.
``jax.random.bernoulli`` is such a comparison.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax._internal.jaxprs import forms
from bagua_jax.theory._derived.step import NoPredictionError

MAX_SIDES = 8
RAREST = 1e-4  # a draw in float32 meets a smaller probability only roughly
THE_CLASS = "the compressor that omega= or delta= stands for"


class Coin(NamedTuple):
    """A number that is uniform in [0, 1), and the same on all workers."""

    key: bytes
    dtype: np.dtype


def refusal(seen: str) -> NoPredictionError:
    """Return the error for random numbers that are no such coin."""
    return NoPredictionError(
        f"its steps are random: {seen}. Apart from {THE_CLASS}, a step may only toss "
        "coins that are fresh and shared, as "
        "jax.random.bernoulli(jax.random.fold_in(key, count), p) is"
    )


def is_uniform(eqn: Any) -> bool:
    """Return whether an equation is a call of ``jax.random.uniform``."""
    form = eqn.params.get("name") == "_uniform" and forms.nested(eqn)
    if not isinstance(form, forms.Call):
        return False
    return str(form.body.jaxpr.debug_info.func_filename).startswith(jax.__path__[0])


def drawn(eqn: Any, keys: jax.Array, low: Any, high: Any) -> Coin:
    """Return the coin of such a call, or refuse it."""
    result = eqn.outvars[0].aval
    is_standard = np.all(low == 0) and np.all(high == 1) and result.dtype.itemsize >= 4
    if result.size != keys.size or not is_standard:
        raise refusal("it draws other numbers than a single float32 in [0, 1)")
    bits = np.asarray(jax.random.key_data(keys)).reshape(keys.size, -1)
    if (bits != bits[0]).any():
        raise refusal("the workers do not share their coin")
    return Coin(bits[0].tobytes(), result.dtype)


class Side:
    """One outcome of all comparisons in a step.

    Attributes:
        ranges: where each coin is known to lie.
    """

    def __init__(self, planned: tuple[bool, ...], waiting: list[tuple[bool, ...]]):
        self.ranges: dict[Coin, tuple[float, float]] = {}
        self._planned = iter(planned)
        self._answers: list[bool] = []
        self._waiting = waiting

    @property
    def probability(self) -> float:
        """The probability of the answers so far."""
        return math.prod(high - low for low, high in self.ranges.values())

    def is_below(self, coin: Coin, thresholds: np.ndarray) -> np.ndarray:
        """Compare a coin with constants."""
        for threshold in np.unique(thresholds).tolist():
            low, high = self.ranges.setdefault(coin, (0.0, 1.0))
            if not low < threshold < high:
                continue
            if min(threshold - low, high - threshold) < 0.99 * RAREST:
                raise refusal(f"a side of its coin has a probability below {RAREST:g}")
            answer = next(self._planned, None)
            if answer is None:
                self._waiting.append((*self._answers, False))
                answer = True
            self._answers.append(answer)
            self.ranges[coin] = (low, threshold) if answer else (threshold, high)
        return self.ranges[coin][1] <= thresholds


def sides() -> Iterator[Side]:
    """Yield all sides. Running the step with one of them may reveal more."""
    waiting: list[tuple[bool, ...]] = [()]
    for _ in range(MAX_SIDES):
        yield Side(waiting.pop(), waiting)
        if not waiting:
            return
    raise refusal(f"the coins of a step have more than {MAX_SIDES} outcomes")
