"""Fit a LaTeX table into the text of an ``article``, with no package but booktabs.

Each step is taken only if the table is still too wide:

1. Headers get several lines.
2. The font and the gaps between columns get smaller.
3. The names of the rows get several lines, and then the cells, before brackets and ±.
4. The columns continue in further blocks of rows.

Widths are estimated from the letters of Computer Modern, in em of the table's font.
"""

import dataclasses
import re
from collections.abc import Collection, Iterator, Sequence

SMALL_PADDING = 0.4
"""On each side of a cell, in a table with the small font."""

_PADDING = 0.6
_TEXT = 32.5  # an article of 11 points has 32.9 em, and the others have more
_SMALL_TEXT = 38.5  # the same in \footnotesize
_SLACK = 0.2  # keeps the last word of a cell in its line
_NAMES = 9.0  # the least width to which the names of rows are wrapped
_LEAST_FOOTER = 18.0
_MOST_LINES = 2.5  # lines are not full, so a header gets three or four
_LETTERS = {
    **dict.fromkeys(".,:;'!|[]il", 0.28),
    **dict.fromkeys(" -fj", 0.34),
    **dict.fromkeys("()rstI", 0.4),
    **dict.fromkeys("bdhknpquvxy", 0.56),
    **dict.fromkeys("%m+±<>=MW", 0.85),
    "w": 0.73,
}
_BOLD = 1.15
_BREAKS = "", "[(", "[(±"
_IN_LATEX = {"[": "{[}", "(": "(", "±": r"$\pm$"}


@dataclasses.dataclass(frozen=True)
class Fit:
    """The layout of a table.

    Attributes:
        widths: of the names, and of the columns of a block.
        blocks: the columns of the table that each block shows.
        is_small: whether it has the small font.
        breaks: the signs before which a cell goes on in a new line.
    """

    widths: list[float]
    blocks: list[range]
    is_small: bool
    breaks: str = ""

    @property
    def columns(self) -> int:
        """The columns of a block, without the names."""
        return len(self.widths) - 1

    @property
    def _total(self) -> float:
        padding = SMALL_PADDING if self.is_small else _PADDING
        return sum(self.widths) + 2 * padding * len(self.widths)

    @property
    def _fits(self) -> bool:
        return self._total <= (_SMALL_TEXT if self.is_small else _TEXT)

    @property
    def width(self) -> float:
        """The width of the notes; a little less than the table's, which is a guess."""
        return min(max(0.93 * self._total, _LEAST_FOOTER), _SMALL_TEXT)

    def wrapped(self, latex: str, text: str, place: int, *, is_header: bool) -> str:
        """Break a cell into lines, if its text is wider than its place."""
        width = self.widths[place]
        if place and not is_header:
            if len(_parts(text, self.breaks)) == 1 or _BOLD * _width(text) <= width:
                return latex
            for sign in map(_IN_LATEX.__getitem__, self.breaks):
                latex = latex.replace(f" {sign}", rf"\\ {sign}")
            return rf"\parbox[t]{{{width:.1f}em}}{{\raggedleft {latex}\strut}}"
        if _width(text) <= width:
            return latex
        side = "raggedleft" if place else "raggedright"
        end = "b" if is_header else "t"
        return rf"\parbox[{end}]{{{width:.1f}em}}{{\{side} {latex}\strut}}"


def fit(
    headers: Sequence[str], rows: Sequence[Sequence[str]], bold: Collection[int] = ()
) -> Fit:
    """Choose the layout of a table whose first column has names.

    ``bold`` are the columns that have a bold cell.
    """
    columns = [*zip(headers, *rows, strict=True)]
    everything = range(1, len(headers))

    def widths(lines: float, breaks: str = "") -> list[float]:
        found = []
        for place, (header, *cells) in enumerate(columns):
            if place:
                cells = [part for cell in cells for part in _parts(cell, breaks)]
            widest = max(map(_width, cells), default=0) * (
                _BOLD if place in bold else 1
            )
            found.append(max(widest + _SLACK, _least(header, lines)))
        return found

    def layouts() -> Iterator[Fit]:
        for lines in 1, 1.6, _MOST_LINES:
            yield Fit(widths(lines), [everything], is_small=False)
        for count in everything:
            size = -(-len(everything) // count)
            blocks = [everything[k : k + size] for k in range(0, len(everything), size)]
            for breaks in _BREAKS:
                names, *others = widths(_MOST_LINES, breaks)
                shared = [max(others[k::size]) for k in range(size)]
                wrapped = min(names, max(_NAMES, *map(_least, columns[0])))
                for first in names, wrapped:
                    yield Fit([first, *shared], blocks, is_small=True, breaks=breaks)

    tried = [*layouts()]
    return next((layout for layout in tried if layout._fits), tried[-1])


def _parts(cell: str, breaks: str) -> list[str]:
    """Split a cell before each of some signs that begins a word."""
    return re.split(rf" (?=[{re.escape(breaks)}])", cell) if breaks else [cell]


def _width(text: str) -> float:
    """Estimate the width of a cell in one line."""
    text = re.sub(r"(?<=\d)e\+?(-?)0*(?=\d)", r"+ 10\1", text)  # a power of ten
    text = re.sub(r"(?<!\w)-(?=\d)", "+", text)  # a minus is as wide as a plus
    return sum(_LETTERS.get(x, 0.75 if x.isupper() else 0.5) for x in text)


def _least(text: str, lines: float = _MOST_LINES) -> float:
    """Estimate the width of a cell that is broken into so many full lines."""
    words = max(map(_width, text.split()), default=0)
    return min(_width(text), max(words + 0.3, _width(text) / lines))
