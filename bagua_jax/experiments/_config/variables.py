"""Identify a run by the values of its environment variables.

=======================================  ==============================================
a variable in                            identifies the run by
=======================================  ==============================================
a path                                   the content of its files
an argument of the user's own function   a digest, because the value may be a password
anything else                            its value, which :func:`filled` writes out
=======================================  ==============================================

The first two stay in the config, and :mod:`.paths` expands them when they are used.
"""

import contextlib
import dataclasses
import functools
import hashlib
import json
import os
import re
from collections.abc import Iterator
from typing import Any

from bagua_jax._internal.system import redaction
from bagua_jax.experiments._config import paths
from bagua_jax.experiments._config.conditions import Conditions
from bagua_jax.experiments._config.experiment import ExperimentConfig
from bagua_jax.experiments._config.methods import AlgorithmConfig, OptimizerConfig
from bagua_jax.experiments._config.strict_yaml import (
    join_call,
    read_yaml,
    split_at_commas,
    split_call,
)
from bagua_jax.experiments.config.messages import ConfigError

_PATHS = "path", "test", "text", "output", "resume_from", "start_from"
_PATHS += "token_files", "test_files"
_NAMES_OR_PATHS = "topology", "link", "network", "tokenizer"
# The runner reads these itself, also for the user's own function.
_READ_BY_US = (
    *("compressor", "topology", "aggregator", "memory", "learning_rate"),
    *("optimizer", "outer_optimizer", "inner_optimizer"),
)
_OWN_NAME = re.compile(r"\w:[A-Za-z_]")
_HASH_ROUNDS = 200_000  # as for a stored password, so that guessing it is slow


def filled(config: ExperimentConfig) -> ExperimentConfig:
    """Write the values of a config's variables in their place.

    Paths, the arguments of the user's own functions, and unset variables stay.
    """
    if "$" not in repr(config):
        return config
    fields = {
        field.name: _text(value, field.name)
        for field in dataclasses.fields(Conditions)
        if isinstance(value := getattr(config, field.name), str)
    }
    return dataclasses.replace(
        config,
        **fields,
        optimizer=_optimizer(config.optimizer),
        algorithms=tuple(map(filled_entry, config.algorithms)),
    )


def filled_entry(entry: AlgorithmConfig) -> AlgorithmConfig:
    """Do the same for an entry of ``algorithms``."""
    if "$" not in repr(entry):
        return entry
    return dataclasses.replace(
        entry,
        optimizer=entry.optimizer and _optimizer(entry.optimizer),
        arguments=_arguments(entry.name, entry.arguments),
    )


def _optimizer(optimizer: OptimizerConfig) -> OptimizerConfig:
    name = paths.with_values(optimizer.name)
    new = dataclasses.replace(
        optimizer,
        name=name,
        learning_rate=_value(optimizer.learning_rate, "learning_rate"),
        arguments=_arguments(name, optimizer.arguments),
    )
    vars(new)["_written"] = optimizer._written
    return new


def _is_read_by_us(function: object, key: object) -> bool:
    return ":" not in str(function) or key in _READ_BY_US


def _arguments(function: object, arguments: Any) -> dict[Any, Any]:
    return {
        key: _value(x, key) if _is_read_by_us(function, key) else x
        for key, x in arguments.items()
    }


def _value(value: Any, key: object) -> Any:
    """Fill in a value of a mapping, as if the config had the result."""
    if isinstance(value, list):
        return [_value(x, key) for x in value]
    if isinstance(value, dict):
        name = {"name": _value(value["name"], "name")} if "name" in value else {}
        return _arguments(name.get("name"), value) | name
    if not isinstance(value, str) or (text := _text(value, key)) == value:
        return value
    with contextlib.suppress(ConfigError):
        return text if text.endswith(")") else read_yaml(text)
    return text


def _text(text: str, key: object) -> str:
    """Fill in a text, which may be a call."""
    if "$" not in text or _is_path(text, key):
        return text
    head, bracket, rest = text.partition("(")
    if not (bracket and (call := split_call(paths.with_values(head) + bracket + rest))):
        # A list inside of a call may hold a call of the user's, with its password.
        return text if _OWN_NAME.search(text) else paths.with_values(text)
    name, written = call
    texts = {
        at: _argument(x, "path" if (key, at) == ("task", 0) else at)
        for at, x in written.items()
        if _is_read_by_us(name, at)
    }
    is_changed = "$" in head or texts.items() - written.items()
    return join_call(name, written | texts) if is_changed else text


def _argument(text: str, key: object) -> str:
    """Fill in an argument of a call; it stays one argument, whatever the value is."""
    value = read_yaml(text) if text.startswith(('"', "'")) else None
    if isinstance(value, str):
        new = _text(value, key)
        return text if new == value else json.dumps(new, ensure_ascii=False)
    new = _text(text, key)
    is_whole = len(split_at_commas(new)) == 1 or new == text
    return new if is_whole else json.dumps(new, ensure_ascii=False)


def _is_path(text: str, key: object) -> bool:
    if key == "task":  # the file of a table
        return "(" not in text and "." in text.rpartition("}")[2]
    if key in _NAMES_OR_PATHS:
        is_file = "." in (path := paths.expand(text)) and os.path.isfile(path)
        return is_file or os.path.isabs(path)
    return key in _PATHS


# --- those that stay ---


def digests(settings: Any) -> dict[str, str]:
    """Digest the variables in a run's settings, by ``${NAME}``.

    A recognized password is left out, and so is a place on this machine. Neither is a
    setting: one is renewed, and the other is another folder in each job.
    """
    names = sorted({*_names_in(settings, "")})
    found = {written: digest(written) for written in (f"${{{x}}}" for x in names)}
    return {written: x for written, x in found.items() if x}


def is_variable(name: str) -> bool:
    """Return whether a name in a record of digests is that of a variable."""
    return name.startswith("${") and name.endswith("}")


def digest(written: str) -> str:
    """Digest the value of ``${NAME}``; empty if :func:`digests` leaves it out."""
    name = written[2:-1]
    value = os.environ.get(name, "")
    is_secret = redaction.hide(f"{name}={value}") != f"{name}={value}"
    if not value or is_secret or os.path.isabs(os.path.expanduser(value)):
        return ""
    return _slow_hash(os.fsencode(value), salt=os.fsencode(name))


@functools.cache
def _slow_hash(value: bytes, salt: bytes) -> str:
    return hashlib.pbkdf2_hmac("sha256", value, salt, _HASH_ROUNDS).hex()[:16]


def _names_in(value: Any, key: object) -> Iterator[str]:
    """Yield the variables at any depth, but for those of paths and of passwords."""
    if isinstance(value, dict):
        for at, x in value.items():
            yield from _names_in(x, "path" if (key, at) == ("task", 0) else at)
    elif isinstance(value, list | tuple):
        for x in value:
            yield from _names_in(x, key)
    elif isinstance(value, str) and "$" in value and not _is_path(value, key):
        if call := split_call(value):
            yield from _names_in(call[1], key)
        elif not redaction.has_password(f"{key}={paths.with_values(value)}"):
            yield from paths.variables_in(value)
