"""Compute the terms of a sum over rows, and pass terms through linear operations."""

import dataclasses
import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding

from bagua_jax import primitives
from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.mesh_axes import to_spec
from bagua_jax._internal.workarounds import propagation, sharded_products
from bagua_jax.primitives import collectives
from bagua_jax.training._exchange import dimensions, products, weights
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._exchange.grid import Grid, Rows
from bagua_jax.training._exchange.values import Terms, Value, combine, union

# The operands in which a primitive is linear, all of them together.
_LINEAR = {
    **dict.fromkeys(
        (
            *weights.COPIES,
            *(kinds.RESHAPES | kinds.REORDERINGS | kinds.SLICES | kinds.LOOKUPS),
            *("div", "real", "imag", "conj", "reduce_sum", "cumsum", "fft"),
            "stop_gradient",
        ),
        slice(0, 1),
    ),
    **dict.fromkeys(kinds.SIGNED_SUMS | kinds.JOINS | {"complex"}, slice(None)),
    "dynamic_update_slice": slice(0, 2),
    "select_n": slice(1, None),
    "scatter-add": slice(0, 3, 2),
}
_PRODUCTS = ("mul", "dot_general")  # linear in each operand alone


def is_inexact(var: Any) -> bool:
    """Return whether a jaxpr's variable is an array of floats or complex numbers."""
    return jnp.issubdtype(getattr(var.aval, "dtype", bool), jnp.inexact)


def linear_operands(eqn: Any, candidates: Sequence[int]) -> Sequence[int]:
    """Return the operands in which an equation is linear, all of them together.

    Of a product, this is the largest of the ``candidates``.
    """
    if eqn.primitive.name in _PRODUCTS:
        return [max(candidates, key=lambda i: math.prod(shape_of(eqn.invars[i])))]
    return range(len(eqn.invars))[_LINEAR.get(eqn.primitive.name, slice(0))]


