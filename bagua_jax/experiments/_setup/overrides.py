"""Set fields of a config by their paths, and keep everything else.

A *section* is a value with fields, such as an optimizer or a compressor. It is written
as a mapping or as a call, and a path reaches into both.
"""

import inspect
import math
import typing
from collections.abc import Iterable, Mapping
from typing import Any

from bagua_jax._internal.warning import warn
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._config import ExperimentConfig
from bagua_jax.experiments._config.experiment import BATCHES, LENGTHS
from bagua_jax.experiments._config.files import dump_to_run
from bagua_jax.experiments._config.strict_yaml import (
    nested,
    read_call_text,
    with_arguments,
)
from bagua_jax.experiments._setup import formulas
from bagua_jax.experiments.config.messages import ConfigError, unknown

_OPTIMIZERS = ("optimizer", "outer_optimizer", "inner_optimizer", "others")
_CALLS = ("compressor", "topology", "aggregator", "learning_rate")
_SECTIONS = (*_OPTIMIZERS, *_CALLS, "memory")


class Drawn(float):
    """A random sample. It is rounded if its field is a whole number.

    Attributes:
        bounds: its range; a bound that was written as a whole number is an ``int``.
    """

    bounds: tuple[float, float]


class _Alternative(dict[str, Any]):
    """One of several listed sections; ``unset`` are the fields that only others set."""

    unset: frozenset[str] = frozenset()


def alternatives(listed: list[Any]) -> list[Any]:
    """Keep listed sections apart: a field that only some set is unset in the others."""
    found = [
        _Alternative(x) if isinstance(x, dict) and "name" not in x else x
        for x in listed
    ]
    parts = [x for x in found if isinstance(x, _Alternative)]
    fields = frozenset().union(*parts) - {"learning_rate"}
    for part in parts:
        part.unset = fields.difference(part)
    return found


def algorithm_of(path: str, labels: Iterable[str]) -> str:
    """Return the label of the algorithm that a path names, or an empty string.

    Example:
        >>> labels = ["diloco-8-0", "diloco-8-0.5"]  # labels can contain dots
        >>> algorithm_of("algorithms.diloco-8-0.5.local_steps", labels)
        'diloco-8-0.5'
    """
    own = (label for label in labels if f"{path}.".startswith(f"algorithms.{label}."))
    return max(own, key=len, default="")


def expand(config: ExperimentConfig, point: Mapping[str, Any]) -> ExperimentConfig:
    """Set fields of a config.

    The other fields of a section stay; under another ``name``, those that it takes.
    The experiment's optimizer then keeps only its rate, as with ``--optimizer.name``.
    An algorithm without an optimizer of its own starts from that of the experiment.

    Args:
        config: the config.
        point: values by path.

    Raises:
        ConfigError: if there is no such field, or a value is not valid.
    """
    raw = configs.read_yaml(dump_to_run(config))
    for units in LENGTHS, BATCHES:
        if point.keys() & {*units}:  # it replaces a value in another unit
            raw = {k: v for k, v in raw.items() if k not in units}
    raw.setdefault("optimizer", {"name": config.optimizer.name})
    entries = {entry["label"]: entry for entry in raw["algorithms"]}

    def order(path: str) -> tuple[bool, int, bool]:
        """Put the general before the particular, and names before arguments."""
        is_own = path.startswith("algorithms.")
        return is_own, path.count("."), not path.endswith(".name")

    def shared(path: str) -> Any:
        """Return the experiment's optimizer, as the start for the field at a path."""
        old, name = raw["optimizer"], point[path]
        if not path.endswith("optimizer.name"):
            return old
        old = _by_name("optimizer", old)
        if old.get("name", "sgd") == name:
            return old
        taken = _parameters("optimizer", {"name": name}).keys() - {"learning_rate"}
        above = path.removesuffix(".name")
        if lost := [k for k in old if k in taken and f"{above}.{k}" not in point]:
            warn(
                f"{path}: {name} keeps only the rate of the experiment's optimizer. To "
                f"keep more, add {' '.join(f'{above}.{k}={old[k]}' for k in lost)} to "
                "the grid."
            )
        return _only_rate(old)

    for path in sorted(point, key=order):
        if path == "optimizer.name":
            raw["optimizer"] = shared(path)
        if not path.startswith("algorithms."):
            raw = _merged(raw, "config", path.split("."), point[path], path)
            continue
        label = algorithm_of(path, entries)
        if not label:
            raise unknown(path, path.split(".")[1], entries, "label")
        keys = path.removeprefix(f"algorithms.{label}").split(".")[1:]
        if not keys:
            raise ConfigError(f"{path}: must also name an argument of the algorithm.")
        entry = entries[label]
        if keys[0] == "optimizer" and "optimizer" not in entry:
            entry = entry | {"optimizer": shared(path)}
        elif keys[0] == "optimizer":  # a path may reach into a field that it inherits
            entry = entry | {"optimizer": _completed(entry, raw["optimizer"])}
        elif keys[0] == "outer_optimizer" and entry.get(keys[0]) is None:
            entry = entry | _outer_optimizer(entry)
            if keys[1:] == ["name"] and point[path] != "sgd" and entry.get(keys[0]):
                entry[keys[0]] = _only_rate(entry[keys[0]])
        entries[label] = _merged(entry, "algorithm", keys, point[path], path)
    for algorithm in config.algorithms:
        # slowmo and others are told the rate of their optimizer, and follow it.
        entry = entries[algorithm.label]
        before = config._optimizer_of(algorithm).learning_rate
        is_set = f"algorithms.{algorithm.label}.learning_rate" in point
        if entry.get("learning_rate") == before and not is_set:
            own = _by_name("optimizer", entry.get("optimizer"))
            now = _rate_of(own if "learning_rate" in own else raw["optimizer"])
            if now != before and _is_chained(entry):
                entry["learning_rate"] = now
    if "algorithms" not in point:
        raw["algorithms"] = [*entries.values()]
    return configs.parse_experiment(raw)


