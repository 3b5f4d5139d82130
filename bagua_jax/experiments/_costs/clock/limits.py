"""Refuse a timeline that is empty, or too long to make."""

import math

from bagua_jax.experiments._config import ConfigError, Run
from bagua_jax.virtual._waiting import SECOND

MAX_STEPS = 5_000_000
"""Of all workers together. A server's job counts as one step."""


def end_of(run: Run) -> float:
    """Return the nanoseconds that a run may take."""
    return round(SECOND * run.seconds) if run.seconds else math.inf


def require_short(run: Run, count: float, unit: str) -> None:
    """Refuse a run that needs too many jobs or steps."""
    if count <= MAX_STEPS:
        return
    field = "seconds" if run.seconds else "rounds" if run.rounds else "steps"
    most = getattr(run, field) * MAX_STEPS / count
    raise ConfigError(
        f"{field}: {run.label} would need about {count:.2g} {unit}, and a clock "
        f"simulates at most {MAX_STEPS:,}. Use fewer than {most:.2g} {field}."
    )


def require_short_round(run: Run, steps: int) -> None:
    """Refuse a run that needs too many steps before its first update."""
    if steps > MAX_STEPS:
        raise ConfigError(
            f"algorithms.{run.label}: a round has {steps:,} steps to simulate, and a "
            f"clock simulates at most {MAX_STEPS:,}. Use fewer local steps."
        )


def require_in_time(run: Run, first_update: float) -> None:
    """Refuse a run that ends before its first update."""
    if first_update > end_of(run):
        raise ConfigError(
            f"seconds: the first update of {run.label} takes "
            f"{first_update / SECOND:.3g} s with seed {run.seed}, and the run has only "
            f"{run.seconds:g}. Use more seconds."
        )
