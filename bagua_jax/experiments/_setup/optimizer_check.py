"""Refuse a run whose optimizer undoes the exchanges of its models."""

import warnings

import jax
import jax.numpy as jnp

from bagua_jax._internal.in_optax import taking_back
from bagua_jax.experiments._config import ConfigError, Run, names
from bagua_jax.experiments._config.waiting import NEVER
from bagua_jax.experiments._setup import building, personal, round_length
from bagua_jax.experiments._setup.lookup import entry

_VECTOR = jax.ShapeDtypeStruct((2,), jnp.float32)


def refuse(run: Run) -> None:
    """Refuse an optimizer that computes the model from a copy that nothing moves."""
    known = entry(run.algorithm.name)
    if known.is_optimizer or not known.own_params or run.workers == 1:
        return
    if personal.leaves_whole_models(run.algorithm.name):
        return
    # Such an algorithm has exchanged the whole model when the next round begins.
    has_rounds = round_length.argument(known) in run.algorithm.arguments
    ends_rounds = has_rounds and known.sampling is not None
    if (ends_rounds and run._resets_optimizer) or not _takes_back(run):
        return
    cure = (
        "Exchange gradients, as gradient_allreduce does, or use an optimizer without "
        "such a copy, like sgd."
    )
    if ends_rounds and run.algorithm._wait != NEVER:
        cure += " Or write client_optimizer: reset, for a new copy in each round."
    raise ConfigError(
        f"algorithms.{run.label}: the optimizer {run.optimizer.name} computes the "
        "model from a copy in its own state, so it undoes every exchange of models, "
        f"wholly or in part. {cure}"
    )


def _takes_back(run: Run) -> bool:
    """Trace the optimizer. A custom one may treat each of the task's leaves apart."""
    try:
        with warnings.catch_warnings(action="ignore"):  # the run shows them
            is_custom = names.is_own(run.optimizer.name)
            params = building._model_of(run) if is_custom else _VECTOR
            return taking_back.by_optimizer(building.optimizer(run), params)
    except Exception:  # the run raises it, if it matters
        return False
