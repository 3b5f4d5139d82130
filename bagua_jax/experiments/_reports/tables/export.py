"""Write a table for a paper or a spreadsheet: LaTeX, Markdown or CSV."""

import csv
import io
import math
import re
import textwrap
import unicodedata
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from bagua_jax.experiments._reports.quality import digits
from bagua_jax.experiments._reports.settings.object_names import in_column, spoken
from bagua_jax.experiments._reports.tables import latex_width
from bagua_jax.experiments._reports.terminal import Table

_LATEX = {
    **{character: f"\\{character}" for character in "&%$#_{}"},
    **{character: f"{{{character}}}" for character in "[]*"},  # `\\` would take them
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    "²": r"$^2$",
    "\N{MINUS SIGN}": "$-$",
}
_MATH = {  # pdflatex refuses most of these characters
    **dict(zip("±≤≥≠≈∞", ("pm", "leq", "geq", "neq", "approx", "infty"), strict=True)),
    **{c: unicodedata.name(c).split()[-1].lower() for c in "αβγδεζηθικμνξπρστυφχψω"},
    **{c: unicodedata.name(c).split()[-1].title() for c in "ΓΔΘΞΠΣΥΦΨΩ"},
    **{"λ": "lambda", "Λ": "Lambda"},
}
_FACTORS = {"": 1, "k": 10**3, "M": 10**6, "G": 10**9, "T": 10**12}
_FORMULA = re.compile(r"((?<!\\)\$[^$]+(?<!\\)\$)")
_NUMBER_IN_TEXT = re.compile(r"(?<= )-?\d[\d.,]*(e[-+]?\d+)?")
_AMOUNT = re.compile(r"(\d[\d.,e+-]*(?: to \d[\d.,e+-]*)?) ([kMGT]?)(B|bit)\b")


class Appended(str):
    """The header of a CSV column that comes last, so that others keep their places."""


def write(
    path: Path,
    table: Table,
    note: str,
    records: Sequence[Mapping[str, Any]],
    keeps_units: bool = False,
    footer: str = "",
    legends: Collection[str] = (),
) -> None:
    """Write a table in the format of the path's suffix: .tex, .md or .csv.

    Args:
        path: the file.
        table: the table as people read it; its first column has names.
        note: explains the table.
        records: the same rows as plain numbers, for CSV.
        keeps_units: whether LaTeX keeps units in the cells, and not in the headers.
        footer: the notes that LaTeX prints below the table.
        legends: names from ``--legend``, whose formulas LaTeX typesets.
    """
    note = spoken(note)
    rows = [[cell.plain for cell in row] for row in table.rows]
    bold = {
        (i, j)
        for i, row in enumerate(table.rows)
        for j, cell in enumerate(row)
        if j and cell.style == "bold"
    }
    if path.suffix.lower() == ".csv":
        text = as_csv(records)
    elif path.suffix.lower() == ".tex":
        text = as_latex(table.headers, rows, note, keeps_units, footer, bold, legends)
    else:
        text = as_markdown(table.headers, rows, note, bold)
    path.parent.mkdir(parents=True, exist_ok=True)
    # Without a byte order mark, Excel reads other letters than ASCII wrongly.
    has_mark = path.suffix.lower() == ".csv" and not text.isascii()
    path.write_text(text, "utf-8-sig" if has_mark else "utf-8")


def as_latex(
    headers: Sequence[str],
    rows: Sequence[Sequence[str]],
    note: str,
    keeps_units: bool = False,
    footer: str = "",
    bold: Collection[tuple[int, int]] = (),
    legends: Collection[str] = (),
) -> str:
    r"""Return a ``tabular`` for ``\input``; the note becomes a comment.

    ``bold`` has the row and the column of each bold cell. ``footer`` is printed below
    the rows. The table fits the text of an ``article``; see :mod:`.latex_width`.
    """
    formulas = {x for text in legends for x in _FORMULA.findall(" ".join(text.split()))}

    def typeset(cell: str, has_numbers: bool = False) -> str:
        texts = []
        for part in _FORMULA.split(" ".join(cell.split())):
            text = _escape_latex(part)
            if part in formulas:
                texts.append(re.sub(r"(?<!\\)[%&#]", r"\\\g<0>", part))
            else:
                texts.append(_typeset_numbers(text) if has_numbers else text)
        return "".join(texts)

    def line(cells: Sequence[str], block: range, row: int | None = None) -> str:
        name = typeset(cells[0])
        if name.endswith(best := _escape_latex("*")) and cells[0].endswith(" *"):
            name = name.removesuffix(f" {best}") + "$^*$"
        others = [typeset(cell, row is not None) for cell in cells[1:]]
        texts = []
        for place, column in enumerate([0, *block]):
            text = others[column - 1] if column else name
            if (row, column) in bold:
                text = rf"\textbf{{\boldmath {text}}}"
            texts.append(fit.wrapped(text, cells[column], place, is_header=row is None))
        return " & ".join(texts) + r" \\"

    if not keeps_units:
        names, *columns = zip(headers, *rows, strict=True)
        headers, *rows = zip(names, *map(_unit_in_header, columns), strict=True)
    fit = latex_width.fit(headers, rows, {column for _, column in bold})
    lines = [rf"\begin{{tabular}}{{l{'r' * fit.columns}}}", r"\toprule"]
    for block in fit.blocks:
        lines += line(headers, block), r"\midrule"
        lines += (line(cells, block, row) for row, cells in enumerate(rows))
        lines.append(r"\midrule")
    lines[-1] = r"\bottomrule"
    if footer:
        words = _NUMBER_IN_TEXT.sub(lambda x: _typeset_numbers(x[0]), typeset(footer))
        text = words.replace(f"{_escape_latex('*')}:", "$^*$:")
        box = rf"\parbox{{{fit.width:.1f}em}}{{\smallskip\footnotesize {text}}}"
        lines.append(rf"\multicolumn{{{1 + fit.columns}}}{{@{{}}l@{{}}}}{{{box}}}")
    lines.append(r"\end{tabular}")
    if fit.is_small:
        padding = rf"\setlength{{\tabcolsep}}{{{latex_width.SMALL_PADDING}em}}"
        lines = [rf"{{\footnotesize{padding}%", *lines[:-1], lines[-1] + "}"]
    comment = textwrap.wrap(rf"Needs \usepackage{{booktabs}}. {note}", 86)
    return "\n".join([*(f"% {part}" for part in comment), *lines, ""])


