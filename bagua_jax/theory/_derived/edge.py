"""Find the learning rate at which an algorithm stops being stable."""

import math
from collections.abc import Callable

import numpy as np

from bagua_jax._internal.text.slow_loops import counted
from bagua_jax.theory._derived import rounds, stability
from bagua_jax.theory._derived.model import Code, Model

_SAMPLES = 1024
_RANGE = 2.0**24  # rates are tried within this factor of 1 / largest curvature


def largest_rate(code: Code, is_random: bool) -> tuple[float, float]:
    """Return the first unstable learning rate, and its standard error."""
    progress = counted(range(2**30), "theory: search for the stability limit, trial {}")

    def excess(rate: float, blocks: list[int], with_errors: bool = False) -> np.ndarray:
        """Return numbers [variants, blocks] that are negative for stable blocks."""

        def use(model: Model) -> np.ndarray:
            if len(model.blocks) > 1:
                model.blocks = np.array(blocks)
            model.samples, model.with_errors = _SAMPLES, with_errors
            return np.array([[x.excess() for x in each] for each in model.limits]).T

        next(progress)
        return np.nan_to_num(code.at(rate, use), nan=np.inf, neginf=-100)

    curvature = code.problem.curvature
    precision = 1e-3 if is_random else 1e-7 if code.rows else 1e-9
    block, unit = int(curvature.max(0).argmax()), 1 / curvature.max()
    rate, all_blocks = unit / 16, list(range(code.problem.d))
    while True:  # the steepest block usually fails first
        low, high = _edge(
            lambda r, j=block: excess(r, [j])[0, 0], rate, unit, precision
        )
        if not low:
            return 0.0, 0.0
        if code.rows:  # there is one block
            break
        others = excess(low, all_blocks)[0]
        if others.max() < 0 or others.argmax() == block:
            break
        block, rate = int(others.argmax()), low
    if not is_random or high == math.inf:
        return high, 0.0
    variants = excess(high, [block], with_errors=True)[:, 0]
    slope = (excess(1.02 * high, [block])[0, 0] - variants[0]) / (0.02 * high)
    return high, float(rounds.standard_error(variants) / abs(slope))


def _edge(
    growth: Callable[[float], float], rate: float, unit: float, precision: float
) -> tuple[float, float]:
    """Return two close rates, of which only the first has a negative growth."""
    low = high = rate
    below = above = growth(rate)
    while above < 0:
        if high > _RANGE * unit:
            return high, math.inf
        low, below = high, above
        above = growth(high := high * (1.5 if high < 16 * unit else 4))
    while below >= 0:
        if low < unit / _RANGE:
            return 0.0, 0.0
        high, above = low, below
        below = growth(low := low / (1.5 if low > unit / 64 else 4))
    return stability.narrowed(growth, (low, below), (high, above), precision)
