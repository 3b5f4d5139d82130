"""Whether a run has a server, and how a cohort sees that run."""

import dataclasses
import warnings

import jax
import jax.numpy as jnp

from bagua_jax.compressors import Compressor
from bagua_jax.experiments._config import ConfigError, Run, names, participation
from bagua_jax.experiments._setup.building import endless, evaluate, period, relaxation
from bagua_jax.experiments._setup.lookup import entry


def has_server(run: Run) -> bool:
    """Return whether the workers are clients that get a server's model in each round.

    With ``participation: 1.0`` they are if a smaller cohort would be accepted.
    """
    if run._needs_server or run.participation is None or run._of_fixed_workers:
        return run._needs_server
    name = run.algorithm.name
    if names.is_own(name) and not names.is_at_hand(name):
        return True  # a report of a stored run asks, and imports no code for that
    try:
        with warnings.catch_warnings(action="ignore"):
            require_fit_for_a_server(endless(run))
    except ConfigError:
        return False
    return True


def of_cohort(run: Run) -> Run:
    """Return the run as the workers of one round see it: they are all there are."""
    if not run.is_sampled:
        return run
    run, _ = evaluate(run)  # formulas are about all clients
    return dataclasses.replace(
        run, workers=run.taking, participation=None, placement=""
    )


def require_fit_for_a_server(run: Run) -> None:
    participation.require_suitable(run, entry(run.algorithm.name), period(run))
    built = relaxation(run, "workers", 1, factory=dict)
    for codec in (x for x in built.values() if isinstance(x, Compressor)):
        if jax.tree.leaves(jax.eval_shape(codec.init, jnp.zeros(64))):
            raise ConfigError(
                f"{participation.field_of(run)}: {codec.facts.name} keeps a state "
                "that a server does not pass on. "
                "Use a compressor without one, such as topk or randk."
            )
