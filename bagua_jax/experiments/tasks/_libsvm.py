"""Convex problems on a file of LIBSVM, as in papers on distributed optimization."""

import functools
from pathlib import Path
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal import precision
from bagua_jax._internal.system import extras
from bagua_jax._internal.system.memory import memory_bytes
from bagua_jax._internal.workarounds.products import in_full_precision
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import (
    _curvature,
    _libsvm_file,
    _libsvm_losses,
    _libsvm_rows,
)
from bagua_jax.experiments.tasks.base import Task
from bagua_jax.experiments.tasks.data import Data
from bagua_jax.experiments.tasks.images import read_images

_COPIES = 8  # of the samples: on the host, for the workers, and to evaluate
_MODEL_COPIES = 32  # the solvers for L and for the optimum keep so many vectors
_MAX_CLASSES = 100  # for partitions by label; more targets are grouped by quantiles


def libsvm(
    path: str = "",
    l2: float | None = None,
    nonconvex: float = 0.0,
    test: str = "",
    loss: Literal["logistic", "squares"] = "logistic",
) -> Task:
    r"""Logistic regression or least squares on your LIBSVM file, with the exact gap.

    .. math:: f(x) = \tfrac1N \sum_j \log(1 + e^{-y_j a_j^\top x})
              + \tfrac\mu2 |x|^2 + \lambda \sum_k \frac{x_k^2}{1 + x_k^2}

    With ``loss=squares`` a row's term is :math:`\tfrac12 (a_j^\top x - y_j)^2`, and y
    is the file's label as it is. A large sparse file stays sparse.

    The model starts from zero and has no bias, and the values are used as they are. All
    N rows train. If the workers cannot have equally many, a few rows occur twice with
    half the weight, so that the mean of the workers' objectives is f. If clients
    differ in size and have equal weight, f in the metrics is the mean of their
    objectives.

    ``evaluate`` reports ``gap``, which is f(x) - min f, if f is convex;
    ``gradient_norm_sq``; and with a test file ``test_accuracy`` and ``test_loss``. The
    title states the smoothness L of f, its strong convexity mu, and their ratio. A
    single worker's objective can have a larger L; the largest is L_max. A config can
    use all three, as in ``learning_rate: 1/L``. For least squares with up to 2,000
    features, that mu includes the smallest eigenvalue of the data.

    Args:
        path: the file, plain or compressed with gzip, bzip2 or xz. Of its two labels
            the larger is y = 1. By default the data are the package's 1,797 digits,
            with y = 1 for 5 to 9.
        l2: mu; by default 1/N, or 0 with ``nonconvex``.
        nonconvex: lambda.
        test: a second file, which is only evaluated. Features that the first file
            lacks have the weight 0.
        loss: ``logistic`` or ``squares``, which has no ``test_accuracy``.

    Raises:
        ConfigError: if a file cannot be read, or has not two labels for the logistic
            loss. Also if its text, unpacked, exceeds a quarter of the memory, or its
            stored features an eighth.
    """
    if min(l2 or 0, nonconvex) < 0 or (test and not path):
        raise ConfigError(
            "task: libsvm needs l2 >= 0, nonconvex >= 0, and a path next to test; got "
            f"l2={l2}, nonconvex={nonconvex}, path={path!r}."
        )
    kind = _libsvm_losses.named(loss)
    parts = _read(path, test)
    if loss == "logistic":
        parts = _with_signs(parts, path, test)
    (features, labels), *held_out = parts
    count, dim = features.shape
    ridge = (0.0 if nonconvex else 1 / count) if l2 is None else l2
    matrix, per_row = kind.prepare(features, labels)
    rows = _libsvm_rows.stored(matrix)
    test_rows = [_libsvm_rows.stored(x) for x, _ in held_out]
    _require_memory(path, [rows, *test_rows])

    @in_full_precision
    def objective(x, batch):
        x, batch = precision.wide_floats((x, batch))
        losses = batch["weights"] * kind.terms(rows.times(batch, x), batch)
        penalty = ridge / 2 * jnp.sum(x**2)
        if nonconvex:
            penalty += nonconvex * jnp.sum(x**2 / (1 + x**2))
        return jnp.mean(losses) + penalty

    optimum = functools.cache(
        lambda: _libsvm_losses.minimize(kind, matrix, labels, ridge)
    )

    @functools.lru_cache(1)
    def arrays(workers, dtype):
        chosen, weights = _divisible(count, workers)
        train = rows.samples(chosen, dtype)
        train["weights"] = weights.astype(dtype)
        train |= {name: x[chosen].astype(dtype) for name, x in per_row.items()}
        known: dict[str, Any] = {"train": train}
        if not nonconvex:
            known["optimum"] = optimum().astype(dtype)
        for x, (_, y) in zip(test_rows, held_out, strict=True):
            known["test"] = x.features(dtype), y.astype(dtype)
        return Data(train, _classes(labels)[chosen], known)

    def data(seed, workers):
        del seed
        return arrays(workers, jnp.result_type(float))

    @in_full_precision
    def evaluate(x, known):
        train = known["train"]
        found = {"gradient_norm_sq": jnp.sum(jax.grad(objective)(x, train) ** 2)}
        if not nonconvex:
            # Each term's tangent at the optimum is subtracted, and not min f, which is
            # nearly f(x). The tangents add up to zero.
            best = known["optimum"]
            excess = kind.excess(rows.times(train, best), rows.times(train, x - best))
            penalty = ridge / 2 * jnp.sum((x - best) ** 2)
            found["gap"] = jnp.mean(train["weights"] * excess) + penalty
        if test_rows:
            features, y = known["test"]
            found |= kind.test_metrics(features @ x, y)
        return dict(sorted(found.items()))

    def smoothness_of(matrix):
        largest = _curvature.largest_eigenvalue(matrix) / matrix.shape[0]
        return kind.largest_curvature * largest + ridge + 2 * nonconvex

    def weighted(batch):
        from scipy.sparse import diags

        return diags(np.sqrt(batch["weights"])) @ rows.matrix_of(batch)

    def reweighted(data, factors):
        from scipy.sparse import csr_matrix

        train = jax.tree.map(np.asarray, data.train)  # a new mapping
        dtype = train["weights"].dtype
        weights = factors * train["weights"]
        train["weights"] = weights.astype(dtype)
        known = data.test | {"train": train}
        if not nonconvex:
            own = csr_matrix(rows.matrix_of(train), dtype=float)
            y = train.get("targets", np.ones(len(weights))).astype(float)
            best = _libsvm_losses.minimize(kind, own, y, ridge, weights)
            known["optimum"] = best.astype(dtype)
        return known

    smoothness, mu = smoothness_of(matrix), ridge + kind.strong_convexity(matrix)
    bounds = _curvature.Curvature(
        largest=lambda batch: smoothness_of(weighted(batch)),
        smallest=None if nonconvex else lambda _: mu,
        of_worker=lambda batch: ridge + kind.strong_convexity(weighted(batch)),
        evaluate=evaluate,
        of_gap=lambda known: smoothness_of(weighted(known["train"])),
        reweighted=reweighted,
    )
    _curvature.declare(objective, bounds)
    constants = "nonconvex" if nonconvex else f"mu = {mu:.4g}"
    constants += f", L/mu = {smoothness / mu:.5g}" if mu and not nonconvex else ""
    title = (
        f"{kind.title} on {Path(path).name or 'digits'} ({count:,} rows, "
        f"{dim:,} features; L = {smoothness:.5g}, {constants})"
    )
    return Task(title, lambda key: jnp.zeros(dim), objective, data, evaluate)


