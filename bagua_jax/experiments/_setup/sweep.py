"""Sweeps: a config with several values for some of its fields.

A field is named by its path: ``seed``, ``optimizer.learning_rate``, or
``algorithms.LABEL.ARGUMENT``. Its values can be

- ``0..4``: whole numbers, both ends included;
- ``0.1,0.03``, or a list in YAML: exactly these;
- ``uniform(0, 1)`` or ``log(1e-4, 1)``: random, uniform or log-uniform. Samples are
  rounded if the field is a whole number. An argument without a type counts as one if
  its default and both bounds are written as whole numbers, more than 1 apart.

Importing this module does not import jax.
"""

import itertools
import math
import random
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._config import AlgorithmConfig, ExperimentConfig
from bagua_jax.experiments._config.strict_yaml import split_at_commas
from bagua_jax.experiments._setup import full_paths
from bagua_jax.experiments._setup.overrides import (
    Drawn,
    algorithm_of,
    alternatives,
    expand,
)
from bagua_jax.experiments.config.messages import ConfigError, quote

__all__ = [
    "algorithm_of",
    "expand",
    "fields_of",
    "for_algorithm",
    "grid_of",
    "parse_grid",
    "points",
    "values",
]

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


def _by_path(section: Mapping[str, Any], above: str = "") -> dict[str, Any]:
    """Read the ``sweep`` of a config, whose fields may be nested.

    >>> _by_path({"seed": {"values": [0, 1]}, "optimizer": {"momentum": [0, 0.9]}})
    {'seed': [0, 1], 'optimizer.momentum': [0, 0.9]}
    """
    grid: dict[str, Any] = {}
    for key, written in section.items():
        path = above + key
        if not (written and _has_fields(written)):
            found = {path: written}
        elif written.keys() == {"values"}:  # as in a sweep of W&B
            found = {path: written["values"]}
        elif written.keys() & {"min", "max", "distribution"}:
            raise ConfigError(
                f"sweep.{path}: write a range as 0..4, uniform(0, 1) or log(1e-4, 1); "
                f"got {quote(written)}."
            )
        else:
            found = _by_path(written, f"{path}.")
        for twice in found.keys() & grid.keys():
            raise ConfigError(f"sweep: {twice} occurs twice. Join its values.")
        grid |= found
    return grid


def _has_fields(value: Any) -> bool:
    return isinstance(value, Mapping) and all(isinstance(key, str) for key in value)


def grid_of(config: ExperimentConfig, flags: Iterable[str] = ()) -> dict[str, Any]:
    """Return the values of a sweep by path; those of ``--grid`` replace the config's.

    Raises:
        ConfigError: if one of them is not a mapping from fields to values.
    """
    return _by_path(config.sweep) | parse_grid(flags)


def require_plain_cohorts(grid: Mapping[str, Any]) -> None:
    """Refuse a ``participation`` of 1, which is one client, next to shares."""
    listed = values(grid.get("participation"), "participation")
    cohorts = [str(x).replace(" ", "") for x in listed]
    for start, end in ("", ""), ("sampled(", ")"), ("cyclic(", ")"):
        share = re.compile(rf"{re.escape(start)}(0?\.\d+|[\d.]+e-\d+|[\d.]+%)\)?")
        is_doubtful = f"{start}1{end}" in cohorts and f"{start}1.0{end}" not in cohorts
        if is_doubtful and any(map(share.fullmatch, cohorts)):
            one = "write numbers of clients only" if start else "write sampled(1)"
            raise ConfigError(
                "participation: 1 is one client, but other values are shares. For all "
                f"clients, write 1.0. For one client, {one}."
            )


def for_algorithm(
    config: ExperimentConfig, algorithm: AlgorithmConfig, grid: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the fields of a sweep that vary the runs of one algorithm.

    ``optimizer.learning_rate`` stands for the rate of every algorithm, also of one
    with an optimizer or a rate of its own. A field of the algorithm replaces the same
    field of the experiment. Fields of an optimizer that it does not use are left out.

    Args:
        config: the experiment.
        algorithm: one of its algorithms.
        grid: values by path.

    Raises:
        ConfigError: with the full path, if the grid names an argument without it.
    """
    from bagua_jax.experiments._setup import catalog, own_optimizers

    full_paths.require(config, grid)
    at = f"algorithms.{algorithm.label}."
    found = fields_of(algorithm.label, grid, (a.label for a in config.algorithms))
    uses_optimizer = catalog.uses_optimizer(algorithm)
    has_rate = uses_optimizer or "learning_rate" in catalog.parameters(algorithm.name)
    taken = own_optimizers.taken(algorithm)
    own = {}
    for path, written in found.items():
        if path.partition(".")[0] != "optimizer":
            own[path] = written
            continue
        target = at + (path if uses_optimizer else path.removeprefix("optimizer."))
        if target in found:
            continue
        key = path.partition(".")[2].partition(".")[0]
        fields = [key] if key else re.findall(r"\w+", str(written))  # or alternatives
        if (uses_optimizer and _is_inherited(algorithm, key)) or taken & {*fields}:
            own[path] = written
        elif has_rate and f"{path}.".startswith("optimizer.learning_rate."):
            own[target] = written
    return own


def _is_inherited(algorithm: AlgorithmConfig, key: str) -> bool:
    return algorithm.optimizer is None or algorithm.optimizer._inherits(key)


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
    listed = {key: alternatives(x) for key, x in read.items() if isinstance(x, list)}
    drawn = {key: found for key, found in read.items() if isinstance(found, tuple)}
    count = math.prod(map(len, listed.values())) * (draws if drawn else 1)
    if count > _MAX_POINTS:
        raise ConfigError(f"sweep: at most {_MAX_POINTS:,} settings, got {count:,}.")
    rngs = {key: random.Random(f"{seed} {key}") for key in drawn}
    for _ in range(draws if drawn else 1):
        own = {
            key: _sample_value(rngs[key], grid[key], *found)
            for key, found in drawn.items()
        }
        for chosen in itertools.product(*listed.values()):
            yield own | dict(zip(listed, chosen, strict=True))


def _sample_value(
    rng: random.Random, written: str, kind: str, low: float, high: float
) -> float:
    if kind == "log":
        value = math.exp(rng.uniform(math.log(low), math.log(high)))
    else:
        value = rng.uniform(low, high)
    drawn = Drawn(f"{value:.4g}")  # round to the four digits that tables show
    if not low <= drawn <= high:
        drawn = Drawn(value)
    is_whole = "." not in written and low % 1 == high % 1 == 0
    drawn.bounds = (int(low), int(high)) if is_whole else (low, high)
    return drawn
