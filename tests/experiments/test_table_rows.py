"""Every row of a table is used, or is counted in a message. A name is text."""

import csv
import io
import re

import numpy as np
import pytest

from bagua_jax import __version__, experiments
from bagua_jax._internal.text import tabular
from bagua_jax.experiments import ConfigError, tasks
from bagua_jax.experiments.tasks import _owners
from bagua_jax.experiments.tasks._table import read_samples
from bagua_jax.experiments.tasks._table_features import encoding_of

pytestmark = pytest.mark.quick

HEADER = "site", "age", "dose", "ill"
NUMBERS = np.random.default_rng(0).normal(size=(60, 2)).round(2)


def rows_of(*sites: str) -> list[list[str]]:
    sites = sites or ("north", "south", "east")
    return [
        [sites[k % len(sites)], str(age), str(dose), "yes" if dose > 0 else "no"]
        for k, (age, dose) in enumerate(NUMBERS)
    ]


def text_of(rows, header=HEADER, separator=",") -> str:
    text = io.StringIO()
    csv.writer(text, delimiter=separator, lineterminator="\n").writerows(
        [header, *rows] if header else rows
    )
    return text.getvalue()


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def write(content, name: str = "t.csv") -> str:
        text = content if isinstance(content, str) else text_of(content)
        (tmp_path / name).write_text(text, "utf-8")
        return name

    return write


def title(arguments: str = "") -> str:
    return tasks.load(f"table(path=t.csv, clients=site{arguments})").title


def refusal(arguments: str = "") -> str:
    with pytest.raises(ConfigError) as refused:
        title(arguments)
    return str(refused.value)


def advised(message: str) -> list[str]:
    """Load each call that a message advises, and return the titles."""
    calls = re.findall(r"table\(.*?\)(?=\.)", message)
    calls += [x.replace("=fill", "=drop") for x in calls[:1] if "Or drop" in message]
    return [tasks.load(call).title for call in calls]


# --- names ---

NAMES = {
    "hash": ("#1 Clinic", "north", "south"),
    "all with a hash": ("#1", "#2", "#3"),
    "hash and blank": ("north", "# 2", "#north"),
    "numbers and a hash": ("1", "2", "#3"),
    "zeros": ("01", "1", "001"),
    "points": ("1", "1.0", "1.00"),
    "marks of gaps": ("NA", "null", "-"),
    "errors": ("#N/A", "?", "nan"),
    "truth": ("No", "On", "None"),
}


@pytest.mark.parametrize("separator", ",;\t", ids=repr)
@pytest.mark.parametrize("header", [HEADER, ("# site", *HEADER[1:]), ()], ids=len)
@pytest.mark.parametrize("name", NAMES)
def test_every_name_is_a_client_with_all_its_rows(name, header, separator, write):
    rows = rows_of(*NAMES[name])
    samples = read_samples(write(text_of(rows, header, separator)), clients=1)
    assert samples.owners == [row[0] for row in rows]
    np.testing.assert_array_equal(samples.x, NUMBERS)


def test_clients_that_spell_numbers_keep_their_order(write):
    for sites, expected in [
        (("10", "9", "2"), [2, 9, 10]),
        (("10", "09", "a", "2"), ["2", "09", "10", "a"]),
    ]:
        write(rows_of(*sites))
        data = tasks.load("table(path=t.csv, clients=site)").data(0, 1)
        assert _owners.clients_of(data).names == expected


def test_other_spellings_of_the_clients_in_a_test_file_are_refused(write):
    write(rows_of("1", "2"))
    write(rows_of("01", "02"), "test.csv")
    assert "has the client '01', and t.csv has '1'" in refusal(", test=test.csv")


@pytest.mark.parametrize("word", ["On", "no", "YES", "True", "false", "1.50", "null"])
def test_a_column_may_be_called_like_any_value(word, write):
    write(text_of(rows_of(), ("site", "age", word, "ill")))
    assert "from 1 features" in title(f", ignore=[{word}]")
    if word != "null":  # alone, it means no value
        assert f"{word} (regression)" in title(f", label={word}")
        write(text_of(rows_of(), (word, "age", "dose", "ill")))
        assert "3 clients" in tasks.load(f"table(path=t.csv, clients={word})").title


