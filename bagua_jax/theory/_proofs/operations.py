"""Run an operation of JAX on arrays or on blocks, with floats in float64."""

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from bagua_jax._internal.jaxprs import kinds, running
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs import blocks
from bagua_jax.theory._proofs.blocks import UNLIKE, Blocks
from bagua_jax.theory._proofs.program import COPIES, is_float

_LARGE = 2**17  # a constant with more elements is kept as blocks

# JAX would compile each of these for each shape.
_IN_NUMPY: dict[str, Callable[..., Any]] = {
    "add": np.add,
    "add_any": np.add,
    "sub": np.subtract,
    "mul": np.multiply,
    "neg": np.negative,
    "lt": np.less,
    "le": np.less_equal,
    "gt": np.greater,
    "ge": np.greater_equal,
    "eq": np.equal,
    "ne": np.not_equal,
    "and": np.bitwise_and,
    "or": np.bitwise_or,
    "not": np.invert,
    "clamp": lambda low, x, high: np.clip(x, low, high),
    "select_n": lambda which, *cases: np.choose(which.astype(int), cases),
}


def apply(eqn: Any, xs: list[Any]) -> list[Any]:
    """Return the results of an operation. Data must be given as blocks."""
    name = eqn.primitive.name
    if name in COPIES:
        return xs
    xs = [  # a literal may be a Python integer
        np.asarray(x, v.aval.dtype)
        if isinstance(x, np.ndarray) and not is_float(x)
        else x
        for x, v in zip(xs, eqn.invars, strict=True)
    ]
    types = [v.aval for v in eqn.outvars]
    size = max(each.size for each in types)
    if not any(isinstance(x, Blocks) for x in xs) and (
        size <= _LARGE or not all(isinstance(x, np.ndarray) for x in xs)
    ):
        return _on_arrays(eqn, xs)
    if not size:
        return [np.zeros(each.shape, each.dtype) for each in types]
    return [
        x.dense() if x.is_constant and each.size <= _LARGE else x
        for x, each in zip(_on_blocks(eqn, xs), types, strict=True)
    ]


def _on_arrays(eqn: Any, xs: Sequence[Any]) -> list[Any]:
    name = eqn.primitive.name
    result = eqn.outvars[0].aval
    if all(isinstance(x, np.ndarray) for x in xs):
        if name in _IN_NUMPY:
            return [_IN_NUMPY[name](*xs)]
        if name == "rem" and xs[1].all():
            return [np.fmod(*xs)]
        if name == "div" and is_float(result):
            return [xs[0] / xs[1]]
        if name == "convert_element_type" and result.dtype in (np.float32, np.float64):
            return [np.asarray(xs[0], float)]
        if name == "convert_element_type" and not is_float(xs[0]):
            return [np.asarray(xs[0], result.dtype)]
        if name == "broadcast_in_dim":
            new = set(range(result.ndim)) - set(eqn.params["broadcast_dimensions"])
            return [np.broadcast_to(np.expand_dims(xs[0], tuple(new)), result.shape)]
        if name == "squeeze" or (name == "reshape" and not eqn.params["dimensions"]):
            return [xs[0].reshape(result.shape)]
        if name == "concatenate":
            return [np.concatenate(xs, eqn.params["dimension"])]
    if eqn.params.get("preferred_element_type") == np.float32:
        eqn = eqn.replace(params=eqn.params | {"preferred_element_type": None})
    return running.apply(eqn, *xs)


