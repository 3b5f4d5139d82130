"""Test problems with known optima: quadratics and logistic regression.

The data is in float64. The gradient functions only use operators that NumPy and JAX
share, so training and predictions use the same function.
"""

from typing import Any, NamedTuple

import numpy as np
from jax.core import Tracer

from bagua_jax._internal import arguments

__all__ = [
    "Logistic",
    "Quadratic",
    "logistic_gradient",
    "quadratic",
    "quadratic_gradient",
]
__dir__ = __all__.copy  # tab completion shows public names only


def quadratic_gradient(x: Any, curvature: Any, target: Any, noise: Any = 0.0) -> Any:
    r"""Return the gradient :math:`h (x - b) + \xi` of one worker, or of all if stacked.

    Args:
        x: [d] or [n, d], NumPy or JAX.
        curvature: h, of the same shape.
        target: b, of the same shape.
        noise: xi, of the same shape.
    """
    return curvature * (x - target) + noise


class Quadratic(NamedTuple):
    r"""Quadratic losses :math:`f_i(x) = \tfrac12 \sum_j h_{ij} (x_j - b_{ij})^2`.

    A worker's gradient is :math:`h_i (x - b_i) + \xi`, with noise
    :math:`\xi \sim N(0, \sigma^2 I)` that is drawn for each worker and step.

    Attributes:
        curvature: h [n, d] float64, positive.
        target: b [n, d] float64, the optimum of each worker.
        sigma: standard deviation of the noise of an element: a number, or [n, 1] or
            [n, d] if it differs between workers.

    Example:
        >>> problem = quadratic(2, [1.0, 2.0], targets=[[0.0, 0.0], [4.0, 2.0]])
        >>> problem.optimum.tolist(), problem.heterogeneity
        ([2.0, 1.0], 8.0)
    """

    curvature: np.ndarray
    target: np.ndarray
    sigma: Any = 0.0

    def __repr__(self) -> str:
        low, high = np.min(self.sigma), np.max(self.sigma)
        sigma = f"={low}" if low == high else f" {low:.3g} to {high:.3g}"
        return (
            f"<Quadratic: {self.n} workers, d={self.d}, curvature "
            f"{np.min(self.curvature):.3g} to {np.max(self.curvature):.3g}, "
            f"sigma{sigma}>"
        )

    @property
    def n(self) -> int:
        """Number of workers."""
        return self.curvature.shape[0]

    @property
    def d(self) -> int:
        """Number of parameters."""
        return self.curvature.shape[1]

    @property
    def equal_curvature(self) -> bool:
        """Whether all workers have the same Hessian, so that modes of W do not mix."""
        return bool(np.all(self.curvature == self.curvature[0]))

    @property
    def optimum(self) -> np.ndarray:
        """The minimum of the mean loss, [d]: the curvature-weighted mean of targets."""
        return (self.curvature * self.target).sum(0) / self.curvature.sum(0)

    @property
    def heterogeneity(self) -> float:
        r"""Mean squared norm of the workers' gradients at the optimum (zeta^2)."""
        gradients = quadratic_gradient(self.optimum, self.curvature, self.target)
        return float((gradients**2).sum(1).mean())

    @property
    def smoothness(self) -> float:
        """L, the largest curvature of any worker."""
        return float(self.curvature.max())

    @property
    def strong_convexity(self) -> float:
        """Mu, the smallest curvature of the mean loss."""
        return float(self.curvature.mean(0).min())

    @property
    def least_loss(self) -> float:
        """The mean loss at the optimum."""
        return self.loss(self.optimum)

    def gap(self, x: Any) -> Any:
        """Return the mean loss minus its minimum, [...], for models x [..., d].

        The result is in float64. In a traced function it has the precision of JAX.

        Example:
            >>> quadratic(2, [1.0, 4.0]).gap([[0.0, 0.0], [2.0, 1.0]]).tolist()
            [0.0, 4.0]
        """
        return self._weighted_squares(x, self.curvature.mean(0) / 2)

    def gradient_norm_sq(self, x: Any) -> Any:
        """Return the squared norm of the mean loss's gradient, like :meth:`gap`."""
        return self._weighted_squares(x, self.curvature.mean(0) ** 2)

    def _weighted_squares(self, x: Any, weights: np.ndarray) -> Any:
        x = x if isinstance(x, Tracer) else np.asarray(x, float)
        arguments.require(
            x.shape[-1:] == (self.d,),
            f"quadratic: models must have the shape [..., d] with d={self.d}",
            x.shape,
            "Put further axes in front.",
        )
        row = (1,) * (x.ndim - 1) + (self.d,)
        return ((x - self.optimum.reshape(row)) ** 2 * weights.reshape(row)).sum(-1)

    def gradient(self, x: Any, noise: Any = 0.0) -> Any:
        """Return the gradients of all workers at their own x [n, d]."""
        return quadratic_gradient(x, self.curvature, self.target, noise)

    def loss(self, x: np.ndarray) -> float:
        """Return the mean loss at one x [d]."""
        return float((0.5 * self.curvature * (x - self.target) ** 2).sum(1).mean())


