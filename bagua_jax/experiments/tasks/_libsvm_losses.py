"""The losses of the task ``libsvm`` as functions of a row's score, and their optima."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.warning import warn
from bagua_jax.experiments.config.messages import unknown
from bagua_jax.experiments.tasks import _curvature

_MAX_NEWTON_STEPS = 200
_MAX_EXACT_FEATURES = 2_000  # the smallest eigenvalue of more is taken as 0


class Logistic:
    """log(1 + exp(-score)), for rows that are multiplied by their label."""

    title = "logistic regression"
    largest_curvature = 1 / 4

    def prepare(self, features: Any, y: np.ndarray) -> tuple[Any, dict[str, Any]]:
        """Return the rows, and what else a sample needs."""
        rows = features.copy()
        rows.data *= y.repeat(np.diff(rows.indptr))
        return rows, {}

    def terms(self, scores: jax.Array, batch: Any) -> jax.Array:
        """Return the loss of each row."""
        return jax.nn.softplus(-scores)

    def excess(self, scores: jax.Array, change: jax.Array) -> jax.Array:
        """Return how far each loss is above its tangent after a change of the score."""
        slope = jax.nn.sigmoid(-scores)
        rise = jnp.where(
            jnp.abs(change) < 1,
            jnp.log1p(slope * jnp.expm1(-change)),
            jax.nn.softplus(-scores - change) - jax.nn.softplus(-scores),
        )
        return rise + slope * change

    def test_metrics(self, scores: jax.Array, y: jax.Array) -> dict[str, jax.Array]:
        """Evaluate the scores of plain features."""
        return {
            "test_accuracy": jnp.mean((scores > 0) == (y > 0), dtype=scores.dtype),
            "test_loss": jnp.mean(jax.nn.softplus(-y * scores)),
        }

    def derivatives(self, scores: np.ndarray, y: np.ndarray) -> tuple[np.ndarray, ...]:
        """Return value, slope and curvature of each row's loss, in NumPy."""
        from scipy.special import expit

        return np.logaddexp(0, -scores), -expit(-scores), expit(scores) * expit(-scores)

    def strong_convexity(self, rows: Any) -> float:
        """Return a lower bound on the curvature of the mean loss."""
        return 0.0


class Squares:
    """(score - label)^2 / 2."""

    title = "least squares"
    largest_curvature = 1.0

    def prepare(self, features: Any, y: np.ndarray) -> tuple[Any, dict[str, Any]]:
        return features, {"targets": y}

    def terms(self, scores: jax.Array, batch: Any) -> jax.Array:
        return (scores - batch["targets"]) ** 2 / 2

    def excess(self, scores: jax.Array, change: jax.Array) -> jax.Array:
        return change**2 / 2

    def test_metrics(self, scores: jax.Array, y: jax.Array) -> dict[str, jax.Array]:
        return {"test_loss": jnp.mean((scores - y) ** 2) / 2}

    def derivatives(self, scores: np.ndarray, y: np.ndarray) -> tuple[np.ndarray, ...]:
        return (scores - y) ** 2 / 2, scores - y, np.ones_like(scores)

    def strong_convexity(self, rows: Any) -> float:
        count, dim = rows.shape
        if dim > min(count, _MAX_EXACT_FEATURES):
            return 0.0
        values = np.linalg.eigvalsh(_curvature.gram(rows) / count)
        is_singular = values[0] < dim * np.finfo(float).eps * values[-1]
        return 0.0 if is_singular else float(values[0])


def named(name: str) -> Logistic | Squares:
    """Return a loss by its name in the task's arguments."""
    known = {"logistic": Logistic(), "squares": Squares()}
    if name not in known:
        raise unknown("task.loss", name, known, "choice")
    return known[name]


def minimize(
    loss: Logistic | Squares,
    rows: Any,
    y: np.ndarray,
    mu: float,
    weights: np.ndarray | float = 1.0,
) -> np.ndarray:
    """Minimize the mean of weights * loss, plus mu/2 |x|^2, in float64.

    This is Newton's method with a line search. Conjugate gradients find its steps, so
    the Hessian is never stored. SciPy's minimizers compare values of the objective,
    and so stop at a gap near 1e-16.

    Warns:
        UserWarning: if it does not converge.
    """
    from scipy.sparse import diags
    from scipy.sparse.linalg import aslinearoperator as operator
    from scipy.sparse.linalg import cg

    count, dim = rows.shape
    x, squares, left = np.zeros(dim), rows.power(2), np.inf
    unit = np.abs(y).max() or 1.0  # the tolerances below are for labels of size 1
    y = y / unit

    def derivatives(x):
        return [weights * each for each in loss.derivatives(rows @ x, y)]

    def objective(x):
        return derivatives(x)[0].mean() + mu / 2 * x @ x

    def newton_step(x):
        _, slope, curvature = derivatives(x)
        gradient, curvature = mu * x + rows.T @ slope / count, curvature / count
        diagonal = squares.T @ curvature + mu
        ridge = mu + 1e-13 * diagonal  # without mu, features may be dependent
        hessian: Any = operator(rows.T) @ operator(diags(curvature) @ rows)
        hessian += operator(diags(ridge))
        scale = diags(1 / np.where(diagonal > 1e-300, diagonal, 1))
        step, _ = cg(hessian, -gradient, rtol=1e-6, maxiter=2_000, M=scale)
        return step, -gradient @ step  # near the optimum, twice the gap

    for _ in range(_MAX_NEWTON_STEPS):
        before, (step, left) = left, newton_step(x)
        if left < 1e-32 or before <= left < 1e-20:
            break
        rate, value = 1.0, objective(x)
        while (
            left * rate > 1e-12 and objective(x + rate * step) > value - left * rate / 4
        ):
            rate /= 2
        x = x + rate * step
    if left > 1e-16:
        warn(
            f"task: the optimum is known only up to a gap of about "
            f"{left * unit**2:.0e}. Use a larger l2, or scale the features."
        )
    return unit * x
