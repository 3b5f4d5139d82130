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

from bagua_jax._internal.jaxprs.flow import operations_on

_MODE_FLAGS = {  # name -> value in training
    **dict.fromkeys(("train", "training", "is_train", "is_training"), True),
    **dict.fromkeys(("deterministic", "use_running_average", "inference"), False),
}
_NO_FLAGS: Mapping[str, bool] = {}
_LAYER_FLAGS = "use_running_average", "deterministic"  # true freezes a layer of NNX
_LIKE_A_MODE = re.compile("train|eval|test|infer|determin|dropout|running")


class _Functions(NamedTuple):
    """A model as pure functions of dicts of arrays.

    Attributes:
        init: ``key -> params, state``.
        apply: ``(params, state, x, key) -> outputs, state``. The key is ``None`` in an
            evaluation. For checks, ``flags`` are further arguments of the model, and
            ``thaws`` trains the layers that were built frozen.
        state_names: as in ``Task``.
    """

    init: Callable[[jax.Array], tuple[Any, Any]]
    apply: Callable[..., tuple[Any, Any]]
    state_names: tuple[tuple[str, str], ...] = ()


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
        return type(module).__name__, _of_nnx(make, example)
    if is_module(module, "equinox"):
        return type(module).__name__, _of_equinox(make, example)
    raise TypeError(
        "from_model: model must be a flax linen module, or a function of a key that "
        f"returns a flax NNX or Equinox module; got {type(module).__name__}. For other "
        "models write a Task: see docs/own_task.md."
    )


def _mode(names: Any, training: bool) -> dict[str, bool]:
    """Return the values of the flags among ``names`` that choose a model's mode."""
    return {k: value == training for k, value in _MODE_FLAGS.items() if k in names}


def _activity(functions: _Functions, example: Any, **options: Any) -> tuple[int, int]:
    """Count the random draws of a training step, and the statistics that it updates."""
    key = jax.random.key(0)
    params, state = jax.eval_shape(lambda: functions.init(key))
    traced = jax.make_jaxpr(lambda *args: functions.apply(*args, **options))
    program = traced(params, state, example, key)
    operations = operations_on(program, [True] * len(program.in_avals))
    results = program.jaxpr.outvars[::-1][: len(jax.tree.leaves(state))]
    inputs = {*map(id, program.jaxpr.invars)}
    return operations.count("random_bits"), sum(id(x) not in inputs for x in results)


def _require_known_modes(
    name: str, defaults: Mapping[str, Any], functions: _Functions, example: Any
) -> None:
    """Refuse a flag that switches dropout or BatchNorm, and that nobody would set."""
    for flag, value in {} if _mode(defaults, True) else defaults.items():
        if type(value) is not bool or not _LIKE_A_MODE.search(flag):
            continue
        try:
            flipped = _activity(functions, example, flags={flag: not value})
        except Exception:  # it chooses other layers, so it is not a mode
            continue
        if flipped != _activity(functions, example):
            raise ValueError(
                f"from_model: {flag} of {name} switches dropout or BatchNorm, and "
                f"would stay {value} in training and in evaluation. Give it one of the "
                f"names {', '.join(_MODE_FLAGS)}."
            )


def _require_training(
    modes: Mapping[str, Any], cure: str, functions: _Functions, example: Any
) -> None:
    """Refuse a model whose layers are all frozen: it may be left from an evaluation."""
    if not modes or not all(modes.values()):
        return
    if _activity(functions, example) != _activity(functions, example, thaws=True):
        raise ValueError(
            "from_model: all layers with a mode are in that of an evaluation, such as "
            f"{next(iter(modes))}. To train them, {cure}. To freeze one, build it in "
            "training mode, and pass that flag where your model calls it."
        )


def _refuse_sown_losses(name: str, sown: Mapping[str, Any]) -> None:
    """Refuse a sown value that looks like a term of the loss: it would be dropped."""
    for path, x in sown.items():
        is_scalar = not np.shape(x) and not path.startswith("intermediates/")
        if is_scalar or "loss" in path.lower():
            raise ValueError(
                f"from_model: {name} sows {path.removesuffix('/0')}, which would not "
                "be part of the loss. Return it with the outputs, and pass loss= to "
                "from_model. If it is only for inspection, remove the call of sow."
            )


