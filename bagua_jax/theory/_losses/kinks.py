"""Look for a jump in the gradient of a loss, whose effect no Hessian shows."""

import jax
import numpy as np

from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._losses.traced import Columns, TracedLoss

_HALVINGS = 36


def require_none(loss: TracedLoss, data: Columns, optimum: np.ndarray) -> None:
    """Search a line from just beyond 0, where penalties bend, to beyond the optimum.

    The search keeps the half in which the curvature explains less of the slope's
    change. Only at a kink does a change remain.

    Raises:
        NoPredictionError: if it finds a kink.
    """

    @jax.jit
    def derivatives(t, data):
        def along(t):
            of_workers = jax.vmap(loss.value_and_grad, (None, 0))
            values, gradients = of_workers(t * optimum, data)
            return values.mean(), gradients.mean(0) @ optimum

        (value, slope), (_, curvature) = jax.jvp(along, [t], [1.0])
        return t, value, slope, curvature

    def at(t: float) -> np.ndarray:
        return np.array(derivatives(float(t), data))

    def jump(ends: tuple[np.ndarray, np.ndarray]) -> float:
        width, _, change, _ = ends[1] - ends[0]
        return abs(change - width * (ends[0][3] + ends[1][3]) / 2)

    data = jax.device_put(data)
    low = at(-0.01 * np.e)
    high = at(1.2)
    size = abs(low[1:3]).sum() + abs(high[1:3]).sum()
    for _ in range(_HALVINGS):
        middle = at((low[0] + high[0]) / 2)
        low, high = max((low, middle), (middle, high), key=jump)
    is_pole = not abs(low[1]) <= 10 * size  # the loss's domain ends there
    if jump((low, high)) > (1e-4 if loss.is_single else 1e-7) * size and not is_pole:
        raise NoPredictionError(
            "the gradient of the loss is not linear, and it jumps, as that of abs or "
            "of a hinge does. Use a smooth loss, such as Huber's or the squared hinge"
        )