class Sums:
    """The arithmetic of terms in a program on the global batch."""

    def __init__(self, grid: Grid):
        self.grid = grid

    def place(self, parts: jax.Array) -> jax.Array:
        """Put each worker's term on that worker."""
        return self.grid.place(parts)

    def zeros(self, x: Any) -> jax.Array:
        """Return the parts of a value that has none."""
        return self.grid.stack(jnp.zeros_like(x))

    def like(self, parts: jax.Array | None, x: Any) -> jax.Array:
        """Give the parts of x the one type that they have in all branches and steps."""
        if parts is None or not self.grid.is_explicit:
            return self.zeros(x) if parts is None else parts
        inner = self.grid.without_workers(self.grid.typed_layout(x))
        return jax.reshard(parts, self.grid.sharding((self.grid.axes, *inner)))

    def total(self, terms: Terms, like: Any) -> jax.Array:
        """Let XLA add up terms; the result has the type of ``like``."""
        return terms.with_rest(terms.parts.sum(0), like)

    def apply(self, eqn: Any, ins: list[Value]) -> list[Any]:
        """Run an equation unchanged."""
        xs = [v.x for v in ins]
        dims = self._rows_to_keep(eqn, ins)
        if dims is None:
            return self.grid.apply(eqn, *xs)
        if eqn.primitive.name == "dot_general" and len(self.grid.axes) > 1:
            # The two passes must not share a gather, or every whole weight would stay
            # in memory between them. Only one of them sums over the last dimension.
            k = dims.index(None)
            if jnp.ndim(xs[k]) - 1 in eqn.params["dimension_numbers"][0][k]:
                xs[k] = jax.lax.optimization_barrier(xs[k])
        return [self.grid.on_own_rows(eqn, xs, dims)]

    def _rows_to_keep(self, eqn: Any, ins: list[Value]) -> list[int | None] | None:
        """Find the rows of a product of rows and a weight, if XLA must not move them.

        It would gather them for a convolution whose groups have several inputs. And
        with the workers' axes settled, most meshes have too few for its wrong products.
        """
        grid = self.grid
        having = [(k, v.rows) for k, v in enumerate(ins) if v.rows]
        is_product = eqn.primitive in sharded_products.PRIMITIVES
        if not is_product or grid.mesh is None or grid.explicit() or len(having) != 1:
            return None
        ((k, rows),) = having
        numbers = eqn.params["dimension_numbers"]
        is_needed = sharded_products.is_at_risk(grid.mesh)
        if eqn.primitive.name == "dot_general":
            is_free = all(rows.axis not in dims[k] for dims in numbers)
        else:
            image, kernel, _ = numbers
            is_free = (k, rows.axis) == (0, image[0])
            is_free &= eqn.params["batch_group_count"] == 1
            has_groups = eqn.params["feature_group_count"] > 1
            is_needed |= has_groups and shape_of(eqn.invars[1])[kernel[1]] > 1
        if not (is_needed and is_free and rows.blocks == 1):
            return None
        result = dimensions.follow(eqn, k, rows.axis, shape_of(eqn.outvars[0]))
        return [*(v.rows and v.rows.axis for v in ins), result]

    def shared(self, x: Any) -> Any:
        """Prepare an operand that all workers use."""
        return self.grid.whole(x)

    def may_scale(self, v: Value) -> bool:
        """Return whether each worker's term may be multiplied by a value."""
        return v.rows is None

    def per_worker(self, eqn: Any, xs: list[Any], in_axes: Any = 0) -> list[jax.Array]:
        """Run an equation once for each worker."""
        run = functools.partial(
            self.grid.apply, self._inside_worker(eqn), divided=self.grid.axes
        )
        return [self.place(x) for x in jax.vmap(run, in_axes)(*xs)]

    def _inside_worker(self, eqn: Any) -> Any:
        """Take the workers' axes out of the sharding that an equation asks for."""
        params = dict(eqn.params)
        for key in ("out_sharding", "sharding"):
            if isinstance(asked := params.get(key), NamedSharding):
                layout = self.grid.layout(asked, len(shape_of(eqn.outvars[0])))
                spec = to_spec(self.grid.without_workers(layout))
                params[key] = None if asked.mesh.empty else asked.update(spec=spec)
        return eqn.replace(params=params)

    def of_sum(self, eqn: Any, ins: list[Value], swaps: bool) -> list[Terms] | None:
        """Return the terms of an equation that sums over rows, or ``None``.

        With ``swaps``, a product is computed from its operands in the other order.
        """
        if not all(map(is_inexact, eqn.outvars)):
            return None
        name = eqn.primitive.name
        for dims in dimensions.summed(eqn):
            pairs = list(zip(ins, dims, strict=True))
            found = [(v.x, v.rows) for v, dim in pairs if v.rows and v.rows.axis == dim]
            if not found or (name == "scatter-add" and ins[0].rows):
                continue
            # All operands must give a worker the same rows.
            blocks, outer = found[0][1].blocks, self.grid.dividing(*found[0])
            xs = [v.x for v in ins]
            if any(rows.blocks != blocks for _, rows in found):
                # Rows move, and the model must not follow them: XLA fails on a lookup.
                xs = [propagation.entering(x) for x in xs]
            xs = [
                None if dim is None else self.grid.split(x, Rows(dim, blocks), outer)
                for x, dim in zip(xs, dims, strict=True)
            ]
            needs = union(v.needs for v, dim in pairs if dim is not None)
            size = math.prod(shape_of(eqn.outvars[0]))
            is_bfloat16 = eqn.outvars[0].aval.dtype == jnp.bfloat16
            terms = Terms(None, needs=needs, size=size, is_bfloat16=is_bfloat16)
            if name == "scatter-add":  # it adds the sum to its first operand
                start = ins[0]
                xs[0] = self.like(start.terms and start.terms.parts, start.x)
                (parts,) = self.per_worker(eqn, xs)
                return [combine([start, Value(None, terms)], parts, start.rest)]
            if name == "ragged_dot_general":
                if blocks > 1 or jnp.ndim(ins[2].x) > 1:
                    return None
                length = shape_of(eqn.invars[0])[dims[0] or 0] // self.grid.n
                xs[2] = self._own_group_sizes(ins[2].x, length)
                needs |= ins[2].needs
            parts = (self._swapped_product if swaps else self._product)(eqn, xs)
            return [Terms(parts, None, 0, needs, size, is_bfloat16)]
        return None

    def _own_group_sizes(self, sizes: jax.Array, length: int) -> jax.Array:
        """Count each worker's rows of each group: [groups] -> [n, groups]."""
        sizes = self.grid.whole(sizes)
        starts = length * jnp.arange(self.grid.n, dtype=sizes.dtype)[:, None]
        ends = jnp.cumsum(sizes)[None] - starts
        return jnp.clip(ends, 0, length) - jnp.clip(ends - sizes[None], 0, length)

    def _product(self, eqn: Any, xs: list[Any]) -> jax.Array:
        name = eqn.primitive.name
        is_on_devices = self.grid.mesh is not None
        if name == "ragged_dot_general" or (name.startswith("conv") and is_on_devices):
            # XLA cannot partition these under vmap: it gathers the activations.
            return self.grid.product(eqn, *xs)
        return self.per_worker(eqn, xs)[0]

    def _swapped_product(self, eqn: Any, xs: list[Any]) -> jax.Array:
        """Compute a product; XLA cancels its transposition against the program's."""
        swap, order = products.swapped(eqn)
        parts = self._product(swap, xs[::-1])
        return self.place(parts.transpose(0, *(1 + dim for dim in order)))

    def _placed(self, eqn: Any, terms: Terms) -> Terms:
        """Pass terms through an equation that may change the type of their sum."""
        parts, rest = terms.parts, terms.rest
        if eqn.primitive.name == "reshard":
            wanted = eqn.params["dst_sharding"]
            if wanted.mesh != jax.typeof(parts).sharding.mesh:  # other types of axes
                grid = self.grid.as_in(wanted.mesh)
                layout = grid.without_workers(grid.layout(wanted))
                parts = jax.reshard(parts, grid.sharding((grid.axes, *layout)))
        rest = None if rest is None else jaxprs.apply(eqn, rest)[0]
        return dataclasses.replace(terms, parts=parts, rest=rest)

    def of_linear(self, eqn: Any, ins: list[Value]) -> list[Terms] | None:
        """Return the terms of an equation that is linear in terms, or ``None``."""
        name = eqn.primitive.name
        having = {i: v.terms for i, v in enumerate(ins) if v.terms}
        if not having or not all(map(is_inexact, eqn.outvars)):
            return None
        if name in kinds.PLACEMENTS | kinds.RETYPINGS:
            return [self._placed(eqn, having[0])] if len(ins) == 1 else None
        linear = linear_operands(eqn, list(having))
        factors = [v for i, v in enumerate(ins) if i not in linear]
        plain = [ins[i] for i in linear if i not in having]
        if len(plain) == len(linear) or not all(map(self.may_scale, factors + plain)):
            return None
        size = max(having[i].size for i in linear if i in having)
        is_larger = math.prod(shape_of(eqn.outvars[0])) > size
        if is_larger and name in (*_PRODUCTS, "broadcast_in_dim", "tile"):
            return None  # XLA's sum is smaller than these terms would be
        if _rounds_coarsely(eqn):
            return None
        if name == "gather" and eqn.params["mode"].name == "FILL_OR_DROP":
            if eqn.params["fill_value"] != 0:  # each term would get the fill value
                return None

        xs, axes = [], []
        for i, v in enumerate(ins):
            is_padding = name == "pad" and i == 1
            if is_padding and v.terms:
                return None
            if is_padding or i not in linear:  # the padding belongs to the rest
                xs.append(self.shared(jnp.zeros_like(v.x) if is_padding else v.x))
            else:
                xs.append(self.like(v.terms and v.terms.parts, v.x))
            axes.append(None if is_padding or i not in linear else 0)
        parts = self.per_worker(eqn, xs, axes)
        rests = [None] * len(parts)
        if any(ins[i].rest is not None for i in linear):
            xs = [v.rest_or_zeros() if i in linear else v.x for i, v in enumerate(ins)]
            rests = self.grid.apply(eqn, *xs)
        # Factors do not add to the rest, but XLA has to compute them.
        scaled = [
            *(ins[i] for i in linear),
            *(Value(0, needs=v.needs) for v in factors),
        ]
        return [combine(scaled, *pair) for pair in zip(parts, rests, strict=True)]