def test_a_class_may_begin_with_a_hash(write):
    path = write(text_of(rows_of()).replace("yes", "#red").replace(",no\n", ",#blue\n"))
    assert read_samples(path).classes == ["#blue", "#red"]


# --- lines that are no rows ---

LINES = text_of(rows_of()).splitlines()
OTHERS = {
    "line 4 is read as a comment": [*LINES[:3], "# checked, twice", *LINES[3:]],
    "line 3 is read as a comment": [*LINES[:2], "# from a spreadsheet,,,", *LINES[2:]],
    "2 lines are read as comments, first line 62": [*LINES, "# a", "# b"],
    "line 62 is read as a note": [*LINES, "West Clinic,,,"],
    "line 2 is read as a row of units": [LINES[0], "-,s,ms,-", *LINES[1:]],
    "3 clients": ["Study", "# by Ada, in Zurich, in May, for Bo", '# 5" disk', *LINES],
}


@pytest.mark.parametrize("words", OTHERS)
def test_lines_below_the_header_that_are_no_rows_are_counted(words, write):
    write("\n".join(OTHERS[words]))
    assert "of 60 rows" in title() and title().endswith(words)


@pytest.mark.parametrize("lines", [(5,), (5, 6), (5, 9)])
def test_a_stray_quote_swallows_no_row(lines, write):
    write("\n".join('"' * (k in lines) + x for k, x in enumerate(LINES, 1)))
    assert "line 5: a quote is not closed" in refusal(", missing=drop")


def test_a_cell_may_have_several_lines(write):
    rows = [[*row, "seen, 2, 3, ok\n# by a, b, c, d"] for row in rows_of()]
    write(text_of(rows, (*HEADER, "note")))
    assert title(", label=ill, ignore=[note]").endswith("60 rows; site names 3 clients")


@pytest.mark.release
def test_rows_that_fit_no_equal_part_are_counted(lab, write):
    _, out, _ = lab.run(
        task=write(rows_of()), workers=5, where="simulate", batch_size=2, steps=1
    )
    assert "5 equal parts leave out 3 of 48 training rows" in out


@pytest.mark.release
def test_a_stored_run_that_lost_rows_is_asked_about_for_that_reason(
    lab, write, monkeypatch
):
    write(rows_of("north", "#1 Clinic"))
    fields = {"task": "t.csv", "where": "simulate", "batch_size": 2, "steps": 1}
    read_rows = tabular.read_rows
    with monkeypatch.context() as patch:  # as version 0.17 has read it
        patch.setattr(tabular, "read_rows", lambda *x, has_samples: read_rows(*x))
        assert lab.run(**fields)[0] == 0
    path = lab.folder() / "environment.json"
    path.write_text(path.read_text().replace(__version__, "0.17.0"))
    status, _, err = lab.run(**fields)
    assert status == 1 and "began with #" in err and "seed" not in err


# --- gaps ---


def with_gaps(column: str, chosen, mark: str = "") -> list[list[str]]:
    rows = rows_of()
    for k, row in enumerate(rows):
        if chosen(k, row):
            row[HEADER.index(column)] = mark
    return rows


@pytest.mark.parametrize("mark", ["", "NA", "?", "#DIV/0!"])
@pytest.mark.parametrize("column", ["age", "ill"])
def test_gaps_are_counted_by_column_and_by_client(column, mark, write):
    write(with_gaps(column, lambda k, _: k in (0, 3, 4), mark))
    counts = f"(3 without {column}, 2 of north, 1 of south)"
    dropped = f"3 of 60 rows are dropped {counts}"
    assert dropped in title(", missing=drop") and "of 57 rows" in title(
        ", missing=drop"
    )
    if column == "ill":
        assert dropped in title(", missing=fill")
        assert advised(refusal()) == [title(", missing=drop")]
    else:
        assert f"3 of 60 rows are filled with medians {counts}" in title(
            ", missing=fill"
        )
        assert advised(refusal()) == [title(f", missing={x}") for x in ("fill", "drop")]


def test_a_row_without_a_client_and_rows_of_the_test_file_are_counted(write):
    write(with_gaps("site", lambda k, _: k == 1))
    write(with_gaps("dose", lambda k, _: k == 2), "test.csv")
    said = title(", missing=drop, test=test.csv")
    assert "1 of 60 rows are dropped (1 without site)" in said
    assert "there, 1 of 60 rows are dropped (1 without dose, 1 of east)" in said


