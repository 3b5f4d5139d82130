"""Tell when float64 is too coarse for the limit of a recursion.

In the flattest direction a step multiplies the error by 1 - learning rate x curvature.
That factor is rounded, and a limit divides by its distance from 1.
"""

from collections.abc import Sequence

import numpy as np

from bagua_jax.theory._derived.model import Code
from bagua_jax.theory._derived.step import NoPredictionError

_MAX_CONDITION = 1e7
_MAX_CONDITION_OF_QUADRATIC = 1e10  # each of its dimensions is solved alone
_LEAST_PROGRESS = 1e-11
_ROUNDING = 1e-15
_SINGLE_ROUNDING = 3e-8
_CURE = "Give the features similar scales, as in (a - a.mean(0)) / a.std(0)"


def require_resolved(code: Code, rates: Sequence[float]) -> None:
    """Refuse a problem or a learning rate for which rounding may decide all results."""
    curvatures = _curvatures(code)
    condition = curvatures.max() / curvatures.min()
    spoiled = "so rounding may spoil the floor, the rate and the stability limit."
    if condition > (_MAX_CONDITION if code.rows else _MAX_CONDITION_OF_QUADRATIC):
        raise NoPredictionError(
            f"the curvatures differ by a factor of {condition:.1g}, {spoiled} {_CURE}"
        )
    for rate in rates:
        if 0 < rate * curvatures.min() < _LEAST_PROGRESS:
            raise NoPredictionError(
                f"the learning rate {rate:g} hardly moves the model at the curvature "
                f"{curvatures.min():.1g}, {spoiled} Use a larger one, or scale the "
                "features"
            )


def doubt_of_floor(code: Code, rate: float, floor: float) -> str:
    """Say if rounding is a visible part of a floor that is not plainly 0."""
    if not code.rows or not rate:
        return ""
    size = max(abs(code.rows.optimum).max(), abs(code.x).max())
    curvatures = _curvatures(code)
    of_loss = code.rows.is_single * _SINGLE_ROUNDING * curvatures.max()
    error = (size * (_ROUNDING / rate + of_loss) / curvatures.min()) ** 2
    if not (1e-10 * size) ** 2 < floor < 100 * error:
        return ""
    return (
        f"at the learning rate {rate:g}, rounding may add {error:.1g} to the floor of "
        f"{floor:.2g}, so the floor is NaN. {_CURE}."
    )


def _curvatures(code: Code) -> np.ndarray:
    """Return the eigenvalues of the mean Hessian, without those that are exactly 0."""
    values = code.problem.curvature.mean(0)
    if code.rows:
        values = np.linalg.svd(code.rows.mean.mean(0)[:, :-1], compute_uv=False)
    return abs(values[values != 0]) if values.any() else np.ones(1)