def _completed(entry: Mapping[str, Any], shared: Any) -> dict[str, Any]:
    """Write out what the optimizer of an entry takes from that of the experiment."""
    own = _by_name("optimizer", entry["optimizer"])
    shared = _by_name("optimizer", shared)
    return (_only_rate(shared) if "name" in own else shared) | own


def _only_rate(optimizer: Mapping[str, Any]) -> dict[str, Any]:
    return {k: v for k, v in optimizer.items() if k == "learning_rate"}


def _outer_optimizer(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Write out the outer optimizer that DiLoCo and its relatives use by default."""
    from bagua_jax.experiments._config import names  # imports jax

    known = {k: p.default for k, p in _parameters("algorithm", entry).items()}
    if names.is_own(entry["name"]) or "outer_optimizer" not in known:
        return {}
    own = {
        k: (known | dict(entry))[f"outer_{k}"] for k in ("learning_rate", "momentum")
    }
    return {"outer_optimizer": {"name": "sgd", "nesterov": True} | own}


def _is_chained(entry: Mapping[str, Any]) -> bool:
    from bagua_jax.experiments._setup import catalog  # imports jax

    return not catalog.entry(entry["name"]).is_optimizer


def _rate_of(optimizer: Any) -> Any:
    found = configs.check_value(optimizer, configs.OptimizerConfig, "optimizer")
    return found.learning_rate


def _merged(old: Any, kind: str, keys: list[str], value: Any, path: str) -> Any:
    """Return a copy of a section with a value at ``keys``.

    ``kind`` is the field that holds the section, such as "compressor".
    """
    if not keys:
        is_part = isinstance(value, dict) and "name" not in value
        if not (is_part and old is not None and kind in _SECTIONS):
            if kind == "learning_rate" and is_schedule(old) and not is_schedule(value):
                _warn_of_lost_schedule(old, path)
            return dict(value) if isinstance(value, _Alternative) else value
        if isinstance(value, _Alternative) and value.unset:
            old = _by_name(kind, old)
            if lost := [f"{k}={old.pop(k)}" for k in sorted(value.unset & old.keys())]:
                warn(
                    f"{path}: {dict(value)} runs without the config's "
                    f"{', '.join(lost)}, because others in the list set this. To keep "
                    "it, write it in each."
                )
        for key, part in value.items():
            old = _merged(old, kind, [str(key)], part, path)
        return old
    key, *rest = keys
    section = _as_mapping(old) if kind in _SECTIONS else old
    if key == "name" and kind in _SECTIONS:
        return _renamed(old, kind, value, path)
    section = {} if section is None else section
    if not isinstance(section, dict):
        raise ConfigError(f"{path}: {kind} has no fields; it is {old!r}.")
    place: str | int = key
    if isinstance(old, str):  # the call may give this argument by position
        positions = enumerate(_parameters(kind, section))
        place = next((i for i, x in positions if x == key and i in section), key)
    inner = section.get(place)
    below = _kind_of(key, kind, section) if rest or isinstance(value, dict) else key
    if rest and inner is None and below in _CALLS:
        inner = _default(_parameters(kind, section).get(key))
        if inner is None and below == "learning_rate" and rest != ["name"]:
            raise ConfigError(
                f"{path}: there is no schedule with this argument, because "
                f"{path.removesuffix('.' + rest[-1])} is missing. Write one there, "
                "such as cosine(0.001)."
            )
        if rest == ["name"] and _by_name(below, inner).get("name") != value:
            inner = None  # the arguments of a default are not the user's
    if isinstance(value, Drawn) and not rest:
        fields = _parameters("config", {}) if kind == "algorithm" else {}
        value = _typed(value, (fields | _parameters(kind, section)).get(key), path)
    is_nested_call = kind == "compressor" and rest
    inner = _merged(inner, kind if is_nested_call else below, rest, value, path)
    if isinstance(old, str) and "name" in section:
        return with_arguments(old, {place: inner}, is_plain=read_call_text)
    return section | {place: inner}


def _as_mapping(written: Any) -> Any:
    """Return a call as a mapping, and ``None`` for another text; other values stay."""
    if not isinstance(written, str):
        return written
    call = read_call_text(written)
    return call and call.as_mapping()


def is_schedule(rate: object) -> bool:
    """Return whether a learning rate is neither a number nor a formula."""
    return isinstance(rate, str | dict) and not formulas.is_formula(rate)


def _warn_of_lost_schedule(schedule: object, path: str) -> None:
    arguments = _parameters("learning_rate", _by_name("learning_rate", schedule))
    field = path.removesuffix(".learning_rate") + ".learning_rate"
    warn(
        f"{path}: a constant rate replaces the schedule {schedule}. To keep the "
        f"schedule, vary {field}.{next(iter(arguments), 'ARGUMENT')} instead."
    )


def _kind_of(key: str, kind: str, section: Mapping[Any, Any]) -> str:
    """Return the kind of a field; an algorithm may take a compressor under any name."""
    if kind != "algorithm" or key in _SECTIONS:
        return key
    from bagua_jax.experiments._setup import argument_kinds  # imports jax

    parameter = _parameters(kind, section).get(key)
    if parameter is None:
        return key
    found = argument_kinds.of(parameter, section.get(key))
    return found if found in _SECTIONS else key


def _by_name(kind: str, written: Any) -> dict[Any, Any]:
    """Return a section as a mapping, with names for the arguments of a call."""
    section = _as_mapping(written)
    if not isinstance(section, dict):
        return {}
    positions = dict(enumerate(_parameters(kind, section)))
    by_position = {positions.get(k, k): x for k, x in section.items() if type(k) is int}
    return {k: x for k, x in section.items() if type(k) is not int} | nested(
        by_position
    )


def _renamed(old: Any, kind: str, name: Any, path: str) -> Any:
    """Give a section another name, and keep the arguments that this name takes."""
    section = _by_name(kind, old)
    if (before := section.pop("name", "sgd")) == name and old is not None:
        return old
    taken = {"learning_rate", *_parameters(kind, {"name": str(name)})}
    if "sgd" in (name, before):  # only its weight decay is coupled
        taken -= {"weight_decay", "mask"}
    if lost := [f"{k}={v}" for k, v in section.items() if k not in taken]:
        warn(f"{path}: {name} runs without {', '.join(lost)}, which is for {before}.")
    return {"name": name} | {k: v for k, v in section.items() if k in taken}


def _parameters(kind: str, section: Mapping[Any, Any]) -> dict[str, inspect.Parameter]:
    """Return the parameters that a section can set, in the order of their positions."""
    if kind == "config":
        return dict(inspect.signature(configs.Conditions).parameters)
    from bagua_jax import aggregators, compressors, topologies  # these import jax
    from bagua_jax.experiments._config import names
    from bagua_jax.experiments._setup import catalog, optimizers

    if kind == "algorithm":
        return catalog.parameters(section["name"])
    registry = {
        "compressor": compressors.REGISTRY,
        "topology": topologies.REGISTRY,
        "aggregator": aggregators.REGISTRY,
        "learning_rate": optimizers.SCHEDULES,
        **dict.fromkeys(_OPTIMIZERS, optimizers.OPTIMIZERS),
    }.get(kind, {})
    name = section.get("name", "")
    if name not in registry and not names.is_own(name):
        return {}  # building the section reports an unknown name
    factory = names.find(name, registry, kind, kind)
    found = [*names.signature(factory).items()] if callable(factory) else []
    return dict(found[kind == "topology" :])  # its first is the number of workers


def _default(parameter: inspect.Parameter | None) -> str | None:
    """Write the default of a section, if it has a name."""
    default = parameter.default if parameter else None
    name = getattr(getattr(default, "facts", None), "name", default)
    return name if isinstance(name, str) else None


def _typed(value: Drawn, parameter: inspect.Parameter | None, path: str) -> float:
    """Round a sample within its range, if its field is a whole number."""
    low, high = value.bounds
    hint = parameter.annotation if parameter else None
    options = (hint, *typing.get_args(hint))
    if typing.get_origin(hint) is typing.Annotated:
        options += typing.get_args(options[1])
    is_whole = int in options and float not in options
    if path == "participation":  # a count or a share
        is_whole = low >= 1
    elif hint is inspect.Parameter.empty and parameter:
        numbers = parameter.default, low, high
        is_whole = all(type(x) is int for x in numbers) and high - low > 1
        if is_whole:
            warn(
                f"{path}: has no type, and its default and bounds are whole, so "
                f"samples are rounded. For fractions write the bound {high:.1f}."
            )
    if not is_whole:
        return float(value)
    if math.ceil(low) > high:
        raise ConfigError(
            f"{path}: must be a whole number, but there is none from {low} to {high}."
        )
    return min(max(round(value), math.ceil(low)), math.floor(high))
