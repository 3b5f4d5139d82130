"""The numbers of a run that can be inputs of its program.

These are seeds, and the float arguments of the algorithm, of optimizers and of
schedules.
"""

import copy
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from bagua_jax.experiments._config import OptimizerConfig, Run, check_value
from bagua_jax.experiments._config import arguments as _arguments
from bagua_jax.experiments._config.methods import optimizer_to_dict
from bagua_jax.experiments._config.strict_yaml import Call
from bagua_jax.experiments._setup import building, optimizers

Place = tuple[str, ...]
"""The path of a number, such as ``("optimizer", "learning_rate", "peak")``."""

SEED: Place = "run", "seed"
SEEDS = SEED, ("algorithm", "seed")


def of(run: Run) -> dict[Place, int | float]:
    """Return the numbers of a run, with its formulas computed."""
    numbers: dict[Place, int | float] = {}
    for place, value in fields_of(run):
        if isinstance(value, float):
            numbers[place] = float(value)
        elif place in SEEDS and type(value) is int:
            numbers[place] = value
    return numbers


def differing(runs: Sequence[Run]) -> list[Place]:
    """List the numbers that differ between runs of one :func:`kind`."""
    listed = [*map(of, runs)]
    return [x for x in listed[0] if len({numbers[x] for numbers in listed}) > 1]


def kind(run: Run) -> str:
    """Return a key; runs with equal keys differ only in their numbers."""
    return json.dumps(_constants(run), sort_keys=True, default=repr)


def differing_constants(runs: Sequence[Run]) -> list[str]:
    """Name the fields by which runs of one algorithm are of several kinds."""
    listed = [*map(_constants, runs)]
    keys = dict.fromkeys(key for own in listed for key in own)
    found = (key for key in keys if len({repr(own.get(key)) for own in listed}) > 1)
    return [key.removeprefix("algorithm.") for key in found]


def _constants(run: Run) -> dict[str, Any]:
    fields = dict(fields_of(run)) | dict.fromkeys(of(run), "a number")
    facts = run.identity | {"seed": None, "optimizer": None}
    facts["algorithm"] = run.label, run.algorithm.name, run.algorithm.may_diverge
    if run.algorithm._wait:
        facts["wait"] = run.algorithm._wait
    if run.seconds and any(place[-2:] == ("learning_rate", "name") for place in fields):
        facts["steps"] = run.steps  # a schedule spans them, and seeds differ in them
    return facts | {".".join(place): value for place, value in fields.items()}


def name(place: Place) -> str:
    """Name a number as a config does.

    >>> name(("algorithm", "probability")), name(("optimizer", "learning_rate"))
    ('probability', 'optimizer.learning_rate')
    """
    return ".".join(place if place[0] == "optimizer" else place[1:])


def fields_of(run: Run) -> Iterator[tuple[Place, Any]]:
    """Yield the seed, and all arguments of the optimizer and the algorithm."""
    run, _ = building.evaluate(run)
    kinds = building._argument_kinds(run)
    yield SEED, run.seed
    yield from _opened(("optimizer",), run.optimizer, "optimizer")
    for key, value in run.algorithm.arguments.items():
        yield from _opened(("algorithm", key), value, kinds.get(key))


def _opened(place: Place, value: Any, kind: str | None) -> Iterator[tuple[Place, Any]]:
    """Yield the arguments of an optimizer or a schedule, or else the value itself."""
    if kind == "optimizer":
        for key, x in optimizer_to_dict(_optimizer(value)).items():
            yield from _opened((*place, key), x, key * (key == "learning_rate"))
    elif kind == "learning_rate" and isinstance(value, str | dict):
        yield from (((*place, key), x) for key, x in _schedule(value).items())
    else:
        yield place, value


def _optimizer(value: Any) -> OptimizerConfig:
    return check_value(value, OptimizerConfig, "optimizer")


def _schedule(value: Any) -> dict[str, Any]:
    function, _, given, _ = optimizers._read_schedule(value, "learning_rate")
    return Call(function, given).as_mapping()


def with_inputs(run: Run, numbers: Mapping[Place, Any]) -> Run:
    """Replace numeric arguments of a run with traced values.

    This skips the range checks, which are impossible for traced values. The concrete
    values were checked when the runs were created.
    """
    run = copy.copy(run)
    arguments = _arguments.of(run.algorithm.arguments).copy()
    vars(run).update(algorithm=copy.copy(run.algorithm))
    vars(run.algorithm).update(arguments=arguments)
    for place, number in numbers.items():
        fields = arguments if place[0] == "algorithm" else vars(run)
        _put(fields, place if place[0] == "optimizer" else place[1:], number)
    return run


def _put(fields: dict[str, Any], path: Place, number: Any) -> None:
    """Set a field, or replace its schedule or optimizer by a copy with the number."""
    key, rest = path[0], path[1:]
    if not rest:
        fields[key] = number
    elif key == "learning_rate":
        fields[key] = _schedule(fields[key]) | {rest[0]: number}
    else:
        fields[key] = copy.copy(_optimizer(fields[key]))
        named = vars(fields[key])
        named["arguments"] = dict(named["arguments"])
        _put(named if rest[0] in named else named["arguments"], rest, number)
