"""Convert the arrays of a checkpoint, by the format and the version that wrote it.

Version 0.7 changed layouts and units under the format number of 0.6, so in format 4 the
version decides. Rows of clients are converted in ``_federated/older_layout.py``.
"""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bagua_jax.experiments.config import Run, catalog, optimizers

Arrays = dict[str, np.ndarray]
"""The leaves of a train state, by their paths."""


class Writer(NamedTuple):
    """The stamp of a checkpoint."""

    format: int
    version: str

    @classmethod
    def of(cls, checkpoint: Path) -> "Writer":
        """Read it from a verified checkpoint; formats 1 and 2 have no stamp."""
        stamp = json.loads((checkpoint / "seal.json").read_bytes()).get("seal", {})
        return cls(stamp.get("format", 2), stamp.get("version", ""))

    @property
    def is_before_0_7(self) -> bool:
        """Whether the version is 0.6 or earlier."""
        return self.format <= 4 and not self.version.startswith("0.7.")


def has_old_units(run: Run, writer: Writer) -> bool:
    """Return whether :func:`to_current_units` changes the arrays of a run."""
    return (
        writer.is_before_0_7
        and run.algorithm.name == "scaffold"
        and isinstance(catalog.learning_rate(run), str | dict)
    )


def to_current_units(arrays: Arrays, run: Run, writer: Writer, count: int) -> Arrays:
    """Divide SCAFFOLD's controls of 0.6 by the rate of the last finished round.

    Args:
        arrays: those of a checkpoint.
        run: the run that wrote it, with all steps that its schedule spans.
        writer: the checkpoint's stamp.
        count: the steps that the schedule had taken.
    """
    if not has_old_units(run, writer):
        return arrays
    schedule = optimizers.rate(catalog.learning_rate(run), run.steps, "learning_rate")
    assert callable(schedule)
    steps = run.algorithm.arguments["local_steps"]
    end = count - (count - run.algorithm.arguments.get("warmup_steps", 0)) % steps
    rates = [schedule(np.int32(max(t, 0))) for t in range(end - steps, end)]
    rate = float(np.mean(np.array(rates)))
    controls = [x for x in arrays if re.search(r"\[1\]\.(mean_)?control\b", x)]
    return scaled(arrays, controls, 1 / rate if rate else 0.0)


def with_own_counters(arrays: Mapping[str, Any], like: Mapping[str, Any]) -> Arrays:
    """Give each worker a number of its optimizer that version 0.14 stored once.

    That happened on devices, to a counter in a branch on the worker's own gradient.
    """
    return dict(arrays) | {
        path: np.repeat(x, len(like[path]))
        for path, x in arrays.items()
        if path.startswith(".opt_state") and not x.ndim and np.ndim(like.get(path)) == 1
    }


def scaled(arrays: Arrays, paths: list[str], factor: float) -> Arrays:
    """Multiply leaves of a train state, also where clients have stored them."""
    endings = *paths, *(f"[{path!r}]" for path in paths)
    return arrays | {
        path: np.asarray(x * factor)
        for path, x in arrays.items()
        if path.endswith(endings)
    }