_Parts = list[tuple[Any, np.ndarray]]  # sparse features and labels of each file


def _read(path: str, test: str) -> _Parts:
    from scipy import sparse

    if not path:
        images, digits = read_images("digits")
        features = sparse.csr_matrix(images.reshape(len(digits), -1) / 16.0)
        return [(features, np.where(digits >= 5, 1.0, -1.0))]
    memory = memory_bytes()
    limits = {"max_bytes": memory // 4, "max_values": memory // (12 * _COPIES)}
    try:
        return _libsvm_file.read(*filter(None, (path, test)), **limits)
    except ModuleNotFoundError as error:
        raise ConfigError(extras.missing(error, "task: libsvm")) from None
    except ValueError as error:
        raise ConfigError(f"task: {error}") from None


def _with_signs(parts: _Parts, path: str, test: str) -> _Parts:
    """Replace two labels by -1 and 1."""
    labels = np.unique(parts[0][1])
    listed = ", ".join(f"{x:g}" for x in labels[:5]) + ", ..." * (len(labels) > 5)
    if len(labels) != 2:
        raise ConfigError(
            f"task: libsvm needs two labels, and {path} has {len(labels):,}: {listed}. "
            "For least squares, add loss=squares."
        )
    for other in np.setdiff1d(parts[-1][1], labels)[:1]:
        raise ConfigError(
            f"task: {test} has the label {other:g}, and {path} has only {listed}."
        )
    return [(x, np.where(y == labels[1], 1.0, -1.0)) for x, y in parts]


def _classes(labels: np.ndarray) -> np.ndarray:
    """Number the labels from 0 in their order."""
    values, ranks = np.unique(labels, return_inverse=True)
    return ranks * min(len(values), _MAX_CLASSES) // len(values)


def _require_memory(path: str, stored: list[Any]) -> None:
    count, dim = sum(x.matrix.shape[0] for x in stored), stored[0].matrix.shape[1]
    needed = _COPIES * sum(x.nbytes for x in stored) + _MODEL_COPIES * 8 * dim
    if needed > (memory := memory_bytes()):
        raise ConfigError(
            f"task: {path} has {count:,} rows of {dim:,} features, for which a run "
            f"needs {needed / 1e9:,.1f} GB, and this machine has {memory / 1e9:,.1f} "
            "GB. Use fewer rows or features."
        )


def _divisible(count: int, workers: int) -> tuple[np.ndarray, np.ndarray]:
    """Repeat some rows, so that workers get equally many; return rows and weights.

    A weighted mean over the new rows is the mean over the old ones.

    >>> [x.tolist() for x in _divisible(4, 3)]
    [[0, 1, 2, 3, 0, 2], [0.75, 1.5, 0.75, 1.5, 0.75, 0.75]]
    """
    extra = -count % workers if workers <= count else 0  # else the shards refuse
    rows = np.append(np.arange(count), np.arange(extra) * count // max(extra, 1))
    return rows, len(rows) / count / np.bincount(rows)[rows]
