"""Find mistakes in a task that would train without an error, or with an obscure one."""

import functools
import inspect
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, get_args

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import keystr

from bagua_jax._internal import jaxprs
from bagua_jax.experiments.config.messages import (
    ConfigError,
    RunError,
    describe_exception,
)
from bagua_jax.experiments.tasks import _streams
from bagua_jax.experiments.tasks.base import Task
from bagua_jax.experiments.tasks.data import Data

_FROM_MODEL = "make the task with tasks.from_model (docs/own_task.md)"
_ADVICE = {  # by the name of flax's exception
    "InvalidRngError": "For dropout, set takes_key=True and add the argument `key` to "
    f"the loss; or {_FROM_MODEL}.",
    "ModifyScopeVariableError": "For BatchNorm, set init_state and add the argument "
    f"`state` to the loss; or {_FROM_MODEL}.",
}
_TRACED = (
    "JAX traces and compiles evaluate, so its arrays have no values yet. Use "
    "jax.numpy, or call NumPy or scikit-learn as in jax.pure_callback(lambda *arrays: "
    "np.float32(metric(*arrays)), jax.ShapeDtypeStruct((), np.float32), scores, y)."
)
_NEED_VALUES = (
    jax.errors.TracerArrayConversionError,
    jax.errors.TracerIntegerConversionError,
    jax.errors.ConcretizationTypeError,
    jax.errors.NonConcreteBooleanIndexError,
)
_MAX_CLASSES_TRIED = 100
_MAX_VALUES_READ = 2**20


def advice(error: Exception, function: str) -> str:
    """Return the cure for an error in a task's function, after a blank; or ``""``."""
    if function == "evaluate" and _needs_values(error):
        return f" {_TRACED}"
    cure = _ADVICE.get(type(error).__name__)
    if cure and function == "evaluate":
        cure = "Turn dropout and the update of statistics off in the evaluation."
    return f" {cure}" if cure else ""


def _needs_values(error: BaseException | None) -> bool:
    """Return whether code has read a tracer; a library may wrap that error."""
    if error is None:
        return False
    return isinstance(error, _NEED_VALUES) or _needs_values(error.__context__)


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


def refuse_none(
    parameters: Mapping[str, inspect.Parameter], given: Mapping[str, object]
) -> None:
    """Refuse Python's ``None`` for an argument that has the choice ``none``."""
    for name, value in given.items():
        options = get_args(parameters[name].annotation)
        if value is None and any("none" in get_args(option) for option in options):
            raise ConfigError(
                f"task.{name}: None would choose the default {name}. For that, remove "
                f"the argument. To have no {name}, write {name}=none in lower case."
            )


def refuse_statistics(params: Any) -> None:
    """Raise ``RunError`` if ``init`` has returned flax's batch statistics."""
    statistic = getattr(sys.modules.get("flax.nnx"), "BatchStat", ())
    for path, x in jax.tree.leaves_with_path(
        params, lambda x: isinstance(x, statistic)
    ):
        if isinstance(x, statistic) or "['batch_stats']" in keystr(path):
            raise RunError(
                f"the task's init returns batch statistics, such as {keystr(path)}, "
                "which would be trained and sent like parameters. Return them from the "
                f"task's init_state instead, or {_FROM_MODEL}."
            )


def check_data(task: Task, data: Any) -> None:
    """Check the result of ``task.data``; errors are as in ``tasks.data_of``."""
    if not isinstance(data, Data) or isinstance(data.labels, _streams.Labels):
        return
    labels = np.asarray(data.labels)
    for path, x in jax.tree.leaves_with_path(data.train):
        if np.ndim(x) and labels.ndim and len(x) < len(labels):
            raise RunError(
                f"the task's data have {len(labels):,} labels, but only {len(x):,} "
                f"samples in train{keystr(path)}. Pass the labels of the training "
                "samples, one for each."
            )
    if labels.ndim == 1 and labels.dtype.kind == "i" and (labels < 0).any():
        _check_negative_labels(task, data.train, labels)


def _not_finite(arrays: dict[str, Any]) -> Iterator[tuple[int, str]]:
    """Yield the first row and the description of each array with a NaN or infinity."""
    for name, tree in arrays.items():
        for path, x in jax.tree.leaves_with_path(tree):
            if type(x) is not np.ndarray and not isinstance(x, jax.Array):
                continue
            if x.dtype.kind == "f" and (bad := ~np.isfinite(np.asarray(x))).any():
                first = [*map(int, np.unravel_index(bad.argmax(), x.shape))]
                yield (
                    next(iter(first), 0),
                    f"{name}{keystr(path)} has {x[*first]} at index {first} "
                    f"({bad.sum():,} of {x.size:,} values)",
                )


def find_not_finite(arrays: dict[str, Any]) -> str:
    """Name the first NaN or infinity in trees of arrays, or return ``""``.

    Arrays that are mapped from files are not read.

    >>> find_not_finite({"x": [np.array([[0, 1], [2, np.nan]])]})
    'x[0] has nan at index [1, 1] (1 of 4 values)'
    """
    return next((text for _, text in _not_finite(arrays)), "")


