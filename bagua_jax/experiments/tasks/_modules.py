"""Modules of flax linen, flax NNX and Equinox as pure functions of arrays."""

import copy
import inspect
import re
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.warning import warn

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


def is_module(model: Any, library: str) -> bool:
    return isinstance(model, getattr(sys.modules.get(library), "Module", ()))


def as_functions(model: Any, example: Any) -> tuple[str, _Functions]:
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


def _warn_of_frozen(layers: Mapping[str, object], *flags: str) -> None:
    """Warn if layers were built in the mode of an evaluation, which training ends."""
    for flag in flags:
        if names := [k for k, x in layers.items() if getattr(x, flag, None) is True]:
            more = f" and {len(names) - 1} more" * (len(names) > 1)
            warn(
                f"from_model: training turns off {flag} of the layer {names[0]!r}"
                f"{more}. To freeze a layer, build it in training mode, and pass "
                f"{flag}=True where your model calls it."
            )


def _arguments(module: Any) -> Mapping[str, inspect.Parameter]:
    return inspect.signature(type(module).__call__).parameters


def _by_name(tree: Any, is_leaf: Callable[[Any], bool] | None = None) -> dict[str, Any]:
    """Return the leaves of a tree by path, so that checkpoints hold plain arrays."""
    return {
        jax.tree_util.keystr(path, simple=True, separator="/"): leaf
        for path, leaf in jax.tree.leaves_with_path(tree, is_leaf)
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
    nodes = nnx.iter_graph(nnx.merge(graph, params, streams, state))
    layers = {
        ".".join(map(str, path)): x for path, x in nodes if is_module(x, "flax.nnx")
    }
    _warn_of_frozen(layers, "use_running_average", "deterministic")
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
    _warn_of_frozen(_by_name(static, lambda x: hasattr(x, "inference")), "inference")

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


def with_arrays(model: Any, params: Any, state: Any) -> Any:
    """Put the arrays of :func:`as_functions` into a module, for an evaluation.

    Raises:
        ValueError: if they are those of another model.
    """

    def filled(tree, arrays):
        wanted = {k: np.shape(x) for k, x in _by_name(tree).items() if np.size(x)}
        stored = {k: np.shape(x) for k, x in (arrays or {}).items()}
        for name, _ in sorted(wanted.items() ^ stored.items()):
            raise ValueError(
                f"model: into must be like the model of from_model; {name} has the "
                f"shape {wanted.get(name)} in it, and {stored.get(name)} in the run."
            )
        return _filler(tree)(_by_name(tree) | (arrays or {}))

    if is_module(model, "flax.nnx"):
        from flax import nnx

        parts = nnx.split(nnx.clone(model), nnx.Param, nnx.RngState, ...)
        graph, weights, streams, rest = parts
        module = nnx.merge(graph, filled(weights, params), streams, filled(rest, state))
        module.eval()
        return module
    module, statistics = model if isinstance(model, tuple) else (model, None)
    if not is_module(module, "equinox"):
        raise TypeError(
            "model: into must be a module of flax NNX or Equinox; got "
            f"{type(module).__name__}. With linen, pass model() to its apply."
        )
    import equinox as eqx

    if statistics is None:
        module, statistics = eqx.nn.make_with_state(lambda: model)()
    state = state or {}
    weights, rest = eqx.partition(module, eqx.is_inexact_array)
    buffers, static = eqx.partition(rest, eqx.is_array)
    arrays = filled(weights, params), filled(buffers, state.get("buffers"))
    module = eqx.nn.inference_mode(eqx.combine(*arrays, static))
    statistics = filled(statistics, state.get("state"))
    has_state = isinstance(model, tuple) or jax.tree.leaves(statistics)
    return (module, statistics) if has_state else module
