"""Find mistakes in a task that would train without an error, or with an obscure one."""

import inspect
import re
import sys
from collections.abc import Mapping
from typing import Any, get_args

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import keystr

from bagua_jax._internal import warning
from bagua_jax.experiments.config.messages import RunError, describe_exception
from bagua_jax.experiments.tasks.base import Task
from bagua_jax.experiments.tasks.data import Data

_FROM_MODEL = "make the task with tasks.from_model (docs/own_task.md)"
_ADVICE = {  # by the name of flax's exception
    "InvalidRngError": "For dropout, set takes_key=True and add the argument `key` to "
    f"the loss; or {_FROM_MODEL}.",
    "ModifyScopeVariableError": "For BatchNorm, set init_state and add the argument "
    f"`state` to the loss; or {_FROM_MODEL}.",
}
_MAX_CLASSES_TRIED = 100
_MAX_VALUES_READ = 2**20


def advice(error: Exception, function: str) -> str:
    """Return the cure for an error in a task's function, after a blank; or ``""``."""
    cure = _ADVICE.get(type(error).__name__)
    if cure and function == "evaluate":
        cure = "Turn dropout and the update of statistics off in the evaluation."
    return f" {cure}" if cure else ""


def describe(error: Exception) -> str:
    """Describe an error in a task. JAX's cure for an unbound axis does not fit here."""
    axis = re.search(r"unbound axis name: (\w+)", str(error))
    if not (isinstance(error, NameError) and axis):
        return describe_exception(error)
    return (
        f"it communicates over the axis {axis[1]!r}, as a synchronized BatchNorm does. "
        "In a config only the algorithm communicates, because clients and asynchronous "
        "workers do not take their steps together. Remove axis_name from the model, "
        "and each worker normalizes by its own batch; or use GroupNorm, or your own "
        "loop (docs/per_worker.md)"
    )


def warn_of_none(
    parameters: Mapping[str, inspect.Parameter], given: Mapping[str, object]
) -> None:
    """Warn if an argument that has the choice ``none`` gets Python's ``None``."""
    for name, value in given.items():
        options = get_args(parameters[name].annotation)
        if value is None and any("none" in get_args(option) for option in options):
            warning.warn(
                f"task.{name}: None chooses the default {name}. To have no {name}, "
                f"write {name}=none in lower case."
            )


def warn_of_statistics(task: Task) -> None:
    """Warn if ``init`` returns flax's batch statistics among the parameters."""
    try:
        params = jax.eval_shape(lambda: task.init(jax.random.key(0)))
    except Exception:  # try_out reports it
        return
    statistic = getattr(sys.modules.get("flax.nnx"), "BatchStat", ())
    leaves = jax.tree.leaves_with_path(params, lambda x: isinstance(x, statistic))
    for path, x in leaves:
        if isinstance(x, statistic) or "['batch_stats']" in keystr(path):
            warning.warn(
                f"task: init returns batch statistics, such as {keystr(path)}, so they "
                "are trained and sent like parameters. Return them from the task's "
                f"init_state instead, or {_FROM_MODEL}."
            )
            return


def check_data(task: Task, data: Any) -> None:
    """Check the result of ``task.data``; errors are as in ``tasks.data_of``."""
    if not isinstance(data, Data):
        return
    labels = np.asarray(data.labels)
    for path, x in jax.tree.leaves_with_path(data.train):
        if np.ndim(x) and labels.ndim and len(x) < len(labels):
            raise RunError(
                f"the task's data have {len(labels):,} labels, but only {len(x):,} "
                f"samples in train{keystr(path)}. Pass the labels of the training "
                "samples, one for each."
            )
    if place := find_not_finite({"train": data.train, "test": data.test}):
        warning.warn(
            f"task: the data are not finite: {place}. Unless the loss masks such "
            "values, remove or fill them."
        )
    if labels.ndim == 1 and labels.dtype.kind == "i" and (labels < 0).any():
        _check_negative_labels(task, data.train, labels)


