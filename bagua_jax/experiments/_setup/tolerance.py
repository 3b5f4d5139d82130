"""Refuse a run whose aggregator does not protect it from one faulty client."""

from bagua_jax._internal.robustness import tolerates_nobody
from bagua_jax._internal.warning import warn
from bagua_jax.experiments._config import ConfigError, Run
from bagua_jax.experiments._setup import building, server
from bagua_jax.experiments._setup.lookup import entry

_MAJORITY = 3  # the fewest workers among which the others outvote one


def check(run: Run) -> None:
    """Raise ``ConfigError`` if another setting would give the run that protection.

    Warns:
        UserWarning: if the run has only two workers, for which no setting would.
    """
    if (aggregator := building.aggregator_of(run)) is None:
        return
    where = f"algorithms.{run.label}"
    sampling = entry(run.algorithm.name).sampling
    if sampling and sampling.means and server.has_server(run):
        raise ConfigError(
            f"{where}: the server takes the plain mean for Sampling(means=...), so "
            f"{aggregator.name} does not cover {', '.join(sampling.means)}. Combine "
            "these fields in the step, or remove the aggregator."
        )
    combined = min(run.peers, run.taking)
    if run.workers == 1 or not tolerates_nobody(aggregator.breakdown, combined):
        return
    problem = f"{where}: {aggregator.name} of {combined} tolerates no faulty worker."
    if run.workers < _MAJORITY:
        warn(f"{problem} No aggregator can, because that needs {_MAJORITY} workers.")
        return
    cure = "Use median, which tolerates fewer than half, or trim a larger share."
    if combined < _MAJORITY:
        cure = f"Let an exchange combine {_MAJORITY} or more, or remove the aggregator."
    raise ConfigError(f"{problem} {cure}")


def check_quorum(run: Run, quorum: int) -> None:
    """Raise ``ConfigError`` if islands may merge too few deltas to outvote one."""
    aggregator = building.aggregator_of(run)
    if aggregator is None or not quorum < _MAJORITY <= run.workers:
        return
    if tolerates_nobody(aggregator.breakdown, quorum):
        raise ConfigError(
            f"--quorum: {aggregator.name} of {quorum} tolerates no faulty worker. Wait "
            f"for {_MAJORITY} or more, or remove the aggregator."
        )
