"""Read the field ``sharding``: how the samples are split among the workers."""

import re

from bagua_jax.experiments.config.messages import (
    ConfigError,
    quote,
    unknown,
)

EQUAL = "iid", "label", "dirichlet", "dirichlet_fair", "balanced"
"""The rules that give all workers equally many samples."""

_BARE = "iid", "label", "balanced", "natural"
_CALL = re.compile(
    r"(dirichlet|dirichlet_fair|dirichlet_classes|shards)"
    r"\( *((?:\d+\.?\d*|\.\d+)(?:e-?\d+)?) *\)"
)


def read(sharding: str) -> tuple[str, float]:
    """Return the rule and its number; the rule of a ``module:function`` is "own".

    Raises:
        ConfigError: if there is no such rule, or the number is out of range.

    Example:
        >>> read("shards(2)"), read("iid"), read("mine:split")
        (('shards', 2.0), ('iid', 0), ('own', 0))
    """
    if re.fullmatch(r"[\w.]+:[\w.]+(\(.*\))?", sharding):
        return "own", 0
    if sharding in _BARE:
        return sharding, 0
    if not (found := _CALL.fullmatch(sharding)):
        calls = "dirichlet(0.3)", "dirichlet_fair(0.3)", "dirichlet_classes(0.5)"
        valid = *_BARE, *calls, "shards(2)", "module:function"
        raise unknown("sharding", sharding, valid, "choice")
    rule, number = found[1], float(found[2])
    if rule == "shards" and not (number >= 1 and number.is_integer()):
        raise ConfigError(
            "sharding: the shards of a client must be a whole number from 1, such as "
            f"shards(2); got {quote(sharding)}."
        )
    if rule != "shards" and not 1e-6 <= number <= 1e6:
        raise ConfigError(
            f"sharding: alpha must be from 1e-06 to 1e+06, got {quote(sharding)}."
        )
    return rule, number


def dirichlet_alpha(sharding: str) -> float | None:
    """Read alpha from ``dirichlet(alpha)``; return None for other kinds of sharding.

    Raises:
        ConfigError: if there is no such sharding.

    Example:
        >>> dirichlet_alpha("dirichlet(0.3)"), dirichlet_alpha("iid")
        (0.3, None)
    """
    rule, alpha = read(sharding)
    return alpha if rule == "dirichlet" else None
