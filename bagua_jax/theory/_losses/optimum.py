"""Minimize the workers' mean loss in float64, by a damped Newton's method."""

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.text.slow_loops import counted
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._losses.traced import Columns, TracedLoss

MAX_PARAMETERS = 2048
_NEWTON_STEPS = 100
_DAMPINGS = np.geomspace(1e-13, 1e13, 53)


def minimize(loss: TracedLoss, data: Columns, x: np.ndarray) -> np.ndarray:
    """Return the strict minimum [d] that a descent from x finds.

    Raises:
        NoPredictionError: if there is none, or if the model is too large.
    """
    if len(x) > MAX_PARAMETERS:
        raise NoPredictionError(
            f"the model has {len(x):,} parameters, and an optimum is found for at most "
            f"{MAX_PARAMETERS:,}. Observe the loss instead of the distance"
        )

    @jax.jit
    def mean_loss(x, data):
        return [a.mean(0) for a in jax.vmap(loss.value_and_grad, (None, 0))(x, data)]

    @jax.jit
    def hessian(x, data):
        _, product = jax.linearize(lambda x: mean_loss(x, data)[1], x)
        return jax.lax.map(product, jnp.eye(len(x)), batch_size=min(len(x), 32))

    def evaluate(x):
        value, gradient = mean_loss(x, data)
        return float(value), np.array(gradient)

    data = jax.device_put(data)
    if not np.isfinite(evaluate(x)[1]).all():  # as that of a norm at 0
        x = x + 1e-3 * np.random.default_rng(0).standard_normal(len(x))
    start = x
    rounding = 1e-6 if loss.is_single else 1e-11
    for _ in counted(range(_NEWTON_STEPS), "optimum: Newton step {} of at most {}"):
        value, gradient = evaluate(x)
        curvature = Curvature(np.asarray(hessian(x, data)), gradient)
        size = abs(value) + curvature.diagonal @ (x**2 + start**2)
        if gradient @ curvature.step(1e-13) <= rounding**2 * size:
            curvature.require_positive(loss.is_single)
            return x - curvature.step()
        allowed = value + rounding * abs(value)
        trials = (x - curvature.step(damping) for damping in _DAMPINGS)
        x = next((y for y in trials if evaluate(y)[0] <= allowed), x)
    raise NoPredictionError(
        f"no optimum was found in {_NEWTON_STEPS} steps of Newton's method. The loss "
        "must be smooth at its minimum. If it has none, as on separable classes, add "
        "a ridge term. Features should have similar scales"
    )


class Curvature:
    """A Hessian with a gradient, in units that do not depend on a feature's scale."""

    def __init__(self, hessian: np.ndarray, gradient: np.ndarray):
        if not (np.isfinite(hessian).all() and np.isfinite(gradient).all()):
            raise NoPredictionError(
                "the derivatives of the loss are not finite. Look for missing values "
                "in the data, and for a loss without a lower bound"
            )
        self.diagonal = abs(hessian.diagonal())
        units = np.sqrt(np.where(self.diagonal > 1e-100, self.diagonal, 1))
        self._values, axes = np.linalg.eigh(hessian / np.outer(units, units))
        self._axes = axes / units[:, None]
        self._slopes = gradient @ self._axes

    def step(self, damping: float = 0.0) -> np.ndarray:
        """Return Newton's step, to subtract; it also descends at negative curvature."""
        return self._axes @ (self._slopes / (abs(self._values) + damping))

    def require_positive(self, is_single: bool) -> None:
        """Refuse a Hessian that is not positive definite beyond rounding."""
        least = (1e-6 if is_single else 1e-13) * max(self._values[-1], 1)
        if flat := np.sum(self._values <= least):
            raise NoPredictionError(
                "the optimum is not unique, or does not exist: the mean loss has no "
                f"positive curvature in {flat} of {len(self._values)} directions. "
                "Remove dependent features, centre and scale the others, or add a "
                "ridge term for all parameters"
            )
