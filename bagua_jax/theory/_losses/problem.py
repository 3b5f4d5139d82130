"""A problem from any loss and the workers' data."""

import copy
import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import eval_context

from bagua_jax._internal import arguments
from bagua_jax._internal.workarounds.products import in_full_precision
from bagua_jax.theory import _derived
from bagua_jax.theory._derived.rows import Rows
from bagua_jax.theory._losses import infimum, kinks, linear, optimum
from bagua_jax.theory._losses.mean import MeanLoss
from bagua_jax.theory._losses.traced import TracedLoss, is_float
from bagua_jax.theory._losses.vectors import Layout

FOREIGN_GRADIENT = (
    "the gradient is not the derivative of the loss's value, as with stop_gradient"
)


class LossProblem:
    """A loss on the data of n workers; :func:`from_loss` describes its attributes."""

    def __init__(
        self,
        loss: Callable[[Any, Any], Any],
        params: Any,
        data: Any,
        batch_size: int | None,
    ):
        leaves, structure = jax.tree.flatten(params)
        self._layout = Layout(structure, tuple(x.shape for x in leaves))
        self._columns, batch_structure = jax.tree.flatten(data)
        self.params = params
        self.n, self._samples = self._columns[0].shape[:2]
        self.d = sum(x.size for x in leaves)
        self._batch_size = batch_size

        def flat_loss(x, batch):
            value = loss(self._layout.tree(x), batch_structure.unflatten(batch))
            arguments.require(
                getattr(value, "shape", None) == (),
                "from_loss: the loss must return one number, of the shape ()",
                jax.tree.map(jnp.shape, value),
                "Return only the mean over the rows of the batch.",
            )
            return value

        self._trace = functools.partial(TracedLoss, flat_loss, self.d, self._columns)
        self._full = self._trace(self._samples)
        self._batch = self._trace(batch_size) if batch_size else self._full
        self._traced = {
            self._samples: self._full,
            batch_size or self._samples: self._batch,
        }

    def __repr__(self) -> str:
        return (
            f"<Problem from a loss: {self.n} workers with {self._samples:,} rows each, "
            f"d={self.d}, batch_size={self._batch_size}>"
        )

    @functools.cached_property
    def optimum(self) -> Any:
        """The minimum of the mean loss, like ``params`` in NumPy's float64."""
        try:
            return self._layout.tree(self._minimum.copy())
        except _derived.NoPredictionError as error:
            raise ValueError(f"from_loss: {error}.") from None

    @functools.cached_property
    def least_loss(self) -> float:
        """The least mean loss; a convex loss needs no unique optimum for it."""
        if not isinstance(self._search, str):
            with eval_context():
                return float(self._mean.measure(self._search)[0])
        if self._infimum is None:
            raise ValueError(f"from_loss: no least loss is known, as {self._search}.")
        return self._infimum

    def gap(self, x: Any) -> Any:
        """Return the mean loss minus its minimum, [...], for models with leading axes.

        The result is in float64. In a traced function, such as ``observe``, it has the
        precision of the models.

        Raises:
            ValueError: if x is not like ``params``, or no least loss is known.
        """
        x = self._layout.stacked(x)
        if isinstance(self._search, str) or isinstance(self._hessians, str):
            return self._mean.measure(x)[0] - self.least_loss
        # This form subtracts no large numbers, so a small gap keeps its digits.
        away = x - np.array(self._search, x.dtype, ndmin=x.ndim)
        hessian = self._hessians.mean(0).astype(x.dtype)
        return (in_full_precision(lambda: away @ hessian)() * away).sum(-1) / 2

    def gradient_norm_sq(self, x: Any) -> Any:
        """Return the squared norm of the mean loss's gradient, like :meth:`gap`."""
        return self._mean.measure(self._layout.stacked(x))[1]

    @property
    def smoothness(self) -> float:
        """The largest curvature of any worker's loss: ``L_max`` in a config."""
        return self._constant("L_max")

    @property
    def strong_convexity(self) -> float:
        """The smallest curvature of the mean loss: ``mu`` in a config."""
        return self._constant("mu")

    def _constant(self, name: str) -> float:
        """Return ``L``, ``L_max`` or ``mu``, as the formulas of a config mean them."""
        if isinstance(each := self._hessians, str):
            raise ValueError(
                f"from_loss: L and mu are not known, as {each}. Use a number of your "
                "own."
            )
        values = np.linalg.eigvalsh(each if name == "L_max" else each.mean(0))
        largest = float(abs(values).max())
        if name != "mu":
            return largest
        rounding = (1e-6 if self._full.is_single else 1e-14) * largest
        return float(values[0]) if abs(values[0]) > rounding else 0.0

    @functools.cached_property
    def _mean(self) -> MeanLoss:
        return MeanLoss(self._full, self._columns)

    @functools.cached_property
    def _hessians(self) -> np.ndarray | str:
        """The workers' Hessians [n, d, d] if the loss is quadratic; or why not."""
        with eval_context():
            try:
                near = self._expansion
            except _derived.NoPredictionError:
                return "the problem has more than 2,048 workers x parameters"
            if near.miss:
                return "the loss is not quadratic"
            if self._has_foreign_gradient:
                return FOREIGN_GRADIENT
        return near.whole[..., :-1]

    @functools.cached_property
    def _has_foreign_gradient(self) -> bool:
        """Whether the gradient is linear, but not the derivative of the loss."""
        return not self._expansion.miss and not self._mean.follows(self._expansion)

    def _with_batch_size(self, size: int | None) -> "LossProblem":
        """Return the problem with other batches; errors are those of `_loss_on`."""
        if size == self._batch_size:
            return self
        other = copy.copy(self)
        vars(other).pop("_rows", None)
        other._batch_size = size
        other._batch = self._loss_on(size or self._samples)
        return other

    def _pooled(self) -> "LossProblem":
        """Return the problem of one worker with all rows; errors as in `_loss_on`."""
        other = copy.copy(self)
        for name, member in vars(LossProblem).items():
            if isinstance(member, functools.cached_property):
                vars(other).pop(name, None)
        other.n = 1
        other._samples = self.n * self._samples
        other._columns = [a.reshape(1, -1, *a.shape[2:]) for a in self._columns]
        other._full = self._loss_on(other._samples)
        other._batch = self._loss_on(self._batch_size or other._samples)
        return other

    @property
    def _minimum(self) -> np.ndarray:
        """The optimum [d]; a ``NoPredictionError`` if there is none."""
        if isinstance(self._search, str):
            raise _derived.NoPredictionError(self._search)
        return self._search

    @functools.cached_property
    def _search(self) -> np.ndarray | str:
        """The optimum, or why there is none: a failed search is the slowest."""
        start = self._layout.vectors(self.params, (), "from_loss")
        # The first use may be inside of a traced function, such as ``observe``.
        with eval_context(), _derived.reading("from_loss"):
            try:
                return optimum.minimize(self._full, self._columns, start)
            except _derived.NoPredictionError as error:
                return str(error)

    @functools.cached_property
    def _infimum(self) -> float | None:
        """The least mean loss, if it is convex; this needs no unique optimum.

        A large model must consist of vectors, as a linear one with one output does. For
        a network the search would take long, and find nothing.
        """
        has_matrix = any(np.squeeze(x).ndim > 1 for x in jax.tree.leaves(self.params))
        if has_matrix and self.d > optimum.MAX_PARAMETERS:
            return None
        start = self._layout.vectors(self.params, (), "from_loss")
        with eval_context(), _derived.reading("from_loss"):
            return infimum.search(self._full, self._columns, start)

    @functools.cached_property
    def _expansion(self) -> linear.Expansion:
        """The gradients near a random point, and whether they are linear."""
        with _derived.reading("predict"):
            return linear.expand(self._full, self._columns, self.d)

    @functools.cached_property
    def _rows(self) -> Rows:
        """The matrices of the gradient; those at the optimum if it is not linear."""
        near = self._expansion
        with _derived.reading("predict"):
            if near.miss:
                kinks.require_none(self._full, self._columns, self._minimum)
                whole = linear.of_workers(self._full, self._columns, self._minimum)
                near = linear.Expansion(self._minimum, whole, near.miss)
            return linear.read(near, self._batch, self._columns, self._batch_size)

    def _loss_on(self, rows: int) -> TracedLoss:
        """Return the loss for any number of rows, as it was given.

        Raises:
            ValueError: if that needs a new trace, and the loss has changed since.
        """
        if rows not in self._traced:
            with eval_context():
                arguments.require(
                    self._is_unchanged(),
                    "from_loss: the loss has changed since this problem was made, so "
                    f"it only takes batches of {sorted(self._traced)} rows",
                    rows,
                    "Call from_loss again.",
                )
                self._traced[rows] = self._trace(rows)
        return self._traced[rows]

    def _is_unchanged(self) -> bool:
        x = jnp.asarray(np.random.default_rng(0).uniform(0, 0.1, self.d))
        then, now = (
            jax.jit(jax.vmap(loss.gradient, (None, 0)))(x, self._columns)
            for loss in (self._full, self._trace(self._samples))
        )
        return np.array_equal(then, now, equal_nan=True)

    def _gradient(
        self, x: jax.Array, rows: list[jax.Array], key: jax.Array | None
    ) -> jax.Array:
        """Return the gradient on a worker's rows; with a key, on a batch of them."""
        if key is None or self._batch_size is None:
            return self._full.gradient(x, rows)
        shape = (self._batch_size,)
        drawn = jax.random.randint(key, shape, 0, self._samples, jnp.int32)
        return self._batch.gradient(x, [a[drawn] for a in rows])


