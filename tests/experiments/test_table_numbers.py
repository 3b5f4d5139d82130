"""The numbers of a table are never read as categories, nor its gaps as a class."""

import csv
import re

import numpy as np
import pytest

from bagua_jax.experiments import ConfigError, tasks
from bagua_jax.experiments.tasks._table import read_samples

pytestmark = pytest.mark.quick

RNG = np.random.default_rng(0)
LEVELS = RNG.integers(10, 40, 200)
CHANCES = RNG.random(200)
WORDS = np.where(LEVELS > 25, "high", "low")
MARKS = ["", ".", "..", ".a", "None", "<NA>", "\\N", "--", "n.a.", "NaT", "(null)"]


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def write(level, result=WORDS) -> str:
        rows = zip(level, CHANCES.round(3), result, strict=True)
        with open("t.csv", "w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([("level", "other", "result"), *rows])
        return "t.csv"

    return write


def marked(cells, mark: str, share: float):
    return np.where(share > CHANCES, mark, np.asarray(cells).astype(str))


def cures(path: str, column: str) -> list[str]:
    """Return the titles of the tasks that the refusal of a column advises."""
    with pytest.raises(ConfigError, match=f"line .*, column '{column}'") as refusal:
        tasks.table(path, missing="fill")
    calls = re.findall(r"table\(.*?\)", str(refusal.value))
    return [tasks.load(call).title for call in calls]


@pytest.mark.parametrize("share", [0.1, 0.7])
@pytest.mark.parametrize("mark", MARKS)
def test_the_usual_marks_are_gaps(mark, share, write):
    is_gap = share > CHANCES
    found = read_samples(write(marked(LEVELS, mark, share)), missing="fill")
    np.testing.assert_array_equal(found.x[:, 0], np.where(is_gap, np.nan, LEVELS))
    for label in [LEVELS % 2] + [WORDS] * (mark != "None"):
        found = read_samples(write(LEVELS, marked(label, mark, share)), missing="drop")
        assert (len(found.classes), len(found.y)) == (2, np.sum(~is_gap))


FORMS = ["{}%", "{} %", "${}", "-${}.50", "{} €", "EUR {}", "{} kg", "{}kg", "{}°C"]
FORMS += ["{} mg/dL", "{} m²", "<{}", "{}k", "{}+", "({})", "{} ms", "1,0{} km/h"]
DOUBTFUL = {form: [form.format(x) for x in LEVELS] for form in FORMS} | {
    f"{mark} {share}": marked(LEVELS, mark, share)
    for mark in ("not measured", "x", "<5")
    for share in (0.1, 0.7)
}


@pytest.mark.parametrize("form", DOUBTFUL)
def test_other_numbers_are_refused_with_cures_that_work(form, write):
    as_names, left_out = cures(write(DOUBTFUL[form]), "level")
    count = len({*DOUBTFUL[form]})
    assert f"from {count + 1} features" in as_names
    assert "from 1 features" in left_out
    (as_names,) = cures(write(LEVELS, DOUBTFUL[form]), "result")
    assert f"({count} classes)" in as_names


@pytest.mark.parametrize(
    "names",
    [
        "1st 2nd 3rd",
        "Q1 Q2 Q3 Q4",
        "1A 1B 2A 2B",
        "18-24 25-34 35-44 45+",
        "a b c 1",
        "36months 60months",
        "none mild severe",
        "- + ++ --",
    ],
)
def test_names_with_digits_or_signs_stay_categories(names, write):
    cells = np.resize(names.split(), len(LEVELS))
    found = read_samples(write(cells, cells))
    assert len(found.features) - 1 == len(found.classes) == len(names.split())


def test_only_the_user_knows_whether_none_is_a_class(write):
    (as_class,) = cures(write(LEVELS, marked(WORDS, "None", 0.3)), "result")
    assert "(3 classes)" in as_class
