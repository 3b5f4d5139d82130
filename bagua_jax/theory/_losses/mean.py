"""Evaluate the workers' mean loss on all rows, for many models."""

import functools
from typing import Any

import jax
import numpy as np
from jax.core import Tracer

from bagua_jax.theory import _derived
from bagua_jax.theory._losses.linear import Expansion
from bagua_jax.theory._losses.traced import Columns, TracedLoss

_NUMBERS_PER_CALL = 2**20  # of the data, times the models that are evaluated at once


class MeanLoss:
    """The mean of a loss over the workers, whose data are [n, samples, ...]."""

    def __init__(self, loss: TracedLoss, data: Columns):
        self._loss = loss
        self._data = data
        self._compiled = jax.jit(functools.partial(_of_models, loss))

    def measure(self, x: Any) -> tuple[Any, Any]:
        """Return the loss and its gradient's squared norm, [...], for x [..., d]."""
        models = x.reshape(-1, x.shape[-1])
        if isinstance(x, Tracer):
            results = _of_models(self._loss, models, self._data)
        else:
            with _derived.reading("from_loss"):
                results = [*map(np.array, self._compiled(models, self._data))]
        value, gradient = (a.reshape(x.shape[:-1])[()] for a in results)
        return value, gradient

    def follows(self, near: Expansion) -> bool:
        """Return whether the values are those of the quadratic with these gradients."""
        mean = near.whole.mean(0)
        hessian, slope = mean[:, :-1], mean[:, -1]
        sizes = np.array([0, 1, -1, 1e-2, 1e2, -1e2, 1e4])[:, None]
        moves = sizes * np.random.default_rng(2).standard_normal((7, len(slope)))
        values, _ = self.measure(near.point + moves)
        due = values[0] + ((slope + moves @ hessian / 2) * moves).sum(1)
        terms = (abs(slope) + abs(moves) @ abs(hessian)) * abs(moves)
        scale = abs(values) + abs(values[0]) + terms.sum(1)
        tolerance = 1e-4 if self._loss.is_single else 1e-9
        return bool((abs(values - due) <= tolerance * scale).all())


def _of_models(loss: TracedLoss, models: Any, data: Columns) -> Any:
    def one(x):
        values, gradients = jax.vmap(loss.value_and_grad, (None, 0))(x, data)
        return values.mean(), (gradients.mean(0) ** 2).sum()

    room = _NUMBERS_PER_CALL // sum(a.size for a in data)
    if len(models) <= max(1, room):
        return jax.vmap(one)(models)
    return jax.lax.map(one, models, batch_size=max(1, room))
