"""Checks of arguments. Each error names the function, rule, value and fix.

These checks are for numbers and strings, and do not import jax.
:mod:`bagua_jax._internal.checks` adds the checks of trees that algorithms need.
"""

import functools
import inspect
import math
import sys
from collections.abc import Callable
from typing import Any, NoReturn

import numpy as np

from bagua_jax._internal.local_steps import UnequalSteps

__all__ = [
    "read_delays",
    "require",
    "require_at_least",
    "require_choice",
    "require_integer",
    "require_one_under_way",
    "require_options",
    "require_positive",
    "require_share",
    "require_static",
    "require_within",
]

_PHASES = (
    "Train in phases: make a transform for each value, and call its init with the "
    "parameters so far."
)


def require(valid: bool | np.bool, rule: str, value: object, cure: str = "") -> None:
    """Raise if a value is not valid."""
    if not valid:
        raise ValueError(f"{rule}; got {value!r}. {cure}".rstrip())


def require_integer(
    caller: str, name: str, value: Any, low: int, high: float, cure: str
) -> None:
    """Raise if an argument is not an integer in [low, high]."""
    if isinstance(value, UnequalSteps) and low <= 1 and math.isinf(high):
        return
    require_static(caller, name, value)
    if _is_jax_array(value):  # as inject_hyperparams passes it to an init without jit
        _refuse_array(caller, name)
    is_integer = isinstance(value, int) and not isinstance(value, bool)
    if not is_integer or not low <= value <= high:
        bounds = f">= {low}" if math.isinf(high) else f"in [{low}, {high}]"
        raise ValueError(
            f"{caller}: {name} must be an integer {bounds}, got {value!r}. {cure}"
        )


def require_static(caller: str, name: str, value: Any) -> None:
    """Raise if a value that determines the program is traced, or a schedule."""
    if inspect.isfunction(value):
        raise ValueError(
            f"{caller}: {name} shapes the program, so it must be a constant; got a "
            f"schedule. {_PHASES}"
        )
    if _is_traced(value):
        _refuse_array(caller, name)


def _refuse_array(caller: str, name: str) -> NoReturn:
    raise ValueError(
        f"{caller}: {name} must be known when the program is built, but it is a JAX "
        "array. Pass a Python number. With optax.inject_hyperparams, put "
        f"{name!r} into static_args, and every other argument that you do not change "
        "during the run."
    )


def _is_jax_array(value: Any) -> bool:
    jax = sys.modules.get("jax")
    return jax is not None and isinstance(value, jax.Array)


def _is_traced(value: Any) -> bool:
    core = sys.modules.get("jax.core")  # without jax there are no tracers
    return core is not None and isinstance(value, core.Tracer)


def require_at_least(caller: str, name: str, value: Any, least: int, cure: str) -> None:
    """Raise if an argument is not an integer, or below its minimum."""
    require_integer(caller, name, value, least, math.inf, cure)


def require_within(
    caller: str,
    name: str,
    value: Any,
    low: float,
    high: float = math.inf,
    *,
    open_below: bool = False,
    closed_above: bool = False,
    cure: str = "",
) -> None:
    """Raise if an argument is not a number in the interval [low, high).

    ``open_below`` excludes ``low``, and ``closed_above`` includes ``high``. Infinity is
    never accepted. Traced values are not checked.
    """
    if _is_traced(value):
        return
    if getattr(value, "size", 1) != 1:
        raise ValueError(
            f"{caller}: {name} must be one number, got an array of shape "
            f"{value.shape}. Make one call for each value."
        )
    try:
        above = value > low if open_below else value >= low
        below = value <= high if closed_above else value < high
    except TypeError:
        above = below = False
    if inspect.isfunction(value):
        cure = (
            f"It takes no schedule. {_PHASES} If it is an algorithm's coefficient, "
            "optax.inject_hyperparams can schedule it."
        )
    if isinstance(value, bool) or not (above and below):
        interval = f"{'(' if open_below else '['}{low}, {high}{')]'[closed_above]}"
        message = f"{caller}: {name} must be in {interval}, got {value!r}. {cure}"
        raise ValueError(message.rstrip())