def quadratic(
    n: int,
    curvature: Any,
    *,
    targets: Any = None,
    zeta: float = 0.0,
    sigma: Any = 0.0,
    seed: int = 0,
) -> Quadratic:
    r"""Make a quadratic with given spectrum, heterogeneity and noise.

    Args:
        n: number of workers.
        curvature: h: [d], equal for all workers, or [n, d]; positive.
        targets: b [n, d]; ``None``: random, with optimum 0 and heterogeneity zeta.
        zeta: root mean square over workers of the gradient's norm at the optimum.
        sigma: standard deviation of the gradient's noise per element: a number, [n]
            with one for each worker, or [n, d]. :func:`nonconvex_bound` takes that of
            the whole vector, which is ``sigma * sqrt(d)``.
        seed: seed of the random targets.

    Returns:
        The problem, in float64.

    Raises:
        ValueError: if curvatures are not positive, or shapes do not match.

    Example:
        >>> problem = quadratic(8, [1.0, 0.1], zeta=3.0)
        >>> round(problem.heterogeneity, 9), problem.smoothness
        (9.0, 1.0)
    """
    h = np.atleast_1d(np.asarray(curvature, np.float64))
    if h.ndim > 2 or (h.ndim == 2 and len(h) != n) or not (h > 0).all():
        raise ValueError(
            f"quadratic: curvature must be positive, of shape [d] or [n, d] with n={n};"
            f" got shape {h.shape} with minimum {h.min():g}."
        )
    h = np.broadcast_to(h, (n, h.shape[-1])).copy()
    if targets is None:
        b = np.random.default_rng(seed).standard_normal(h.shape)
        b -= (h * b).sum(0) / h.sum(0)
        unit = Quadratic(h, b).heterogeneity
        b *= zeta / np.sqrt(unit) if unit else 0.0
    else:
        b = np.asarray(targets, np.float64)
        if b.shape != h.shape:
            raise ValueError(
                f"quadratic: targets must have the shape of the curvature, {h.shape}, "
                f"got {b.shape}."
            )
    return Quadratic(h, b, _noise_levels(sigma, *h.shape) if np.ndim(sigma) else sigma)


def _noise_levels(sigma: Any, n: int, d: int) -> np.ndarray:
    """Return sigma as [n, 1] or [n, d]."""
    levels = np.asarray(sigma, np.float64)
    if levels.shape not in [(), (n,), (n, 1), (n, d)]:
        raise ValueError(
            f"quadratic: sigma must be a number, or have the shape [n] or [n, d] with "
            f"n={n} and d={d}; got {levels.shape}."
        )
    return levels.reshape(n, -1) if levels.ndim else np.full((n, 1), levels)


# --- logistic regression --------------------------------------------------------------


def logistic_gradient(
    w: Any, features: Any, labels: Any, l2: float, xp: Any = np
) -> Any:
    r"""Return the gradient of the logistic loss with L2 regularization.

    The loss is the mean of :math:`\log(1 + e^{-y_i a_i w})` over m samples, plus the L2
    term.

    Args:
        w: [d].
        features: a [m, d].
        labels: y [m], -1 or 1; 0 counts as -1.
        l2: lambda of the term :math:`\tfrac\lambda2 \|w\|^2`.
        xp: ``numpy`` or ``jax.numpy``, to match the arrays.

    Returns:
        [d].
    """
    labels = _signs(labels)
    margin = labels * (features @ w)
    weight = -labels / (1 + xp.exp(xp.minimum(margin, 500.0)))
    return features.T @ weight / features.shape[0] + l2 * w


