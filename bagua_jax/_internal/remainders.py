"""Keep the rounding errors of narrow parameters, so that small moves add up.

bfloat16 has 8 bits of precision. The mean of four models, of which one has moved by one
step, is rounded back to the old model. A *remainder* holds the lost quarter of a step.
Only the state for narrow parameters has the field ``remainder``; the classes and the
stored states for float32 have no such field.
"""

import functools
from collections import namedtuple
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal import layouts, precision, replication
from bagua_jax._internal.replication import AxisName


def is_narrow(x: Any) -> bool:
    """Return whether an array has fewer bits than float32."""
    return jnp.result_type(x).itemsize < 4


def rounded(x: jax.Array, dtype: Any) -> jax.Array:
    """Round to the precision of a dtype, but keep the dtype of x.

    A cast there and back would not do, because XLA may remove it.
    """
    bits = jnp.finfo(dtype).nmant
    return lax.reduce_precision(x, 8, bits) if bits < 23 else x


def start(state: Any, params: Any, axis_name: AxisName) -> Any:
    """Add remainders of zero to a named tuple, if a parameter is narrow."""
    if not hasattr(state, "_fields") or not any(
        map(is_narrow, jax.tree.leaves(params))
    ):
        return state
    zeros = jax.tree.map(lambda p: precision.zeros(p) if is_narrow(p) else None, params)
    return _extend(type(state), state, replication.worker_local(zeros, axis_name))


def update(
    step: Callable[[Any, Any], tuple[Any, Any]], updates: Any, state: Any, params: Any
) -> tuple[Any, Any]:
    """Run a step on parameters with their remainders, and round the new model.

    Args:
        step: ``(state, params) -> (new model, new state)``; the state has no
            remainders.
        updates: the optimizer's updates, in whose dtypes the caller gets the moves.
        state: a result of :func:`start`.
        params: the parameters.

    Returns:
        The model that the caller has after it applies the moves, and the state.
    """
    if not issubclass(type(state), _Extended):
        return step(state, params)
    exact = jax.tree.map(
        lambda p, r: p if r is None else p + r, params, state.remainder
    )
    x, new = step(state.plain(), exact)

    def reached(p, u, x):
        if not is_narrow(p):
            return x
        move = rounded(rounded(x, p.dtype) - p, jnp.result_type(u))
        return rounded(p + move, p.dtype)

    def remainder(p, x, near):
        rest = (x - near).astype(jnp.float32)  # x can be float64
        # A NaN must not outlive the parameter that it came from.
        return jnp.where(rest == rest, rest, 0) if is_narrow(p) else None

    near = jax.tree.map(reached, params, updates, x)
    return near, type(state)(*new, jax.tree.map(remainder, params, x, near))


class _Extended:
    """The base of all states with remainders."""

    __slots__ = ()
    _plain: Any  # the class without the field

    def plain(self: Any) -> Any:
        return self._plain(*self[:-1])

    def __reduce__(self: Any) -> tuple:
        return _extend, (self._plain, tuple(self[:-1]), self[-1])


def _extend(plain: Any, fields: Any, remainder: Any) -> Any:
    """Make a state with remainders. Pickles name this function, so it must stay."""
    return _extended(plain)(*fields, remainder)


@functools.cache
def _extended(plain: Any) -> Any:
    """Return a subclass of a state class with the additional field ``remainder``."""
    fields = namedtuple(plain.__name__, (*plain._fields, "remainder"))
    members = {"__slots__": (), "__module__": plain.__module__, "_plain": plain}

    def resized(self, like, params, workers):
        new = self.plain().resized(like.plain(), params, workers)
        return type(self)(*new, jax.tree.map(jnp.zeros_like, like.remainder))

    if hasattr(plain, "resized"):
        members["resized"] = resized
    return layouts.grown_from(
        plain, type(plain.__name__, (_Extended, fields, plain), members)
    )
