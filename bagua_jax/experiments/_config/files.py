"""Read and write config files."""

import contextlib
import dataclasses
import difflib
import importlib.resources
import inspect
import os
import re
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from bagua_jax._internal.old_versions.runs import old_defaults
from bagua_jax._internal.text import decoding
from bagua_jax._internal.warning import warn
from bagua_jax.experiments._config.conditions import Conditions
from bagua_jax.experiments._config.experiment import LENGTHS, ExperimentConfig, Run
from bagua_jax.experiments._config.fields import Default
from bagua_jax.experiments._config.methods import (
    AlgorithmConfig,
    OptimizerConfig,
    algorithm_to_dict,
    optimizer_to_dict,
    parse_algorithm,
    parse_algorithms,
)
from bagua_jax.experiments._config.mistakes import Noted, each_of
from bagua_jax.experiments._config.strict_yaml import (
    MAX_BYTES,
    line_of,
    read_yaml,
    split_at_commas,
    write_yaml,
)
from bagua_jax.experiments._config.types import parse_dataclass
from bagua_jax.experiments.config.messages import (
    ConfigError,
    quote,
    unknown,
)

_Further = Callable[[ExperimentConfig, Collection[str]], None]
# They replace required fields with a mistake, so that the others can be checked.
_STAND_INS = {
    "experiment": "experiment",
    "task": "quadratic",
    "algorithms": (AlgorithmConfig("gradient_allreduce"),),
}
# The rules for these fields also depend on a field that their messages do not name.
_ALSO_DEPENDS_ON = {
    "placement": "workers",
    "eval_every": "seconds",
    "rounds": "seconds",
}


def shipped() -> dict[str, Path]:
    """Return the package's configs by name, such as ``demo`` or ``published/X``."""
    folder = Path(str(importlib.resources.files("bagua_jax.experiments"))) / "configs"
    paths = sorted(folder.glob("*.yaml")) + sorted(folder.glob("*/*.yaml"))
    return {path.relative_to(folder).with_suffix("").as_posix(): path for path in paths}


def find_shipped(name: str) -> Path | None:
    """Return the file of a config of the package, named with or without its folder."""
    known = shipped()
    short = {name.rpartition("/")[2]: file for name, file in known.items()}
    return (short | known).get(name)


def _find(source: str | Path) -> Path:
    """Return the file of a config. A folder is none, so it hides no shipped one."""
    is_folder = os.path.isdir(source)  # Path's methods raise if a name is too long
    if os.path.exists(source) and not is_folder:
        return Path(source)
    if found := find_shipped(Path(source).as_posix() if is_folder else str(source)):
        return found
    if is_folder:
        raise ConfigError(
            f"{source}: cannot be read: it is a folder. Name a YAML file, or one of "
            "`bagua-jax list configs`."
        )
    raise unknown("CONFIG", str(source), shipped(), "file or config of the package")


def load(source: str | Path) -> ExperimentConfig:
    """Read a config.

    Args:
        source: path of a YAML file, or name of a config of the package, with or without
            its folder. A file of that name comes first, but a folder does not.

    Raises:
        ConfigError: if there is no such config, or it is not valid.
    """
    return load_checked(source, None)


def load_checked(source: str | Path, further: _Further | None) -> ExperimentConfig:
    """Call :func:`load`, with ``further`` as in :func:`parse_checked`."""
    path = _find(source)
    try:
        with open(path, "rb") as file:  # the path may be /dev/zero: limit the size
            content = file.read(MAX_BYTES + 1)
        if len(content) > MAX_BYTES:
            raise ValueError(
                f"{source}: is longer than {MAX_BYTES:,} bytes; configs are short."
            )
        text = decoding.text_of(content, source, is_table=False)
    except OSError as error:
        raise ConfigError(f"{source}: cannot be read: {error.strerror}.") from None
    except ValueError as error:
        raise ConfigError(str(error)) from None
    raw = old_defaults.today(read_yaml(text, str(source)), path)
    try:
        return parse_checked(raw, further)
    except ConfigError as error:
        located = Noted()
        for each in each_of(error):
            line = line_of(text, str(each))
            located.add(ConfigError(f"{source}, line {line}: {each}"))
        raise located.error() from None


