"""Follow a dimension of an array through one operation.

A wrong answer may cost bytes, but never changes a number: a sum has the same value
however its terms are divided among the workers.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

_KEEP_RANK = {"slice", "dynamic_slice", "pad", "concatenate", "split", "tile"}


class Rows(NamedTuple):
    """The place of the batch's rows in an array.

    Attributes:
        axis: the dimension that is divided among the workers.
        blocks: that dimension consists of this many blocks, and each block is divided
            among the workers. It is 2 for ``P(("fsdp", "data"))`` with 2 along "fsdp".
    """

    axis: int
    blocks: int = 1


def shape_of(var: Any) -> tuple[int, ...]:
    """Return the shape of a jaxpr's variable; ``()`` if it is no array."""
    return getattr(var.aval, "shape", ())


def summed(eqn: Any) -> list[tuple[int | None, ...]]:
    """List the dimensions that an operation sums over.

    Returns:
        For each such dimension, its index in each operand; ``None`` for an operand
        that lacks it.
    """
    name, params = eqn.primitive.name, eqn.params
    if name == "reduce_sum":
        return [(k,) for k in params["axes"]]
    if name == "dot_general":
        return list(zip(*params["dimension_numbers"][0], strict=True))
    if name == "conv_general_dilated" and params["feature_group_count"] == 1:
        numbers = params["dimension_numbers"]
        return [(numbers.lhs_spec[1], numbers.rhs_spec[1])]
    if name == "ragged_dot_general":
        numbers = params["ragged_dot_dimension_numbers"]
        pairs = zip(*numbers.dot_dimension_numbers[0], strict=True)
        return [(a, b, None) for a, b in pairs if a in numbers.lhs_ragged_dimensions]
    if name == "scatter-add":
        numbers = params["dimension_numbers"]
        indexed = _others(len(shape_of(eqn.invars[2])), numbers.update_window_dims)
        batched = numbers.scatter_indices_batching_dims
        return [(None, k, d) for k, d in enumerate(indexed) if k not in batched]
    return []


def follow(eqn: Any, operand: int, dim: int, shape: tuple[int, ...]) -> int | None:
    """Find a dimension of an operand in an output with this shape.

    Returns:
        Its index; ``None`` if the output lacks it. After a reshape it is the
        dimension whose outermost factor is that of the old one.
    """
    name, params = eqn.primitive.name, eqn.params
    old = shape_of(eqn.invars[operand])
    if name == "broadcast_in_dim":
        return params["broadcast_dimensions"][dim]
    if name == "transpose":
        return params["permutation"].index(dim)
    if name == "squeeze":
        return _after_removing(dim, params["dimensions"])
    if name == "unstack":
        return _after_removing(dim, [params["axis"]])
    if name == "stack":
        return dim + (dim >= params["axis"])
    if name == "reshape":
        starts = [d for d, size in enumerate(shape) if size > 1]
        before = math.prod(old[:dim])
        return next((d for d in starts if math.prod(shape[:d]) == before), None)
    if name.startswith(("reduce_", "argm")) and "axes" in params:
        return _after_removing(dim, params["axes"])
    if name == "reduce":
        return _after_removing(dim, params["dimensions"])
    if name == "dot_general":
        return _after_product(eqn, params["dimension_numbers"], operand, dim)
    if name == "ragged_dot_general":
        numbers = params["ragged_dot_dimension_numbers"]
        if operand or summed(eqn):
            return None
        return _after_product(eqn, numbers.dot_dimension_numbers, operand, dim)
    if name == "conv_general_dilated":
        lhs, rhs, out = params["dimension_numbers"]
        return {(0, lhs[0]): out[0], (1, rhs[0]): out[1]}.get((operand, dim))
    if name == "gather":
        return _after_gather(eqn, operand, dim)
    if name.startswith("scatter") and operand:
        return _after_scatter(eqn, operand, dim)
    is_same = shape[dim : dim + 1] == old[dim : dim + 1]
    if is_same or name in _KEEP_RANK:
        return dim
    # A primitive without a rule here, such as a sparse product, may have moved it.
    is_unique = old[dim] > 1 and shape.count(old[dim]) == 1
    return shape.index(old[dim]) if is_unique else None


