"""Keep the rounding errors of narrow parameters, so that small moves add up.

bfloat16 has 8 bits of precision. The mean of four models, of which one has moved by one
step, is rounded back to the old model. A *remainder* holds the lost quarter of a step.
Only the state for narrow parameters has the field ``remainder``. Its class is a
subclass of the same name, so that the named tuples of users get the field, too.

The model is rounded with a dither instead if the state has no such field, or if its
spec makes the remainder equal on all workers, whose rounding errors differ.
"""

import functools
from collections import namedtuple
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax

from bagua_jax._internal import dither, precision, replication, state_fields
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
    has_room = state_fields.is_named_tuple(state) and not hasattr(state, "remainder")
    if not (has_room and has_narrow(params)):
        return state
    zeros = jax.tree.map(lambda p: precision.zeros(p) if is_narrow(p) else None, params)
    return replaced(state, replication.worker_local(zeros, axis_name))


def has_narrow(params: optax.Params) -> bool:
    """Return whether some parameter has fewer bits than float32."""
    return any(map(is_narrow, jax.tree.leaves(params)))


def update(
    step: Callable[[Any, Any], tuple[Any, Any]],
    updates: Any,
    state: Any,
    params: Any,
    axis_name: AxisName,
    roles: state_fields.Roles = state_fields.DEFAULT_ROLES,
    count: jax.Array | None = None,
) -> tuple[Any, Any]:
    """Run a step on parameters with their remainders, and round the new model.

    Args:
        step: ``(state, params) -> (new model, new state)``; the state has no
            remainders.
        updates: the optimizer's updates, in whose dtypes the caller gets the moves.
        state: a result of :func:`start`.
        params: the parameters.
        axis_name: the workers' axis.
        roles: those of the state's fields.
        count: [] int, the step, if it is counted outside of the state.

    Returns:
        The model that the caller has after it applies the moves, and the state in the
        form that it had.
    """
    if of(state) is None:
        if has_narrow(params):
            return _update_with_dither(step, state, params, roles, count)
        return step(state, params)
    kept = jax.tree.leaves(state.remainder)
    if all(replication.is_invariant(r, axis_name) for r in kept):
        plain = replaced(state, None)
        x, new = update(step, updates, plain, params, axis_name, roles, count)
        return x, replaced(new, optax.tree.zeros_like(state.remainder))
    x, new = step(*as_seen_by_step(state, params))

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
    return near, replaced(new, jax.tree.map(remainder, params, x, near))


def as_seen_by_step(state: Any, params: optax.Params) -> tuple[Any, optax.Params]:
    """Move the remainders, if there are any, from the state to the parameters."""
    if of(state) is None:
        return state, params
    return replaced(state, None), _add(params, state.remainder)


def _update_with_dither(
    step: Callable,
    state: Any,
    params: Any,
    roles: state_fields.Roles,
    count: jax.Array | None,
) -> tuple[Any, Any]:
    """Run a step without remainders, and round the new model.

    If the state has an outer model, the rounding errors of that model stand
    in for remainders. An outer optimizer then does not take them for moves.
    """

    def offsets(state):
        anchor = state_fields.read(state).get(roles.outer_model)
        if _shapes(anchor) != _shapes(params):
            return jax.tree.map(lambda p: None, params)
        return jax.tree.map(
            lambda p, a: a - rounded(a, p.dtype) if is_narrow(p) else None,
            params,
            anchor,
        )

    x, new = step(state, _add(params, offsets(state)))
    count = _phase(new, roles.counter, count)
    if count is None and not state_fields.is_named_tuple(state):
        raise ValueError(
            "weights.transform: small updates of 16-bit parameters would be lost, "
            f"because the state, a {type(state).__name__}, has no step counter to "
            "vary their rounding. Make it a NamedTuple, which may be empty, or count "
            "the steps in it."
        )

    def near(p, x, offset):
        if not is_narrow(p) or is_narrow(x):
            return x
        return dither.rounded(x if offset is None else x - offset, p.dtype, count)

    return jax.tree.map(near, params, x, offsets(new)), new


def _phase(state: Any, counter: str, count: jax.Array | None) -> jax.Array | None:
    """Return a number that varies the dither from step to step, if there is one.

    The rounding is unbiased for any number, so without a counter any integers serve.
    """
    for x in count, state_fields.read(state).get(counter):
        if _is_scalar(x):
            return x
    scalars = filter(_is_scalar, jax.tree.leaves(state))
    integers = [x for x in scalars if jnp.issubdtype(x.dtype, jnp.integer)]
    return jnp.array(integers, jnp.int32).sum() if integers else None


def _is_scalar(x: object) -> bool:
    return isinstance(x, jax.Array) and not x.ndim


def _shapes(tree: Any) -> tuple:
    leaves, structure = jax.tree.flatten(tree)
    return structure, [*map(jnp.shape, leaves)]


def _add(params: Any, remainders: Any) -> Any:
    return jax.tree.map(lambda p, r: p if r is None else p + r, params, remainders)


# --- the field ---


def of(state: Any) -> Any:
    """Return the remainders of a state; ``None`` for any other object."""
    return state.remainder if _has_field(state) else None


def plain_class(state: Any) -> Any:
    """Return the class of a state without its remainders."""
    return state._plain if _has_field(state) else type(state)


def replaced(state: Any, remainder: Any) -> Any:
    """Add or replace the remainders of a named tuple; ``None`` removes the field."""
    plain = plain_class(state)
    return extend(plain, state[: len(plain._fields)], remainder)


def extend(plain: Any, values: tuple, remainder: Any) -> Any:
    """Make a state of its values and its remainders. Pickles name this function."""
    state = plain(*values)
    return state if remainder is None else _longer(type(state))(*state, remainder)


_extend = extend  # the name in pickles of 0.4 to 0.7


def find(tree: Any) -> list[Any]:
    """Return the leaves of all remainders in a tree of arrays or specs."""
    return jax.tree.leaves([*map(of, jax.tree.leaves(tree, is_leaf=_has_field))])


def change(tree: Any, new: Callable[[Any], Any]) -> Any:
    """Replace each remainder by ``new(remainder)``; ``None`` removes the field."""

    def one(state):
        if not _has_field(state):
            return state
        return extend(state._plain, change(state[:-1], new), new(state.remainder))

    return jax.tree.map(one, tree, is_leaf=_has_field)


def _has_field(state: Any) -> bool:
    return isinstance(type(state), _WithRemainder)


class _WithRemainder(type):
    """JAX prints the classes of two trees that differ, and both have the same name."""

    def __repr__(cls) -> str:
        return (
            f"<class '{cls.__module__}.{cls.__name__}' with the field remainder of "
            "16-bit parameters, which saving.upgrade adds to a stored state>"
        )


@functools.cache
def _longer(plain: Any) -> Any:
    """Return the subclass of a named tuple that has the field ``remainder``."""

    def reduce(self):
        return extend, (getattr(plain, "_today", plain), self[:-1], self.remainder)

    def resized(self, like, params, workers):
        new = replaced(self, None).resized(replaced(like, None), params, workers)
        return replaced(new, optax.tree.zeros_like(of(like)))

    members = {"__slots__": (), "__module__": plain.__module__, "__reduce__": reduce}
    members["_plain"] = plain
    if hasattr(plain, "resized"):
        members["resized"] = resized
    fields = namedtuple(plain.__name__, (*plain._fields, "remainder"))
    return _WithRemainder(plain.__name__, (fields, plain), members)
