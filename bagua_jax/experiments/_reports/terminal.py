"""Command-line tables, drawn by rich, that never truncate a number."""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence

from rich import box
from rich.align import Align
from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.measure import Measurement
from rich.segment import Segment
from rich.table import Table as RichTable
from rich.text import Text

from bagua_jax.experiments._reports.settings.object_names import spoken

_GAP = 2  # spaces between columns
_NAME_WIDTH = 12  # names wrap at this width if the other columns need the room
_TEXT_WIDTH = 30  # smallest width of a column of text
_INSIDE_A_NUMBER = re.compile(
    r" (?=±)|(?<=±) |(?<=\d,) (?=[+-])|(?<=\d) (?=[µmkMGT]?(B|bit|s)\b|%)"
)
_INSIDE_A_RANGE = re.compile(r"(?<=\d) to (?=\d)")
_JOINT = "\ue000"  # stands for such a space while rich wraps the cells


class Table:
    """A table that fits any terminal.

    Headers wrap to the width of their cells; cells wrap only if there is no room, and
    never between a number and its unit or error. If the columns still do not fit, each
    row is printed as a list of ``header: cell``.

    Args:
        headers: headers of the columns.
        rows: the cells of each row, as plain text (no markup) or as styled ``Text``.
            Short rows are padded with empty cells.
        title: printed above the table.
        keys: number of leading columns that identify a row.
        words: headers of columns with text.
        left: headers of additional left-aligned columns. Key columns and text columns
            are always left-aligned; all other columns are right-aligned.
        optional: headers of columns that are left out, in this order, until each row
            fits on one line. A note names them.

    Example:
        >>> import io
        >>> console = Console(file=io.StringIO(), width=16)
        >>> console.print(Table(["", "loss", "steps"], [["bytegrad", "0.25", "1000"]]))
        >>> print(console.file.getvalue())
        bytegrad
          loss: 0.25
          steps: 1000
        <BLANKLINE>
    """

    def __init__(
        self,
        headers: Sequence[str],
        rows: Iterable[Sequence[str | Text]],
        *,
        title: str = "",
        keys: int = 1,
        words: Collection[str] = (),
        left: Collection[str] = (),
        optional: Sequence[str] = (),
    ):
        self.headers, self.title = [*map(spoken, headers)], title
        self.rows = [
            [Text(cell) if isinstance(cell, str) else cell for cell in row]
            for row in rows
        ]
        for row in self.rows:
            row += [Text()] * (len(self.headers) - len(row))
        self._keys, self._words = keys, words
        self._left = {*self.headers[:keys], *words, *left}
        self._optional = [header for header in optional if header in self.headers]

    def without(self, hidden: Collection[str]) -> "Table":
        """Return the table without the columns that have these headers."""
        kept = [i for i, header in enumerate(self.headers) if header not in hidden]
        return Table(
            [self.headers[i] for i in kept],
            ([row[i] for i in kept] for row in self.rows),
            title=self.title,
            keys=self._keys,
            words=self._words,
            left=self._left,
            optional=self._optional,
        )

    def __rich_console__(
        self, console: Console, options: ConsoleOptions
    ) -> RenderResult:
        """Yield the title, then the rows: as a table if it fits, else as a list."""
        for part in self._parts(console, options):
            for text, style, control in console.render(part, options):
                yield Segment(text.replace(_JOINT, " "), style, control)

    def _parts(
        self, console: Console, options: ConsoleOptions
    ) -> Iterator[RenderableType]:
        if hidden := self._hidden_columns(options.max_width):
            yield self.without(hidden)
            yield Text(f"A wider terminal also shows: {', '.join(hidden)}.", "dim")
            return
        if self.title:
            yield Text(self.title, "italic")
        if widths := self._column_widths(console, options):
            rule = box.Box(str(box.SIMPLE_HEAD).replace("─", "-"), ascii=True)
            yield self._to_rich(widths, rule if options.ascii_only else box.SIMPLE_HEAD)
            return
        for row in self.rows:
            yield Text("  ").join(row[: self._keys])
            for header, cell in list(zip(self.headers, row, strict=True))[self._keys :]:
                if cell:
                    name = Text(" ".join(header.split()), "bold")
                    yield Text.assemble("  ", name, ": ", _joined(cell))

    def _hidden_columns(self, width: int) -> list[str]:
        """Return the optional columns for which there is no room."""
        needed = [
            _GAP
            + max(
                [0, *map(cell_len, header.split()), *(r[i].cell_len for r in self.rows)]
            )
            for i, header in enumerate(self.headers)
        ]
        excess, hidden = sum(needed) - _GAP - width, []
        for header in self._optional:
            if excess > 0:
                hidden.append(header)
                excess -= needed[self.headers.index(header)]
        return hidden

    def _to_rich(self, widths: Sequence[int], rule: box.Box) -> RichTable:
        grid = RichTable(
            box=rule,
            show_edge=False,
            show_header=any(self.headers),
            pad_edge=False,
            padding=(0, _GAP - 1, 0, 0),
        )
        for header, width in zip(self.headers, widths, strict=True):
            side = "left" if header in self._left else "right"
            head = Align(Text(header, "bold", justify=side), side, vertical="bottom")
            grid.add_column(head, justify=side, overflow="fold", width=width)
        for row in self.rows:
            grid.add_row(*map(_joined, row))
        return grid

    def _column_widths(self, console: Console, options: ConsoleOptions) -> list[int]:
        """Return the width of each column; empty if a number would be truncated.

        Columns get the width of their longest word first. The remaining width goes to
        names and numbers, and then to text.
        """
        least, whole = [], []
        for i, header in enumerate(self.headers):
            cells = Text("\n").join([_joined(row[i]) for row in self.rows])
            unlimited = options.update(max_width=9999)
            low, high = Measurement.get(console, unlimited, cells)
            low = max([low, *map(cell_len, header.split())])
            high = max(low, high)
            if header in self._words:
                low = max(low, min(high, _TEXT_WIDTH))
            least.append(low)
            whole.append(high)
        room = options.max_width - sum(least) - _GAP * (len(least) - 1)
        for i in range(self._keys if room < 0 else 0):
            folded = min(least[i], max(_NAME_WIDTH, least[i] + room))
            least[i], room = folded, room + least[i] - folded
        if room < 0:
            return []
        wanted = [high - low for low, high in zip(least, whole, strict=True)]
        is_text = [header in self._words for header in self.headers]
        for kind in (False, True):
            chosen = [i for i, each in enumerate(is_text) if each is kind]
            share = min(1.0, room / max(1, sum(wanted[i] for i in chosen)))
            for i in chosen:
                more = int(share * wanted[i])
                least[i], room = least[i] + more, room - more
        return least