def from_loss(
    loss: Callable[[Any, Any], Any],
    params: Any,
    data: Any,
    batch_size: int | None = None,
) -> LossProblem:
    """Make a problem for ``predict``, ``simulate`` and ``experiments.run`` from a loss.

    Any loss can be simulated and trained. Predictions need a unique optimum. They are
    exact if the gradient is linear in the parameters, as for least squares. For another
    smooth loss, such as the logistic one, ``predict`` holds near the optimum. The
    problem keeps the loss and the data as they are at this call.

    Args:
        loss: ``loss(params, batch)``, a JAX function that returns one number, usually a
            mean over the rows. A batch is like ``data``, with arrays [rows, ...].
        params: the initial model of every worker, an array or a tree of floats.
        data: an array [workers, samples, ...], or a tree of such arrays. If workers
            have unequal numbers of rows, repeat each one's rows up to a common
            multiple, or cut them to the smallest number.
        batch_size: the number of its own rows that each worker draws in a step, with
            replacement; ``None`` for the full gradient. An algorithm's ``gradient_fn``
            uses the step's batch, and its ``full_gradient_fn`` all of a worker's rows.

    Returns:
        The problem, with ``params``, the number ``n`` of workers, the number ``d`` of
        parameters, and ``optimum``. This is the minimum of the workers' mean loss on
        all rows, like ``params`` in float64; a local one if the loss is not convex. It
        is computed on first use, for at most 2,048 parameters. That raises a
        ``ValueError`` if the minimum is not unique, or the loss is not smooth there.

        ``gap(x)`` and ``gradient_norm_sq(x)`` measure models with any leading axes by
        the mean loss, whose minimum is ``least_loss``. A quadratic loss with at most
        2,048 workers x parameters also has ``smoothness``, the largest curvature of any
        worker, and ``strong_convexity``, the smallest of the mean loss.

    Raises:
        ValueError: if shapes or types do not fit, or the loss is not one number.

    Example:
        >>> from bagua_jax import theory
        >>> def loss(x, batch):
        ...     return jnp.mean((x - batch) ** 2) / 2
        >>> data = np.array([[0.0, 2.0], [4.0, 6.0]])
        >>> problem = theory.from_loss(loss, 0.0, data, batch_size=1)
        >>> found = theory.predict("gradient_allreduce", problem, learning_rate=0.4)
        >>> problem.optimum.round(9).item(), round(found.floor, 9)
        (3.0, 0.125)
        >>> problem.gap([3.0, 5.0]).round(9).tolist(), round(found.gap, 9)
        ([0.0, 2.0], 0.0625)
    """
    if batch_size is not None:
        cure = "Leave it out for the full gradient."
        arguments.require_integer(
            "from_loss", "batch_size", batch_size, 1, math.inf, cure
        )
    is_sparse = any(hasattr(a, "todense") for a in jax.tree.leaves(data))
    arguments.require(
        not is_sparse,
        "from_loss: the arrays of data must be dense",
        "a sparse matrix",
        "Convert it with np.asarray(a.todense()).",
    )
    params, data = jax.tree.map(np.array, (params, data))
    leaves = jax.tree.leaves(params)
    arguments.require(
        any(x.size for x in leaves) and all(map(is_float, leaves)),
        "from_loss: params must be an array or a tree of floats",
        [f"{x.dtype}{list(x.shape)}" for x in leaves[:8]],
        "Pass one worker's initial model, such as jnp.zeros(features).",
    )
    columns = jax.tree.leaves(data)
    arguments.require(
        len({a.shape[:2] for a in columns}) == 1
        and all(a.ndim >= 2 and a.size and a.dtype.kind not in "OSU" for a in columns),
        "from_loss: the arrays of data must hold numbers, and begin with the same two "
        "axes [workers, samples]",
        [f"{a.dtype}{list(a.shape)}" for a in columns[:8]],
        _cure_for(data),
    )
    return LossProblem(loss, params, data, batch_size)


def _cure_for(data: Any) -> str:
    """Say how to get arrays [workers, samples, ...] from these."""
    if any(a.dtype.kind in "OSU" for a in jax.tree.leaves(data)):
        return "Encode text as numbers, and convert a table with np.asarray(a, float)."
    return (
        "Split a table with a[: len(a) // n * n].reshape(n, -1, *a.shape[1:]). Join a "
        "list of the workers' shards with jax.tree.map(lambda *a: np.stack([x[:m] for "
        "x in a]), *shards), where m is the number of rows of the smallest."
    )
