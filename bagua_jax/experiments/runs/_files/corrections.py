"""Name stored runs whose numbers a later version has corrected.

They are still read and continued, so a mean over seeds could mix wrong and right ones.
Each line of the changelog that says to run a config again has a function here.
"""

import dataclasses
import functools
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bagua_jax._internal import warning
from bagua_jax.experiments.config import OptimizerConfig, Run, check_value
from bagua_jax.experiments.runs._files import integrity

_Test = Callable[[Run], object]
"""Whether a fault may have touched a run; it can read the files in ``run.folder``."""


@dataclasses.dataclass(frozen=True)
class _Fault:
    since: str
    corrected_in: str
    text: str
    touches: _Test


_FAULTS: list[_Fault] = []


def warn_if_outdated(run: Run, folder: Path) -> None:
    """Warn, once for an experiment, if a version with a known fault began a run."""
    run = run.stored_in(folder, run.key)
    version = _version_of("bagua-jax", run)
    for fault in _FAULTS:
        is_then = _order(fault.since) <= _order(version) < _order(fault.corrected_in)
        if is_then and fault.touches(run):
            text = fault.text.replace("{name}", run.algorithm.name)
            _warn_once(folder.parent.absolute(), version, text)


@functools.cache
def _warn_once(experiment: Path, version: str, fault: str) -> None:
    warning.warn(
        f"{experiment.name}: version {version} began runs with {fault}. This is "
        "corrected in new runs; --overwrite repeats the old ones."
    )


def _corrected(version: str, text: str, since: str = "0.1") -> Callable[[_Test], None]:
    """Register a fault that ``version`` corrects.

    ``text`` continues "began runs with", and ``{name}`` in it is the algorithm.
    """
    return lambda touches: _FAULTS.append(_Fault(since, version, text, touches))


def _version_of(package: str, run: Run) -> str:
    facts = integrity.glance(run.folder / "environment.json")
    return str(facts.get("versions", {}).get(package))


def _order(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


# --- 0.10 ---


# --- 0.9 ---


@_corrected(
    "0.9",
    "{name} on a server's clients. Its uplink and downlink left out "
    "Sampling(means=...) and earlier models, and inside a chain or a wrapper it could "
    "be weighted twice",
)
def _own_links(run: Run) -> bool:
    return _is_custom(run) and _has_server(run)


# --- 0.8 ---


@_corrected("0.8", "{name}, whose mean model drifted in long float32 runs")
def _drift(run: Run) -> bool:
    names = "exact_diffusion", "d2", "scaffnew", "choco_sgd", "gradient_tracking"
    is_long = run.steps >= 1000 and run.compute != "float64"
    return is_long and run.algorithm.name in names


@_corrected("0.8", "{name}, whose frozen variance could cause huge steps")
def _frozen_variance(run: Run) -> bool:
    names = "qadam", "one_bit_adam", "one_bit_lamb", "zero_one_adam"
    return run.algorithm.name in names


@_corrected("0.8", "compute: bfloat16, in which most tasks also computed their loss")
def _narrow_loss(run: Run) -> bool:
    return run.compute == "bfloat16"


@_corrected(
    "0.8",
    "{name} on a server's clients. Its downlink left out the server's fields, and its "
    "keys, counters and means of integers were not checked",
)
def _own_method(run: Run) -> bool:
    return _is_custom(run) and _has_server(run)


# --- 0.7 ---


@_corrected("0.7", "an outer schedule, which did not reach its end")
def _outer_schedule(run: Run) -> bool:
    return _is_schedule(_rate_of(run.algorithm.arguments.get("outer_optimizer")))


@_corrected("0.7", "a schedule in acco, which did not reach its end")
def _acco_schedule(run: Run) -> bool:
    given = run.algorithm.arguments
    if run.algorithm.name != "acco":
        return False
    rates = given.get("learning_rate"), _rate_of(given.get("inner_optimizer"))
    return any(map(_is_schedule, rates))


@_corrected("0.7", "a schedule in scaffold, whose controls kept an old rate")
def _scaffold_schedule(run: Run) -> bool:
    has_schedule = _is_schedule(run.optimizer.learning_rate)
    return has_schedule and run.algorithm.name == "scaffold"


@_corrected(
    "0.7",
    "participation. Their numbers are wrong if they have BatchNorm or a local Adam, "
    "and their downlink if they compress",
)
def _sampling(run: Run) -> bool:
    return run.is_sampled


# --- facts of a run ---


def _is_custom(run: Run) -> bool:
    return ":" in run.algorithm.name


def _has_server(run: Run) -> bool:
    return bool(run.local_epochs) or run.participation is not None


def _rate_of(optimizer: Any) -> Any:
    if optimizer is None:
        return None
    return check_value(optimizer, OptimizerConfig, "optimizer").learning_rate


def _is_schedule(rate: Any) -> bool:
    return isinstance(rate, str | dict)