class ManualSums(Sums):
    """The arithmetic of terms inside a ``shard_map`` over the workers.

    There a sum over rows is a ``psum``, and the parts are [1, ...] on each worker.
    """

    def place(self, parts: jax.Array) -> jax.Array:
        """Return the parts: each worker has its own already."""
        return parts

    def zeros(self, x: Any) -> jax.Array:
        """Return the parts of a value that has none."""
        return self.shared(jnp.zeros_like(x))[None]

    def like(self, parts: jax.Array | None, x: Any) -> jax.Array:
        """Give the parts of x the one type that they have in all branches and steps."""
        return self.zeros(x) if parts is None else parts

    def total(self, terms: Terms, like: Any) -> jax.Array:
        """Add up terms with a ``psum``; the result has the type of ``like``."""
        total = collectives.total(terms.parts[0], self.grid.axes)
        return primitives.vary_like(terms.with_rest(total, like), like)

    def shared(self, x: Any) -> Any:
        """Type an operand as varying, like the parts that it meets."""
        if not primitives.is_typed(self.grid.axes):
            return x
        return primitives.worker_local(jnp.asarray(x), self.grid.axes)

    def may_scale(self, v: Value) -> bool:
        """Return whether a value is known to be equal on all workers."""
        return not v.is_data

    def of_sum(self, eqn: Any, ins: list[Value], swaps: bool) -> list[Terms] | None:
        """Return the terms of a ``psum`` over the workers, or ``None``."""
        is_whole = is_psum(eqn) and eqn.params.get("axis_index_groups") is None
        axes = forms.axes_of(eqn) if is_whole else ()
        if not set(self.grid.axes) <= set(axes) or not all(
            map(is_inexact, eqn.outvars)
        ):
            return None
        xs = [v.x for v in ins]
        if others := tuple(
            axis for axis in eqn.params["axes"] if axis not in self.grid.axes
        ):
            xs = jaxprs.apply(eqn.replace(params=eqn.params | {"axes": others}), *xs)
        return [
            Terms(x[None], None, 0, v.needs, x.size, x.dtype == jnp.bfloat16)
            for v, x in zip(ins, map(jnp.asarray, xs), strict=True)
        ]


def _rounds_coarsely(eqn: Any) -> bool:
    """Return whether an equation quantizes: its rounding is more than noise."""
    if eqn.primitive.name == "convert_element_type":
        return eqn.outvars[0].aval.dtype.itemsize < 2
    return eqn.primitive.name == "reduce_precision" and eqn.params["mantissa_bits"] < 7


def is_psum(eqn: Any) -> bool:
    """Return whether an equation sums over mapped axes."""
    return eqn.primitive.name in kinds.PSUMS