def find_not_finite(arrays: dict[str, Any]) -> str:
    """Name the first NaN or infinity in trees of arrays, or return ``""``.

    Arrays that are mapped from files are not read.

    >>> find_not_finite({"x": [np.array([[0, 1], [2, np.nan]])]})
    'x[0] has nan at index [1, 1] (1 of 4 values)'
    """
    for name, tree in arrays.items():
        for path, x in jax.tree.leaves_with_path(tree):
            if type(x) is not np.ndarray and not isinstance(x, jax.Array):
                continue
            if x.dtype.kind == "f" and (bad := ~np.isfinite(np.asarray(x))).any():
                first = np.unravel_index(bad.argmax(), x.shape)
                return (
                    f"{name}{keystr(path)} has {x[first]} at index "
                    f"{[*map(int, first)]} ({bad.sum():,} of {x.size:,} values)"
                )
    return ""


def lost_in_bfloat16(train: Any) -> list[str]:
    """Return a warning for each array with a column that bfloat16 cannot hold.

    Such a column has whole numbers that change. Or its values merge, with an error
    above a tenth of their spread. Only some rows of a large array are read.
    """
    sentences = []
    for path, leaf in jax.tree.leaves_with_path(train):
        if leaf.dtype not in (np.float32, np.float64) or not leaf.size:
            continue
        rows = np.asarray(leaf[:: 1 + leaf.size // _MAX_VALUES_READ], np.float32)
        x = rows.reshape(-1, rows.shape[-1] if rows.ndim > 1 else 1)
        rounded = x.astype(jnp.bfloat16).astype(np.float64)
        with np.errstate(invalid="ignore", over="ignore"):
            error = np.nan_to_num(rounded - x)
            is_coarse = error.std(0) > 0.1 * x.std(0, dtype=np.float64)
        is_whole = ((x == x.round()) | np.isnan(x)).all(0)
        for j in np.flatnonzero(error.any(0) & (is_whole | is_coarse)):
            if is_whole[j] or len(np.unique(rounded[:, j])) < len(np.unique(x[:, j])):
                i = abs(error[:, j]).argmax()
                column = f"[..., {j}]" * (rows.ndim > 1)
                sentences.append(
                    f"compute: bfloat16 rounds train{keystr(path)}{column}, such as "
                    f"{x[i, j]:g} to {rounded[i, j]:g}, but not the test data. Give "
                    "indices an integer array, standardize other values, or use "
                    "compute: float32."
                )
                break
    return sentences


def _check_negative_labels(task: Task, train: Any, labels: np.ndarray) -> None:
    """Refuse a loss that uses negative labels as indices, which count from the end.

    Labels of -1 and 1 are right for a hinge or logistic loss. So the gradient decides:
    it must change when the negative label of a sample is replaced by another label.
    """
    leaves, structure = jax.tree.flatten(train)
    is_label = [x.dtype.kind == "i" and np.array_equal(x, labels) for x in leaves]
    if not any(is_label):
        return
    sample, lowest = int(labels.argmin()), int(labels.min())

    @jax.jit
    def gradient(label):
        batch = [
            label[None] if own else x[sample : sample + 1]
            for x, own in zip(leaves, is_label, strict=True)
        ]
        key = jax.random.key(0)
        params, state = task.params_and_state(key)
        grad = jax.grad(task.loss_and_state, has_aux=True)
        return jax.tree.leaves(grad(params, structure.unflatten(batch), state, key)[0])

    cure = "Number the classes from 0: np.unique(y, return_inverse=True)[1]."
    try:
        own = gradient(np.int32(lowest))
    except Exception:  # try_out reports it
        return
    if not any(map(np.any, own)):
        return  # the loss masks this label
    for other in np.unique(labels)[:0:-1][:_MAX_CLASSES_TRIED]:
        if all(map(np.array_equal, own, gradient(np.int32(other)))):
            raise RunError(
                f"the task's data have the label {lowest} (sample {sample}), and the "
                f"loss cannot tell it from the label {other}. {cure}"
            )
    warning.warn(
        f"task: the data have the label {lowest} (sample {sample}). A cross-entropy "
        f"needs labels from 0. {cure}"
    )
