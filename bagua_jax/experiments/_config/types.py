"""Check values from YAML against type hints, and read them into dataclasses."""

import dataclasses
import functools
import math
import re
import types
import typing
from collections.abc import Sequence
from typing import Any, Literal

from bagua_jax._internal.text.yaml_numbers import decimal
from bagua_jax.experiments._config.mistakes import together
from bagua_jax.experiments._config.strict_yaml import read_call_text, unnested
from bagua_jax.experiments.config.messages import (
    ConfigError,
    quote,
    unknown,
)

type_hints = functools.cache(typing.get_type_hints)


def fields_of_call(cls: type, raw: Any) -> Any:
    """Read a call such as ``Memory(decay=0.9)`` as a mapping; other values stay."""
    call = read_call_text(raw) if isinstance(raw, str) else None
    if not call or call.name.lower() != cls.__name__.lower():
        return raw
    positions = dict(enumerate(f.name for f in dataclasses.fields(cls)))
    return {
        positions.get(key, str(key)): value for key, value in call.arguments.items()
    }


def parse_dataclass(cls: type, raw: Any, path: str) -> Any:
    """Read a mapping into a dataclass, and check names and types of its fields.

    A field ``arguments`` collects all keys that are not fields.
    """
    where = path.rstrip(".") or "the config"
    raw = cls._from_text(raw) if hasattr(cls, "_from_text") else raw
    raw = fields_of_call(cls, raw)
    if not isinstance(raw, dict):
        raise ConfigError(f"{where}: must be a mapping of fields, got {quote(raw)}.")
    hints = dict(type_hints(cls))
    if hints.pop("arguments", None):
        own = {key: value for key, value in raw.items() if key in hints}
        others = {key: value for key, value in raw.items() if key not in own}
        raw = own | {"arguments": unnested(others, hints)}
        hints["arguments"] = Any
    values = {}
    with together() as noted:
        for key, value in raw.items():
            with noted:
                if key not in hints:
                    raise unknown(f"{path}{key} = {quote(value)}", key, hints, "field")
                values[key] = check_value(value, hints[key], path + key)
        for f in dataclasses.fields(cls):
            required = f.default is f.default_factory is dataclasses.MISSING
            if required and f.name not in raw:
                noted.add(ConfigError(f"{path}{f.name}: is required and missing."))
    try:
        return cls(**values)
    except ConfigError:
        raise
    except ValueError as error:  # raised by a library dataclass, such as Memory
        raise ConfigError(f"{where}: {error}") from None


_TYPE_NAMES = {
    int: "a whole number",
    float: "a number",
    str: "text",
    bool: "true or false",
}


def check_value(value: Any, hint: Any, name: str) -> Any:
    """Check the type of a value.

    Args:
        value: a value read from YAML.
        hint: ``int``, ``float``, ``str``, ``bool``, a ``Literal``, a dataclass, or a
            union of these. Values of other types are not checked.
        name: name of the field, for the message.

    Returns:
        The value. A number is converted to the type ``int`` or ``float``.

    Raises:
        ConfigError: if the value has another type.
    """
    kind, options = typing.get_origin(hint), typing.get_args(hint)
    if isinstance(hint, type) and dataclasses.is_dataclass(hint):
        is_parsed = isinstance(value, hint)
        return value if is_parsed else parse_dataclass(hint, value, name + ".")
    if kind is Literal:
        if value not in options:
            raise unknown(name, value, map(str, options), "choice")
        return value
    if kind in (typing.Union, types.UnionType):
        if value is None and type(None) in options:
            return None
        others = [option for option in options if option is not type(None)]
        if isinstance(value, list) and Sequence in [*map(typing.get_origin, others)]:
            return value
        if others[0] is int and typing.get_origin(others[-1]) is Literal:
            words = typing.get_args(others[-1])
            if isinstance(value, str) and value.lower() in words:
                return value.lower()
            if isinstance(decimal(value), str):
                raise ConfigError(
                    f"{name}: must be a whole number or {' or '.join(words)}, got "
                    f"{quote(value)}.{_without_schedule(value, name)}"
                )
            return check_value(value, int, name)
        checked = [option for option in others if _is_checkable_type(option)]
        if len(checked) == 1 and (len(others) == 1 or checked != [str]):
            return check_value(value, checked[0], name)
        if isinstance(value, bool) and {*others} == {str, int}:
            return check_value(value, str, name)
        return value
    if not (isinstance(hint, type) and hint in _TYPE_NAMES):
        return value
    value = decimal(value) if hint in (int, float) else value
    if hint is int and type(value) is float and value.is_integer():  # such as 1e3
        value = int(value)
    accepted = (int, float) if hint is float else hint
    if not isinstance(value, accepted) or (
        hint is not bool and isinstance(value, bool)
    ):
        cure = _without_schedule(value, name) if hint in (int, float) else ""
        if hint is str and isinstance(value, int | float):
            cure = " If it is text, write it in quotes."
        raise ConfigError(
            f"{name}: must be {_TYPE_NAMES[hint]}, got {quote(value)}.{cure}"
        )
    if hint is float:
        return _to_finite_float(value, name)
    if hint is int and not -(2**63) <= value < 2**63:
        raise ConfigError(f"{name}: must fit in 64 bits, got {quote(value)}.")
    return value


def _without_schedule(value: Any, name: str) -> str:
    """Say what works instead, if a schedule stands in the place of a number."""
    text = value.get("name") if isinstance(value, dict) else value
    if not re.match(r"(cosine|linear|wsd|step_decay)\b|[^\W\d][\w.]*:\w", str(text)):
        return ""
    if name.endswith("outer_learning_rate"):
        return (
            " For a schedule, use diloco with outer_optimizer: {name: sgd, "
            f"learning_rate: {quote(value)}}}, and add your momentum."
        )
    return (
        " Only a learning_rate takes a schedule. Train in phases instead: one run for "
        "each value, with --start-from FOLDER of the run before."
    )


def _to_finite_float(value: int | float, name: str) -> float:
    try:
        number = float(value)
    except OverflowError:  # a very large int
        number = math.inf
    if not math.isfinite(number):
        raise ConfigError(f"{name}: must be a finite number, got {quote(value)}.")
    return number


def _is_checkable_type(hint: Any) -> bool:
    is_known = isinstance(hint, type) and (
        hint in _TYPE_NAMES or dataclasses.is_dataclass(hint)
    )
    return is_known or typing.get_origin(hint) is Literal