def _on_blocks(eqn: Any, inputs: list[Any]) -> list[Blocks]:
    name = eqn.primitive.name
    params = eqn.params
    shape = eqn.outvars[0].aval.shape
    if not inputs:  # it numbers the coordinates
        raise NoPredictionError(UNLIKE)
    x, *others = xs = [*map(Blocks.of, inputs)]
    if name in kinds.ARITHMETIC:
        xs = [each.broadcast(shape, range(len(each.edges))) for each in xs]
        return [blocks.combined(lambda *a: np.asarray(_on_arrays(eqn, a)[0]), xs)]
    match name:
        case "broadcast_in_dim":
            return [x.broadcast(shape, params["broadcast_dimensions"])]
        case "reshape" if params["dimensions"]:
            return [x.transposed(params["dimensions"]).reshaped(shape)]
        case "reshape" | "squeeze":
            return [x.reshaped(shape)]
        case "transpose":
            return [x.transposed(params["permutation"])]
        case "reduce_sum" | "psum":
            return [each.summed(params["axes"]) for each in xs]
        case "dot_general":
            return [_product(x, others[0], *params["dimension_numbers"])]
        case "concatenate":
            return [blocks.concatenated(xs, params["dimension"])]
        case "stack":
            return [stacked(xs, params["axis"])]
        case "unstack":
            return [row(x, k, params["axis"]) for k in range(len(eqn.outvars))]
        case "split":
            edges = itertools.accumulate(map(int, params["sizes"]), initial=0)
            return [x.part(params["axis"], *ends) for ends in itertools.pairwise(edges)]
        case "cumsum":
            axis = params["axis"]
            length = shape[axis]
            spans = (
                (k, length) if params["reverse"] else (0, k + 1) for k in range(length)
            )
            return [stacked([x.part(axis, *s).summed([axis]) for s in spans], axis)]
        case "gather":
            return [_windows(x, others[0].dense(), params["slice_sizes"], params)[2]]
        case "scatter" | "scatter-add":
            return [
                _scatter(x, others[0].dense(), others[1], params, name != "scatter")
            ]
        case "dynamic_update_slice":
            return [_updated(x, others[0], [int(k) for k in inputs[2:]])]
        case "slice":
            ends = zip(params["start_indices"], params["limit_indices"], strict=True)
            for axis, (begin, end) in enumerate(ends):
                x = x.part(axis, begin, end)
                if x.shape[axis] != shape[axis]:
                    x = _every(x, axis, params["strides"][axis])
        case "dynamic_slice":
            for axis, length in enumerate(shape):
                start = _clipped(int(inputs[1 + axis]), x.shape[axis] - length)
                x = x.part(axis, start, start + length)
        case "rev":
            for axis in params["dimensions"]:
                x = _every(x, axis, -1)
        case "tile":
            for axis, length in enumerate(shape):
                x = blocks.concatenated([x] * (length // x.shape[axis]), axis)
        case "pad" if not any(gap for *_, gap in params["padding_config"]):
            for axis, (before, after, _) in enumerate(params["padding_config"]):
                x = _padded(x, others[0], axis, before, after)
        case _:
            raise NoPredictionError(f"{UNLIKE} ({running.describe(eqn)()})")
    return [x]


def row(x: Blocks, index: int, axis: int = 0) -> Blocks:
    """Index an axis."""
    return x.part(axis, index, index + 1).summed([axis])


def stacked(xs: Sequence[Blocks], axis: int = 0) -> Blocks:
    """Join arrays along a new axis."""
    shape = (*xs[0].shape[:axis], 1, *xs[0].shape[axis:])
    return blocks.concatenated([x.reshaped(shape) for x in xs], axis)


def _clipped(start: int, last: int) -> int:
    return min(max(start, 0), last)


def _every(x: Blocks, axis: int, step: int) -> Blocks:
    x = x.cut(axis)
    places = range(x.shape[axis])[::step]
    edges = blocks.replaced(x.edges, axis, tuple(range(len(places) + 1)))
    origins = x.origins.take(places, axis)
    return Blocks(edges, x.strides, origins, x.values.take(places, axis))


def _padded(x: Blocks, value: Blocks, axis: int, before: int, after: int) -> Blocks:
    first, last = (
        value.broadcast(blocks.replaced(x.shape, axis, max(count, 0)), ())
        for count in (before, after)
    )
    x = blocks.concatenated([first, x, last], axis)
    return x.part(axis, max(-before, 0), x.shape[axis] + min(after, 0))


def _product(
    a: Blocks, b: Blocks, summed: Sequence[Any], batch: Sequence[Any]
) -> Blocks:
    """Compute a ``dot_general`` on the axes: batch, rest of a, rest of b, summed."""
    a, b = (
        x.transposed([*first, *_others(len(x.shape), *first, *last), *last])
        for x, first, last in zip((a, b), batch, summed, strict=True)
    )
    shared = len(batch[0])
    middle = len(a.shape) - len(summed[0])
    shape = a.shape[:middle] + b.shape[shared:]
    last = range(len(shape) - len(summed[0]), len(shape))
    a = a.broadcast(shape, [*range(middle), *last])
    b = b.broadcast(shape, [*range(shared), *range(middle, len(shape))])
    return blocks.combined(np.multiply, [a, b]).summed(last)


def _others(ndim: int, *axes: int) -> list[int]:
    return [axis for axis in range(ndim) if axis not in axes]


def _updated(x: Blocks, new: Blocks, starts: Sequence[int], axis: int = 0) -> Blocks:
    """Compute a ``dynamic_update_slice``."""
    if axis == len(starts):
        return new
    begin = _clipped(starts[axis], x.shape[axis] - new.shape[axis])
    end = begin + new.shape[axis]
    inside = _updated(x.part(axis, begin, end), new, starts, axis + 1)
    parts = x.part(axis, 0, begin), inside, x.part(axis, end, x.shape[axis])
    return blocks.concatenated(parts, axis)


def _windows(
    x: Blocks,
    indices: np.ndarray,
    sizes: Sequence[int],
    params: dict[str, Any],
    new: Blocks | None = None,
) -> tuple[Blocks, tuple[np.ndarray, ...], Blocks]:
    """Find the windows that a gather reads, or that a scatter writes ``new`` to.

    Returns:
        x with edges around the windows, their places in its grid, and their content.
    """
    inside, dropped, indexed, batched, of_indices = params["dimension_numbers"]
    ndim = indices.ndim - 1 + len(inside)
    kept = dict(zip(_others(len(sizes), *dropped, *batched), inside, strict=True))
    starts = dict(zip(indexed, np.moveaxis(indices.astype(int), -1, 0), strict=True))
    counts = np.indices(indices.shape[:-1])
    starts |= {axis: counts[k] for axis, k in zip(batched, of_indices, strict=True)}
    zeros = np.zeros(indices.shape[:-1], int)
    edges = [tuple(range(k + 1)) for k in np.expand_dims(zeros, inside).shape]
    strides = [0] * ndim
    places = []
    for axis, size in enumerate(sizes):
        given = np.expand_dims(starts.get(axis, zeros), inside)
        start = given.clip(0, x.shape[axis] - size)
        if (
            params["mode"] == jax.lax.GatherScatterMode.FILL_OR_DROP
            and (start != given).any()
        ):
            raise NoPredictionError("it has an index that is out of bounds")
        if start.min() < start.max():
            x = x.cut(axis)
        first = int(start.min())
        cuts = new.edges[kept[axis]] if new and axis in kept else (0, size)
        x = x.cut(axis, (first + k for k in cuts))
        if axis in kept:
            within = [k - first for k in x.edges[axis] if first <= k <= first + size]
            edges[kept[axis]] = tuple(within)
            strides[kept[axis]] = x.strides[axis]
            start = start + np.expand_dims(within[:-1], _others(ndim, kept[axis]))
        places.append(np.searchsorted(x.edges[axis], start))
    at = tuple(places)
    return (
        x,
        at,
        Blocks(tuple(edges), tuple(strides), np.asarray(x.origins[at]), x.values[at]),
    )


def _scatter(
    x: Blocks, indices: np.ndarray, new: Blocks, params: dict[str, Any], adds: bool
) -> Blocks:
    inside, dropped, _, batched, _ = params["dimension_numbers"]
    axes = range(len(x.shape))
    kept = dict(zip(_others(len(axes), *dropped, *batched), inside, strict=True))
    sizes = [new.shape[kept[axis]] if axis in kept else 1 for axis in axes]
    x, at, old = _windows(x, indices, sizes, params, new)
    old, new = blocks.aligned([old, new])
    strides = list(x.strides)
    for axis, of_new in kept.items():
        strides[axis] = blocks.common_stride([(x, axis), (new, of_new)])
    origins = x.origins.copy()
    values = blocks.widened(x.values, new.values.shape[-1]).copy()
    if adds:
        np.maximum.at(origins, at, new.origins)
        np.add.at(values, at, new.values)
        blocks.common_origins(np.array([origins[at], old.origins, new.origins]))
    else:
        origins[at] = new.origins
        values[at] = new.values
        if (origins[at] != new.origins).any() or (values[at] != new.values).any():
            raise NoPredictionError("it writes different values to one place")
    return Blocks(x.edges, tuple(strides), origins, values)
