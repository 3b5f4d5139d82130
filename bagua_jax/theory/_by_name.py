"""Make the whole update of a registered algorithm: the algorithm with SGD."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import optax

from bagua_jax import _guard, algorithms
from bagua_jax._internal.extra_args import starts_from_init, with_known_keywords
from bagua_jax._internal.in_optax.place import unchecked
from bagua_jax._internal.partials import unbound
from bagua_jax._internal.reloading import is_same_function
from bagua_jax.entries import Entry

AXIS = "workers"
"""The axis on which studies and predictions run a transform."""

REGISTRY = algorithms.REGISTRY


class _Name(str):
    """The name of a user's function, which may since have been given to another one."""

    entry: Entry


def is_known(name: object) -> bool:
    """Return whether this is the name of an algorithm."""
    return isinstance(name, _Name) or name in REGISTRY


def entry_of(name: str) -> Entry:
    """Return the entry of a known name."""
    return name.entry if isinstance(name, _Name) else REGISTRY[name]


def is_built_in(name: str) -> bool:
    """Return whether a name is ours, and no user's entry has taken it."""
    ours = getattr(algorithms, name, None)
    return name in REGISTRY and REGISTRY[name].factory is ours


def name_of(function: Callable[..., Any]) -> str | None:
    """Return the name of an ``@algorithm`` function; ``None`` for other functions."""
    for name, entry in REGISTRY.items():
        if is_same_function(entry.factory, function):
            return name
    entry = getattr(function, "_entry", None)
    if not isinstance(entry, Entry) or not is_same_function(entry.factory, function):
        return None
    name = _Name(f"{function.__module__}:{function.__name__}")
    name.entry = entry
    return name


def resolve(
    algorithm: str | Callable[..., Any], options: Mapping[str, Any]
) -> tuple[str | Callable[..., Any], dict[str, Any]]:
    """Return the name and all options of an ``@algorithm`` function, or of a partial.

    A name stays as it is, and so does a whole ``make(learning_rate)``.
    """
    function, all_options = unbound(algorithm, options)
    if isinstance(algorithm, str) or (name := name_of(function)) is None:
        return algorithm, dict(options)
    awaits_rate = (
        function is not algorithm
        and not entry_of(name)._takes_optimizer
        and "axis_name" in all_options
        and not accepts(algorithm, **options)
    )
    may_be_whole = entry_of(name).is_optimizer or awaits_rate
    if may_be_whole and accepts(algorithm, 0.0, **options):
        return algorithm, dict(options)
    return name, all_options


def accepts(function: Callable[..., Any], /, *args: Any, **keywords: Any) -> bool:
    """Return whether a function can be called with these arguments."""
    try:
        inspect.signature(function).bind(*args, **keywords)
    except TypeError:
        return False
    return True


def with_sgd(
    name: str, options: Mapping[str, Any], learning_rate: Any, momentum: Any = None
) -> optax.GradientTransformationExtraArgs:
    """Put SGD before or after an algorithm, or give the rate to one that optimizes.

    An algorithm that needs to know the rate of SGD gets it, unless the options have it.
    """
    entry = entry_of(name)
    options = {"axis_name": AXIS, **options}
    if entry._takes_optimizer:
        return entry.factory(optax.sgd(learning_rate, momentum), **options)
    if entry.is_optimizer:
        if "learning_rate" in options:
            return entry.factory(**options)
        return entry.factory(learning_rate, **options)
    if "learning_rate" in inspect.signature(entry.factory).parameters:
        options.setdefault("learning_rate", learning_rate)
    sgd, tx = optax.sgd(learning_rate, momentum), entry.factory(**options)
    parts = (tx, sgd) if entry.placement == "gradient" else (sgd, tx)
    return unchecked(optax.chain(*parts))


def update(tx: Any, grads: Any, state: Any, params: Any, extra: dict[str, Any]) -> Any:
    """Call ``tx.update`` with those of the extra arguments that it accepts."""
    with starts_from_init(True), _guard.off():
        return with_known_keywords(tx.update, (grads, state, params), extra)
