"""Tables for the terminal."""

from collections.abc import Iterable, Sequence

__all__ = ["columns", "show"]


def columns(rows: Sequence[Iterable[str]], align: str) -> str:
    """Align rows of text in columns, each to the left (<) or the right (>).

    >>> print(columns([("kind", "bytes"), ("all-reduce", "8")], "<>"))
    kind        bytes
    all-reduce      8
    """
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map("{:{}{}}".format, row, align, widths)) for row in rows]
    return "\n".join(line.rstrip() for line in lines)


def show(number: float) -> str:
    """Format a number for tables.

    >>> show(458752.0), show(1 / 3)
    ('458,752', '0.3333333333')
    """
    return f"{number:,.10g}"
