"""Values of a global program in which each worker has its own tangent."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
from jax import lax

from bagua_jax.training._global_batch.batch_axes import LOST, PARAMS, Axis


class Global(NamedTuple):
    """A value of the global program.

    Attributes:
        x: the array.
        axis: its batch axis.
    """

    x: Any
    axis: Axis = None


class PerWorker(NamedTuple):
    """One array for each worker, and a broadcast that is still to be applied to each.

    The broadcast is lazy, because a worker may need only its own rows of the result.

    Attributes:
        x: [n, ...].
        shape: shape of each worker's array after the broadcast, or ``None`` if there is
            no broadcast.
        dims: positions in ``shape`` of the axes of ``x``, without the first.
    """

    x: Any
    shape: tuple[int, ...] | None = None
    dims: tuple[int, ...] = ()

    def materialize(self, rows: int | None = None) -> Any:
        """Apply the broadcast, and return an array [n, ...].

        If ``rows`` is given, each worker gets only 1/n of the length of that axis.
        """
        if self.shape is None:
            return self.x
        shape, n = list(self.shape), len(self.x)
        if rows is not None:
            shape[rows] //= n
        dims = (0, *(d + 1 for d in self.dims))
        return lax.broadcast_in_dim(self.x, (n, *shape), dims)

    def mean(self) -> Any:
        """Average over the workers."""
        x = jnp.mean(self.x, 0)
        return (
            x if self.shape is None else lax.broadcast_in_dim(x, self.shape, self.dims)
        )


Value = Global | PerWorker


def shape_of(v: Value) -> tuple[int, ...]:
    """Return the shape that the value has in the global program."""
    if isinstance(v, Global):
        return jnp.shape(v.x)
    return v.x.shape[1:] if v.shape is None else v.shape


def batch_axis(v: Value) -> Axis:
    """Return the batch axis; for a tangent, which has no rows, return ``PARAMS``."""
    return v.axis if isinstance(v, Global) else PARAMS


def is_constant(v: PerWorker, k: int) -> bool:
    """Return whether each worker's array is constant along axis ``k``."""
    if v.shape is None:
        return v.x.shape[1 + k] == 1
    return k not in v.dims or v.x.shape[1 + v.dims.index(k)] == 1


def with_arrays(xs: Sequence[Any], like: Sequence[Value]) -> list[Value]:
    """Return the values in ``like``, with their arrays replaced by ``xs``."""
    return [v._replace(x=x) for x, v in zip(xs, like, strict=True)]


def kind_of(v: Value) -> Any:
    """Return a value's kind: ``PerWorker``, or the batch axis of a ``Global``.

    A value that a loop carries must have the same kind in every iteration.
    """
    return PerWorker if isinstance(v, PerWorker) else v.axis


def common_kind(a: Value, b: Value) -> Value:
    """Return a placeholder value of the kind that both a and b can convert to."""
    for v in (a, b):
        if isinstance(v, Global) and v.axis is not None and v.axis >= LOST:
            return Global(None, v.axis)
    if isinstance(a, PerWorker) or isinstance(b, PerWorker):
        return PerWorker(None)
    return Global(None, a.axis if a.axis is not None else b.axis)