def load_run(path: Path) -> Run:
    """Read the config of a run, ``config.yaml`` in its folder.

    Raises:
        ConfigError: if it is not valid, or has several algorithms.
    """
    return only_run(load(path), path)


def only_run(config: ExperimentConfig, path: Path) -> Run:
    """Return the run that a config describes, with the arguments that it states.

    Raises:
        ConfigError: if the config has several algorithms.
    """
    if len(config.algorithms) != 1:
        raise ConfigError(
            f"{path}: is an experiment with {len(config.algorithms)} algorithms, not "
            "the config of one run."
        )
    (algorithm,) = config.algorithms
    return config.run(algorithm, config._optimizer_of(algorithm))


def parse_experiment(raw: Any) -> ExperimentConfig:
    """Make a config from the content of a YAML file; errors are as in :func:`load`."""
    return parse_checked(raw, None)


def parse_checked(raw: Any, further: _Further | None) -> ExperimentConfig:
    """Make a config, or raise the mistakes of all its fields together.

    Args:
        raw: the content of a YAML file.
        further: if there are mistakes, it gets the config without those fields and
            entries, and the names of those fields. It raises its own mistakes.
    """
    if isinstance(raw, str | list):
        kind = "text" if isinstance(raw, str) else "a list"
        raise ConfigError(
            f"a config must be a mapping of fields, and this is {kind}: {quote(raw)}. "
            "Write `name: value`, with a colon and a space, one field per line."
        )
    if not isinstance(raw, dict):
        return parse_dataclass(ExperimentConfig, raw, "")
    noted = Noted()
    fields = with_swept_task(_without_dumped_steps(raw), raw.get("sweep"))
    if "algorithms" in fields:
        fields = fields | {"algorithms": _valid_entries(fields["algorithms"], noted)}
    config, faulty = _of_valid_fields(fields, noted)
    if config and not noted.errors:
        return config
    if config and config.algorithms is _STAND_INS["algorithms"]:
        faulty.add("algorithms")
    if config and further:
        with contextlib.suppress(Exception), noted:  # the first mistakes are certain
            further(config, faulty)
    raise noted.error()


def with_swept_task(raw: dict[Any, Any], grid: Any) -> dict[Any, Any]:
    """Give a config without a task the first one of its grid."""
    tasks = grid.get("task") if isinstance(grid, dict) else None
    if isinstance(tasks, dict):  # as in a sweep of W&B
        tasks = tasks.get("values")
    if isinstance(tasks, str):
        tasks = [task.strip() for task in split_at_commas(tasks)]
    return {"task": tasks[0]} | raw if tasks and isinstance(tasks, list) else raw


def _valid_entries(raw: Any, noted: Noted) -> tuple[AlgorithmConfig, ...]:
    with noted:
        return parse_algorithms(raw)
    valid = []
    for entry in raw if isinstance(raw, list) else ():
        with contextlib.suppress(ConfigError):
            valid.append(parse_algorithm(entry, "algorithms"))
    return tuple(valid) or _STAND_INS["algorithms"]


def _of_valid_fields(
    raw: dict[Any, Any], noted: Noted
) -> tuple[ExperimentConfig | None, set[str]]:
    """Note the mistakes in a config, and leave their fields out until it is valid.

    Returns:
        The config of the other fields, and the fields whose values are not known.
    """
    names = {field.name for field in dataclasses.fields(ExperimentConfig)}
    absent = sorted(names - raw.keys())
    misspelled = {
        name
        for key in raw.keys() - names
        for name in difflib.get_close_matches(str(key)[:100], absent, 1, cutoff=0.7)
    }
    left_out: set[Any] = set()
    while True:
        fields = {key: value for key, value in raw.items() if key not in left_out}
        fields |= {key: x for key, x in _STAND_INS.items() if key in left_out}
        unknown = misspelled | (left_out & names)
        try:
            return _parse_fields(fields), unknown
        except ConfigError as error:
            errors = each_of(error)
        for each in errors:
            if _field_of(each) not in names or not _follows_from(each, unknown):
                noted.add(each)
        named = {*map(_field_of, errors)}
        faulty = {key for key in (*raw, *_STAND_INS) if str(key) in named}
        if faulty <= left_out:
            return None, unknown
        left_out |= faulty