def _unit_in_header(column: Sequence[str]) -> Sequence[str]:
    """Move the unit of a column's cells into its first cell, the header.

    >>> _unit_in_header(["uplink bits", "46 kbit ± 900 bit", "2.1 to 2.54 Mbit", "-"])
    ['uplink (kbit)', '46 ± 0.90', '2,100 to 2,540', '-']
    """
    header, *cells = column
    if any(cell.endswith("%") for cell in cells):
        return [f"{header} (%)", *(cell.removesuffix("%") for cell in cells)]
    means = [found for cell in cells if (found := _AMOUNT.match(cell))]
    if not means:
        return column
    prefix = min(
        (x[2] for x in means if x[1] != "0"), key=_FACTORS.__getitem__, default=""
    )

    def number(found: re.Match[str]) -> str:
        factor = _FACTORS[found[2]] / _FACTORS[prefix]
        ends = [factor * float(x) for x in found[1].replace(",", "").split(" to ")]
        if found.string[: found.start()].endswith("± "):
            return digits.of_error(*ends)
        return " to ".join(f"{x:,.12g}" for x in ends)

    name = header.removesuffix(" bits").replace("bytes", "traffic")
    return [f"{name} ({prefix}{means[0][3]})", *(_AMOUNT.sub(number, x) for x in cells)]


def _typeset_numbers(cell: str) -> str:
    r"""Write powers of ten, minus signs, and a dash for a missing number.

    >>> print(_typeset_numbers("-2.42e-11"))
    $-$2.42${}\times 10^{-11}$
    """
    cell = re.sub(r"(?<![\de])-(?=\d)", "$-$", "--" if cell == "-" else cell)
    return re.sub(r"(?<=\d)e\+?(-?)0*(\d+)", r"${}\\times 10^{\1\2}$", cell)


def _escape_latex(text: str) -> str:
    r"""Escape a cell.

    >>> print(_escape_latex("top_k 1% β"))
    top\_k 1\% $\beta$
    """

    def escape(character: str) -> str:
        if character in _MATH:
            return f"$\\{_MATH[character]}$"
        return _LATEX.get(character, character)

    return re.sub("-(?=-)", "-{}", "".join(map(escape, re.sub(r"\s+", " ", text))))


def as_markdown(
    headers: Sequence[str],
    rows: Sequence[Sequence[str]],
    note: str,
    bold: Collection[tuple[int, int]] = (),
) -> str:
    """Return a table with the note below it."""

    def escape(text: str) -> str:
        return re.sub(r"([\\`*_\[\]<>|$&~])", r"\\\1", " ".join(text.split()))

    head, *body = ([*map(escape, row)] for row in (headers, *rows))
    for row, column in bold:
        body[row][column] = f"**{body[row][column]}**"
    rule = ["---", *["---:"] * (len(headers) - 1)]
    lines = [f"| {' | '.join(row)} |" for row in (head, rule, *body)]
    return "\n".join([*lines, "", escape(note), ""])


def as_csv(records: Sequence[Mapping[str, Any]]) -> str:
    """Return records as CSV; unknown numbers are empty, and no text is a formula.

    >>> print(as_csv([{"run": "=1+1", "loss": -0.5, "error": math.nan}]), end="")
    run,loss,error
    '=1+1,-0.5,
    """

    def cell(value: Any) -> Any:
        if isinstance(value, str):  # some spreadsheets also split at semicolons
            return re.sub(r"(^|[;\t\r\n])(?=[\s\"]*[-=+@])", r"\1'", value)
        if isinstance(value, float):
            return f"{value:.10g}" if math.isfinite(value) else ""
        return value

    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    headers = sorted(records[0], key=lambda header: isinstance(header, Appended))
    writer.writerow(cell(spoken(header)) for header in headers)
    for record in records:
        writer.writerow(cell(in_column(x, record.get(x))) for x in headers)
    return text.getvalue()
