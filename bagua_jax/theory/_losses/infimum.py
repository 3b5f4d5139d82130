"""The least value of a convex loss, whose minimizer may be large, ambiguous or absent.

This is Newton's method with a line search. Conjugate gradients find its steps, so the
Hessian is never stored, and it may be singular.
"""

import functools
from collections.abc import Callable

import jax
import numpy as np

from bagua_jax._internal.text.slow_loops import counted
from bagua_jax.theory._losses.traced import Columns, TracedLoss

_NEWTON_STEPS = 200
_HALVINGS = 100  # of all line searches together; a kink soon uses them up
_PRODUCTS = 2_000  # with the Hessian, for one step
_ALL_PRODUCTS = 10_000  # a run must not wait for hours for one more metric

_Product = Callable[[np.ndarray], np.ndarray]


class _NotConvexError(Exception):
    """A direction has a negative or an undefined curvature."""


def search(loss: TracedLoss, data: Columns, x: np.ndarray) -> float | None:
    """Return the infimum of the workers' mean loss, by a descent from x [d].

    It is ``None`` if the descent meets negative curvature, or does not converge.
    """

    @jax.jit
    def mean_loss(x, data):
        return [a.mean(0) for a in jax.vmap(loss.value_and_grad, (None, 0))(x, data)]

    @jax.jit
    def product(x, data, vector):
        return jax.jvp(lambda x: mean_loss(x, data)[1], [x], [vector])[1]

    def evaluate(x):
        value, gradient = mean_loss(x, data)
        return float(value), np.asarray(gradient)

    data = jax.device_put(data)
    hessian = _Hessian(len(x), noise=1e-6 if loss.is_single else 1e-13)
    rounding = 1e-7 if loss.is_single else 1e-15
    value, gradient = evaluate(x)
    first = value
    halvings = 0
    for _ in counted(range(_NEWTON_STEPS), "least loss: Newton step {} of at most {}"):
        try:
            step = hessian.solve(functools.partial(product, x, data), gradient)
        except (_NotConvexError, NotImplementedError, TypeError, ValueError):
            return None  # the other errors are JAX's, if there is no second derivative
        gain = float(gradient @ step)  # near the end, twice the gap
        slack = rounding * max(abs(first), abs(value))
        if abs(gain) <= slack:
            return value - gain / 2
        if hessian.products > _ALL_PRODUCTS:
            return None
        while not evaluate(x - step)[0] <= value - gradient @ step / 4 + slack:
            step = step / 2
            halvings += 1
            if halvings > _HALVINGS:
                return None
        x = x - step
        value, gradient = evaluate(x)
    return None


class _Hessian:
    """Solves for Newton's steps, in units that do not depend on a feature's scale."""

    def __init__(self, d: int, noise: float):
        self.products = 0
        self._units = np.ones(d)
        self._noise = noise
        self._draw = functools.partial(np.random.default_rng(0).standard_normal, d)

    def solve(self, product: _Product, gradient: np.ndarray) -> np.ndarray:
        """Return the step [d] to subtract, or raise ``_NotConvexError``."""
        from scipy.sparse.linalg import LinearOperator, cg

        def scaled(vector):
            self.products += 1
            image = self._units * np.asarray(product(self._units * vector))
            if not vector @ image >= -100 * self._noise * (vector @ vector):
                raise _NotConvexError
            return image + self._noise * vector

        self._balance(product)
        matrix = LinearOperator((len(gradient),) * 2, scaled, dtype=float)  # pyright: ignore
        cg(matrix, scaled(self._draw()), maxiter=10)  # a saddle has no gradient
        step, _ = cg(matrix, self._units * gradient, rtol=1e-4, maxiter=_PRODUCTS)
        return self._units * step

    def _balance(self, product: _Product) -> None:
        """Bring the norm of each row near 1, as estimated from random vectors."""
        for _ in range(4):
            images = [product(self._units * self._draw()) for _ in range(4)]
            norms = self._units * np.sqrt(np.mean(np.square(images), 0))
            self._units /= np.sqrt(np.where(norms > 1e-100, norms, 1))
