"""Tasks that predict targets from inputs: their loss, metrics and test split."""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax._internal import precision
from bagua_jax.experiments.tasks import _chunks, _owners
from bagua_jax.experiments.tasks._scores import Scores
from bagua_jax.experiments.tasks.data import Data, generator, stratified_split

Loss = Callable[[Any, Any], jax.Array]

PADDING = -100
"""The label that the default loss leaves out, as in PyTorch and Hugging Face."""
_QUANTILES = 10  # groups of continuous targets, for `sharding: label`
# The most classes that get further metrics, by the axes of the labels: one label for
# a sample, or one for each token. An alphabet has more.
_MAX_CLASSES = {1: 100, 2: 25}


def are_classes(y: Any) -> bool:
    """Return whether targets are class indices."""
    return hasattr(y, "dtype") and jnp.issubdtype(y.dtype, jnp.integer)


def default_loss(outputs: jax.Array, y: jax.Array) -> jax.Array:
    """Return the cross-entropy for integer targets, else the mean squared error."""
    return _default_losses(outputs, y).mean()


def padded_loss(outputs: jax.Array, y: jax.Array) -> jax.Array:
    """Return the mean cross-entropy of the labels that are not padding."""
    return _default_losses(outputs, jnp.maximum(y, 0)).sum(where=y >= 0) / labeled(y)


def labeled(y: jax.Array) -> jax.Array:
    """Count the labels that are not padding; a batch without any weighs almost 0."""
    return jnp.maximum(jnp.sum(y >= 0), 1e-6)


def _default_losses(outputs: jax.Array, y: jax.Array) -> Any:
    outputs, y = precision.wide_floats((outputs, y))
    if are_classes(y):
        return optax.softmax_cross_entropy_with_integer_labels(outputs, y)
    if outputs.size != y.size:
        raise ValueError(
            f"the model's outputs have the shape {outputs.shape}, and the targets "
            f"{y.shape}. Classes must be integers: y.astype(int)"
        )
    return (outputs.reshape(y.shape) - y) ** 2


@dataclasses.dataclass(frozen=True)
class Evaluation(_chunks.Chunks):
    """An ``evaluate`` that returns the loss, after the accuracy if there are classes.

    Attributes:
        predict: ``(params, samples, *state) -> outputs``.
        loss: a user's loss. It need not be a mean, so it gets all outputs at once.
        target: the key of the targets in the samples.
        is_padded: whether there are negative classes, which do not count.
        by_class: whether runs also record metrics such as F1, if there are few classes.
        by_client: whether the test samples have clients.
        is_binary: whether all targets are 0 or 1, so that one output ranks them.
    """

    predict: Callable[..., Any]
    loss: Loss | None = None
    _: dataclasses.KW_ONLY
    target: str = "y"
    is_padded: bool = False
    by_class: bool = False
    by_client: bool = False
    is_binary: bool = False

    def __call__(self, params: Any, test: Any, *args: Any, **kwargs: Any) -> Any:
        """Return the means; further arguments are passed to ``predict``."""
        plain = dataclasses.replace(self, by_class=False, by_client=False)
        return plain.with_scores(params, test, *args, **kwargs)[0]

    def with_scores(
        self, params: Any, test: Any, *args: Any, **kwargs: Any
    ) -> tuple[dict[str, jax.Array], Scores]:
        """Return the means, and from the same pass what further metrics need."""

        def compute(samples):
            return self.of_samples(params, samples, *args, **kwargs)

        return self.summarize(self.results(compute, test), test)

    def of_samples(self, params: Any, samples: Any, *args: Any, **kwargs: Any) -> Any:
        """Pass samples through the model; return a tree with an axis of samples."""
        outputs = self.predict(params, samples, *args, **kwargs)
        return outputs if self.loss else self._score(outputs, samples[self.target])

    def summarize(self, results: Any, test: Any) -> tuple[dict[str, jax.Array], Scores]:
        """Reduce what :meth:`of_samples` has returned for all test samples."""
        y = test[self.target]
        values, scores = self._score(results, y) if self.loss else results
        counted = y >= 0 if self.is_padded else None
        masks = {"accuracy": counted, "loss": None if self.loss else counted}
        means = {x: jnp.mean(values[x], where=masks[x]) for x in sorted(values)}
        if jax.tree.leaves(scores):
            scores = scores._replace(labels=y)
        name = min(values)
        samples = len(jax.tree.leaves(test)[0])
        if self.by_client and jnp.shape(values[name])[:1] == (samples,):
            scores = scores._replace(sums={name: _sums(values[name], masks[name])})
        return means, scores

    def _score(self, outputs: Any, y: Any) -> tuple[dict[str, jax.Array], Scores]:
        criterion = self.loss or _default_losses
        values = {"loss": criterion(*precision.wide_floats((outputs, y)))}
        shape: Any = getattr(outputs, "shape", ())
        scores = Scores()
        if are_classes(y) and shape[:-1] == y.shape and shape[-1] > 1:
            predicted = jnp.argmax(outputs, -1)
            values["accuracy"] = (predicted == y).astype(jnp.float32)
            if self.by_class and shape[-1] <= _MAX_CLASSES.get(y.ndim, 0):
                scores = Scores(predicted=predicted)
                if shape[-1] == 2:
                    logits = precision.wide_floats(outputs)
                    scores = scores._replace(margins=logits[..., 1] - logits[..., 0])
        elif self.by_class and self.is_binary and shape in ((len(y),), (len(y), 1)):
            # It may be a logit or a probability, so its threshold is not known.
            scores = Scores(margins=precision.wide_floats(outputs).reshape(y.shape))
        return values, scores


