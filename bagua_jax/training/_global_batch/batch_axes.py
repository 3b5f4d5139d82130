"""Find the batch axis of each value in a traced program.

:mod:`.interpreter` divides this axis among the workers. A wrong guess costs time, but
the gradient stays right. "Rows" are the entries along the batch axis, and "products"
are matrix products, convolutions and gathers.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any, TypeGuard

import jax.numpy as jnp
from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import forms

LOST = -1
"""The value depends on the batch, but its batch axis is unknown."""

PARAMS = -2
"""The value depends on parameters alone."""

_PRODUCTS = ("dot_general", "conv_general_dilated", "gather")

Axis = int | None
"""The batch axis, ``LOST``, ``PARAMS``, or ``None``: no batch and no parameters."""


def has_rows(axis: Axis) -> TypeGuard[int]:
    """Return whether the batch axis is known."""
    return axis is not None and axis >= 0


def of_array(x: Any, batch: int | None) -> Axis:
    """Guess the batch axis of an input or constant: 0 if its length is ``batch``."""
    return 0 if batch is not None and jnp.shape(x)[:1] == (batch,) else None


def guess_size(jaxpr: Any, n: int) -> int | None:
    """Guess the batch size of a loss without a batch from the shapes of its noise.

    Only multiples of n are candidates. The best guess is the leading dimension that
    appears as an output axis of the most matrix products, convolutions and gathers.
    Ties go to the most frequent length.

    Args:
        jaxpr: the jaxpr of the loss; its inputs are the parameters.
        n: number of workers.

    Returns:
        The batch size, or ``None`` if no length is a multiple of n.
    """
    sizes = [shape[0] for shape in _random_shapes(jaxpr) if shape]
    candidates = dict.fromkeys(s for s in sizes if s and s % n == 0)
    if len(candidates) < 2:
        return next(iter(candidates), None)

    def count_products(batch: int) -> int:
        kept: list[Any] = []
        axes: list[Any] = [None] * len(jaxpr.constvars)
        _walk_jaxpr(jaxpr, [PARAMS] * len(jaxpr.invars), batch, axes, kept)
        return len(kept)

    return max(candidates, key=lambda s: (count_products(s), sizes.count(s)))


def follow(
    eqn: Any, axes: Sequence[Axis], batch: int | None, kept: list[Any] | None = None
) -> list[Axis]:
    """Find the batch axis of each output of an equation.

    Args:
        eqn: the equation.
        axes: batch axis of each input.
        batch: number of rows B; ``None`` if unknown.
        kept: if given, each product whose output keeps the batch axis is appended to
            this list.

    Returns:
        The axis of each output.
    """
    name, form = eqn.primitive.name, forms.nested(eqn)
    if isinstance(form, forms.Scan):
        return _follow_scan(form, axes, batch, kept)
    if isinstance(form, forms.While):
        return form.split(axes)[2]
    if isinstance(form, forms.Cond):
        found = [_walk_jaxpr(b, axes[1:], batch, kept=kept) for b in forms.called(eqn)]
        return [max(same, key=_certainty) for same in zip(*found, strict=True)]
    for inner in forms.called(eqn):
        if len(inner.invars) == len(axes) and len(inner.outvars) == len(eqn.outvars):
            return _walk_jaxpr(inner, axes, batch, kept=kept)
    shapes = [getattr(v.aval, "shape", ()) for v in eqn.outvars]
    rows = [(i, k) for i, k in enumerate(axes) if k is not None and k >= 0]
    if not rows:
        origin = next((x for x in (LOST, PARAMS) if x in axes), None)
        # Noise, and labels such as `arange(batch_size)`, may have one value per row.
        if origin is None and (name == "iota" or forms.is_generator(eqn)):
            return [0 if s[:1] == (batch,) else None for s in shapes]
        return [origin] * len(shapes)
    found = [_output_axis(eqn, *rows[0], shape) for shape in shapes]
    if kept is not None and name in _PRODUCTS and has_rows(found[0]):
        kept.append(eqn)
    return [
        LOST if has_rows(k) and shape[k] == 1 else k
        for k, shape in zip(found, shapes, strict=True)
    ]


def _random_shapes(jaxpr: Any) -> Iterator[tuple[int, ...]]:
    """List the shapes of the random numbers that a program draws."""
    for eqn in jaxpr.eqns:
        if forms.is_draw(eqn):
            yield eqn.outvars[0].aval.shape
        for inner in forms.called(eqn):
            yield from _random_shapes(inner)


def draws(eqn: Any) -> bool:
    """Return whether an equation draws random numbers, or calls one that does."""
    inner = (any(map(draws, jaxpr.eqns)) for jaxpr in forms.called(eqn))
    return forms.is_generator(eqn) or any(inner)


def _certainty(axis: Axis) -> int:
    return -3 if axis is None else axis


def _walk_jaxpr(
    jaxpr: Any,
    axes: Sequence[Axis],
    batch: int | None,
    consts: Sequence[Axis] | None = None,
    kept: list[Any] | None = None,
) -> list[Axis]:
    if consts is None:
        consts = [of_array(v.aval, batch) for v in jaxpr.constvars]
    known: dict[Any, Axis] = dict(zip(jaxpr.constvars, consts, strict=True))
    known.update(zip(jaxpr.invars, axes, strict=True))
    read = lambda v: None if isinstance(v, Literal) else known[v]  # noqa: E731
    for eqn in jaxpr.eqns:
        found = follow(eqn, [read(v) for v in eqn.invars], batch, kept)
        known.update(zip(eqn.outvars, found, strict=True))
    return [read(v) for v in jaxpr.outvars]


def _follow_scan(
    form: forms.Scan, axes: Sequence[Axis], batch: int | None, kept: list[Any] | None
) -> list[Axis]:
    body, (consts, carry, xs) = form.body.jaxpr, form.split(axes)
    scanned = list(map(sliced, xs))
    out = _walk_jaxpr(body, [*consts, *carry, *scanned], batch, kept=kept)
    better = [max(a, b, key=_certainty) for a, b in zip(carry, out, strict=False)]
    if better != carry:
        out = _walk_jaxpr(body, [*consts, *better, *scanned], batch, kept=kept)
    return [*better, *map(stacked, out[len(carry) :])]


def sliced(axis: Axis) -> Axis:
    """Return the batch axis of one slice along the first axis."""
    if axis is None or axis < 0:
        return axis
    return axis - 1 if axis else LOST


def stacked(axis: Axis) -> Axis:
    """Return the batch axis of a stack along a new first axis."""
    return axis if axis is None or axis < 0 else axis + 1


def _output_axis(eqn: Any, i: int, k: int, shape: tuple[int, ...]) -> Axis:
    """Find axis ``k`` of input ``i`` in an output with this shape."""
    name, params, old = eqn.primitive.name, eqn.params, eqn.invars[i].aval.shape
    if name == "broadcast_in_dim":
        return params["broadcast_dimensions"][k]
    if name == "transpose":
        return params["permutation"].index(k)
    if name == "squeeze":
        return k - sum(d < k for d in params["dimensions"])
    if name == "reshape":
        return _axis_after_reshape(old, k, shape)
    if name.startswith(("reduce_", "arg")) and "axes" in params:
        return LOST if k in params["axes"] else k - sum(d < k for d in params["axes"])
    if name in ("dot_general", "conv_general_dilated") or (name == "gather" and i):
        found = follow_product(eqn, i, k)
        return LOST if found is None else found[1]
    if len(shape) == len(old) or shape[k : k + 1] == old[k : k + 1]:
        return k if k < len(shape) else LOST
    same = [d for d, length in enumerate(shape) if length == old[k]]
    return same[0] if len(same) == 1 else LOST


def _axis_after_reshape(old: tuple[int, ...], k: int, new: tuple[int, ...]) -> Axis:
    """Find axis ``k`` after a reshape that merges or splits it, keeping its order."""
    before, size = math.prod(old[:k]), 1
    for d, length in enumerate(new):
        if size == before and length != 1:
            return d if length % old[k] == 0 or old[k] % length == 0 else LOST
        size *= length
    return LOST


def follow_product(eqn: Any, i: int, k: int) -> tuple[int | None, int] | None:
    """Find the batch axis of one input in a product or gather with another input.

    Args:
        eqn: the equation.
        i: index of the input that has the batch axis.
        k: the batch axis of that input.

    Returns:
        The axis of the other input that is paired with the rows (``None`` if there is
        none), and the axis of the rows in the output. ``None`` if the rows are summed,
        or for other operations.
    """
    name, params = eqn.primitive.name, eqn.params
    if name == "dot_general":
        contracted, batched = params["dimension_numbers"]
        if k in contracted[i]:
            return None
        at = None
        if k in batched[i]:
            at = batched[1 - i][tuple(batched[i]).index(k)]
        return at, _dot_output_axis(eqn, i, k)
    if name == "conv_general_dilated":
        numbers = params["dimension_numbers"]
        if (i, k) == (0, numbers.lhs_spec[0]) and params["batch_group_count"] == 1:
            return None, numbers.out_spec[0]
    if name == "gather" and i == 1 and k < eqn.invars[1].aval.ndim - 1:
        numbers, at = params["dimension_numbers"], None
        if k in numbers.start_indices_batching_dims:
            place = numbers.start_indices_batching_dims.index(k)
            at = numbers.operand_batching_dims[place]
        return at, _gather_output_axis(eqn, k)
    return None


def sums_rows(eqn: Any, rows: Sequence[tuple[int, int]]) -> bool:
    """Return whether an operation sums over the rows of all of its inputs.

    Args:
        eqn: the equation.
        rows: index and batch axis of each input with rows.
    """
    if len(rows) != len(eqn.invars):
        return False
    if eqn.primitive.name == "reduce_sum":
        return rows[0][1] in eqn.params["axes"]
    if eqn.primitive.name != "dot_general":
        return False
    (left, right), _ = eqn.params["dimension_numbers"]
    return (rows[0][1], rows[1][1]) in zip(left, right, strict=True)


def longest_axis(eqn: Any, i: int, n: int) -> int | None:
    """Return the longest axis of input ``i`` of a matrix product that n divides.

    Contracted axes and batch dimensions of the ``dot_general`` are not considered.
    """
    if eqn.primitive.name != "dot_general":
        return None
    contracted, batched = eqn.params["dimension_numbers"]
    paired, shape = (*contracted[i], *batched[i]), eqn.invars[i].aval.shape
    free = [d for d, size in enumerate(shape) if d not in paired and size % n == 0]
    return max(free, key=shape.__getitem__, default=None)


def _dot_output_axis(eqn: Any, i: int, k: int) -> int:
    """Find axis ``k`` of input ``i`` of a product in its output."""
    contracted, batched = eqn.params["dimension_numbers"]
    if k in batched[i]:
        return tuple(batched[i]).index(k)
    paired = (*contracted[i], *batched[i])
    free = [d for d in range(eqn.invars[i].aval.ndim) if d not in paired]
    left = eqn.invars[0].aval.ndim - len(contracted[0]) - len(batched[0])
    return len(batched[0]) + (left if i else 0) + free.index(k)


def _gather_output_axis(eqn: Any, k: int) -> int:
    """Find axis ``k`` of the indices in the output of a ``gather``."""
    offset = eqn.params["dimension_numbers"].offset_dims
    return [d for d in range(eqn.outvars[0].aval.ndim) if d not in offset][k]
