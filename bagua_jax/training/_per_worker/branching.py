"""Find the state that differs between workers, if a branch hides it from the types.

An optimizer such as ``optax.apply_if_finite`` returns its new state from one branch,
and its old state from the other. In the first step only the new one varies, so JAX
refuses the branch, and the types do not show which leaves need a worker axis.
"""

import warnings
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import in_optax
from bagua_jax._internal.jaxprs import differing
from bagua_jax.training._per_worker import mapping, mistakes


def specs_without_types(
    workers: Any, step: Callable[..., Any], args: tuple, specs: list
) -> list | None:
    """Trace a step without types, and return the specs of its state's leaves.

    Args:
        workers: the workers.
        step: ``step(state, *inputs)``, which returns the state first.
        args: its arguments.
        specs: the specs of their leaves.

    Returns:
        ``None`` if the step may rely on ``jax.grad`` to sum its gradients, which that
        does only for parameters without a worker axis.
    """
    try:
        with warnings.catch_warnings(action="ignore"):  # the typed trace shows them
            jaxpr = mapping.trace(workers, step, args, specs, is_typed=False).jaxpr
        found = specs_by_program(workers, jaxpr, args, specs)
    except Exception:  # the caller has an earlier error to show
        return None
    has_own_gradients = mistakes.has_marked_loss(jaxpr) or in_optax.has_algorithm(jaxpr)
    return found if has_own_gradients else None


def specs_by_program(workers: Any, jaxpr: Any, args: tuple, specs: list) -> list:
    """Return the specs of the state's leaves, from the jaxpr of a mapped step."""
    axes = frozenset(workers.axes)
    inputs = [frozenset() if spec == P() else axes for spec in specs]
    found = differing.after_all_steps(jaxpr, inputs, len(jax.tree.leaves(args[0])))
    return [workers.spec if own & axes else P() for own in found]
