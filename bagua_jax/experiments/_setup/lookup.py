"""Find an algorithm by its name, and the arguments that a config can set."""

import inspect
from typing import Any

from bagua_jax._internal import baselines
from bagua_jax._internal.reloading import is_same_function
from bagua_jax.algorithms import REGISTRY as ALGORITHMS
from bagua_jax.entries import Entry
from bagua_jax.experiments._config import AlgorithmConfig, ConfigError, names, quote

_AXIS_ARG = "axis_name"  # supplied by the runner, not by the config


def entry(name: str) -> Entry:
    """Return the entry of an algorithm.

    Args:
        name: a key of ``bagua_jax.algorithms.REGISTRY``, or the ``package.module:name``
            of a custom :class:`~bagua_jax.algorithms.Entry` or of a function decorated
            with ``@algorithm(...)``.

    Raises:
        ConfigError: if there is none.

    Example:
        >>> entry("bytegrad").placement
        'gradient'
    """
    if name not in ALGORITHMS and (known := baselines.find(name, baselines.IN_CONFIGS)):
        advice = known.advice(known.line)
        if "local_steps" in known.options and ALGORITHMS[known.algorithm].sampling:
            advice += " With local_epochs, leave out local_steps."
        raise ConfigError(f"algorithms: {advice}")
    found = registered(names.find(name, ALGORITHMS, "algorithm", "algorithms"))
    if isinstance(found, Entry):
        return found
    what = "a function" if callable(found) else f"a {type(found).__name__}"
    raise ConfigError(
        f"algorithms: {quote(name)} must be a function below @algorithm(...), which "
        f"states its place in a chain; got {what}. Write for example "
        '@algorithm("gradient") above the function; import it from bagua_jax.entries.'
    )


def registered(thing: Any) -> Any:
    """Return the entry of an ``@algorithm(...)`` function; else return ``thing``."""
    if isinstance(thing, Entry):
        return thing
    entries = *ALGORITHMS.values(), getattr(thing, "_entry", None)
    return next((e for e in entries if e and is_same_function(e.factory, thing)), thing)


def uses_optimizer(algorithm: AlgorithmConfig) -> bool:
    """Return whether an algorithm needs a separate optimizer in its chain."""
    return not entry(algorithm.name).is_optimizer


def parameters(name: str) -> dict[str, inspect.Parameter]:
    """Return the parameters of an algorithm that a config can set, by name.

    Args:
        name: an algorithm's name in the registry, or ``module:name``.
    """
    supplied = {_AXIS_ARG} | ({"schedule"} & {*entry(name)._declared.takes})
    if entry(name)._takes_optimizer:
        supplied.add("optimizer")
    known = names.signature(entry(name).factory)
    return {k: p for k, p in known.items() if k not in supplied}
