"""Refuse a learning rate or a momentum that ``outer_optimizer`` would replace.

A value counts as given if it is not the default, or if the caller has named it. A
caller that names both and ``bucket_bytes`` writes out all defaults, as a run's stored
config and ``optax.inject_hyperparams`` do.
"""

import functools
import inspect
from collections.abc import Callable, Collection, Mapping
from typing import Any

import jax.core
import optax

from bagua_jax._internal.in_optax import effects

_REPLACED = "outer_learning_rate", "outer_momentum"
REPLACES = {"outer_optimizer": _REPLACED}


def refuses_ignored[**P, T](factory: Callable[P, T]) -> Callable[P, T]:
    """Decorate an algorithm that has all three arguments as keywords."""

    @functools.wraps(factory)
    def make(*args: P.args, **options: P.kwargs) -> T:
        tx = factory(*args, **options)
        _refuse(factory, options, _changed(factory, options) | _named(options))
        return tx

    return make


def check_config(factory: Callable[..., Any], options: Mapping[str, Any]) -> None:
    """Refuse a default value that a config names; the factory cannot see that."""
    named = _named(getattr(options, "given", ()))
    _refuse(factory, options, named - _changed(factory, options))


def refuse_changed(factory: Callable[..., Any], **options: Any) -> None:
    """Refuse only values that are not the defaults."""
    _refuse(factory, options, _changed(factory, options))


def _changed(factory: Callable[..., Any], options: Mapping[str, Any]) -> set[str]:
    parameters = inspect.signature(factory).parameters
    return {
        name
        for name in options.keys() & _REPLACED
        if not isinstance(options[name], jax.core.Tracer)
        and options[name] not in (None, parameters[name].default)
    }


def _named(names: Collection[str]) -> set[str]:
    is_written_out = {*_REPLACED, "bucket_bytes"} <= {*names}
    return set() if is_written_out else {*names} & {*_REPLACED}


def _has(optimizer: Any, name: str, value: Any) -> bool:
    """Return whether an optimizer, built or as a config writes it, repeats a value.

    A sweep over one field of ``outer_optimizer`` copies the other value into it.
    """
    if isinstance(optimizer, Mapping):
        return optimizer.get(name.removeprefix("outer_")) == value
    if callable(value) or isinstance(value, jax.core.Tracer):
        return False
    if not isinstance(optimizer, optax.GradientTransformation):
        return False
    factor = -value if name == "outer_learning_rate" else value
    return bool(effects.multiplies_by(optimizer, factor))


def _refuse(
    factory: Callable[..., Any], options: Mapping[str, Any], given: set[str]
) -> None:
    optimizer = options.get("outer_optimizer")
    if optimizer is None:
        return
    if ignored := {x for x in given if not _has(optimizer, x, options[x])}:
        raise ValueError(
            f"{factory.__name__}: would ignore {' and '.join(sorted(ignored))}, "
            "because outer_optimizer is given. Leave it out, and set the value in that "
            "optimizer; a sweep calls its rate outer_optimizer.learning_rate. fedavgm, "
            "fedadam and fedyogi take outer_learning_rate."
        )