class Definition(str):
    """A footnote that only explains a word or a mark. Pages and files have it in full.

    Attributes:
        key: the few words that stand for it in a terminal; empty if none do.
    """

    key = ""

    def short(self, key: str) -> "Definition":
        """Return the same footnote with a key."""
        keyed = Definition(self)
        keyed.key = key
        return keyed


def print_footnotes(console: Console, notes: Sequence[str]) -> None:
    """Print a line with the keys of the definitions, and then the other notes."""
    keys = [x.key for x in notes if isinstance(x, Definition)]
    others = [x for x in notes if not isinstance(x, Definition)]
    for line in "; ".join(filter(None, keys)), " ".join(others):
        if line:
            console.print(spoken(line), style="dim")


def _joined(cell: Text) -> Text:
    """Make each number with its unit and its error one word; a range is two."""
    text, ranges = _INSIDE_A_RANGE.subn(f"{_JOINT}to{_JOINT}", cell.plain)
    text = _INSIDE_A_NUMBER.sub(_JOINT, text)
    joined = cell.copy()
    joined.plain = text.replace(f"{_JOINT}±", " ±") if ranges else text
    return joined


def human_bytes(number: float) -> str:
    """Format a number of bytes with three digits.

    >>> human_bytes(365_862.0), human_bytes(12), human_bytes(2.5e6)
    ('366 kB', '12 B', '2.5 MB')
    """
    thousands = 0
    while number >= 999.5 and thousands < 4:
        number, thousands = number / 1000, thousands + 1
    return f"{number:.3g} {('B', 'kB', 'MB', 'GB', 'TB')[thousands]}"
