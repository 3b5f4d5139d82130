"""Keep the rounding errors of narrow parameters, so that small moves add up.

bfloat16 has 8 bits of precision. The mean of four models, of which one has moved by one
step, is rounded back to the old model. A *remainder* holds the lost quarter of a step.
Only the state for narrow parameters has the field ``remainder``; the classes and the
stored states for float32 have no such field.

Version 0.3 had no remainders. A state in that *plain* form keeps it, and its model is
rounded with a dither instead. So is the model of a state that is no named tuple, or
whose spec makes the remainder equal on all workers, whose rounding errors differ.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax

from bagua_jax._internal import dither, precision, replication, state_fields
from bagua_jax._internal.old_versions import added_fields
from bagua_jax._internal.replication import AxisName
from bagua_jax._internal.warning import warn

is_used = True
"""Whether new states get remainders and residuals; see ``saving.use_remainders``."""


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
    if not (is_used and has_room and has_narrow(params)):
        return state
    zeros = jax.tree.map(lambda p: precision.zeros(p) if is_narrow(p) else None, params)
    return _with(state, replication.worker_local(zeros, axis_name))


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
        state: a result of :func:`start`, or its plain form.
        params: the parameters.
        axis_name: the workers' axis.
        roles: those of the state's fields.
        count: [] int, the step, if it is counted outside of the state.

    Returns:
        The model that the caller has after it applies the moves, and the state in the
        form that it had.
    """
    if "remainder" not in added_fields.added(state):
        if has_narrow(params):
            return _update_with_dither(step, state, params, roles, count)
        return step(state, params)
    kept = jax.tree.leaves(state.remainder)
    if all(replication.is_invariant(r, axis_name) for r in kept):
        plain = _with(state, None)
        x, new = update(step, updates, plain, params, axis_name, roles, count)
        return x, type(state)(*new, optax.tree.zeros_like(state.remainder))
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
    return near, type(state)(*new, jax.tree.map(remainder, params, x, near))


def as_seen_by_step(state: Any, params: optax.Params) -> tuple[Any, optax.Params]:
    """Move the remainders, if there are any, from the state to the parameters."""
    if "remainder" not in added_fields.added(state):
        return state, params
    return _with(state, None), _add(params, state.remainder)


def _update_with_dither(
    step: Callable,
    state: Any,
    params: Any,
    roles: state_fields.Roles,
    count: jax.Array | None,
) -> tuple[Any, Any]:
    """Run a step without remainders, and round the new model.

    If the state has an outer model, the rounding errors of that model stand
    in for remainders. An outer optimizer then does not take them for moves. Another
    state that would do so has a method ``_shifted(errors)``, which corrects it.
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
    # A named tuple lacks remainders only if it has the form of an old version.
    if count is None and not hasattr(state, "_fields"):
        warn(
            "weights.transform: small updates of 16-bit parameters can be lost, "
            f"because the state, a {type(state).__name__}, has no step counter to "
            "vary their rounding. Count the steps in it, or make it a NamedTuple."
        )

    def near(p, x, offset):
        if not is_narrow(p) or is_narrow(x):
            return x
        return dither.rounded(x if offset is None else x - offset, p.dtype, count)

    model = jax.tree.map(near, params, x, offsets(new))
    if hasattr(new, "_shifted"):
        new = new._shifted(optax.tree.sub(model, x))
    return model, new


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


def follow_narrow_moves(
    x: optax.Params, state: Any, params: optax.Params, updates: optax.Updates
) -> tuple[optax.Params, Any]:
    """Round the moves of wide parameters to narrow updates, and tell the state."""

    def is_rounded(p, u):
        return is_narrow(u) and not is_narrow(p)

    def reached(p, u, x):
        return p + rounded(x - p, jnp.result_type(u)) if is_rounded(p, u) else x

    if not hasattr(state, "_shifted"):
        return x, state
    if not any(jax.tree.leaves(jax.tree.map(is_rounded, params, updates))):
        return x, state
    model = jax.tree.map(reached, params, updates, x)
    shifted = state._shifted(optax.tree.sub(model, x))
    return model, added_fields.replaced(shifted, **added_fields.added(state))


def _shapes(tree: Any) -> tuple:
    leaves, structure = jax.tree.flatten(tree)
    return structure, [*map(jnp.shape, leaves)]


def _add(params: Any, remainders: Any) -> Any:
    return jax.tree.map(lambda p, r: p if r is None else p + r, params, remainders)


def _with(state: Any, remainder: Any) -> Any:
    return added_fields.replaced(state, remainder=remainder)


def find(tree: Any) -> list[Any]:
    """Return the leaves of all remainders in a tree of arrays or specs."""
    return added_fields.find(tree, "remainder")


def change(tree: Any, new: Callable[[Any], Any]) -> Any:
    """Replace each remainder by ``new(remainder)``; ``None`` removes the field."""
    return added_fields.change(tree, "remainder", new)


def _extend(plain: Any, fields: Any, remainder: Any) -> Any:
    """Make a state with remainders. Older pickles name this function."""
    return added_fields.make(plain, fields, {"remainder": remainder})
