"""Keep ``vmap`` from running the collectives of a branch that is not taken.

If ``vmap`` maps a state, it also maps the step counter. JAX then runs all branches of a
conditional, and XLA:CPU lifts collectives out of a loop that runs at most once. So such
a branch asks instead whether any member of the batch takes it.
"""

import jax
import jax.numpy as jnp
from jax.custom_batching import custom_vmap
from jax.typing import ArrayLike

from bagua_jax._internal import replication


def may_be_mapped(choice: ArrayLike) -> bool:
    """Return whether devices compute a branch's predicate or index under a ``vmap``."""
    return bool(replication.manual_axes()) and is_under_vmap(choice)


def is_under_vmap(choice: ArrayLike) -> bool:
    """Return whether a value is computed inside a ``vmap``.

    The body of a scan is traced before it is mapped, so only the traces around it tell.
    A wrong answer costs bytes or time, and changes no result.
    """
    trace = getattr(choice, "_trace", None)
    while trace is not None and type(trace).__name__ != "BatchTrace":
        trace = getattr(trace, "parent_trace", None)
    return trace is not None


@custom_vmap
def for_any_member(due: jax.Array) -> jax.Array:
    """Return whether [] bool is true anywhere along the axes of all ``vmap`` calls."""
    return due


@for_any_member.def_vmap
def _(axis_size: int, in_batched: list[bool], due: jax.Array) -> tuple[jax.Array, bool]:
    return for_any_member(jnp.any(due)), False
