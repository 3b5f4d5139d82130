"""Tables lose no content at any terminal width, and one module creates all of them."""

import io
import random
import re
from pathlib import Path

import pytest
from rich.cells import cell_len
from rich.console import Console
from rich.text import Text

from bagua_jax import experiments
from bagua_jax.experiments._reports.terminal import Table

pytestmark = pytest.mark.quick


def printed(table: Table, width: int) -> list[str]:
    console = Console(file=io.StringIO(), width=width)
    console.print(table)
    return console.file.getvalue().splitlines()


NAMES = [
    "gradient_allreduce",
    "compressed_mean(compressor=qsgd(levels=7, bucket=512))",
    "low_precision_decentralized",
    "x" * 70,
    "",
]


def made(seed: int) -> tuple[Table, list[list[str]]]:
    rng = random.Random(seed)
    count = rng.randrange(1, 12)
    longest = rng.choice([5, 9, 16])

    def number() -> str:
        return f"{rng.randrange(10 ** rng.randrange(1, longest))}/{rng.random():.3g}"

    rows = [
        [rng.choice(NAMES), *(number() for _ in range(count))]
        for _ in range(rng.randrange(1, 6))
    ]
    headers = ["algorithm", *(f"column {i} of\nbytes/step" for i in range(count))]
    words = []
    if rng.random() < 0.5:
        words = ["why"]
        headers.append("why")
        rows = [[*row, "words that explain a row, one after the other"] for row in rows]
    return Table(headers, rows, words=words), rows


@pytest.mark.parametrize("width", [34, 60, 80, 200])
@pytest.mark.parametrize("seed", range(12))
def test_numbers_and_names_are_not_truncated_at_any_table_width(seed, width):
    table, rows = made(seed)
    lines = printed(table, width)
    assert all(cell_len(line) <= width for line in lines)
    assert "…" not in "".join(lines)
    left = re.findall(r"\S+", "\n".join(lines))
    for row in rows:
        for cell in row[1:]:
            for part in cell.split():
                left.remove(part)  # the part is unbroken and surrounded by spaces
    names = "".join(left)  # the names remain, possibly wrapped over several lines
    for row in rows:
        for letter in re.sub(r"\s", "", row[0]):
            assert letter in names
            names = names.replace(letter, "", 1)


def test_a_table_that_fits_has_one_line_for_each_row():
    rows = [["a", "1", "words"], ["bb", "22.5", "more words here"]]
    table = Table(["", "a number", "why"], rows, words={"why"}, title="title")
    assert printed(table, 80) == [
        "title",
        "         a                 ",
        "    number  why            ",
        "───────────────────────────",
        "a        1  words          ",
        "bb    22.5  more words here",
    ]


def test_a_narrow_table_wraps_cells_and_breaks_long_names():
    rows = [["one", "1.25 / 1", "2.5 / 2"], ["compressor(ratio=1)", "4", "5"]]
    assert printed(Table(["system", "a", "b"], rows), 26) == [
        "system              a    b",
        "──────────────────────────",
        "one              1.25  2.5",
        "                  / 1  / 2",
        "compressor(rati     4    5",
        "o=1)                      ",
    ]


def test_rows_that_do_not_fit_are_printed_as_lists():
    rows = [["bytegrad", "10gbit", "123456", "words"], ["", "25gbit", "3"]]
    table = Table(["algorithm", "network", "bytes /step", "why"], rows, keys=2)
    assert printed(table, 20) == [
        "bytegrad  10gbit",
        "  bytes /step: ",
        "123456",
        "  why: words",
        "  25gbit",
        "  bytes /step: 3",
    ]


def test_cells_are_not_parsed_as_markup_and_keep_their_style():
    table = Table(["", "x"], [["[dim]a[/]", Text("9 *", "bold red")]])
    console = Console(
        file=io.StringIO(), width=40, force_terminal=True, color_system="standard"
    )
    console.print(table)
    said = console.file.getvalue()
    assert "[dim]a[/]" in said and "\x1b[1;31m9 *" in said


def test_on_an_ascii_terminal_the_rule_is_ascii():
    file = io.TextIOWrapper(io.BytesIO(), encoding="ascii")
    Console(file=file, width=40).print(Table(["", "n"], [["a", "1"]]))
    file.flush()
    assert b"----" in file.buffer.getvalue()


def test_all_tables_are_made_in_one_place():
    root = Path(experiments.__path__[0])
    others = [p for p in root.rglob("*.py") if p.name != "terminal.py"]
    assert len(others) > 40
    for path in others:
        text = path.read_text("utf-8")
        made = re.findall(r"rich\.table import (\w+)|import (rich\.table)", text)
        assert set(made) <= {("Column", "")}, path