def require_positive(caller: str, name: str, value: Any, cure: str = "") -> None:
    """Raise if an argument is not a finite number above 0."""
    require_within(caller, name, value, 0, open_below=True, cure=cure)


def require_share(caller: str, name: str, value: Any, cure: str) -> None:
    """Raise if an argument is not a number in (0, 1]."""
    ends = {"open_below": True, "closed_above": True}
    require_within(caller, name, value, 0, 1, **ends, cure=cure)


def require_choice(
    caller: str, name: str, value: Any, choices: tuple[str, ...], cure: str = ""
) -> None:
    """Raise if a string is not one of the choices."""
    words = ", ".join(map(repr, choices))
    require(value in choices, f"{caller}: {name} must be one of {words}", value, cure)


def _require_alpha(caller: str, name: str, value: Any) -> None:
    if value is not None:
        cure = "Above 1 the learned shifts overshoot; None uses 1/(1 + omega)."
        require_share(caller, name, value, cure)


_require_steps = functools.partial(require_at_least, cure="It is in steps.")
_OPTION_CHECKS: dict[str, Callable[[str, str, Any], None]] = {
    "alpha": _require_alpha,
    "b1": functools.partial(require_within, low=0, high=1),
    "b2": functools.partial(require_within, low=0, high=1),
    "bucket_bytes": functools.partial(
        require_at_least, least=1, cure="It is in bytes."
    ),
    "consensus_step_size": require_positive,
    "eps": require_positive,
    "local_steps": functools.partial(_require_steps, least=1),
    "momentum": functools.partial(require_within, low=0, high=1),
    "outer_learning_rate": require_positive,
    "outer_momentum": functools.partial(require_within, low=0, high=1),
    "proximal": functools.partial(require_within, low=0),
    "smoothing": functools.partial(require_within, low=0, high=1),
    "staleness": functools.partial(_require_steps, least=0),
    "warmup_steps": functools.partial(_require_steps, least=0),
    "weight_decay": functools.partial(require_within, low=0),
}


def require_options(caller: str, **options: Any) -> None:
    """Raise if a common option, such as ``momentum``, is out of range.

    Algorithms and ``theory.predict`` share these checks. Other names are ignored.

    Example:
        >>> require_options("local_sgd", local_steps=0)
        Traceback (most recent call last):
        ...
        ValueError: local_sgd: local_steps must be an integer >= 1, got 0. It is in \
steps.
    """
    for name, value in options.items():
        if name in _OPTION_CHECKS:
            _OPTION_CHECKS[name](caller, name, value)


def require_one_under_way(caller: str, staleness: int, local_steps: int) -> None:
    """Raise if a delayed model average would arrive after the next one was sent."""
    if staleness > local_steps:
        raise ValueError(
            f"{caller}: staleness must be at most local_steps={local_steps}, got "
            f"{staleness}: only one mean is in flight at a time. Raise local_steps."
        )


def read_delays(staleness: Any) -> np.ndarray:
    """Parse ``staleness`` into an integer array of delays.

    The array has one entry for each step of a repeating period. Its shape is [period],
    or [period, n] if each of the n workers has its own delays.
    """
    try:
        trace = np.atleast_1d(np.asarray(staleness))
    except ValueError:  # rows of different lengths
        trace = np.zeros(0)
    is_integer = np.issubdtype(trace.dtype, np.integer)
    if not (is_integer and trace.size and trace.ndim <= 2 and trace.min() >= 0):
        raise ValueError(
            f"delayed_gradients: staleness must be integers >= 0, got {staleness!r}. "
            "Pass one, the same delay for all steps; or a sequence with one delay per "
            "step; or rows with one delay per worker."
        )
    return trace
