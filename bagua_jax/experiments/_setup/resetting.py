"""``client_optimizer: reset`` for rounds of an algorithm's ``local_steps``.

The optimizer restarts itself, so this needs no server. With ``local_epochs`` the server
does it; see ``Round.begin``.
"""

import inspect
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches
from bagua_jax._internal.extra_args import accepting
from bagua_jax.experiments._config import AlgorithmConfig, ConfigError
from bagua_jax.experiments._config.waiting import NEVER, Wait
from bagua_jax.experiments._setup import round_length
from bagua_jax.experiments._setup.lookup import entry
from bagua_jax.experiments._setup.pacing import is_schedule


def in_each_round(
    tx: optax.GradientTransformation, local_steps: int, warmup_steps: int
) -> optax.GradientTransformationExtraArgs:
    """Call ``init`` again in the first step of each round after the warm-up.

    Schedules and random keys go on. The state is the optimizer's, and a count of all
    steps in a schedule's form, so that a server passes it on to each cohort.
    """

    def init(params):
        return tx.init(params), optax.ScaleByScheduleState(jnp.zeros([], jnp.int32))

    def update(updates, state: Any, params: Any = None, **extra):
        inner, (count,) = state
        begins = (count >= warmup_steps) & ((count - warmup_steps) % local_steps == 0)

        def renewed(old, first):
            if is_schedule(old):
                return old
            dtype = jax.typeof(old).dtype
            if jnp.issubdtype(dtype, jax.dtypes.prng_key):
                return old
            return jnp.where(begins, jnp.asarray(first, dtype), old)

        inner = jax.tree.map(renewed, inner, tx.init(params), is_leaf=is_schedule)
        updates, inner = accepting(tx).update(updates, inner, params, **extra)
        return updates, (inner, optax.ScaleByScheduleState(branches.increment(count)))

    return optax.GradientTransformationExtraArgs(init, update)


def require_rounds(
    algorithm: AlgorithmConfig,
    known: Mapping[str, inspect.Parameter],
    given: Mapping[str, Any],
    wait: Wait,
) -> None:
    """Refuse an algorithm without such rounds, by its known and given arguments."""
    found = entry(algorithm.name)
    argument = round_length.argument(found)
    cure = "Use one such as fedavg or diloco"
    if found.is_optimizer:
        fault = "is its own optimizer"
    elif not found.own_params or argument not in known:
        fault = "has no rounds of a fixed number of local steps"
    elif argument not in given and known[argument].default is inspect.Parameter.empty:
        fault = f"lacks {argument}"
        cure = "Write one of the two"
    elif wait == NEVER:
        fault = "has wait: never, so its workers differ in their steps"
        cure = "Remove wait"
    else:
        return
    raise ConfigError(
        "client_optimizer: reset needs local_epochs, or an algorithm with local_steps "
        f"after the optimizer, and {algorithm.label} {fault}. {cure}, or remove "
        "client_optimizer."
    )
