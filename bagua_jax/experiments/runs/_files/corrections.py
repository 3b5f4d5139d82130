"""Name stored runs whose numbers a later version has corrected.

They are still read and continued, so a mean over seeds could mix wrong and right ones.
"""

import functools
from pathlib import Path
from typing import Any

from bagua_jax._internal import warning
from bagua_jax.experiments.config import OptimizerConfig, Run, check_value
from bagua_jax.experiments.runs._files import integrity


def warn_if_outdated(run: Run, folder: Path) -> None:
    """Warn, once for an experiment, if a version with a known fault began a run."""
    faults = {7: _fault_before_0_7(run), 8: _fault_before_0_8(run)}
    if not any(faults.values()):
        return
    facts = integrity.glance(folder / "environment.json") or {}
    version = str(facts.get("versions", {}).get("bagua-jax"))
    for corrected_in, fault in faults.items():
        earlier = tuple(f"0.{minor}." for minor in range(1, corrected_in))
        if fault and version.startswith(earlier):
            _warn_once(folder.parent.absolute(), version, fault)


@functools.cache
def _warn_once(experiment: Path, version: str, fault: str) -> None:
    warning.warn(
        f"{experiment.name}: version {version} began runs with {fault}. This is "
        "corrected in new runs; --overwrite repeats the old ones."
    )


def _fault_before_0_7(run: Run) -> str:
    name, given = run.algorithm.name, run.algorithm.arguments
    if _is_schedule(_rate_of(given.get("outer_optimizer"))):
        return "an outer schedule, which did not reach its end"
    rates = given.get("learning_rate"), _rate_of(given.get("inner_optimizer"))
    if name == "acco" and any(map(_is_schedule, rates)):
        return "a schedule in acco, which did not reach its end"
    if name == "scaffold" and _is_schedule(run.optimizer.learning_rate):
        return "a schedule in scaffold, whose controls kept an old rate"
    if run.is_sampled:
        return (
            "participation. Their numbers are wrong if they have BatchNorm or a local "
            "Adam, and their downlink if they compress"
        )
    return ""


def _fault_before_0_8(run: Run) -> str:
    name = run.algorithm.name
    is_long = run.steps >= 1000 and run.compute != "float64"
    drifting = "exact_diffusion", "d2", "scaffnew", "choco_sgd", "gradient_tracking"
    if is_long and name in drifting:
        return f"{name}, whose mean model drifted in long float32 runs"
    if name in ("qadam", "one_bit_adam", "one_bit_lamb", "zero_one_adam"):
        return f"{name}, whose frozen variance could cause huge steps"
    if run.compute == "bfloat16":
        return "compute: bfloat16, in which most tasks also computed their loss"
    if ":" in name and (run.local_epochs or run.participation is not None):
        return (
            f"{name} on a server's clients. Its downlink left out the server's fields, "
            "and its keys, counters and means of integers were not checked"
        )
    return ""


def _rate_of(optimizer: Any) -> Any:
    if optimizer is None:
        return None
    return check_value(optimizer, OptimizerConfig, "optimizer").learning_rate


def _is_schedule(rate: Any) -> bool:
    return isinstance(rate, str | dict)