def _signs(labels: Any) -> Any:
    return 1 * labels - (labels == 0)


class Logistic(NamedTuple):
    r"""Mean of :math:`\log(1 + e^{-y_i a_i w})`, plus :math:`\tfrac\lambda2 \|w\|^2`.

    Attributes:
        features: a [m, d] float64.
        labels: y [m] float64, -1 or 1; 0 counts as -1.
        l2: lambda > 0.
    """

    features: np.ndarray
    labels: np.ndarray
    l2: float

    @property
    def smoothness(self) -> float:
        r"""An upper bound on the eigenvalues of the Hessian.

        It is :math:`\lambda_{\max}(A^\top A)/(4 m)` plus ``l2``, where A holds the
        features of the m samples.
        """
        largest = np.linalg.norm(self.features, 2) ** 2
        return float(largest / (4 * len(self.labels)) + self.l2)

    def loss(self, w: np.ndarray) -> float:
        """Return the loss at w [d]."""
        margin = _signs(self.labels) * (self.features @ w)
        return float(np.logaddexp(0, -margin).mean() + 0.5 * self.l2 * w @ w)

    def gradient(self, w: np.ndarray) -> np.ndarray:
        """Return the gradient at w [d]."""
        return logistic_gradient(w, self.features, self.labels, self.l2)

    def hessian(self, w: np.ndarray) -> np.ndarray:
        """Return the Hessian [d, d] at w."""
        p = 1 / (1 + np.exp(-np.abs(self.features @ w)))
        curved = (self.features * (p * (1 - p))[:, None]).T @ self.features
        return curved / len(self.labels) + self.l2 * np.eye(self.features.shape[1])

    def optimum(self, tolerance: float = 1e-14) -> np.ndarray:
        """Compute the optimum [d] by Newton's method in float64.

        Args:
            tolerance: limit for the gradient's largest element.

        Raises:
            ValueError: if a label is not -1, 0 or 1.
            RuntimeError: if the tolerance is not reached in 50 steps.
        """
        if not np.isin(self.labels, (-1, 0, 1)).all():
            raise ValueError(
                "Logistic.optimum: labels must be -1 and 1, or 0 and 1; got "
                f"{np.unique(self.labels)[:5].tolist()}. Pass labels == one_of_them."
            )
        w = np.zeros(self.features.shape[1])
        for _ in range(50):
            gradient = self.gradient(w)
            if np.abs(gradient).max() <= tolerance:
                return w
            step = np.linalg.solve(self.hessian(w), gradient)
            size, before = 1.0, self.loss(w)
            while size > 1e-4 and self.loss(w - size * step) > before + 1e-12:
                size /= 2
            w = w - size * step
        raise RuntimeError(
            "Logistic.optimum: after 50 steps of Newton's method the gradient is still "
            f"{np.abs(self.gradient(w)).max():.1e}, above {tolerance}. Use a larger l2 "
            "or tolerance."
        )

    def split(
        self, n: int, by_label: bool = False, seed: int = 0, *, unequal: bool = False
    ) -> list["Logistic"]:
        """Split the samples among n workers.

        Args:
            n: number of workers.
            by_label: sort by label, which is most heterogeneous; otherwise shuffle.
            seed: random seed of the order.
            unequal: allow parts that differ by one sample. Weight each part's loss by
                its number of samples to get the whole problem.

        Raises:
            ValueError: if n does not divide the number of samples, without ``unequal``.
        """
        if (rest := len(self.labels) % n) and not unequal:
            raise ValueError(
                f"Logistic.split: {len(self.labels)} samples give {n} workers unequal "
                "parts, so the mean of their losses has another optimum than the whole "
                f"problem. Split Logistic(features[:-{rest}], labels[:-{rest}], l2) "
                "and use its optimum(); or pass unequal=True, and weight each part by "
                "its number of samples."
            )
        order = np.random.default_rng(seed).permutation(len(self.labels))
        if by_label:
            order = order[np.argsort(self.labels[order], kind="stable")]
        return [
            Logistic(self.features[part], self.labels[part], self.l2)
            for part in np.array_split(order, n)
        ]
