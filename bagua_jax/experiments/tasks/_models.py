"""Make a task from a model of flax linen, flax NNX or Equinox."""

import functools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from bagua_jax._internal import precision
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments.tasks import (
    _broadcasts,
    _checks,
    _modules,
    _owners,
    _supervised,
)
from bagua_jax.experiments.tasks.base import Task
from bagua_jax.experiments.tasks.data import Data

_ELEMENTS_AT_ONCE = 2**20


def from_model(
    model: Any,
    x: Any,
    y: Any,
    *,
    test: float | tuple[Any, Any] | tuple[Any, Any, Any] = 0.2,
    loss: _supervised.Loss | None = None,
    title: str = "",
    clients: Any = None,
) -> Task:
    """Make a task from a flax linen, flax NNX or Equinox model and its data.

    Dropout gets a different key on each worker and step. Each worker has its own batch
    statistics; the evaluation uses their mean, with dropout turned off.
    NNX and Equinox modules are switched between these modes by their library. Any model
    also gets its arguments ``train``, ``training``, ``is_train``, ``is_training``,
    ``deterministic``, ``use_running_average`` and ``inference``; a linen module may
    have them as fields. A layer that is built in the mode of an evaluation stays
    frozen, as does one that is called like ``self.norm(x, use_running_average=True)``.

    A large test set passes through the model in chunks, if the
    model's program shows that it treats each sample alone.

    Args:
        model: a linen module; or a function ``key -> module`` for NNX and Equinox, such
            as ``lambda key: Net(nnx.Rngs(key))``. If you pass such a module itself, all
            seeds start from its weights. Flax models get a batch. Equinox models get
            one sample, then their ``eqx.nn.State`` if they have one, and ``key`` if
            they take it.
        x: inputs, an array or a tree of arrays with N samples along the first axis.
        y: targets of the N samples: integer classes from 0, or floats. With the default
            loss, classes may also be a column [N, 1], or one-hot rows. For the
            classes 0 and 1, the model may return a single logit.
            The class -100 is padding, and counts in neither that loss nor the accuracy.
            With your own loss, the accuracy leaves out all negative classes.
        test: the share of samples that the run's seed sets aside for the evaluation;
            or the test set, ``(x, y)`` or ``(x, y, clients)``.
        loss: ``(outputs, y) -> loss``, which is averaged if it is an array. By default
            the cross-entropy for classes, and the mean squared error for floats. An
            evaluation calls your loss once, with the outputs of all test samples.
        title: shown in tables and figures; by default the name of the model's class.
        clients: the owner of each of the N samples, as any numbers or strings; for
            ``sharding: natural``. Clients are numbered in the sorted order of these
            ids. The test split leaves each client at least one training sample, and
            the test samples keep their clients.

    Returns:
        A task whose metrics are the accuracy (for classes) and the loss. For up to
        100 classes, or 25 with a label for each token, a run also records
        ``balanced_accuracy`` and the macro ``f1``, and ``auc`` for two. If the test
        samples have clients, it records ``accuracy_client_min`` and ``_p10``; for a
        regression, ``loss_client_max`` and ``_p90``.

    Raises:
        TypeError: if the model is not of one of the three libraries.
        ValueError: if inputs, targets and clients differ in length; if the model would
            not be trained as it is written; if your loss broadcasts outputs [B, 1]
            against targets [B]; or, with the default loss, if the data are not finite
            or a class has no output.

    Example:
        >>> from flax import linen as nn
        >>> x = np.random.default_rng(0).normal(size=(100, 3))
        >>> task = from_model(nn.Dense(2), x, (x[:, 0] > 0).astype(int))
        >>> task.title, task.data(0, 4).train["x"].shape
        ('Dense', (80, 3))
    """
    sets = {"": _samples(x, y, "")}
    if isinstance(test, tuple | list):
        sets["test "] = _samples(test[0], test[1], "test ")
    elif not 0 < test < 1:
        raise ValueError(
            f"from_model: test must be a share between 0 and 1, or (x, y); got {test}."
        )
    owners, ids, tested = _clients(clients, test, sets)
    example = jax.tree.map(lambda array: array[:2], sets[""]["x"])
    name, (init, apply, state_names) = _modules.as_functions(model, example)
    init = _traced_once(init)
    params, state = jax.eval_shape(lambda: init(jax.random.key(0)))

    def output_types(inputs):
        return jax.eval_shape(
            lambda *args: apply(*args, jax.random.key(0)), params, state, inputs
        )[0]

    if loss is not None:
        _broadcasts.refuse(loss, output_types, sets[""])
    else:
        outputs = output_types(example)
        if _is_one_logit(outputs, [samples["y"] for samples in sets.values()]):
            _refuse_a_probability(apply, params, state, example)
            apply = _with_two_logits(apply)
            outputs = output_types(example)
        for samples in sets.values() if _are_one_hot(sets.values(), outputs) else ():
            samples["y"] = samples["y"].argmax(-1).astype(np.int32)
        for which, samples in sets.items():
            samples["y"] = _default_targets(samples, outputs, which)
    x, y = sets[""]["x"], sets[""]["y"]
    is_padded = any(_has_padding(samples["y"]) for samples in sets.values())
    default = _supervised.padded_loss if is_padded else _supervised.default_loss
    criterion = loss or default
    is_weighted = is_padded and loss is None
    has_state = bool(jax.tree.leaves(state))
    empty = None if has_state else state

    def batch_loss(params, batch, key, state=empty):
        outputs, state = apply(params, state, batch["x"], key)
        value = criterion(*precision.wide_floats((outputs, batch["y"]))).mean()
        return (value, state) if has_state else value

    def predict(params, samples, state=empty):
        return apply(params, state, samples["x"], None)[0]

    def data(seed, workers):
        del workers
        if not isinstance(test, tuple | list):
            return _supervised.split(x, y, test, seed, owners, ids)
        found = Data(sets[""], _supervised.groups(y), sets["test "])
        if owners is None:
            return found
        return _owners.with_owners(found, owners, tested, ids)

    evaluate = _supervised.Evaluation(
        predict,
        loss,
        is_padded=is_padded,
        by_class=True,
        by_client=bool(tested if "test " in sets else ids),
        is_binary=loss is not None and all(_is_binary(s["y"]) for s in sets.values()),
    )

    return Task(
        title or name,
        lambda key: init(key)[0],
        batch_loss,
        data,
        evaluate,
        (lambda batch: _supervised.labeled(batch["y"])) if is_weighted else None,
        takes_key=True,
        init_state=(lambda key: init(key)[1]) if has_state else None,
        state_names=state_names,
    )


