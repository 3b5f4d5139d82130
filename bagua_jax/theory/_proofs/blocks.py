"""Arrays of any size, stored as a few blocks whose elements are treated alike.

Each element of an array of data belongs to one *coordinate* of the model, and is an
affine function of that coordinate's stored vectors, gradients and errors. In a block
all elements have the same function. So a leaf of a billion elements costs as much as
one of two, and an operation that mixes coordinates cannot go unnoticed.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterable, Sequence

import numpy as np

from bagua_jax.theory._derived.step import NoPredictionError

LEAF = 2**44
"""Element j of the model's leaf i is the coordinate ``i * LEAF + j``."""

UNLIKE = (
    "it treats coordinates differently or mixes them, so one coordinate does not stand "
    "for all"
)
MAX_CUTS = 2**14
_MAX_BLOCKS = 2**22


@dataclasses.dataclass(frozen=True, eq=False)
class Blocks:
    """An array that is cut along each axis.

    Attributes:
        edges: for each axis, where its blocks begin, and its length.
        strides: for each axis, what a step inside of a block adds to the coordinate.
        origins: [*grid], the first coordinate of each block; -1 for a constant.
        values: [*grid, k], the block's function at zero, and at k - 1 other points. At
            further points it has the same value as at zero.
    """

    edges: tuple[tuple[int, ...], ...]
    strides: tuple[int, ...]
    origins: np.ndarray
    values: np.ndarray

    @classmethod
    def of(cls, x: "Blocks | np.ndarray") -> "Blocks":
        """Cut a constant array where its values change."""
        if isinstance(x, Blocks):
            return x
        values = x[(*(slice(None if step else 1) for step in x.strides), None)]
        edges = []
        for axis, length in enumerate(x.shape):
            starts = [0][:length]
            if values.shape[axis] > 1:
                rows = values.swapaxes(0, axis)
                changes = np.flatnonzero(_any_in_row(rows[1:] != rows[:-1]))
                _require_few([len(changes)])
                starts += (1 + changes).tolist()
                values = values.take(starts, axis)
            edges.append((*starts, length))
        return cls(tuple(edges), (0,) * x.ndim, np.full(values.shape[:-1], -1), values)

    @classmethod
    def of_leaf(cls, index: int, shape: tuple[int, ...]) -> "Blocks":
        """Return a leaf [n, ...] of the workers' models, with zeros as values."""
        n, *lengths = shape
        edges = tuple(range(n + 1)), *((0, length) for length in lengths)
        strides = 0, *(math.prod(lengths[k + 1 :]) for k in range(len(lengths)))
        grid = (n, *[1] * len(lengths))
        return cls(edges, strides, np.full(grid, index * LEAF), np.zeros((*grid, 1)))

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array."""
        return tuple(edges[-1] for edges in self.edges)

    @functools.cached_property
    def is_constant(self) -> bool:
        """Whether it has no data."""
        return bool(self.origins.max(initial=-1) < 0)

    def lengths(self, axis: int) -> np.ndarray:
        """Return the lengths of the blocks on an axis; they broadcast to the grid."""
        return _along(np.diff(self.edges[axis]), axis, len(self.edges))

    def with_values(self, values: np.ndarray) -> "Blocks":
        """Return the same blocks with other functions."""
        return Blocks(self.edges, self.strides, self.origins, values)

    def dense(self) -> np.ndarray:
        """Return a constant as an ordinary array."""
        x = self.values[..., 0]
        for axis, edges in enumerate(self.edges):
            x = x.repeat(np.diff(edges), axis) if len(edges) > 2 else x
        return np.broadcast_to(x, self.shape)

    def between(self, axis: int, edges: Sequence[int]) -> "Blocks":
        """Return the part between these edges, which include all old ones inside."""
        if edges == self.edges[axis]:
            return self
        _require_few(replaced(self.origins.shape, axis, len(edges) - 1))
        old = np.array(self.edges[axis])
        starts = np.array(edges[:-1], int)
        which = old.searchsorted(starts, "right") - 1
        origins = self.origins.take(which, axis)
        if stride := self.strides[axis]:
            shifts = _along((starts - old[which]) * stride, axis, origins.ndim)
            origins = np.where(origins < 0, -1, origins + shifts)
        moved = tuple(x - edges[0] for x in edges) if edges[0] else tuple(edges)
        new = replaced(self.edges, axis, moved)
        return Blocks(new, self.strides, origins, self.values.take(which, axis))

    def cut(self, axis: int, places: Iterable[int] | None = None) -> "Blocks":
        """Return the same array with more edges; by default, at every element."""
        if places is None:
            _require_few([self.shape[axis]])
            return self.between(axis, tuple(range(self.shape[axis] + 1)))
        return self.between(axis, tuple(sorted({*self.edges[axis], *places})))

    def part(self, axis: int, begin: int, end: int) -> "Blocks":
        """Slice an axis."""
        if end - begin == self.shape[axis]:
            return self
        inside = (x for x in self.edges[axis] if begin < x < end)
        return self.between(axis, tuple(sorted({begin, *inside, end})))

    def merged(self) -> "Blocks":
        """Join the neighbouring parts of a leaf that have the same function."""
        x = self
        for axis, (edges, stride) in enumerate(zip(x.edges, x.strides, strict=True)):
            if not stride or len(edges) <= 2:
                continue
            ends = np.where(x.origins < 0, -1, x.origins + stride * x.lengths(axis))
            ends, origins, values = (
                a.swapaxes(0, axis) for a in (ends, x.origins, x.values)
            )
            differs = (ends[:-1] != origins[1:]) | (values[:-1] != values[1:]).any(-1)
            starts = [edges[k + 1] for k in np.flatnonzero(_any_in_row(differs))]
            x = x.between(axis, (0, *starts, edges[-1]))
        return x

    def transposed(self, order: Sequence[int]) -> "Blocks":
        """Permute the axes."""
        return Blocks(
            tuple(self.edges[axis] for axis in order),
            tuple(self.strides[axis] for axis in order),
            self.origins.transpose(order),
            self.values.transpose(*order, -1),
        )

    def broadcast(self, shape: Sequence[int], axes: Sequence[int]) -> "Blocks":
        """Repeat the array to a shape in which its axes are these, in their order."""
        edges: list[tuple[int, ...]] = [(0, length) for length in shape]
        strides = [0] * len(shape)
        for old, new in enumerate(axes):
            if self.edges[old][-1] == shape[new]:
                edges[new] = self.edges[old]
                strides[new] = self.strides[old]
        return self._regridded(edges, strides)

    def reshaped(self, shape: Sequence[int]) -> "Blocks":
        """Reshape, by joining and splitting neighbouring axes."""
        x = self.merged()
        old = [axis for axis, length in enumerate(x.shape) if length > 1]
        x = x._regridded([x.edges[k] for k in old], [x.strides[k] for k in old])
        new = [axis for axis, length in enumerate(shape) if length > 1]
        for axis, length in enumerate(shape[k] for k in new):
            while x.shape[axis] % length:
                x = x._joined(axis)
            if x.shape[axis] > length:
                x = x._split(axis, x.shape[axis] // length)
        return x.broadcast(shape, new)

    def _joined(self, axis: int) -> "Blocks":
        x = self
        *starts, width = x.edges[axis + 1]
        goes_on = x.is_constant or x.strides[axis] == x.strides[axis + 1] * width
        if len(starts) > 1 or not goes_on:
            x = x.cut(axis)
        *rows, height = x.edges[axis]
        edges = (*(row * width + k for row in rows for k in starts), height * width)
        all_edges = *x.edges[:axis], edges, *x.edges[axis + 2 :]
        return x._regridded(all_edges, replaced(x.strides, axis)).merged()

    def _split(self, axis: int, width: int) -> "Blocks":
        old = self.edges[axis]
        starts = sorted({edge % width for edge in old})
        rows = sorted({k for edge in old for k in (edge // width, -(-edge // width))})
        places = (row * width + k for row in rows[:-1] for k in starts)
        x = self.cut(axis, places)
        stride = x.strides[axis]
        return x._regridded(
            replaced(x.edges, axis, tuple(rows), (*starts, width)),
            replaced(x.strides, axis, stride * width, stride),
        )

    def _regridded(
        self, edges: Sequence[tuple[int, ...]], strides: Sequence[int]
    ) -> "Blocks":
        grid = [len(each) - 1 for each in edges]
        values = self.values.reshape(*grid, self.values.shape[-1])
        return Blocks(tuple(edges), tuple(strides), self.origins.reshape(grid), values)

    def summed(self, axes: Iterable[int]) -> "Blocks":
        """Add up some axes, along which the coordinate must not change."""
        x = self
        for axis in sorted(axes, reverse=True):
            if x.strides[axis] and x.spans(axis):
                raise NoPredictionError(UNLIKE)
            # Along the last axis NumPy adds in pairs, which rounds less.
            terms = np.moveaxis(x.values * x.lengths(axis)[..., None], axis, -1).copy()
            origins = common_origins(x.origins, axis)
            edges = replaced(x.edges, axis)
            x = Blocks(edges, replaced(x.strides, axis), origins, terms.sum(-1))
        return x

    def spans(self, axis: int) -> bool:
        """Return whether a block of data has several elements on an axis."""
        return bool(((self.origins >= 0) & (self.lengths(axis) > 1)).any())


def replaced(items: tuple, index: int, *new: object) -> tuple:
    """Return a tuple with any number of items in the place of one."""
    return (*items[:index], *new, *items[index + 1 :])


def widened(values: np.ndarray, count: int) -> np.ndarray:
    """Return the values [..., count] of functions at more points."""
    if (missing := count - values.shape[-1]) == 0:
        return values
    return np.concatenate([values, values[..., :1].repeat(missing, -1)], -1)


def common_origins(origins: np.ndarray, axis: int = 0) -> np.ndarray:
    """Return the coordinates of sums along an axis, or refuse them."""
    largest = origins.max(axis, keepdims=True, initial=-1)
    if ((origins != largest) & (origins >= 0)).any():
        raise NoPredictionError(UNLIKE)
    return largest.squeeze(axis)


def common_stride(axes: Iterable[tuple[Blocks, int]]) -> int:
    """Return the stride of some arrays' axes that become one, or refuse them."""
    axes = [(x, axis) for x, axis in axes if not x.is_constant]
    strides = {x.strides[axis] for x, axis in axes}
    if len(strides) > 1:
        strides = {x.strides[axis] for x, axis in axes if x.spans(axis)}
    if len(strides) > 1:
        raise NoPredictionError(UNLIKE)
    return max(strides, default=0)