def _field_of(error: ConfigError) -> str:
    return re.split(r"[.:\[]| = ", str(error))[0]


def _follows_from(error: ConfigError, unknown: set[str]) -> bool:
    """Return whether a rule may be broken only by the default of an unknown field."""
    field = _field_of(error)
    named = {*re.findall(r"\w+", str(error)), _ALSO_DEPENDS_ON.get(field)}
    of_rules = {x.name for x in dataclasses.fields(Conditions)}
    return field in unknown or bool(unknown & of_rules & named)


def _parse_fields(raw: dict[str, Any]) -> ExperimentConfig:
    claims = raw.get("claims", [])
    if not isinstance(claims, list) or not all(isinstance(c, str) for c in claims):
        raise ConfigError(f"claims: must be a list of lines, got {quote(claims)}.")
    _refuse_arguments(raw)
    return parse_dataclass(ExperimentConfig, raw | {"claims": tuple(claims)}, "")


def _refuse_arguments(raw: dict[str, Any]) -> None:
    """Name the entry of an algorithm whose argument is written as a field."""
    known = (
        *dataclasses.fields(ExperimentConfig),
        *dataclasses.fields(OptimizerConfig),
    )
    for key in (key for key in raw if key not in {field.name for field in known}):
        from bagua_jax.algorithms import REGISTRY  # imports jax

        for algorithm in (x for x in raw.get("algorithms", ()) if x.name in REGISTRY):
            arguments = inspect.signature(REGISTRY[algorithm.name].factory).parameters
            if key in arguments and key != "axis_name":
                raise ConfigError(
                    f"{key} = {quote(raw[key])}: unknown field {quote(key)}; did you "
                    f"mean 'algorithms.{algorithm.label}.{key}'? Write it in that "
                    f"entry, as in {{name: {algorithm.name}, {key}: ...}}."
                )


def _without_dumped_steps(raw: dict[str, Any]) -> dict[str, Any]:
    """Let the default ``steps``, which :func:`dump` writes, yield to another length."""
    other = next((name for name in LENGTHS[1:] if raw.get(name)), None)
    if other is None or raw.get("steps") != ExperimentConfig.steps:
        return raw
    warn(f"steps: is the default, so {other} is the length of the run. Remove steps.")
    return {name: value for name, value in raw.items() if name != "steps"}


def dump(config: ExperimentConfig | Run) -> str:
    """Write a config as YAML, from which :func:`load` reads an equal config.

    A run becomes an experiment with one algorithm, which :func:`load_run` reads.
    """
    return write_yaml(_fields_of(config))


def dump_to_run(config: ExperimentConfig) -> str:
    """Write a config without the defaults that mean more if they are written."""
    fields = _fields_of(config)
    return write_yaml({k: v for k, v in fields.items() if not isinstance(v, Default)})


def _fields_of(config: ExperimentConfig | Run) -> dict[str, Any]:
    raw = {}
    for f in dataclasses.fields(config):
        value = getattr(config, f.name)
        is_unset = f.metadata.get("optional") and value == f.default
        if not is_unset:
            raw[f.name] = value
    if any(getattr(config, name) for name in LENGTHS[1:]):
        raw.pop("steps", None)
    if config.global_batch_size:
        del raw["batch_size"]
    every = config.eval_every
    if isinstance(every, Default) and every == ExperimentConfig.eval_every:
        del raw["eval_every"]  # written, it would mean fewer evaluations
    raw.pop("algorithm", None)
    raw.pop("_timeline", None)
    raw.pop("_asked", None)
    is_default = config.optimizer == OptimizerConfig()
    raw["optimizer"] = {} if is_default else optimizer_to_dict(config.optimizer)
    raw["algorithms"] = [algorithm_to_dict(a) for a in config.algorithms]
    return {k: v for k, v in raw.items() if v not in ({}, (), [])}
