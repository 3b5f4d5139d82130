"""Collectives between two workers over gloo, as all-reduces of as many bytes.

Between two workers, gloo's other collectives send in one direction after the other,
which takes up to twice as long. An all-reduce uses both at once. A worker gets the
other's bits by subtracting its own from their sum, which is exact for integers that
wrap around.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax
from jax.interpreters import batching, mlir

from bagua_jax._internal import link_notes, mesh_axes
from bagua_jax._internal.jaxprs import kinds
from bagua_jax._internal.replication import (
    AxisName,
    axis_names,
    infers_types,
    inside_shard_map,
    vary_like,
    worker_local,
)
from bagua_jax.processes import uses_gloo

_Collective = Callable[[jax.Array], jax.Array]
_LEAST_BYTES = 2**18  # not tuned; an all-reduce adds a trip, so small arrays stay
_DTYPES = ("int8", "uint8", "uint16", "uint32", "bfloat16", "float16", "float32")


def permute(usual: _Collective, x: jax.Array, axis: AxisName) -> _Collective:
    """Choose how to do ``usual(x)``, in which two workers swap their arrays."""
    return _instead(usual, lambda x: _swap(x, axis), x, axis)


def all_gather(usual: _Collective, x: jax.Array, axis: AxisName) -> _Collective:
    """Choose how to do ``usual(x)``, an all-gather along the first dimension."""

    def by_swap(x):
        with link_notes.stands_for("gather"):
            return _in_order(x, _swap(x, axis), axis)

    return _instead(usual, by_swap, x, axis)


def all_to_all(usual: _Collective, rows: jax.Array, axis: AxisName) -> _Collective:
    """Choose how to do ``usual(rows)``, an all-to-all along the first dimension."""

    def by_swap(rows):
        rows, index = rows.reshape(2, -1), lax.axis_index(axis)
        with link_notes.stands_for("scatter", times=2):
            return _in_order(rows[index], _swap(rows[1 - index], axis), axis)

    return _instead(usual, by_swap, rows, axis)


def _instead(
    usual: _Collective, by_swap: _Collective, x: jax.Array, axis: AxisName
) -> _Collective:
    """Return ``by_swap`` on the bits if that is faster for x, and else ``usual``."""
    if not (
        uses_gloo()
        and not infers_types()  # no program shows that a swap gathers
        and all(map(inside_shard_map, axis_names(axis)))
        and lax.axis_size(axis) == 2
        and not any(mesh_axes.typed_layout(x))  # x would lose these axes
        and x.dtype.name in _DTYPES
        and x.size * x.dtype.itemsize >= _LEAST_BYTES
    ):
        return usual

    @jax.custom_jvp
    def run(x):
        like = jax.eval_shape(usual, x)
        zeros = vary_like(jnp.zeros(like.shape, like.dtype), like)
        bits = lax.bitcast_convert_type(x, jnp.dtype(f"uint{8 * x.dtype.itemsize}"))
        result = lax.bitcast_convert_type(by_swap(bits).reshape(like.shape), x.dtype)
        return _typed_as_p.bind(result, zeros)

    run.defjvps(lambda tangent, *_: usual(tangent))
    return lambda x: run(worker_local(x, axis))


def _swap(bits: jax.Array, axis: AxisName) -> jax.Array:
    return lax.psum(bits, axis) - bits


def _in_order(own: jax.Array, other: jax.Array, axis: AxisName) -> jax.Array:
    """Stack two arrays in the order of their workers."""
    is_first = lax.axis_index(axis) == 0
    return jnp.stack([jnp.where(is_first, own, other), jnp.where(is_first, other, own)])


# Returns its first argument with the type of the second. JAX cannot know that the
# result of `_in_order` is equal on both workers in an all-gather.
_typed_as_p = kinds.OwnPrimitive("typed_as")
_typed_as_p.def_impl(lambda x, like: x)
_typed_as_p.def_abstract_eval(lambda x, like: like)
mlir.register_lowering(_typed_as_p, lambda _, x, like: [x])


def _batched(_, args, dims):
    (x, like), dim = args, dims[0]  # `like` is a constant
    if dim is not None:
        like = jnp.broadcast_to(jnp.expand_dims(like, dim), x.shape)
    return _typed_as_p.bind(x, like), dim


batching.fancy_primitive_batchers[_typed_as_p] = _batched
