"""The fields of runs, also those inside a text such as ``topk(0.1)`` or a schedule."""

import dataclasses
import inspect
from collections.abc import Mapping, Sequence
from typing import Any

from bagua_jax.experiments._config import Conditions, arithmetic, names
from bagua_jax.experiments._config.strict_yaml import read_call_text
from bagua_jax.experiments._setup import catalog, formulas, overrides
from bagua_jax.experiments._store.folders import IS_OPTIMIZER
from bagua_jax.experiments.config.messages import ConfigError

_OMITTED_DEFAULTS = {
    field.name: field.default
    for field in dataclasses.fields(Conditions)
    if field.metadata["identifies"] == "if set" and field.default not in (None, "")
}
_OF_SHARDINGS = {"shards": "shards"} | dict.fromkeys(
    ("dirichlet", "dirichlet_fair", "dirichlet_classes"), "alpha"
)
_OF_SLOWDOWNS = {"lognormal": ["sigma"], "stragglers": ["count", "factor"]}
# An algorithm's argument of any name may be one of these.
_KINDS = "compressor", "topology", "aggregator"


def without_idle_optimizer(
    settings: Mapping[str, Any], summary: Mapping[str, Any]
) -> dict[str, Any]:
    """Leave out the config's optimizer, if the algorithm is its own."""
    try:
        is_idle = catalog.entry(settings["algorithm.name"]).is_optimizer
    except (ConfigError, KeyError):  # a user's code is not imported; a curve has none
        is_idle = summary.get(IS_OPTIMIZER, False)
    return {
        k: x
        for k, x in settings.items()
        if not (is_idle and k.startswith("optimizer."))
    }


def replaced(settings: Mapping[str, Any]) -> list[str]:
    """Return the keys of an algorithm's arguments that another setting has replaced.

    Example:
        >>> settings = {"algorithm.name": "diloco", "algorithm.outer_momentum": 0.9}
        >>> replaced(settings | {"algorithm.outer_optimizer": "adam(0.1)"})
        ['algorithm.outer_momentum']
    """
    try:
        declared = catalog.entry(settings["algorithm.name"])._declared
    except (ConfigError, KeyError):  # a user's code may be gone, and a curve has none
        return []

    def keys_of(argument: str) -> list[str]:
        return [k for k in settings if f"{k}.".startswith(f"algorithm.{argument}.")]

    arguments = []
    for argument, others in (declared._replaces or {}).items():
        if any(settings[key] is not None for key in keys_of(argument)):
            arguments += others
    if settings.get("local_epochs") and isinstance(declared.round_steps, str):
        arguments.append(declared.round_steps)
    return [key for argument in arguments for key in keys_of(argument)]


def with_one_rate(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Give the rate of an algorithm without an optimizer the optimizer's key."""
    if "optimizer.name" in settings:
        return {**settings}
    keys = "algorithm.learning_rate", "optimizer.learning_rate"
    return {key.replace(*keys): value for key, value in settings.items()}


def opened(settings: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Add the name and the arguments of each call that differs between runs.

    Defaults that only some runs omit are added too.

    Args:
        settings: ``Finished.settings`` of each run.

    Example:
        >>> key = "algorithm.compressor"
        >>> first, _ = opened([{key: "topk(0.1)"}, {key: "topk(ratio=0.2)"}])
        >>> first[f"{key}.name"], first[f"{key}.ratio"]
        ('topk', 0.1)
    """
    rows = [dict(row) for row in settings]
    keys = [*dict.fromkeys(key for row in rows for key in row)]
    for key in keys:  # the list grows, because an argument may be a call too
        if key in _OMITTED_DEFAULTS:
            for row in rows:
                if "task" in row:  # a curve from a file has no config
                    row.setdefault(key, _OMITTED_DEFAULTS[key])
        values = {repr(row[key]): row[key] for row in rows if row.get(key) is not None}
        has_mappings = f"{key}.name" in keys
        has_calls = len(values) > 1 and any(map(_is_call, values.values()))
        if key.endswith(".name") or not (has_mappings or has_calls):
            continue
        parts = {text: _parts(key, value) for text, value in values.items()}
        for row in rows:
            for name, value in parts.get(repr(row.get(key)), {}).items():
                row[f"{key}.{name}"] = value
                if f"{key}.{name}" not in keys:
                    keys.append(f"{key}.{name}")
    return rows


def _is_call(value: Any) -> bool:
    return isinstance(value, str) and "(" in value and not formulas.is_formula(value)


def _parts(key: str, value: Any) -> dict[str, Any]:
    """Return the name and the arguments of a value, with plain defaults."""
    kind = key.rpartition(".")[2]
    if kind == "learning_rate" and not overrides.is_schedule(value):
        return {"name": "constant", "peak": value}
    try:
        call = read_call_text(value) if isinstance(value, str) else None
    except ConfigError:  # a text of the user's that only looks like a call
        call = None
    if call is None:
        return {"name": value}
    section = call.as_mapping()
    defaults = _defaults(kind, section)
    positions = dict(enumerate(defaults))
    parts = {
        positions.get(at, f"argument_{at + 1}") if isinstance(at, int) else at: given
        for at, given in call.arguments.items()
    }
    if kind != "learning_rate":  # a run stores the values of that field's formulas
        parts |= _fractions(kind, section, parts)
    for name, default in defaults.items():
        if isinstance(default, int | float | str):
            parts.setdefault(name, default)
    if "name" in parts:
        parts["argument_name"] = parts.pop("name")
    return {"name": call.name} | parts


def _fractions(
    kind: str, call: Mapping[Any, Any], parts: Mapping[str, Any]
) -> dict[str, Any]:
    """Compute arguments such as 1/64, if their parameters are known to be numbers."""
    written = [name for name, x in parts.items() if arithmetic.constant(x) is not x]
    if not written:
        return {}
    from bagua_jax.experiments.tasks import TASKS  # imports jax

    task = TASKS.get(call["name"]) if kind == "task" else None
    known = names.signature(task) if task else _parameters(kind, call)
    return {x: names._computed(known[x], parts[x]) for x in written if x in known}


def _defaults(kind: str, call: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the parameters of a call in their order; empty if they are unknown."""
    if kind == "slowdown":
        return dict.fromkeys(
            _OF_SLOWDOWNS.get(call["name"], ()), inspect.Parameter.empty
        )
    if kind == "sharding":
        name = _OF_SHARDINGS.get(call["name"])
        return {name: inspect.Parameter.empty} if name else {}
    return {name: each.default for name, each in _parameters(kind, call).items()}


def _parameters(kind: str, call: Mapping[Any, Any]) -> dict[str, inspect.Parameter]:
    if names.is_own(call["name"]) and 0 not in call:
        return {}  # the user's module need not be imported
    for candidate in (kind, *_KINDS):
        try:
            with names._without_imports(takes_installed=True):  # it calls nothing
                parameters = overrides._parameters(candidate, call)
        except ConfigError:  # stored runs are also read without their code
            return {}
        if parameters:
            return parameters
    return {}