def _traced_once(init: Callable[[jax.Array], Any]) -> Callable[[jax.Array], Any]:
    """Trace ``init``, which runs the model, once in a command; eager calls stay eager.

    A setting of an initializer may be edited before the next command.
    """
    jitted: dict[object, Callable[[jax.Array], Any]] = {}  # it ends with the task

    def call(key: jax.Array) -> Any:
        if not isinstance(key, Tracer):
            return init(key)
        command = caches.command().token
        if command not in jitted:
            jitted.clear()
            jitted[command] = jax.jit(functools.partial(init))  # JAX has no trace of it
        return jitted[command](key)

    return call


# --- one logit for two classes ---


def _is_one_logit(outputs: Any, targets: list[Any]) -> bool:
    """Return whether a model has one output for each label, and these are 0 or 1."""
    shape = getattr(outputs, "shape", ())
    return (len(shape) == 1 or shape[-1:] == (1,)) and all(
        _supervised.are_classes(y)
        and y.size
        and y.max() <= 1
        and _negatives_are_padding(y)
        for y in targets
    )


def _with_two_logits(apply: Callable[..., Any]) -> Callable[..., Any]:
    """Give class 0 the logit 0; the softmax is then the sigmoid of the other one."""

    def two_logits(*arguments: Any) -> tuple[jax.Array, Any]:
        logit, state = apply(*arguments)
        logit = logit[:, None] if logit.ndim == 1 else logit
        return jnp.concatenate([jnp.zeros_like(logit), logit], -1), state

    return two_logits


def _refuse_a_probability(apply: Callable[..., Any], *arguments: Any) -> None:
    """Refuse an output between 0 and 1, which as a logit would always mean class 1."""
    traced = jax.make_jaxpr(lambda *x: apply(*x, None)[0])(*arguments)
    computing = [
        equation.primitive.name
        for equation in forms.all_equations(traced.jaxpr)
        if equation.primitive.name not in kinds.MOVES | kinds.COPIES
        and not forms.called(equation)
    ]
    if computing[-1:] == ["logistic"]:
        raise ValueError(
            "from_model: the default loss takes the model's one output as a logit, but "
            "the model ends with a sigmoid. Remove the sigmoid, or pass your own loss."
        )


def _is_binary(y: Any) -> bool:
    """Return whether each sample has one target, which is 0 or 1."""
    is_column = isinstance(y, np.ndarray) and y.size == len(y)
    return is_column and bool(((y == 0) | (y == 1)).all())


# --- data ---


def _clients(
    clients: Any, test: Any, sets: dict[str, dict[str, Any]]
) -> tuple[np.ndarray | None, list[_owners.Name], _owners.Clients | None]:
    """Return the owners of x, their ids, and the clients of a given test set."""

    def checked(ids: Any, which: str) -> list[_owners.Name]:
        count = len(jax.tree.leaves(sets[which])[0])
        return _owners.checked(ids, count, f"from_model: {which}clients")

    of_test = test[2] if "test " in sets and len(test) > 2 else None
    if clients is None:
        if of_test is not None:
            raise ValueError(
                "from_model: the test samples have clients, but x has none. Pass "
                "clients= too, or test=(x, y)."
            )
        return None, [], None
    owners, ids = _owners.numbered(checked(clients, ""))
    if of_test is None:
        return owners, ids, None
    numbers, names = _owners.numbered(checked(of_test, "test "), ids)
    return owners, ids, _owners.Clients(names, numbers, are_given=True)


