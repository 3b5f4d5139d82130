"""Warn if an entry's optimizer looks like a change of the experiment's.

It replaces that optimizer as a whole, so a name or a rate that it leaves out gets the
default. Importing this module does not import jax.
"""

from typing import Any

import yaml

from bagua_jax._internal.warning import warn
from bagua_jax.experiments.config._methods import (
    AlgorithmConfig,
    OptimizerConfig,
    optimizer_to_dict,
)


def warn_of(
    algorithm: AlgorithmConfig, shared: OptimizerConfig, *, minds_rate: bool
) -> None:
    """Warn if the entry has lost settings of the experiment's optimizer.

    Args:
        algorithm: the entry.
        shared: the experiment's optimizer.
        minds_rate: whether a lost rate is reason enough. A grid may yet set it.
    """
    if (own := algorithm.optimizer) is None:
        return
    meant = optimizer_to_dict(own)
    faults = []
    ways_to_keep = []
    loses_arguments = shared.given().keys() - own.given().keys()
    if "name" in own._omitted and (shared.name != own.name or loses_arguments):
        needs_sgd = own.momentum is not None and shared.momentum is None
        if shared.name == own.name or not needs_sgd:
            meant = optimizer_to_dict(shared) | meant | {"name": shared.name}
        faults.append(
            "has no name, so it is sgd, and takes nothing from the experiment's "
            f"{shared.name}."
        )
        ways_to_keep.append("`name: sgd`")
    if "learning_rate" in own._omitted and own.learning_rate != shared.learning_rate:
        if not (faults or minds_rate):
            return
        meant["learning_rate"] = shared.learning_rate
        faults.append(
            f"{'It has' if faults else 'has'} no rate, so it gets the default "
            f"{own.learning_rate}, and not the experiment's "
            f"{_written(shared.learning_rate)}."
        )
        ways_to_keep.append(f"the rate {own.learning_rate}")
    if faults:
        warn(
            f"algorithms.{algorithm.label}.optimizer: {' '.join(faults)} Write "
            f"{_written(meant)}. To keep it as it is, state "
            f"{' and '.join(ways_to_keep)}."
        )


def _written(value: Any) -> str:
    """Write a value as in a line of a config."""
    if isinstance(value, dict):
        return f"{{{', '.join(f'{k}: {_written(x)}' for k, x in value.items())}}}"
    if isinstance(value, str):
        return value
    return yaml.safe_dump([value], default_flow_style=True, width=1e9)[1:-2]
