"""Refuse a second momentum for a method that has its own, in configs and chains."""

import inspect
from collections.abc import Mapping
from typing import Any

import optax
from jax.core import Tracer

from bagua_jax._internal.in_optax import place

_FIELDS = "momentum", "b1"  # of a config's optimizer; they are also flags
_NAMES = *_FIELDS, "beta"  # what optax calls a momentum


def check(options: Mapping[str, Any], optimizer: Mapping[str, Any]) -> None:
    """Serve as ``check`` of an algorithm with the argument ``momentum``."""
    name, value = _of_optimizer(optimizer)
    if not (options["momentum"] and value):
        return
    cure = "Give this entry such a copy of the optimizer"
    if name in _FIELDS:
        cure += f", or change the experiment's with --optimizer.{name} 0"
    raise ValueError(
        f"its momentum comes on top of the optimizer's {name} of {value}, which can "
        f"ruin training. The paper's method needs an optimizer with `{name}: 0`. "
        f"{cure}. Or write `momentum: 0` for the algorithm."
    )


def check_chain(caller: str, momentum: Any, updates: Any) -> None:
    """Refuse a momentum in the chain that has passed these updates to an algorithm."""
    if not isinstance(momentum, Tracer) and momentum == 0:
        return
    if place.has_momentum(updates):
        raise ValueError(
            f"{caller}: its momentum comes on top of that of the optimizer in its "
            f"chain, which can ruin training. Pass momentum=0 to {caller}. Or use the "
            "paper's method, with an optimizer that has no momentum: optax.sgd(rate), "
            "or b1=0 for Adam."
        )


def _of_optimizer(optimizer: Mapping[str, Any]) -> tuple[str, float]:
    """Return the name and the value of an optimizer's momentum; 0 if it has none.

    Of a custom optimizer, only the written arguments are known.
    """
    factory = getattr(optax, optimizer["name"], None)
    factory = factory or getattr(optax.contrib, optimizer["name"], None)
    known = inspect.signature(factory).parameters if callable(factory) else {}
    written = {**optimizer, **optimizer.get("arguments", {})}
    for name in _NAMES:
        value = written.get(name)
        if value is None and name in known:
            value = known[name].default
        # The beta of optimistic methods is a weight of 1, and no decay.
        if isinstance(value, int | float) and (name in _FIELDS or value < 1):
            return name, value
    return "momentum", 0