def _samples(x: Any, y: Any, which: str) -> dict[str, Any]:
    """Convert inputs and targets to NumPy arrays of JAX's dtypes and equal length."""

    def convert(values: Any) -> np.ndarray:
        array = np.asanyarray(values)
        if array.dtype.kind in "OSU":
            raise ValueError(
                f"from_model: {which}x and y must be numbers, got "
                f"{array.ravel().tolist()[0]!r}. Number the classes from 0: "
                "np.unique(y, return_inverse=True)[1]."
            )
        return array.astype(jax.dtypes.canonicalize_dtype(array.dtype), copy=False)

    found = jax.tree.map(convert, {"x": x, "y": y}, is_leaf=lambda v: type(v) is list)
    if getattr(found["y"], "dtype", None) == np.bool_:
        found["y"] = found["y"].astype(np.int32)
    if len({array.shape[:1] for array in jax.tree.leaves(found)}) > 1:
        raise ValueError(
            f"from_model: {which}x and y must have equally many samples along their "
            f"first axis; got the shapes {jax.tree.map(np.shape, found)}."
        )
    return found


def _default_targets(samples: dict[str, Any], outputs: Any, which: str) -> np.ndarray:
    """Return the targets as the default loss takes them; refuse what it gets wrong."""
    if place := _checks.find_not_finite(samples):
        raise ValueError(f"from_model: {which}{place}. Remove or fill such values.")
    y = samples["y"]
    if not hasattr(outputs, "shape") or not hasattr(y, "shape"):
        raise ValueError(
            "from_model: the default loss needs one array of outputs and one of "
            "targets. Pass loss=lambda outputs, y: ..."
        )
    if not _supervised.are_classes(y):
        return y
    if outputs.ndim < 2 or outputs.shape[-1] < 2:
        raise ValueError(
            f"from_model: {which}y has integers, which are classes, but the model has "
            f"one output, which fits only the classes 0 and 1; got {y.min()} to "
            f"{y.max()}. Number two classes 0 and 1, give the model an output for each "
            "class, or pass y.astype(float) for a regression."
        )
    if y.ndim == outputs.ndim and y.shape[-1] == 1:
        y = y[..., 0]
    elif y.shape[1:] == outputs.shape[1:] and _is_one_hot(y):
        y = y.argmax(-1).astype(np.int32)
    if y.shape[1:] != outputs.shape[1:-1]:
        raise ValueError(
            f"from_model: a sample has outputs of the shape {outputs.shape[1:]}, so "
            f"its classes must have the shape {outputs.shape[1:-1]}; {which}y has "
            f"{y.shape[1:]}. For other targets pass loss=lambda outputs, y: ..."
        )
    if not (y.size and 0 <= y.max() < outputs.shape[-1] and _negatives_are_padding(y)):
        raise ValueError(
            f"from_model: the model has {outputs.shape[-1]} outputs, so classes must "
            f"be from 0 to {outputs.shape[-1] - 1}; {which}y has {y.min()} to "
            f"{y.max()}. Number them from 0 with np.unique(y, return_inverse=True)[1], "
            "or pass floats for a regression. Mark padding with -100."
        )
    return y


def _negatives_are_padding(y: np.ndarray) -> bool:
    return not _has_negatives(y) or all(
        ((rows >= 0) | (rows == _supervised.PADDING)).all() for rows in _in_parts(y)
    )


def _has_padding(y: Any) -> bool:
    """Return whether there are negative classes; -1 next to only 1 is a sign."""
    if not (_supervised.are_classes(y) and _has_negatives(y)):
        return False
    return any((abs(rows) != 1).any() for rows in _in_parts(y))


def _has_negatives(y: np.ndarray) -> bool:
    return y.dtype.kind != "u" and y.size > 0 and bool(y.min() < 0)


def _are_one_hot(sets: Iterable[dict[str, Any]], outputs: Any) -> bool:
    """Return whether all targets are floats that mark one of the model's outputs."""
    return hasattr(outputs, "shape") and all(
        isinstance(y, np.ndarray)
        and y.dtype.kind == "f"
        and y.shape[1:] == outputs.shape[1:]
        and _is_one_hot(y)
        for y in (samples["y"] for samples in sets)
    )


def _is_one_hot(y: np.ndarray) -> bool:
    if y.ndim < 2 or y.shape[-1] < 2:
        return False
    return all(
        ((rows == 0) | (rows == 1)).all() and (rows.sum(-1) == 1).all()
        for rows in _in_parts(y)
    )


def _in_parts(y: np.ndarray) -> Iterator[np.ndarray]:
    """Yield views of a few rows each, because a mapped file may not fit in memory."""
    count = max(1, _ELEMENTS_AT_ONCE // max(1, y[:1].size))
    return (y[start : start + count] for start in range(0, len(y), count))
