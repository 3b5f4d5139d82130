"""Follow ``arange(rows)``, which numbers a worker's rows, and not the batch's.

Such a *place* is computed as it is written. It may index each row's own entry, as in
``x[arange(B), y]``, or make a key for each row. It may also spread the rows evenly over
a fixed range, as ``arange(B) / B`` does for the times of a diffusion model. Any other
use treats rows differently by their place in the batch.
"""

from collections.abc import Sequence
from fractions import Fraction
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import kinds
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._rows import orders
from bagua_jax.training._rows.facts import CONSTANT, Fact, Meets, Order, Place, Role

_ON_PLACES = kinds.ELEMENTWISE | kinds.RESHAPES | {"concatenate", "slice", "stack"}
_STEPS = kinds.COMPARISONS | {"ceil", "floor", "round", "sign"}
_KEEP_GROWTH = kinds.SIGNED_SUMS | kinds.COPIES | kinds.MOVES
_KEEP_GROWTH |= {"abs", "clamp", "max", "min", "select_n"}
_KEEP_VALUES = kinds.COPIES | kinds.RESHAPES
_LARGEST_GROWTH = 2  # so that the growth in a loop settles

COUNTING = Fact(Order(), place=Place(), growth=1, stride=1, is_constant=True)
"""``arange(rows)``."""


def of_constant(few: Any, more: Any, dimension: int) -> Fact:
    """Describe an array that NumPy has made for the number of rows."""
    if not jnp.issubdtype(few.dtype, jnp.number) and few.dtype != bool:
        raise Meets(orders.BY_PLACE)
    short, long = (np.moveaxis(np.asarray(x), dimension, 0) for x in (few, more))
    if (long == long[:1]).all():
        is_false = few.dtype == bool and not long.any()
        return CONSTANT._replace(order=Order(), is_false=is_false)
    if long.size == len(long) and (long.ravel() == np.arange(len(long))).all():
        return COUNTING._replace(steps=len(short))
    if len(short) and np.array_equal(long, np.resize(short, long.shape)):
        return CONSTANT._replace(order=Order(rows=Fraction(len(long))))
    steps = np.diff(np.float64(long), axis=0)
    is_ramp = long.size == len(long) and np.allclose(steps, steps[0], rtol=1e-2)
    if is_ramp and len(short) > 1 and np.ptp(long) <= 2 * np.ptp(short):
        return COUNTING._replace(growth=0, stride=0)
    raise Meets(orders.BY_PLACE)


def is_spread(fact: Fact, var: Any) -> bool:
    """Return whether a place spreads the rows evenly over a fixed range."""
    assert fact.place is not None
    return is_float(var) and not fact.growth and not fact.place.is_stepped


def stays_place(eqn: Any, xs: Sequence[Fact]) -> bool:
    """Return whether an operation on a place reads no row."""
    others = [x for x in xs if x.place is None]
    if any(x.place and x.order is None for x in xs):  # the counter of a loop over rows
        has_rows = not all(x.is_constant for x in others)
    else:
        has_rows = any(x.order and x.order.rows is not None for x in others)
    # An array of indices holds the place next to the row's data.
    is_index = eqn.primitive.name == "concatenate" and _joins_columns(eqn)
    return eqn.primitive.name in _ON_PLACES and (is_index or not has_rows)


def after(eqn: Any, xs: Sequence[Fact], has_rows: bool) -> tuple[Fact, Role]:
    """Describe an operation for which :func:`stays_place` holds, and its result."""
    operands = list(zip(xs, eqn.invars, strict=True))
    if eqn.primitive.name in ("add", "sub"):  # noise that fills the gaps between rows
        shifts = tuple(k for k, x in enumerate(xs) if x.is_sized and not x.place)
        role = Role(as_written=shifts, shifts=shifts)
    elif all(is_spread(x, var) for x, var in operands if x.place):
        xs = [x._replace(growth=0) for x in xs]  # such as the divisor of a mean
        role = Role()
    else:
        role = Role(as_written=tuple(k for k, x in enumerate(xs) if x.growth))
    return _result(eqn, xs, has_rows), role


