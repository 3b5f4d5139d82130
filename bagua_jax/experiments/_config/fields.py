"""Declare the fields of a config, and check their ranges."""

import dataclasses
import math
import re
from collections.abc import Mapping
from dataclasses import field
from typing import Any, Literal

import yaml
from yaml.representer import Representer, SafeRepresenter

from bagua_jax.experiments._config.mistakes import together
from bagua_jax.experiments.config.messages import (
    UNWRITABLE,
    ConfigError,
    quote,
)

MAX_COUNT = 2**31 - 1  # optax counts steps in int32
MAX_FLOAT = 3.4e38  # float32
COUNT = 1, MAX_COUNT
POSITIVE = math.ulp(0.0), MAX_FLOAT
# File systems allow 255 bytes in a folder name. This limit is lower because a run's
# folder name also contains a hash and the seed.
_MAX_NAME_BYTES = 100


class Default(int):
    """A default that can be told from the same number written by the user."""


# Users save a config's fields with PyYAML, which knows numbers by their exact type.
for _writer in (SafeRepresenter, Representer, yaml.SafeDumper, yaml.Dumper):
    _writer.add_representer(Default, SafeRepresenter.represent_int)


def setting(
    default: Any = dataclasses.MISSING,
    within: tuple[float, float] | None = None,
    *,
    identifies: bool | Literal["if set"],
    tuned: bool = False,
    per_entry: bool = False,
    optional: bool = False,
    kw_only: bool = False,
) -> Any:
    """Declare a field of a config.

    Args:
        default: its default, if it has one.
        within: its smallest and largest value.
        identifies: whether it determines the results of a run, and so its folder. A new
            field does so only ``"if set"``, so that older runs keep their folders.
        tuned: whether reports choose the best of its values. Otherwise it defines the
            problem, and each value has its own best setting.
        per_entry: whether an entry of ``algorithms`` may have its own value.
        optional: whether a stored config leaves it out if it has its default.
        kw_only: as in ``dataclasses.field``; true for a new field.
    """
    facts = {"within": within, "identifies": identifies, "optional": optional}
    facts |= {"tuned": tuned, "per_entry": per_entry}
    return field(default=default, kw_only=kw_only, metadata=facts)


def having(kind: type, quality: Literal["tuned", "per_entry"]) -> tuple[str, ...]:
    """Return the names of the fields of a config for which an option of theirs is true.

    Example:
        >>> from bagua_jax.experiments._config import Conditions
        >>> having(Conditions, "per_entry")[:2]
        ('workers', 'personal')
    """
    return tuple(f.name for f in dataclasses.fields(kind) if f.metadata.get(quality))


def require_ranges(
    owner: Any, ranges: Mapping[Any, tuple[float, float]], prefix: str = ""
) -> None:
    """Check that fields are in their ranges, both ends included.

    None is always allowed, NaN never.

    Args:
        owner: a dataclass.
        ranges: smallest and largest value, by field.
        prefix: text before the field's name in the message.

    Raises:
        ConfigError: if a value is out of range. The message names the field, its range
            and the value.
    """
    with together() as noted:
        for name, (low, high) in ranges.items():
            with noted:
                _require_range(getattr(owner, name), low, high, prefix + name)


def _require_range(value: Any, low: float, high: float, name: str) -> None:
    for number in value if isinstance(value, tuple) else (value,):
        if number in (None, "full") or low <= number <= high:
            continue
        bounds = f"from {low:,} to {high:,}"
        if low == POSITIVE[0]:
            bounds = f"positive and at most {high:,}"
        raise ConfigError(f"{name}: must be {bounds}, got {quote(number)}.")


def ranges(kind: type) -> dict[str, tuple[float, float]]:
    """Return the smallest and largest value of the numeric fields of a config.

    Args:
        kind: a dataclass of this package.

    Example:
        >>> from bagua_jax.experiments._config import Conditions, OptimizerConfig
        >>> ranges(Conditions)["workers"], ranges(OptimizerConfig)["momentum"]
        ((1, 100000), (0, 1))
    """
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    return {f.name: f.metadata["within"] for f in fields if f.metadata.get("within")}


def require_path(name: str, value: str) -> None:
    """Refuse a value that cannot be a path."""
    if not value or UNWRITABLE.search(value):
        raise ConfigError(
            f"{name}: must be a path without control characters, got {quote(value)}."
        )


def require_file_name(name: str, value: str, cure: str = "") -> None:
    """Refuse a value that cannot be the name of a folder."""
    if not re.fullmatch(r"\w[\w.+-]*", value):
        raise ConfigError(
            f"{name}: is used as the name of a folder, and may contain only letters, "
            f"digits, '_', '-', '+' and '.'; got {quote(value)}. {cure}".rstrip()
        )
    if len(value.encode()) > _MAX_NAME_BYTES:
        raise ConfigError(
            f"{name}: is used as the name of a folder, and may have at most "
            f"{_MAX_NAME_BYTES} bytes; got {len(value.encode())}: {quote(value)}."
        )