@pytest.mark.parametrize("is_test", [False, True])
@pytest.mark.parametrize(
    ("lost", "chosen"),
    [
        ("client 'east'", lambda _, row: row[0] == "east"),
        ("class 'yes'", lambda _, row: row[3] == "yes"),
    ],
    ids=["client", "class"],
)
def test_no_client_and_no_class_is_dropped(lost, chosen, is_test, write):
    write(rows_of())
    write(with_gaps("age", chosen), "test.csv" if is_test else "t.csv")
    more = ", test=test.csv" * is_test
    message = refusal(f", missing=drop{more}")
    assert f"rows of the {lost}, which lack 'age'" in message
    for said in message, refusal(more):
        assert "Or drop" not in said and "=drop)" not in said
        assert all("of 60 rows; site names 3" in x for x in advised(said))
        assert "filled with medians" in advised(said)[0]


def test_a_class_that_is_a_number_is_not_dropped(write):
    rows = with_gaps("age", lambda k, _: k < 2)
    write([[*row[:3], "7" if k < 2 else str(k % 2)] for k, row in enumerate(rows)])
    assert "all 2 rows of the class '7'" in refusal(", missing=drop")
    assert "of 58 rows" in title(", missing=drop, predict=numbers")


def test_no_option_is_advised_for_a_client_without_labels(write):
    write(with_gaps("ill", lambda _, row: row[0] == "east"))
    for missing in "refuse", "fill", "drop":
        assert refusal(f", missing={missing}").endswith("in the file, or delete them.")


def test_a_column_without_any_number_cannot_be_filled(write):
    write(with_gaps("age", lambda *_: True, "NA"))
    for missing in "refuse", "fill":
        (cured,) = advised(refusal(f", missing={missing}"))
        assert "1 features of 60 rows" in cured


@pytest.mark.parametrize("test", ["", "some gaps", "an empty column"])
@pytest.mark.parametrize("seed", [0, 1])
def test_gaps_get_the_median_of_the_training_rows(test, seed, write):
    write(with_gaps("age", lambda k, _: k % 4 == 0))
    every = {"some gaps": 5, "an empty column": 1}.get(test, 4)
    write(with_gaps("age", lambda k, _: k % every == 0), "test.csv")
    more = ", test=test.csv" * bool(test)
    data = tasks.load(f"table(path=t.csv, clients=site, missing=fill{more})").data(
        seed, 1
    )
    encoding = encoding_of(data)
    train, tested = (
        part["x"] * encoding["scale"] + encoding["mean"] for part in data[::2][:2]
    )

    def ages(part, every):  # the dose tells the row
        rows = [abs(NUMBERS - x).sum(1).argmin() for x in part]
        rows = [
            k if abs(NUMBERS[k] - x).max() < 1e-5 and k % every else None
            for k, x in zip(rows, part, strict=True)
        ]
        return np.array([np.nan if k is None else NUMBERS[k, 0] for k in rows])

    known = ages(train, 4)
    median = np.nanmedian(known)
    assert encoding["median"][0] == pytest.approx(median) and np.isnan(known).any()
    for part, own in (train, known), (tested, ages(tested, every)):
        np.testing.assert_allclose(
            part[:, 0], np.nan_to_num(own, nan=median), atol=1e-5
        )
    assert len(train) + len(tested) == 60 * (1 + bool(test))


def test_a_gap_in_a_text_is_a_category_also_in_the_first_thousand_rows(write):
    rows = [[["", "red"][k >= 1100], k % 7 / 2, k % 2] for k in range(1200)]
    samples = read_samples(write(text_of(rows, ("color", "a", "y"))), missing="fill")
    assert [x.name for x in samples.features] == ["color=", "color=red", "a"]


def test_a_filled_table_trains_and_exports_its_medians(lab, write):
    write(with_gaps("age", lambda _, row: row[0] == "east"))
    (run,) = experiments.run(
        {"task": "table(path=t.csv, clients=site, missing=fill)", "workers": 3},
        sharding="natural",
        steps=30,
        batch_size=8,
        algorithms=["gradient_allreduce"],
    )
    assert run.clients("accuracy").keys() == {"east", "north", "south"}
    assert run.summary["eval/accuracy"] > 0.8
    assert run.model("table")["median"].shape == (2,)