def require_masked(task: Task, data: Data, batch_size: int, *, skips: bool) -> None:
    """Refuse data that are not finite, unless the task masks such values.

    Args:
        task: a task whose functions can be traced.
        data: its data.
        batch_size: samples of a batch, in which a mean may leave out the masked one.
        skips: whether the run skips a step whose gradient is not finite.
    """

    def is_finite(function: Callable[..., Any], samples: Any) -> bool:
        results = jax.tree.leaves(jax.jit(function)(samples))
        return all(np.isfinite(x).all() for x in results)

    def metrics(test):
        params, state = task.params_and_state(jax.random.key(0))
        return task.metrics(params, test, state)

    cure = (
        "Remove or fill such values, or mask them with jnp.where before they are used"
    )
    for row, place in () if skips else _not_finite({"train": data.train}):
        rows = (row + np.arange(batch_size)) % len(data.labels)
        batch = jax.tree.map(lambda x, rows=rows: x[rows], data.train)
        if not is_finite(functools.partial(_loss_and_gradient, task), batch):
            raise ConfigError(
                f"task: {place}, so its loss or gradient is not finite. {cure}. With "
                "on_nan: skip, all steps that have such a sample are lost."
            )
    place = find_not_finite({"test": data.test})
    if place and not is_finite(metrics, data.test):
        raise ConfigError(f"task: {place}, so a metric is not finite. {cure}.")


def _loss_and_gradient(task: Task, batch: Any) -> tuple[jax.Array, Any]:
    key = jax.random.key(0)
    params, state = task.params_and_state(key)
    compute = jax.value_and_grad(task.loss_and_state, has_aux=True)
    (loss, _), gradient = compute(params, batch, state, key)
    return loss, gradient


def require_fit_for_bfloat16(task: Task, train: Any) -> None:
    """Refuse an array with a column that bfloat16 cannot hold.

    The values of such a column merge, with an error above a tenth of their spread. Or
    it has whole numbers that change, and the loss makes integers of its array. Only
    some rows of a large array are read.
    """
    for index, (path, leaf) in enumerate(jax.tree.leaves_with_path(train)):
        if leaf.dtype not in (np.float32, np.float64) or not leaf.size:
            continue
        rows = np.asarray(leaf[:: 1 + leaf.size // _MAX_VALUES_READ], np.float32)
        x = rows.reshape(-1, rows.shape[-1] if rows.ndim > 1 else 1)
        rounded = x.astype(jnp.bfloat16).astype(np.float64)
        with np.errstate(invalid="ignore", over="ignore"):
            error = np.nan_to_num(rounded - x)
            is_coarse = error.std(0) > 0.1 * x.std(0, dtype=np.float64)
        is_index = error.any(0) & ((x == x.round()) | np.isnan(x)).all(0)
        if is_index.any():
            is_index &= _makes_integers(task, train, index)
        for j in np.flatnonzero(error.any(0) & (is_index | is_coarse)):
            if is_index[j] or len(np.unique(rounded[:, j])) < len(np.unique(x[:, j])):
                i = abs(error[:, j]).argmax()
                column = f"[..., {j}]" * (rows.ndim > 1)
                raise ConfigError(
                    f"compute: bfloat16 rounds train{keystr(path)}{column}, such as "
                    f"{x[i, j]:g} to {rounded[i, j]:g}, but not the test data. Give "
                    "indices an integer array, standardize other values, or use "
                    "compute: float32."
                )


def _makes_integers(task: Task, train: Any, index: int) -> bool:
    """Return whether the loss casts values of one array of floats to integers."""
    found = []

    def rule(eqn, marks):
        if any(marks) and eqn.primitive.name == "convert_element_type":
            found.append(jnp.issubdtype(eqn.params["new_dtype"], jnp.integer))
        return [
            any(marks) and jnp.issubdtype(getattr(x.aval, "dtype", int), jnp.floating)
            for x in eqn.outvars
        ]

    def loss(batch):
        key = jax.random.key(0)
        params, state = task.params_and_state(key)
        return task.loss_and_state(params, batch, state, key)[0]

    traced = jax.make_jaxpr(loss)(jax.tree.map(lambda x: x[:2], train))
    jaxprs.propagate(
        traced, [i == index for i in range(len(traced.in_avals))], any, rule
    )
    return any(found)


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
        return jax.tree.leaves(_loss_and_gradient(task, structure.unflatten(batch))[1])

    cure = "Number the classes from 0: np.unique(y, return_inverse=True)[1]."
    try:
        own = gradient(np.int32(lowest))
    except Exception:  # try_out reports it
        return
    if not any(map(np.any, own)):
        return  # the loss masks this label
    unused = labels.max() + 1 + np.arange(_MAX_CLASSES_TRIED)  # further outputs
    for other in *np.unique(labels)[:0:-1][:_MAX_CLASSES_TRIED], *unused:
        if all(map(np.array_equal, own, gradient(np.int32(other)))):
            raise RunError(
                f"the task's data have the label {lowest} (sample {sample}), and the "
                f"loss cannot tell it from the label {other}. {cure}"
            )