def aligned(xs: Sequence[Blocks], skipped: int | None = None) -> list[Blocks]:
    """Give arrays equal strides and points, and equal edges on all but one axis."""
    axes = range(len(xs[0].edges))
    for axis in axes:
        if axis != skipped and len(distinct := {x.edges[axis] for x in xs}) > 1:
            edges = tuple(sorted(set().union(*distinct)))
            xs = [x.between(axis, edges) for x in xs]
    strides = tuple(common_stride((x, axis) for x in xs) for axis in axes)
    count = max(x.values.shape[-1] for x in xs)
    return [Blocks(x.edges, strides, x.origins, widened(x.values, count)) for x in xs]


def combined(function: Callable[..., np.ndarray], xs: Sequence[Blocks]) -> Blocks:
    """Apply an elementwise function to arrays of one shape."""
    first, *_ = xs = aligned(xs)
    origins = common_origins(np.array([x.origins for x in xs]))
    return Blocks(
        first.edges, first.strides, origins, function(*(x.values for x in xs))
    )


def concatenated(xs: Sequence[Blocks], axis: int) -> Blocks:
    """Join arrays along an axis."""
    xs = aligned([x for x in xs if x.shape[axis]], axis)
    edges = [0]
    for x in xs:
        edges += [edges[-1] + edge for edge in x.edges[axis][1:]]
    return Blocks(
        replaced(xs[0].edges, axis, tuple(edges)),
        xs[0].strides,
        np.concatenate([x.origins for x in xs], axis),
        np.concatenate([x.values for x in xs], axis),
    )


def _along(numbers: np.ndarray, axis: int, ndim: int) -> np.ndarray:
    return numbers.reshape(-1, *[1] * (ndim - axis - 1))


def _any_in_row(x: np.ndarray) -> np.ndarray:
    return np.asarray(x.any(tuple(range(1, x.ndim))))


def _require_few(grid: Sequence[int]) -> None:
    if max(grid) > MAX_CUTS:
        raise NoPredictionError(UNLIKE)
    if math.prod(grid) > _MAX_BLOCKS:
        raise NoPredictionError(
            f"it is too large. An array has more than {_MAX_BLOCKS:,} distinct parts. "
            "Use fewer workers or leaves"
        )
