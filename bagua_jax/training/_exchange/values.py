"""The values of the interpreter: an array, and what is known about it."""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal import mesh_axes
from bagua_jax.training._exchange.crossings import Crossings
from bagua_jax.training._exchange.grid import Rows
from bagua_jax.training._exchange.weights import Weight

_static = functools.partial(dataclasses.field, metadata={"static": True})


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Terms:
    """A second form of an array x: ``x == parts.sum(0) + rest``.

    A *crossing* is an operation that combines the rows of different workers, so that
    XLA has to communicate. Sets of crossings are bit masks.

    Attributes:
        parts: [n, ...], each worker's own term.
        rest: a term that all workers have, such as weight decay; ``None`` for zero.
        sums: the crossings that these terms replace.
        needs: the crossings that XLA must run to compute these terms.
        size: elements of the largest sum that these terms replace.
        is_bfloat16: whether all those sums are in bfloat16.
        is_partial: whether ``rest`` holds a part of the gradient that XLA sums.
    """

    parts: Any
    rest: Any = None
    sums: int = _static(default=0)
    needs: int = _static(default=0)
    size: int = _static(default=0)
    is_bfloat16: bool = _static(default=True)
    is_partial: bool = _static(default=False)

    def as_sent(self) -> jax.Array:
        """Return the parts in the dtype in which the plain program sums them."""
        is_narrow = self.is_bfloat16 and not jnp.iscomplexobj(self.parts)
        return self.parts.astype(jnp.bfloat16) if is_narrow else self.parts

    def with_rest(self, total: jax.Array, like: jax.Array) -> jax.Array:
        """Add the rest to the sum of the parts; the result has the type of ``like``."""
        total = mesh_axes.typed_like(total, like)
        return total if self.rest is None else total + self.rest


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Value:
    """An array of the user's program.

    Attributes:
        x: the array, computed as the program does it.
        terms: its second form, if it is linear in sums over rows.
        rows: where it has the rows of the batch.
        weight: how it is sharded, if it is a parameter or a view of one.
        needs: the crossings that XLA must run to compute x.
        is_data: whether it depends on the batch by more than a scalar. Inside a
            ``shard_map``: whether it may differ between workers.
        is_zero: whether it is known to be zero.
    """

    x: Any
    terms: Terms | None = None
    rows: Rows | None = _static(default=None)
    weight: Weight | None = _static(default=None)
    needs: int = _static(default=0)
    is_data: bool = _static(default=False)
    is_zero: bool = _static(default=False)

    @property
    def rest(self) -> Any:
        """The term that all workers have; ``None`` for zero."""
        if self.terms is not None:
            return self.terms.rest
        return None if self.is_zero else self.x

    def rest_or_zeros(self) -> Any:
        """Return :attr:`rest` as an array."""
        return jnp.zeros_like(self.x) if self.rest is None else self.rest


class Gradient(NamedTuple):
    """The results of ``grad_fn(params, ...) -> (value, grads)``.

    Attributes:
        arrays: the arrays of the first result.
        leaves: the gradient of each trained parameter.
        needs: the crossings that XLA must run for ``arrays``, and for effects.
        crossings: the operations that combine rows of different workers.
    """

    arrays: list[Any]
    leaves: list[Value]
    needs: int
    crossings: Crossings


def combine(values: list[Value], parts: Any, rest: Any) -> Terms:
    """Return the terms of a linear combination of values, given its arrays."""
    own = [v.terms for v in values if v.terms is not None]
    others = [v for v in values if v.terms is None]
    return Terms(
        parts,
        rest,
        sums=union(t.sums for t in own),
        needs=union(v.needs for v in (*own, *others)),
        size=max(t.size for t in own),
        is_bfloat16=all(t.is_bfloat16 for t in own),
        is_partial=any(t.is_partial for t in own)
        or any(v.is_data and v.needs for v in others),
    )


def barrier(values: list[Value], chosen: Sequence[bool]) -> list[Value]:
    """Pass values through a barrier, but not sums: it would keep both forms alive."""
    at = [i for i, v in enumerate(values) if chosen[i] and v.terms is None]
    values = list(values)
    for i, x in zip(
        at, lax.optimization_barrier([values[i].x for i in at]), strict=True
    ):
        values[i] = dataclasses.replace(values[i], x=x)
    return values


def union(masks: Any) -> int:
    """Unite sets of crossings."""
    return functools.reduce(int.__or__, masks, 0)


def common_kind(a: Value, b: Value) -> Value:
    """Return a value without arrays that describes both a and b.

    The branches of a ``cond``, and the carry of a loop in all iterations, need one
    description. ``True`` stands for an array of the terms.
    """
    terms = None
    if (a.terms or b.terms) and not any(v.rows and not v.terms for v in (a, b)):
        has_rest = a.rest is not None or b.rest is not None
        terms = combine([a, b], True, True if has_rest else None)
    return Value(
        True,
        terms,
        rows=a.rows or b.rows,
        weight=a.weight if a.weight == b.weight else None,
        needs=a.needs | b.needs,
        is_data=a.is_data or b.is_data,
        is_zero=a.is_zero and b.is_zero,
    )
