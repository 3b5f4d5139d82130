"""Find the full path of an argument that a sweep or a flag has named without it."""

import contextlib
import dataclasses
import difflib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from bagua_jax.experiments._config.experiment import ExperimentConfig
from bagua_jax.experiments._config.methods import algorithm_to_dict, optimizer_to_dict
from bagua_jax.experiments._setup import overrides
from bagua_jax.experiments.config.messages import ALIASES, ConfigError, quote

_MOST_NAMED = 8


def of(config: ExperimentConfig, name: str) -> list[str]:
    """Return the paths of the arguments that a name may mean. This imports jax.

    The name may be misspelled, or have a wrong section, such as ``algorithm.NAME``.
    """
    keys = name[:200].replace("-", "_").split(".")
    keys = [ALIASES.get(key.lower(), key) for key in keys]
    if keys == ["learning_rate"]:  # it stands for the rate of every algorithm
        return []
    paths = [*_paths(config)]
    fields = [f.name for f in dataclasses.fields(config)]
    names = {*fields, *(path.rpartition(".")[2] for path in paths)}
    last = difflib.get_close_matches(keys[-1], names, n=1, cutoff=0.8)
    if not last or last[0] in fields:
        return []
    found = [path for path in paths if path.endswith(f".{last[0]}")]
    above = name.rpartition(".")[0]
    return [x for x in found if f".{above}." in f".{x}"] or found


def require(config: ExperimentConfig, paths: Iterable[str]) -> None:
    """Refuse a path that is no field of the config, if it names an argument in it."""
    fields = {f.name for f in dataclasses.fields(config)}
    labels = [algorithm.label for algorithm in config.algorithms]
    for path in paths:
        first, *rest = path.split(".")
        lacks_label = first == "algorithms" and len(rest) == 1 and rest[0] not in labels
        if (first not in fields or lacks_label) and (meant := of(config, path)):
            raise ConfigError(f"{path}: unknown field; did you mean {_listed(meant)}?")


@contextlib.contextmanager
def correcting(config: ExperimentConfig, paths: Iterable[str]) -> Iterator[None]:
    """Add a hint to the error about a path whose argument is in another section."""
    try:
        yield
    except ConfigError as error:
        for path in (x for x in paths if "." in x and str(error).startswith(f"{x} = ")):
            name = path.rpartition(".")[2]
            is_unknown = "unknown " in str(error) and quote(name) in str(error)
            others = [x for x in of(config, path) if x.endswith(f".{name}")]
            if is_unknown and others and path not in others:
                error.args = (f"{error} The config has {_listed(others)}.",)
        raise


def _listed(paths: Sequence[str]) -> str:
    more = " or another algorithm's" * (len(paths) > _MOST_NAMED)
    return " or ".join(map(quote, paths[:_MOST_NAMED])) + more


def _paths(config: ExperimentConfig) -> Iterator[str]:
    with contextlib.suppress(ConfigError):  # a wrong name gets its own error later
        yield from _below("optimizer", "optimizer", optimizer_to_dict(config.optimizer))
    for algorithm in config.algorithms:
        with contextlib.suppress(ConfigError):
            entry = algorithm_to_dict(algorithm)
            del entry["label"]
            yield from _below(f"algorithms.{algorithm.label}", "algorithm", entry)


def _below(path: str, kind: str, section: Mapping[str, Any]) -> Iterator[str]:
    """Yield the paths of a section's arguments, and of theirs."""
    parameters = overrides._parameters(kind, section)
    names = [*parameters, *map(str, section)]
    names += ["weight_decay"] * (kind == "optimizer" and section.get("name") == "sgd")
    for name in dict.fromkeys(x for x in names if x != "name"):
        yield f"{path}.{name}"
        inner = overrides._kind_of(name, kind, section)
        value = section.get(name) or overrides._default(parameters.get(name))
        if inner in overrides._SECTIONS and value:
            yield from _below(f"{path}.{name}", inner, overrides._by_name(inner, value))
