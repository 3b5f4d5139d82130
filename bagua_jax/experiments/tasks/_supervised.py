"""Tasks that predict targets from inputs: their loss, metrics and test split."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax._internal import precision
from bagua_jax.experiments.tasks import _chunks, _owners
from bagua_jax.experiments.tasks.data import Data, generator, stratified_split

Loss = Callable[[Any, Any], jax.Array]

PADDING = -100
"""The label that the default loss leaves out, as in PyTorch and Hugging Face."""
_QUANTILES = 10  # groups of continuous targets, for `sharding: label`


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


def evaluation(
    predict: Callable[..., Any],
    loss: Loss | None = None,
    target: str = "y",
    *,
    is_padded: bool = False,
) -> _chunks.Chunked:
    """Make an ``evaluate``: the loss, after the accuracy if there are classes.

    Args:
        predict: ``(params, samples, *state) -> outputs``.
        loss: a user's loss. It need not be a mean, so it gets all outputs at once.
        target: the key of the targets in the samples.
        is_padded: whether there are negative classes, which do not count.
    """

    def scores(outputs, y):
        found = {
            "loss": (loss or _default_losses)(*precision.wide_floats((outputs, y)))
        }
        shape: Any = getattr(outputs, "shape", ())
        if are_classes(y) and shape[:-1] == y.shape and shape[-1] > 1:
            found["accuracy"] = (jnp.argmax(outputs, -1) == y).astype(jnp.float32)
        return found

    def per_sample(params, samples, *args, **kwargs):
        outputs = predict(params, samples, *args, **kwargs)
        return outputs if loss else scores(outputs, samples[target])

    def summarize(results, test):
        found = scores(results, test[target]) if loss else results
        counted = test[target] >= 0 if is_padded else None
        masks = {"accuracy": counted, "loss": None if loss else counted}
        return {x: jnp.mean(found[x], where=masks[x]) for x in sorted(found)}

    return _chunks.Chunked(per_sample, summarize)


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
    x: Any, y: Any, test_share: float, seed: int, owners: np.ndarray | None = None
) -> Data:
    """Split samples so that training and test set have equal shares of each group.

    With ``owners``, the client of each sample, every client keeps a training sample.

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
                "keeps one for training. Pass test=(x, y)"
            )

    def part(rows: np.ndarray) -> dict[str, Any]:
        return jax.tree.map(lambda array: array[rows], {"x": x, "y": y})

    data = Data(part(train), labels[train], part(test))
    return data if owners is None else _owners.with_owners(data, owners[train])
