"""Make a task from a model of flax linen, flax NNX or Equinox."""

import copy
import inspect
import re
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from bagua_jax._internal import precision
from bagua_jax._internal.warning import warn
from bagua_jax.experiments.tasks import _checks, _owners, _supervised
from bagua_jax.experiments.tasks.base import Task
from bagua_jax.experiments.tasks.data import Data

_MODE_FLAGS = {  # name -> value in training
    **dict.fromkeys(("train", "training", "is_train", "is_training"), True),
    **dict.fromkeys(("deterministic", "use_running_average", "inference"), False),
}
_LIKE_A_MODE = re.compile("train|eval|test|infer|determin|dropout|running")


class _Functions(NamedTuple):
    """A model as pure functions of dicts of arrays.

    Attributes:
        init: ``key -> params, state``.
        apply: ``(params, state, x, key) -> outputs, state``. The key is ``None`` in an
            evaluation.
    """

    init: Callable[[jax.Array], tuple[Any, Any]]
    apply: Callable[[Any, Any, Any, jax.Array | None], tuple[Any, Any]]


def from_model(
    model: Any,
    x: Any,
    y: Any,
    *,
    test: float | tuple[Any, Any] = 0.2,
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
    have them as fields. A large test set passes through the model in chunks, if the
    model's program shows that it treats each sample alone.

    Args:
        model: a linen module; or a function ``key -> module`` for NNX and Equinox, such
            as ``lambda key: Net(nnx.Rngs(key))``. If you pass such a module itself, all
            seeds start from its weights. Flax models get a batch. Equinox models get
            one sample, then their ``eqx.nn.State`` if they have one, and ``key`` if
            they take it.
        x: inputs, an array or a tree of arrays with N samples along the first axis.
        y: targets of the N samples: integer classes from 0, or floats. With the default
            loss, classes may also be a column [N, 1], or one-hot rows of integers.
        test: the share of samples that the run's seed sets aside for the evaluation;
            or the test set ``(x, y)``.
        loss: ``(outputs, y) -> loss``, which is averaged if it is an array. By default
            the cross-entropy for classes, and the mean squared error for floats. An
            evaluation calls your loss once, with the outputs of all test samples.
        title: shown in tables and figures; by default the name of the model's class.
        clients: the owner of each of the N samples, as any numbers or strings; for
            ``sharding: natural``. Clients are numbered in the sorted order of these
            ids. The test split leaves each client at least one training sample.

    Returns:
        A task whose metrics are the accuracy (for classes) and the loss.

    Raises:
        TypeError: if the model is not of one of the three libraries.
        ValueError: if inputs, targets and clients differ in length; or, with the
            default loss, if the data are not finite or a class has no output.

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
    if clients is not None:
        count = len(jax.tree.leaves(sets[""])[0])
        clients = _owners.numbered(clients, count, "from_model: clients")
    example = jax.tree.map(lambda array: array[:2], sets[""]["x"])
    name, (init, apply) = _as_functions(model, example)
    init = _traced_once(init)
    params, state = jax.eval_shape(lambda: init(jax.random.key(0)))
    if loss is None:
        outputs, _ = jax.eval_shape(
            lambda p, s: apply(p, s, example, jax.random.key(0)), params, state
        )
        for which, samples in sets.items():
            samples["y"] = _default_targets(samples, outputs, which)
    x, y = sets[""]["x"], sets[""]["y"]
    criterion = loss or _supervised.default_loss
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
            return _supervised.split(x, y, test, seed, clients)
        found = Data(sets[""], _supervised.groups(y), sets["test "])
        return found if clients is None else _owners.with_owners(found, clients)

    return Task(
        title or name,
        lambda key: init(key)[0],
        batch_loss,
        data,
        _supervised.evaluation(predict, loss),
        takes_key=True,
        init_state=(lambda key: init(key)[1]) if has_state else None,
    )


def _traced_once(init: Callable[[jax.Array], Any]) -> Callable[[jax.Array], Any]:
    """Reuse the trace of ``init``, which runs the model; eager calls stay eager."""
    cached = jax.jit(init)
    return lambda key: cached(key) if isinstance(key, Tracer) else init(key)


# --- data ---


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
        if _is_one_hot(y):
            warn(
                f"from_model: {which}y is one-hot, but floats get the squared error "
                "and no accuracy. For classes pass y.argmax(-1)."
            )
        return y
    if outputs.ndim < 2 or outputs.shape[-1] < 2:
        raise ValueError(
            f"from_model: {which}y has integers, which are classes, but the model has "
            "one output. Give it an output for each class, also for two classes; or "
            "pass y.astype(float) for a regression."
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
    if not 0 <= y.min() <= y.max() < outputs.shape[-1]:
        raise ValueError(
            f"from_model: the model has {outputs.shape[-1]} outputs, so classes must "
            f"be from 0 to {outputs.shape[-1] - 1}; {which}y has {y.min()} to "
            f"{y.max()}. Number them from 0 with np.unique(y, return_inverse=True)[1], "
            "or pass floats for a regression."
        )
    return y


def _is_one_hot(y: np.ndarray) -> bool:
    if y.ndim < 2 or y.shape[-1] < 2:
        return False
    return bool(((y == 0) | (y == 1)).all() and (y.sum(-1) == 1).all())


# --- libraries ---


def is_module(model: Any, library: str) -> bool:
    return isinstance(model, getattr(sys.modules.get(library), "Module", ()))


def _as_functions(model: Any, example: Any) -> tuple[str, _Functions]:
    """Return the name of a model's class, and the model as pure functions."""
    if is_module(model, "flax.linen"):
        return type(model).__name__, _of_linen(model, example)
    is_built = is_module(model, "flax.nnx") or is_module(model, "equinox")
    make = (lambda key: model) if is_built or not callable(model) else model
    found = []
    jax.eval_shape(lambda: found.append(make(jax.random.key(0))))
    module = found[0][0] if isinstance(found[0], tuple) else found[0]
    if is_module(module, "flax.nnx"):
        return type(module).__name__, _of_nnx(make)
    if is_module(module, "equinox"):
        return type(module).__name__, _of_equinox(make)
    raise TypeError(
        "from_model: model must be a flax linen module, or a function of a key that "
        f"returns a flax NNX or Equinox module; got {type(module).__name__}. For other "
        "models write a Task: see docs/own_task.md."
    )


def _mode(names: Any, training: bool) -> dict[str, bool]:
    """Return the values of the flags among ``names`` that choose a model's mode."""
    return {k: value == training for k, value in _MODE_FLAGS.items() if k in names}


def _arguments(module: Any) -> Mapping[str, inspect.Parameter]:
    return inspect.signature(type(module).__call__).parameters


def _by_name(tree: Any) -> dict[str, Any]:
    """Return the leaves of a tree by path, so that checkpoints hold plain arrays."""
    return {
        jax.tree_util.keystr(path, simple=True, separator="/"): leaf
        for path, leaf in jax.tree.leaves_with_path(tree)
    }


def _filler(tree: Any) -> Callable[[dict[str, Any]], Any]:
    """Return the inverse of :func:`_by_name`, for trees like this one."""
    names, structure = list(_by_name(tree)), jax.tree.structure(tree)
    return lambda leaves: structure.unflatten(leaves[name] for name in names)


def _of_linen(model: Any, example: Any) -> _Functions:
    from flax import linen as nn

    def in_mode(training: bool) -> tuple[Any, dict[str, bool]]:
        given = _mode(_arguments(model), training)
        fields = _mode(model.__dataclass_fields__.keys() - given.keys(), training)
        return model.clone(**fields), given

    defaults = {k: x.default for k, x in _arguments(model).items()}
    defaults = {k: getattr(model, k) for k in model.__dataclass_fields__} | defaults
    flags = [
        k for k, x in defaults.items() if type(x) is bool and _LIKE_A_MODE.search(k)
    ]
    if flags and not _mode(defaults, True):
        warn(
            f"{type(model).__name__}: {flags[0]} stays {defaults[flags[0]]} in "
            "training and in evaluation. If it switches dropout or BatchNorm, give it "
            f"one of the names {', '.join(_MODE_FLAGS)}."
        )

    def init(key):
        module, given = in_mode(True)
        state = dict(nn.unbox(module.init(key, example, **given)))
        params = state.pop("params")
        if state.keys() - {"batch_stats"}:  # `sow` appends to a collection in each call
            _, new = jax.eval_shape(apply, params, state, example, key)
            for name in state.keys() & new.keys():
                if len(jax.tree.leaves(new[name])) > len(jax.tree.leaves(state[name])):
                    del state[name]
                    warn(
                        f"{type(model).__name__}: what it sows into {name!r} is "
                        "dropped. For an auxiliary loss, return the value with the "
                        "outputs, and pass loss= to from_model."
                    )
        return params, state

    def apply(params, state, x, key):
        module, given = in_mode(key is not None)
        variables = {"params": params, **state}
        if key is None:
            return module.apply(variables, x, **given), state
        # Flax draws from the stream "params" for all streams that are not given.
        rngs = {"params": key}
        return module.apply(variables, x, **given, rngs=rngs, mutable=list(state))

    return _Functions(init, apply)


def _of_nnx(make: Callable[[jax.Array], Any]) -> _Functions:
    from flax import nnx

    def split(module):
        return nnx.split(module, nnx.Param, nnx.RngState, ...)

    graph, params, streams, state = jax.eval_shape(
        lambda: split(make(jax.random.key(0)))
    )
    fill_params, fill_streams, fill_state = map(_filler, (params, streams, state))
    streams = _by_name(streams)

    def init(key):
        _, params, _, state = split(make(key))
        return _by_name(params), _by_name(state)

    def seeded(key):
        """Give every random stream of the module a new key, and a count of 0."""
        return {
            name: jax.random.split(jax.random.fold_in(key, i), like.shape)
            if jnp.issubdtype(like.dtype, jax.dtypes.prng_key)
            else jnp.zeros(like.shape, like.dtype)
            for i, (name, like) in enumerate(streams.items())
        }

    def apply(params, state, x, key):
        training = key is not None
        key = key if training else jax.random.key(0)
        own = fill_params(params), fill_streams(seeded(key)), fill_state(state)
        module = nnx.merge(graph, *own)
        (module.train if training else module.eval)()
        given: dict[str, Any] = _mode(_arguments(module), training)
        if "rngs" in _arguments(module):
            given["rngs"] = nnx.Rngs(jax.random.fold_in(key, len(streams)))
        outputs = module(x, **given)
        new = _by_name(split(module)[3])
        return outputs, {name: new[name] for name in state}

    return _Functions(init, apply)


class _TakesConstants:
    """An ``eqx.nn.State`` that can be set to a constant inside ``shard_map``.

    Equinox wants the sharding of the old value, which a constant has not.
    """

    def __init__(self, state: Any):
        self.state = state

    def get(self, index: Any) -> Any:
        return self.state.get(index)

    def set(self, index: Any, value: Any) -> "_TakesConstants":
        value = jax.tree.map(
            lambda x, old: jnp.where(True, x, old), value, self.get(index)
        )
        self.state = self.state.set(index, value)
        return self


def _of_equinox(make: Callable[[jax.Array], Any]) -> _Functions:
    import equinox as eqx

    def parts(key):
        """Return parameters, other arrays, ``eqx.nn.State``, and all that is static."""
        made = make(key)
        if not isinstance(made, tuple):
            made = eqx.nn.make_with_state(lambda: made)()
        params, rest = eqx.partition(made[0], eqx.is_inexact_array)
        buffers, static = eqx.partition(rest, eqx.is_array)
        return params, buffers, made[1], static

    *arrays, static = eqx.filter_eval_shape(lambda: parts(jax.random.key(0)))
    fill_params, fill_buffers, fill_state = map(_filler, arrays)
    has_state = bool(jax.tree.leaves(arrays[2]))

    def is_norm(x):
        return isinstance(x, eqx.nn.BatchNorm)

    class OverSamples(eqx.nn.StatefulLayer):
        """A BatchNorm that is given the whole batch, so it needs no named axis.

        Inside ``shard_map``, JAX cannot take a ``pmean`` over an axis of ``vmap``.
        """

        norm: Any

        def __call__(self, x, state, *, key=None, inference=None):
            norm = copy.copy(self.norm)
            object.__setattr__(norm, "axis_name", ())
            arrays, rest = eqx.partition(norm, eqx.is_array)

            def call(arrays, x, state):
                own = _TakesConstants(state)
                y, _ = eqx.combine(arrays, rest)(x, own, inference=inference)
                return y, own.state

            def call_on_batch(size, is_mapped, arrays, x, state):
                y, state = call(arrays, jnp.moveaxis(x, 0, -1), state)
                return (jnp.moveaxis(y, -1, 0), state), (True, is_mapped[2])

            mapped = jax.custom_batching.custom_vmap(call)
            mapped.def_vmap(call_on_batch)
            return mapped(arrays, x, state)

    over: Any = OverSamples

    def init(key):
        params, buffers, state, _ = parts(key)
        return _by_name(params), {
            "buffers": _by_name(buffers),
            "state": _by_name(state),
        }

    def apply(params, state, x, key):
        training = key is not None
        module = eqx.combine(
            fill_params(params), fill_buffers(state["buffers"]), static
        )
        module = eqx.nn.inference_mode(module, not training)
        module = jax.tree.map(
            lambda x: over(x) if is_norm(x) else x, module, is_leaf=is_norm
        )

        def one(sample, key):
            given: dict[str, Any] = _mode(_arguments(module), training)
            given |= {"key": key} if "key" in _arguments(module) else {}
            if not has_state:
                return module(sample, **given), {}
            output, new = module(sample, fill_state(state["state"]), **given)
            return output, _by_name(new)

        size = len(jax.tree.leaves(x)[0])
        keys = jax.random.split(key if training else jax.random.key(0), size)
        outputs, new = jax.vmap(one, out_axes=(0, None), axis_name="batch")(x, keys)
        return outputs, state | {"state": new}

    return _Functions(init, apply)
