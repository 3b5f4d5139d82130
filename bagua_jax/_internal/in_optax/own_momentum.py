"""Refuse a second momentum for a method that has its own, in configs and chains."""

import inspect
import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import optax
from jax.core import Tracer

from bagua_jax._internal.in_optax import effects, place

_FIELDS = "momentum", "b1"  # of a config's optimizer; they are also flags
_NAMES = *_FIELDS, "beta"  # what optax calls a momentum


class Momentum(NamedTuple):
    """An algorithm's own momentum.

    Attributes:
        argument: the argument of the algorithm that holds it.
        value: a number, or a tracer.
        is_stated: whether the caller has passed it.
    """

    argument: str
    value: Any
    is_stated: bool

    @classmethod
    def of_call(
        cls, factory: Callable[..., Any], argument: str, args: Any, kwargs: Any
    ) -> "Momentum":
        """Read it from the arguments of a call."""
        call = inspect.signature(factory).bind(*args, **kwargs)
        is_stated = argument in call.arguments
        call.apply_defaults()
        return cls(argument, call.arguments[argument], is_stated)


def check_config(
    argument: str, options: Mapping[str, Any], optimizer: Mapping[str, Any]
) -> None:
    """Refuse a momentum in a config's optimizer, unless the algorithm's is 0."""
    name, value = _of_optimizer(optimizer)
    if not (options[argument] and value):
        return
    cure = "Give this entry such a copy of the optimizer"
    if name in _FIELDS:
        cure += f", or change the experiment's with --optimizer.{name} 0"
    raise ValueError(
        f"its momentum comes on top of the optimizer's {name} of {value}, which can "
        f"ruin training. The paper's method needs an optimizer with `{name}: 0`. "
        f"{cure}. Or write `{argument}: 0` for the algorithm."
    )


def check_chain(caller: str, momentum: Momentum, updates: Any) -> None:
    """Refuse a second momentum, or a default that may come on top of an unseen one."""
    name, value, is_stated = momentum
    if not isinstance(value, Tracer) and value == 0:
        return
    if place.has_momentum(updates):
        raise ValueError(
            f"{caller}: its momentum comes on top of that of the optimizer in its "
            f"chain, which can ruin training. Pass {name}=0 to {caller}. Or use the "
            "paper's method, with an optimizer that has no momentum: optax.sgd(rate), "
            "or b1=0 for Adam."
        )
    if not is_stated and _sees_no_optimizer(updates):
        raise ValueError(
            f"{caller}: its default {name}={value} can ruin training if the optimizer "
            "has a momentum too, and only optax.chain would show the optimizer. Pass "
            f"{name}=0 to {caller} if yours has one, as Adam does. Pass {name}={value} "
            "if it has none, as optax.sgd(rate)."
        )


def _sees_no_optimizer(updates: Any) -> bool:
    def findings() -> Iterator[bool]:
        if place._is_judged():
            others = itertools.chain(*place._neighbours(updates))
            yield not any(map(effects.descends, others))

    return bool(place._first(findings()))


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