def follow_rows(
    eqn: Any, operand: int, rows: Rows, shape: tuple[int, ...], n: int
) -> Rows | None:
    """Find the rows of an operand in an output; ``None`` if n does not divide them."""
    if eqn.primitive.name == "reshape":
        return _rows_after_reshape(shape_of(eqn.invars[0]), rows, shape, n)
    dim = follow(eqn, operand, rows.axis, shape)
    if dim is None and eqn.primitive.name == "gather" and operand == 0:
        # Some rows are chosen, or all in another order.
        chosen = _others(len(shape), eqn.params["dimension_numbers"].offset_dims)
        dim = chosen[0] if chosen else None
    if dim is None or shape[dim] % (rows.blocks * n):
        return None
    return Rows(int(dim), rows.blocks)  # parameters of primitives may be NumPy's


def fits(rows: Rows | None, shape: tuple[int, ...], n: int) -> bool:
    """Return whether n workers can divide the rows of an array with this shape."""
    if rows is None or rows.axis >= len(shape) or not math.prod(shape):
        return False
    return shape[rows.axis] % (rows.blocks * n) == 0


def mixes_rows(eqn: Any, operand: int, rows: Rows) -> bool:
    """Return whether an operation moves or combines rows along their own dimension."""
    name, params, dim = eqn.primitive.name, eqn.params, rows.axis
    if name in ("reshape", "optimization_barrier") or not eqn.outvars:
        return False
    if name == "rev":
        return dim in params["dimensions"]
    if name == "sort":
        return dim == params["dimension"]
    if name.startswith("cum"):
        return dim == params["axis"]
    shape = shape_of(eqn.outvars[0])
    found = follow(eqn, operand, dim, shape)
    return found is None or shape[found] != shape_of(eqn.invars[operand])[dim]


def _others(ndim: int, dims: Sequence[int]) -> list[int]:
    return [d for d in range(ndim) if d not in dims]


def _after_removing(dim: int, removed: Sequence[int]) -> int | None:
    return None if dim in removed else dim - sum(d < dim for d in removed)


def _after_product(eqn: Any, numbers: Any, operand: int, dim: int) -> int | None:
    contracted, batched = numbers
    if dim in batched[operand]:
        return tuple(batched[operand]).index(dim)
    at = _after_removing(dim, (*contracted[operand], *batched[operand]))
    if at is None:
        return None
    left = len(shape_of(eqn.invars[0])) - len(contracted[0])
    return at + (left if operand else len(batched[0]))


def _after_gather(eqn: Any, operand: int, dim: int) -> int | None:
    numbers, old = eqn.params["dimension_numbers"], shape_of(eqn.invars[0])
    chosen = _others(len(shape_of(eqn.outvars[0])), numbers.offset_dims)
    if operand:
        return chosen[dim] if dim < len(chosen) else None
    if dim in numbers.operand_batching_dims:
        at = numbers.operand_batching_dims.index(dim)
        return chosen[numbers.start_indices_batching_dims[at]]
    gone = (*numbers.collapsed_slice_dims, *numbers.operand_batching_dims)
    at = _after_removing(dim, gone)
    is_whole = eqn.params["slice_sizes"][dim] == old[dim]
    return numbers.offset_dims[at] if at is not None and is_whole else None


def _after_scatter(eqn: Any, operand: int, dim: int) -> int | None:
    numbers, ndim = eqn.params["dimension_numbers"], len(shape_of(eqn.invars[0]))
    if operand == 2:
        if dim in numbers.update_window_dims:
            gone = (*numbers.inserted_window_dims, *numbers.operand_batching_dims)
            return _others(ndim, gone)[numbers.update_window_dims.index(dim)]
        dim -= sum(d < dim for d in numbers.update_window_dims)
    batched = numbers.scatter_indices_batching_dims
    return numbers.operand_batching_dims[batched.index(dim)] if dim in batched else None


def _rows_after_reshape(
    old: tuple[int, ...], rows: Rows, new: tuple[int, ...], n: int
) -> Rows | None:
    """Keep each row on its worker; if no dimension allows that, divide the next one."""
    before = math.prod(old[: rows.axis]) * rows.blocks
    end = math.prod(old[: rows.axis + 1])
    for dim, length in enumerate(new):
        size = math.prod(new[:dim])
        if size and before % size == 0 and (size * length) % (before * n) == 0:
            return Rows(dim, before // size)
    for dim, length in enumerate(new):  # such as [B] -> [3, B / 3], for micro-batches
        if before <= math.prod(new[:dim]) < end and length % n == 0:
            return Rows(dim)
    return None
