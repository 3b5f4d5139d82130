"""Keep a small correction to its own precision, in a state that stores two models.

The corrections of exact diffusion and of CHOCO-SGD must add up to zero over the
workers, because every step adds them to the model again. Their released states hold a
correction as the difference ``a - b`` of two models, which is rounded at the size of a
model. The field ``residual`` holds what that difference lacks. The other fields keep
their meaning, so an older state is one whose residual is zero. Gradient tracking keeps
its tracker in the same way, as the difference of two vectors of a gradient's size.
"""

import functools
from typing import Any, TypeVar, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax._internal import remainders, warning
from bagua_jax._internal.old_versions import added_fields
from bagua_jax._internal.workarounds.fusion import no_fuse

State = TypeVar("State", bound=tuple)
Class = TypeVar("Class", bound=type)

_adds_field: dict[type, bool] = {}  # see `fitting_specs`


def start(state: State) -> State:
    """Add a residual of zero, like the last field of the state."""
    if not remainders.is_used:
        return state
    last = state[len(added_fields.plain_class(state)._fields) - 1]
    zeros = jax.tree.map(_zeros_or_spec, last)
    return added_fields.replaced(state, residual=added_fields.Residual(zeros))


def _zeros_or_spec(x: Any) -> Any:
    return jnp.zeros_like(x) if isinstance(x, jax.Array | np.ndarray) else x


def _are_specs(tree: Any) -> bool:
    """Return whether a tree holds specs, shardings, or the axes of a ``vmap``."""
    leaves = jax.tree.leaves(tree)
    is_spec = (
        isinstance(x, jax.P | jax.sharding.Sharding) or (type(x) is int and x == 0)
        for x in leaves
    )
    return bool(leaves) and all(is_spec)


def fitting_specs(plain: Class) -> Class:
    """Let specs that are written with a released class fit the states of a program.

    Specs and states must have one form, and JAX and pickle call the class just as a
    program does. So the first call without a residual decides for the process. If it
    makes specs, they are for the state of ``init``, and all calls add the field. If it
    makes a state, that is an older one, and no call does. Our own code uses ``_make``,
    which decides nothing.
    """
    added_fields.allow(plain, "residual")
    construct: Any = plain.__new__

    @functools.wraps(construct)
    def new(cls, *args, **kwargs):
        state = construct(cls, *args, **kwargs)
        if cls is not plain or "residual" in added_fields.added(state):
            return state
        if plain not in _adds_field:
            _adds_field[plain] = remainders.is_used and _are_specs(state)
        return start(state) if _adds_field[plain] else state

    cast(Any, plain).__new__ = staticmethod(new)
    return plain


def read(state: tuple, caller: str) -> optax.Params:
    """Return the residual of a state; zeros, and a warning, for an older state."""
    if residual := added_fields.added(state).get("residual"):
        return residual.tree
    if remainders.is_used:
        warning.warn(
            f"{caller}: the state has no field residual, as before version 0.8, so "
            "rounding moves the mean model in long runs. Convert it with "
            "bagua_jax.saving.upgrade(state, like), with a new state as `like`."
        )
    return optax.tree.zeros_like(state[-1])


def write(state: State, residual: optax.Params) -> State:
    """Replace the residual of a state. An older state keeps its form."""
    if "residual" not in added_fields.added(state):
        return state
    return added_fields.replaced(state, residual=added_fields.Residual(residual))


def join(a: jax.Array, b: jax.Array, residual: jax.Array) -> jax.Array:
    """Return the correction that :func:`split` has stored."""
    return (a - b) + residual


def split(b: jax.Array, correction: jax.Array) -> tuple[jax.Array, ...]:
    """Return ``a = b + correction``, ``b`` and the residual.

    Example:
        >>> b, correction = jax.numpy.float32(1), jax.numpy.float32(2**-40)
        >>> bool(join(*split(b, correction)) == correction)
        True
    """
    # XLA could compute them once for each result, and round each copy differently.
    b, correction = no_fuse((b, correction))
    a = b + correction
    return a, b, correction - (a - b)