def _defaults(module: Any) -> dict[str, Any]:
    return {name: x.default for name, x in _arguments(module).items()}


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

    name = type(model).__name__

    def in_mode(training: bool, flags: Mapping[str, bool]) -> tuple[Any, dict]:
        flags = _mode(_MODE_FLAGS, training) | dict(flags)
        given = {k: x for k, x in flags.items() if k in _arguments(model)}
        fields = model.__dataclass_fields__.keys() & flags.keys() - given.keys()
        return model.clone(**{k: flags[k] for k in fields}), given

    def init(key):
        module, given = in_mode(True, {})
        state = dict(nn.unbox(module.init(key, example, mutable=True, **given)))
        params = state.pop("params")
        sown = {"intermediates": state.pop("intermediates", {})}
        if state.keys() - {"batch_stats"}:  # `sow` appends to a collection in each call
            _, new = jax.eval_shape(apply, params, state, example, key)
            for kind in state.keys() & new.keys():
                if len(jax.tree.leaves(new[kind])) > len(jax.tree.leaves(state[kind])):
                    sown[kind] = state.pop(kind)
        _refuse_sown_losses(name, _by_name(sown))
        return params, state

    def apply(params, state, x, key, flags=_NO_FLAGS):
        module, given = in_mode(key is not None, flags)
        variables = {"params": params, **state}
        if key is None:
            return module.apply(variables, x, **given), state
        # Flax draws from the stream "params" for all streams that are not given.
        rngs = {"params": key}
        return module.apply(variables, x, **given, rngs=rngs, mutable=list(state))

    # A field such as use_dropout chooses the model, and not its mode.
    fields = {k: getattr(model, k) for k in model.__dataclass_fields__}
    fields = {k: x for k, x in fields.items() if "dropout" not in k}
    functions = _Functions(init, apply)
    _require_known_modes(name, fields | _defaults(model), functions, example)
    return functions


def _of_nnx(make: Callable[[jax.Array], Any], example: Any) -> _Functions:
    from flax import nnx

    def split(module):
        return nnx.split(module, nnx.Param, nnx.RngState, ...)

    graph, params, streams, state = jax.eval_shape(
        lambda: split(make(jax.random.key(0)))
    )
    fill_params, fill_streams, fill_state = map(_filler, (params, streams, state))
    built = nnx.merge(graph, params, streams, state)
    name = type(built).__name__

    def switches(module):
        """Return each layer that has a mode, and its flag, by their path."""
        return {
            ".".join(map(str, (*path, flag))): (layer, flag)
            for path, layer in nnx.iter_graph(module)
            for flag in _LAYER_FLAGS
            if is_module(layer, "flax.nnx") and type(getattr(layer, flag, 0)) is bool
        }

    is_frozen = {path: getattr(*switch) for path, switch in switches(built).items()}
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

    def apply(params, state, x, key, flags=_NO_FLAGS, thaws=False):
        training = key is not None
        key = key if training else jax.random.key(0)
        own = fill_params(params), fill_streams(seeded(key)), fill_state(state)
        module = nnx.merge(graph, *own)
        (module.train if training else module.eval)()
        for path, switch in switches(module).items():
            if is_frozen.get(path) and not thaws:
                setattr(*switch, True)
        given: dict[str, Any] = _mode(_arguments(module), training) | dict(flags)
        if "rngs" in _arguments(module):
            given["rngs"] = nnx.Rngs(jax.random.fold_in(key, len(streams)))
        outputs = module(x, **given)
        new = _by_name(split(module)[3])
        sown = {path: x for path, x in new.items() if path not in state}
        _refuse_sown_losses(name, {f"intermediates/{k}": x for k, x in sown.items()})
        return outputs, {path: new[path] for path in state}

    functions = _Functions(init, apply)
    _require_training(is_frozen, "call model.train() first", functions, example)
    _require_known_modes(name, _defaults(built), functions, example)
    return functions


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


def _of_equinox(make: Callable[[jax.Array], Any], example: Any) -> _Functions:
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

    def apply(params, state, x, key, flags=_NO_FLAGS, thaws=False):
        training = key is not None
        module = eqx.combine(
            fill_params(params), fill_buffers(state["buffers"]), static
        )
        if thaws or not training:
            module = eqx.nn.inference_mode(module, not training)
        module = jax.tree.map(
            lambda x: over(x) if is_norm(x) else x, module, is_leaf=is_norm
        )

        def one(sample, key):
            given: dict[str, Any] = _mode(_arguments(module), training) | dict(flags)
            given |= {"key": key} if "key" in _arguments(module) else {}
            if not has_state:
                return module(sample, **given), {}
            output, new = module(sample, fill_state(state["state"]), **given)
            return output, _by_name(new)

        size = len(jax.tree.leaves(x)[0])
        keys = jax.random.split(key if training else jax.random.key(0), size)
        outputs, new = jax.vmap(one, out_axes=(0, None), axis_name="batch")(x, keys)
        return outputs, state | {"state": new}

    def is_index(x):
        return isinstance(x, eqx.nn.StateIndex)

    numbers = {id(x): number for number, x in _by_name(arrays[2]).items()}
    state_names = tuple(
        (f"state/{numbers[id(x)]}", f"state/{path}")
        for path, index in _by_name(static, is_index).items()
        if is_index(index)
        for x in jax.tree.leaves(arrays[2].get(index))
    )
    functions = _Functions(init, apply, state_names)
    modes = {k: x for k, x in _by_name(static).items() if k.endswith("inference")}
    cure = "pass eqx.nn.inference_mode(model, False)"
    _require_training(modes, cure, functions, example)
    _require_known_modes(type(static).__name__, _defaults(static), functions, example)
    return functions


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
