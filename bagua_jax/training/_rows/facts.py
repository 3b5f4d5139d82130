"""What is known of a value of a program, and of an operation."""

import enum
from fractions import Fraction
from typing import NamedTuple

from bagua_jax.training._rows.pairs import Problem


class Order(NamedTuple):
    """How the rows are ordered along their dimension.

    Attributes:
        seams: the places, between 0 and 1, at which the batch begins again. The rows of
            ``concatenate([x, y])`` have the seam 1/2.
        rows: the number of rows between two seams, in the trace that has more. It is
            ``None`` if rows do not differ, as for noise or zeros. Such a value fits
            any order that has its seams.
    """

    seams: frozenset[Fraction] = frozenset()
    rows: Fraction | None = None


class Place(NamedTuple):
    """A value that is computed from ``arange(rows)``, and from no row.

    Attributes:
        is_stepped: whether it was compared or rounded, and so may select rows.
        columns: of an array of indices, the columns that count the rows; else ``None``.
    """

    is_stepped: bool = False
    columns: frozenset[int] | None = None


class Running(NamedTuple):
    """The carry of a loop over rows, or a value that it has become in an iteration.

    Attributes:
        carry: its index.
        operation: the kind of operation that has changed it; "" if none has.
    """

    carry: int
    operation: str = ""


class Fact(NamedTuple):
    """What is known of a value.

    Attributes:
        order: of its rows, if it has a dimension of rows.
        group: its dimension that counts parts of the batch, as the first one of
            ``x.reshape(2, -1)``. A part holds other rows on a worker than in the plain
            step, so all parts must be treated alike.
        place: see :class:`Place`.
        growth: of a place or a constant, the power of the rows that it grows with.
        is_sized: whether it is noise or a constant that the number of rows has scaled.
        stride: if it is ``stride * arange(...)`` or one entry of that; otherwise 0.
        steps: the length of that ``arange``, in the trace with fewer rows.
        is_constant: whether no input and no random draw reaches it.
        is_listed: whether it is a constant with several entries, such as ``[1, -1]``.
        is_zero: whether it is the integer 0, from which a loop may count.
        is_false: whether it is the test for a negative index, of one that is not.
        is_statistic: whether it is a sum or an extreme of one part of the batch.
        running: see :class:`Running`.
        partial: if it is a sum or an extreme of one shard's rows, the mesh axes over
            which it has yet to be reduced.
        problem: the first operation on its way in which rows have met.
    """

    order: Order | None = None
    group: int | None = None
    place: Place | None = None
    growth: int = 0
    is_sized: bool = False
    stride: int = 0
    steps: int = 0
    is_constant: bool = False
    is_listed: bool = False
    is_zero: bool = False
    is_false: bool = False
    is_statistic: bool = False
    running: Running | None = None
    partial: frozenset[str] = frozenset()
    problem: Problem | None = None


PLAIN = Fact()
CONSTANT = Fact(is_constant=True)


class Action(enum.Enum):
    """What an operation does along a dimension."""

    APART = enum.auto()
    SUM = enum.auto()
    EXTREME = enum.auto()


class Role(NamedTuple):
    """What the law changes in an operation.

    Attributes:
        action: what it does with the rows.
        terms: the operands that it adds to a total over rows, which it also gets.
        as_written: the operands that it needs as they are in a worker's own trace,
            such as an index, or the divisor of ``arange(rows) / rows``.
        shifts: those of them that the number of rows has scaled, and that it adds to
            a place.
        sums: of a kernel, the results that are sums over rows.
        is_on_copies: whether the plain step's operation runs, on n copies of the rows.
    """

    action: Action = Action.APART
    terms: tuple[int, ...] = ()
    as_written: tuple[int, ...] = ()
    shifts: tuple[int, ...] = ()
    sums: tuple[int, ...] = ()
    is_on_copies: bool = False


NO_ROLE = Role()


class Meets(Exception):
    """Rows meet in an operation; the argument is the reason of the :class:`Problem`."""
