"""Sweeps: a config with several values for some of its fields.

A field is named by its path: ``seed``, ``optimizer.learning_rate``, or
``algorithms.LABEL.ARGUMENT``. Its values can be

- ``0..4``: whole numbers, both ends included;
- ``0.1,0.03``, or a list in YAML: exactly these;
- ``uniform(0, 1)`` or ``log(1e-4, 1)``: random, uniform or log-uniform.

Nothing here imports jax.
"""

import dataclasses
import itertools
import math
import random
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from bagua_jax.experiments import config as configs
from bagua_jax.experiments.config import ExperimentConfig
from bagua_jax.experiments.config.messages import ConfigError, quote, unknown
from bagua_jax.experiments.config.strict_yaml import split_at_commas

__all__ = ["algorithm_of", "expand", "fields_of", "parse_grid", "points", "values"]

_MAX_POINTS = 100_000
_DISTRIBUTION_PATTERN = re.compile(r"(uniform|log)\(([^,()]+),([^,()]+)\)")


def parse_grid(words: Iterable[str]) -> dict[str, str]:
    """Read the arguments of ``--grid``.

    Raises:
        ConfigError: if one has no ``=``, or a field occurs twice.

    Example:
        >>> parse_grid(["seed=0..4", "optimizer.learning_rate=0.1,0.03"])
        {'seed': '0..4', 'optimizer.learning_rate': '0.1,0.03'}
    """
    grid: dict[str, str] = {}
    for word in words:
        key, equals, value = word.partition("=")
        if not equals or not key or not value:
            raise ConfigError(
                f"--grid: must be FIELD=VALUES, such as seed=0..4; got {quote(word)}."
            )
        if key in grid:
            raise ConfigError(f"--grid: {key} occurs twice. Write its values together.")
        grid[key] = value
    return grid


def values(written: Any, where: str) -> list[Any] | tuple[str, float, float]:
    """Read the values of a field: a list, or (distribution, low, high).

    Raises:
        ConfigError: if there are no values, or a range is empty.

    Example:
        >>> values("0..2", "seed"), values("0.1,ring", "x"), values("log(0.1, 1)", "x")
        ([0, 1, 2], [0.1, 'ring'], ('log', 0.1, 1.0))
    """
    if not isinstance(written, str):
        found = written if isinstance(written, list) else [written]
    elif span := re.fullmatch(r"(\d{1,10})\.\.(\d{1,10})", written.strip()):
        first, last = int(span[1]), int(span[2])
        if last - first >= _MAX_POINTS:
            raise ConfigError(
                f"{where}: at most {_MAX_POINTS:,} values, got {quote(written)}."
            )
        found = [*range(first, last + 1)]
    elif draw := _DISTRIBUTION_PATTERN.fullmatch(written.strip()):
        low, high = (
            configs.check_value(configs.read_yaml(end), float, where)
            for end in draw.groups()[1:]
        )
        if not low < high or (draw[1] == "log" and low <= 0):
            raise ConfigError(
                f"{where}: the first bound must be below the second, and positive for "
                f"log; got {quote(written)}."
            )
        return draw[1], low, high
    else:
        found = [configs.read_yaml(x.strip(), where) for x in split_at_commas(written)]
    if not found:
        raise ConfigError(f"{where}: has no values, got {quote(written)}.")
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


def fields_of(label: str, grid: Mapping[str, Any], labels: Iterable[str]) -> dict:
    """Return the fields of a sweep that apply to one algorithm.

    Args:
        label: label of the algorithm.
        grid: values by field.
        labels: labels of all algorithms. Fields with unknown labels are kept, so that
            they are reported later.

    Example:
        >>> grid = {"seed": "0..2", "algorithms.a.rank": "1,2", "algorithms.b.bits": 4}
        >>> fields_of("a", grid, ["a", "b"])
        {'seed': '0..2', 'algorithms.a.rank': '1,2'}
    """
    known = [label, *labels]
    return {
        path: written
        for path, written in grid.items()
        if algorithm_of(path, known) in ("", label)
    }


def points(grid: Mapping[str, Any], draws: int, seed: int) -> Iterator[dict[str, Any]]:
    """Yield all settings of a sweep.

    Each random sample is combined with every combination of the listed values.

    Args:
        grid: values by field, as written in the config.
        draws: number of random samples, shared by all random fields.
        seed: seed of the samples. The samples of a field do not depend on other fields.

    Yields:
        A value for each field; the last field changes fastest.

    Raises:
        ConfigError: as in :func:`values`, or if there are more than 100,000 points.

    Example:
        >>> [*points({"workers": "4,8", "seed": "0..0"}, 1, seed=0)]
        [{'workers': 4, 'seed': 0}, {'workers': 8, 'seed': 0}]
    """
    read = {key: values(written, key) for key, written in grid.items()}
    listed = {key: found for key, found in read.items() if isinstance(found, list)}
    drawn = {key: found for key, found in read.items() if isinstance(found, tuple)}
    count = math.prod(map(len, listed.values())) * (draws if drawn else 1)
    if count > _MAX_POINTS:
        raise ConfigError(f"sweep: at most {_MAX_POINTS:,} settings, got {count:,}.")
    rngs = {key: random.Random(f"{seed} {key}") for key in drawn}
    for _ in range(draws if drawn else 1):
        own = {key: _sample_value(rngs[key], *found) for key, found in drawn.items()}
        for chosen in itertools.product(*listed.values()):
            yield own | dict(zip(listed, chosen, strict=True))


def _sample_value(rng: random.Random, kind: str, low: float, high: float) -> float:
    if kind == "log":
        value = math.exp(rng.uniform(math.log(low), math.log(high)))
    else:
        value = rng.uniform(low, high)
    return float(f"{value:.4g}")  # round to the four digits that tables show


def expand(config: ExperimentConfig, point: Mapping[str, Any]) -> ExperimentConfig:
    """Set fields of a config.

    Args:
        config: the config.
        point: values by path.

    Raises:
        ConfigError: if there is no such field, or a value is not valid.
    """
    name = point.get("optimizer.name", config.optimizer.name)
    named = dataclasses.replace(config.optimizer, name=name)
    optimizer = configs.without_former(named, config.optimizer)
    config = dataclasses.replace(config, optimizer=optimizer)
    raw = configs.read_yaml(configs.dump(config))
    for path, value in point.items():
        place, *keys = path.split(".")
        target = raw
        if place == "algorithms" and keys:
            labels = {entry["label"]: entry for entry in raw["algorithms"]}
            label = algorithm_of(path, labels)
            if not label:
                raise unknown(path, keys[0], labels, "label")
            target = labels[label]
            keys = path.removeprefix(f"algorithms.{label}").split(".")[1:]
        else:
            keys = [place, *keys]
        for key in keys[:-1]:
            target = target.setdefault(key, {})
            if not isinstance(target, dict):
                raise ConfigError(f"{path}: {key} has no fields.")
        if not keys:
            raise ConfigError(f"{path}: must also name an argument of the algorithm.")
        target[keys[-1]] = value
    return configs.parse_experiment(raw)