def _result(eqn: Any, xs: Sequence[Fact], has_rows: bool) -> Fact:
    name = eqn.primitive.name
    (result,) = eqn.outvars
    order = Order() if has_rows else None
    cases = xs[1:] if name == "select_n" and all(x.place for x in xs[1:]) else xs
    is_stepped = any(x.place and x.place.is_stepped for x in cases) or name in _STEPS
    is_stepped |= not is_float(result) and any(map(is_float, eqn.invars))
    if name not in _KEEP_GROWTH | {"mul", "div", "rem"}:
        is_stepped |= any(x.growth for x in xs)
    place = Place(is_stepped)
    if name == "concatenate" and _joins_columns(eqn):
        columns = frozenset(k for k, x in enumerate(xs) if x.place and x.stride == 1)
        place = Place(True, columns if all(_counts(x) for x in xs) else frozenset())
        order = orders.of_all([x.order for x in xs if x.order]) if has_rows else None
    elif name in _KEEP_VALUES and xs[0].place:
        place = place._replace(columns=xs[0].place.columns)
    fact = of_numbers(eqn, xs)._replace(order=order, place=place)
    if is_spread(fact, result) and not fact.is_constant:  # from here on it is noise
        return Fact(order)
    return fact


def of_numbers(eqn: Any, xs: Sequence[Fact]) -> Fact:
    """Follow growth and strides through an operation that reads no row."""
    name = eqn.primitive.name
    stride = 0
    if name in _KEEP_VALUES:
        stride = xs[0].stride
    elif name == "mul" and not is_float(eqn.outvars[0]):
        numbers = [v.val for v in eqn.invars if isinstance(v, Literal)]
        is_multiple = len(numbers) == 1 and not np.shape(numbers[0])
        stride = max(x.stride for x in xs) * int(numbers[0]) if is_multiple else 0
    is_zero = [isinstance(v, Literal) and not np.any(v.val) for v in eqn.invars]
    return Fact(
        growth=max(-_LARGEST_GROWTH, min(_growth(eqn, xs), _LARGEST_GROWTH)),
        stride=stride,
        steps=max(x.steps for x in xs) if stride else 0,
        is_constant=all(x.is_constant for x in xs),
        is_false=name == "lt" and xs[0].stride > 0 and is_zero[1],
    )


def indexes_own_row(indices: Fact, column: int) -> bool:
    """Return whether a column of an array of indices counts the rows."""
    if indices.place is None:
        return False
    columns = indices.place.columns
    return indices.stride == 1 if columns is None else column in columns


def _growth(eqn: Any, xs: Sequence[Fact]) -> int:
    name = eqn.primitive.name
    growths = [x.growth for x in xs]
    has_place = any(x.place for x in xs)
    # Of a number without a place, only these operations keep a worker's own value.
    is_exact = all(map(is_float, eqn.outvars)) or not any(map(is_float, eqn.invars))
    if name == "mul":
        return sum(growths)
    if name == "div" and (has_place or is_float(eqn.outvars[0])):
        return growths[0] - growths[1]
    if not has_place:
        return growths[0] if name in _KEEP_VALUES and is_exact else 0
    if name == "rem":
        return growths[1]
    return max(growths[name == "select_n" :])


def _counts(x: Fact) -> bool:
    return x.place is None or x.stride == 1


def _joins_columns(eqn: Any) -> bool:
    shapes = list(map(shape_of, eqn.invars))
    is_last = eqn.params["dimension"] == len(shapes[0]) - 1
    return is_last and all(x[-1] == 1 for x in shapes) and not is_float(eqn.invars[0])


def is_float(var: Any) -> bool:
    """Return whether a variable holds floating-point numbers."""
    return jnp.issubdtype(getattr(var.aval, "dtype", bool), jnp.floating)
