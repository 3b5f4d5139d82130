"""Keep the shardings of our operations out of the user's model.

On automatic axes XLA propagates shardings forward and backward. A bucket that joins a
sharded gradient with a replicated one would so change the shardings of the backward
pass, and from there those of the forward pass. Before jax 0.12.2 the partitioner
computes wrong products for some of these; see ``tests/test_jax_faults.py``.

The barriers here compile to nothing. Between them, our operations only receive
shardings, and the model sees what it would see without them.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.extend.mlir import ir
from jax.extend.mlir.dialects import sdy, stablehlo
from jax.interpreters import ad, batching, mlir

from bagua_jax._internal.jaxprs import kinds

CAN_BE_WRONG = jax.__version_info__ < (0, 12, 2)
"""Whether the partitioner has that fault."""

_NEITHER, _FORWARD, _BACKWARD = range(3)  # Shardy's directions


def open_axes() -> tuple[str, ...]:
    """Return the mesh axes over which XLA chooses the shardings here."""
    mesh = jax.sharding.get_abstract_mesh()
    return tuple(axis for axis in mesh.auto_axes if mesh.shape[axis] > 1)


def entering(x: Any) -> Any:
    """Pass the sharding of an array on to its readers, and none of theirs back."""
    return _barrier_p.bind(x, direction=_FORWARD)[0] if _has_dimensions(x) else x


def leaving(x: Any, like: Any) -> Any:
    """Let the readers of x share their sharding with ``like``, as if they read that.

    The sharding in which x was computed does not reach them.
    """
    if not _has_dimensions(x):
        return x
    is_alike = _has_dimensions(like) and like.shape == x.shape
    like = like if is_alike else jnp.zeros_like(x)
    return _barrier_p.bind(x, like, direction=_BACKWARD)[0]


def in_place_of(x: Any, like: Any) -> Any:
    """As :func:`leaving`, but the readers' sharding does not reach x either."""
    if not _has_dimensions(x):
        return x
    return _barrier_p.bind(x, like, direction=_NEITHER)[0]


def contained(update: Callable[..., Any]) -> Callable[..., Any]:
    """Let an ``update`` of optax be the identity for the shardings around it."""

    def between_barriers(updates, state, *args, **kwargs):
        own, args, kwargs = jax.tree.map(entering, (updates, args, kwargs))
        new, state = update(own, state, *args, **kwargs)
        given = dict(jax.tree.leaves_with_path(updates))
        return jax.tree.map_with_path(lambda k, x: leaving(x, given.get(k)), new), state

    @functools.wraps(update)
    def call(*args, **kwargs):
        return (between_barriers if open_axes() else update)(*args, **kwargs)

    return call


def _has_dimensions(x: Any) -> bool:
    is_array = isinstance(x, Tracer) and isinstance(x, jax.Array)
    return is_array and x.ndim > 0 and not jnp.issubdtype(x.dtype, jax.dtypes.extended)


# It returns its inputs: an array, and perhaps the one that it is sharded like.
_barrier_p = kinds.OwnPrimitive(kinds.BARRIER)
_barrier_p.multiple_results = True
_barrier_p.def_impl(lambda *xs, direction: xs)
_barrier_p.def_abstract_eval(lambda *xs, direction: xs)


def _jvp(xs: Any, tangents: Any, **params: Any) -> tuple[Any, Any]:
    return _barrier_p.bind(*xs, **params), tangents


def _batched(_: Any, xs: Any, dims: Any, **params: Any) -> tuple[Any, Any]:
    return _barrier_p.bind(*xs, **params) if len(set(dims)) == 1 else xs, dims


def _lower(_: Any, x: Any, *likes: Any, direction: int) -> list[Any]:
    # Before jax 0.12 users could choose GSPMD, which has no barriers.
    if not getattr(jax.config, "jax_use_shardy_partitioner", True):
        return [x, *likes]
    if not likes:
        return [_only(direction, x)]
    (like,) = likes
    # A choice between two arrays gives them one sharding. XLA removes it after the
    # propagation, when the barrier no longer hides that it is constant.
    yes = _only(_NEITHER, mlir.ir_constant(np.True_))
    return [
        stablehlo.select(yes, _only(direction, x), stablehlo.convert(x.type, like)),
        like,
    ]


def _only(direction: int, x: Any) -> Any:
    allowed = ir.IntegerAttr.get(ir.IntegerType.get_signless(32), direction)
    return sdy.PropagationBarrierOp(x, allowed).result


ad.primitive_jvps[_barrier_p] = _jvp
batching.fancy_primitive_batchers[_barrier_p] = _batched
mlir.register_lowering(_barrier_p, _lower)