def _sums(values: jax.Array, mask: jax.Array | None) -> tuple[jax.Array, jax.Array]:
    """Return the sum of each sample's values that count, and their number."""
    mask = jnp.ones(values.shape, bool) if mask is None else mask
    axes = tuple(range(1, values.ndim))
    return values.sum(axes, where=mask), mask.sum(axes)


def groups(y: Any) -> np.ndarray:
    """Return ``Data.labels``: the class or decile of each target, or else zeros."""
    first = jax.tree.leaves(y)[0]
    if first is not y or y.size != len(y):
        return np.zeros(len(first), np.int32)
    if are_classes(y):
        return np.unique(y.ravel(), return_inverse=True)[1]
    ranks = np.argsort(np.argsort(y.ravel(), kind="stable"))
    return ranks * min(_QUANTILES, 1 + len(y) // 20) // len(y)


def split(
    x: Any,
    y: Any,
    test_share: float,
    seed: int,
    owners: np.ndarray | None = None,
    names: Sequence[_owners.Name] = (),
) -> Data:
    """Split samples so that training and test set have equal shares of each group.

    With ``owners``, the client of each sample, every client keeps a training sample.
    ``names`` are the ids of these clients.

    Raises:
        ValueError: if one of the sets is empty.
    """
    labels = groups(y)
    train, test = stratified_split(labels, test_share, seed)
    if not len(test):  # every class is too small to give a test sample
        order = generator(seed, "split").permutation(len(labels))
        test, train = np.split(order, [round(test_share * len(labels))])
    if not len(test) or not len(train):
        raise ValueError(
            f"{len(labels)} samples are too few for a test share of {test_share:g}"
        )
    if owners is not None:
        clients, first = np.unique(owners[test], return_index=True)
        kept = test[first[~np.isin(clients, owners[train])]]
        train, test = np.union1d(train, kept), np.setdiff1d(test, kept)
        if not len(test):
            raise ValueError(
                f"no test sample is left if each of the {owners.max() + 1:,} clients "
                "keeps one for training. Give a test set of its own with test="
            )

    def part(rows: np.ndarray) -> dict[str, Any]:
        return jax.tree.map(lambda array: array[rows], {"x": x, "y": y})

    data = Data(part(train), labels[train], part(test))
    if owners is None:
        return data
    clients = _owners.Clients([*names], owners[test])
    return _owners.with_owners(data, owners[train], clients, names)
