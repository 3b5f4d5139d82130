"""Follow the order of the rows along their dimension.

A worker's rows stand for the batch only while every array has them in a known order.
Then ``concatenate([x, y])`` may be cut at its seam again, but ``x`` not in halves.
"""

import functools
import itertools
import math
from collections.abc import Sequence
from fractions import Fraction

from bagua_jax.training._rows.facts import Meets, Order

BY_PLACE = "picks rows by their place in the batch"
BUILT_IN = "has the size of the whole batch built in, and tears rows apart"
_DISORDERED = "combines arrays that hold the rows in different orders"


def common(a: Order, b: Order) -> Order:
    """Return the order of a value that combines the same rows of two arrays."""
    if a == b:
        return a
    if a.rows is None and b.rows is None:
        return Order(a.seams | b.seams)
    if a.rows is None:
        a, b = b, a
    if not (b.seams <= a.seams if b.rows is None else b.seams == a.seams):
        raise Meets(_DISORDERED)
    return a


def of_all(orders: Sequence[Order]) -> Order:
    """Return the :func:`common` order of any number of arrays."""
    return functools.reduce(common, orders) if orders else Order()


def joined(parts: Sequence[tuple[Order, int]]) -> Order:
    """Return the order of a concatenation, given each part's order and length."""
    parts = [(order, length) for order, length in parts if length]
    total = sum(length for _, length in parts)
    starts = itertools.accumulate((length for _, length in parts), initial=0)
    seams = {
        (start + seam * length) / total
        for (order, length), start in zip(parts, starts, strict=False)
        for seam in (Fraction(0), *order.seams)
    }
    rows = [order.rows for order, _ in parts if order.rows is not None]
    is_known = len(rows) == len(parts) > 0
    return Order(frozenset(seams - {0}), min(rows) if is_known else None)


def cut(order: Order, start: Fraction, stop: Fraction) -> Order:
    """Return the order of the part between two places, which must be seams."""
    if order.rows is not None and not {start, stop} <= {0, 1, *order.seams}:
        raise Meets(BY_PLACE)
    inside = [(x - start) / (stop - start) for x in order.seams if start < x < stop]
    return Order(frozenset(inside), order.rows)


def reshaped(order: Order, before: int, after: int, length: int) -> tuple[Order, bool]:
    """Follow the rows through a reshape.

    Args:
        order: their order in the operand.
        before: the product of the operand's dimensions before that of the rows.
        after: the same for the result.
        length: the length of the result's dimension of rows.

    Returns:
        The new order, and whether the batch was divided into groups.
    """
    if before == after and not order.seams:
        return order, False
    shared = math.gcd(before, after)
    repeated = joined([(order, 1)] * (before // shared))
    parts = after // shared
    if parts > 1 and not repeated.seams:
        return _grouped(order, parts), order.rows is not None
    found = {
        cut(repeated, Fraction(k, parts), Fraction(k + 1, parts)) for k in range(parts)
    }
    new = of_all(list(found))
    if new.rows is not None and any((x * length).denominator > 1 for x in new.seams):
        raise Meets(_DISORDERED)
    return new, False


def _grouped(order: Order, parts: int) -> Order:
    if order.rows is None:
        return order
    if order.rows <= parts:
        raise Meets(BUILT_IN)
    return Order(rows=order.rows / parts)
