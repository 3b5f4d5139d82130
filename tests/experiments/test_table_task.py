"""A CSV or TSV file as a task."""

import re
import tracemalloc

import jax
import numpy as np
import pytest

from bagua_jax.experiments import tasks
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import _supervised, _table
from bagua_jax.experiments.tasks._table import read_samples

pytestmark = pytest.mark.quick

X = np.random.default_rng(0).normal(size=(60, 2)).round(2)
Y = (X[:, 0] > 0).astype(int)
X[:, 0] = (X[:, 0] + 2 * Y - 1).round(2)  # a margin between the classes
ROWS = [f"{a},{b},{y}" for (a, b), y in zip(X, Y, strict=True)]
CLEAN = "\n".join(["a,b,kind", *ROWS, ""])


@pytest.fixture
def file(tmp_path):
    def write(text: str, encoding: str = "utf-8") -> str:
        (tmp_path / "t.csv").write_bytes(text.encode(encoding))
        return str(tmp_path / "t.csv")

    return write


def relabeled(zero: str, one: str) -> str:
    return CLEAN.replace(",0\n", f",{zero}\n").replace(",1\n", f",{one}\n")


FORMS = {
    "clean": CLEAN,
    "tabs": CLEAN.replace(",", "\t"),
    "decimal commas": CLEAN.replace(",", ";").replace(".", ","),
    "quotes": '"' + CLEAN.strip().replace(",", '","').replace("\n", '"\r\n"') + '"',
    "title": f"Flowers of 2024,,\n,,\n{CLEAN}\n\nSource: the garden\n",
    "savetxt": f"# {CLEAN}",
    "no header": "\n".join(ROWS),
    "pandas": "\n".join([",a,b,kind", *(f"{i},{r}" for i, r in enumerate(ROWS))]),
    "R": "\n".join(['"a","b","kind"', *(f'"{i}",{r}' for i, r in enumerate(ROWS))]),
    "text": relabeled("cat", "dog").replace("cat", "Cat ", 3),
    "typeset": relabeled("cat", "dog").replace("-", "\u2212").replace("cat", "cat.", 1),
    "signs": relabeled("-1", "+1"),
    "from one": relabeled("1.0", "2.0"),
    "booleans": relabeled("FALSE", "TRUE"),
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_a_table_gives_the_same_samples(form, file):
    found = read_samples(file(FORMS[form], "utf-8-sig" if form == "tabs" else "utf-8"))
    np.testing.assert_array_equal(found.x, X)
    np.testing.assert_array_equal(found.y, Y)
    assert found.label == ("3" if form == "no header" else "kind")


def test_continuous_labels_are_a_regression_and_text_columns_are_categories(file):
    found = read_samples(file(relabeled("cat", "dog")), label="B")
    assert found.classes == []
    np.testing.assert_array_equal(found.y, X[:, 1])
    np.testing.assert_array_equal(found.x, np.c_[X[:, 0], 1 - Y, Y])


def test_a_comma_separates_thousands_if_other_cells_have_decimal_points(file):
    rows = [f'{x},"9,27{i}",{i % 2}' for i, x in enumerate(X[:6, 0])]
    found = read_samples(file("\n".join(["a,b,kind", *rows])))
    assert found.x[:, 1].tolist() == [*range(9270, 9276)]


RANDOM = np.random.default_rng(1)
SPARSE = np.cumsum(RANDOM.integers(1, 1000, 60))


def numbered(name: str, numbers) -> str:
    rows = (f"{i},{row}" for i, row in zip(numbers, ROWS, strict=True))
    return "\n".join([f"{name},a,b,kind", *rows])


@pytest.mark.parametrize(
    ("name", "numbers"),
    [
        ("n", range(1, 61)),
        ("n", [*range(930, 960), *range(100, 130)]),
        ("n", RANDOM.permutation(80)[:60]),
        ("n", range(120, 0, -2)),
        ("PatientId", RANDOM.permutation(SPARSE)),
    ],
)
def test_a_column_that_numbers_the_rows_is_left_out(name, numbers, file):
    path = file(numbered(name, numbers))
    np.testing.assert_array_equal(read_samples(path).x, X)
    assert f"{name} numbers the rows, and is left out" in tasks.load(path).title
    assert tasks.load(f"table(path={path}, keep=[{name}])").title.endswith(
        "3 features of 60 rows"
    )


@pytest.mark.parametrize(
    "numbers",
    [RANDOM.permutation(SPARSE), np.sort(RANDOM.integers(18, 90, 60)), SPARSE / 7],
)
def test_a_quantity_stays_a_feature(numbers, file):
    assert read_samples(file(numbered("paid", numbers))).x.shape == (60, 3)


def test_a_doubtful_or_only_column_of_numbers_is_asked_for(file):
    path = file(numbered("area", SPARSE))
    with pytest.raises(ValueError, match=r"ignore=\[area\].*keep=\[area\]"):
        read_samples(path)
    assert read_samples(path, keep="area").x.shape == (60, 3)
    with pytest.raises(ValueError, match=r"only features .*keep=\[year\]"):
        read_samples(file(numbered("year", range(60))), ignore=("a", "b"))


@pytest.mark.parametrize("names", [("A", "a"), ("AA", "Aa"), ("a", "B")])
def test_single_letters_keep_their_case(names, file):
    found = read_samples(file(relabeled(*names)))
    assert (*found.classes,) == names and not found.remarks
    np.testing.assert_array_equal(found.y, Y)


def test_spellings_of_a_word_are_one_category_and_the_title_says_so(file):
    title = tasks.load(file(relabeled("no", "yes").replace("yes", "Yes", 1))).title
    assert "2 classes" in title and title.endswith("'yes' counts as 'Yes'")


@pytest.mark.parametrize(("features", "hidden"), [(1, 64), (10, 64), (4, 256)])
def test_a_regression_is_stable_at_the_default_rate(features, hidden, file):
    x = np.random.default_rng(0).normal(size=(200, features))
    rows = (",".join(f"{value:.3f}" for value in (*row, row.sum())) for row in x)
    task = tasks.load(f"table(path={file(chr(10).join(rows))}, hidden={hidden})")
    train = task.data(0, 1).train

    def step(params, _):
        loss, gradient = jax.value_and_grad(task.loss)(params, train)
        return jax.tree.map(lambda x, g: x - 0.1 * g, params, gradient), loss

    losses = jax.jit(lambda key: jax.lax.scan(step, task.init(key), length=50)[1])(
        jax.random.key(0)
    )
    assert losses.max() == losses[0] < 2 and losses[-1] < 0.02


def test_a_column_is_found_by_its_name_as_typed(file):
    found = read_samples(file(CLEAN.replace("a,", "m²,", 1)), label="m²")
    np.testing.assert_array_equal(found.y, X[:, 0])


def with_row(row: str) -> str:
    return "\n".join(["a,b,kind", row, *ROWS])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (with_row("#DIV/0!,1,0"), "line 2, column 'a': has no value"),
        (with_row("1,nan,0"), "line 2, column 'b': has no value"),
        (with_row("1,2"), "line 2, column 'kind': has no value"),
        (with_row("1,inf,0"), "line 2, column 'b': inf is not finite"),
        (with_row("1,big,0"), "line 2, column 'b': 'big' is not a number"),
        (with_row("1,2,3,0"), "line 2: has more cells than the header"),
        (relabeled("1", "1"), "all rows have the label 1"),
        ("a,n\n" + "".join(f"0.5,{i}\n" for i in range(40)), "predict=classes"),
        ("a,n\n" + "".join(f"0.5,{7 * i}\n" for i in range(20)), "predict=numbers"),
        ("id,y\n" + "".join(f"r{i},{i % 2}\n" for i in range(9)), r"ignore=\[id\]"),
    ],
)
def test_a_bad_cell_or_column_is_named(text, message, file):
    with pytest.raises(ConfigError, match=message):
        tasks.load(file(text))


def test_rows_that_lack_a_value_are_dropped_on_request(file):
    clean = read_samples(file(CLEAN))
    path = file(with_row("NA,1,0\n1,,1\n1,2,?"))
    with pytest.raises(
        ConfigError, match=r"3 of 63 rows .*missing=fill\).*missing=drop"
    ):
        tasks.load(path)
    assert "of 60 rows" in tasks.load(f"table(path={path}, missing=drop)").title
    found = read_samples(path, missing="drop")
    assert np.array_equal(found.x, clean.x) and np.array_equal(found.y, clean.y)


def test_a_column_with_many_gaps_is_named(file):
    rows = [f"{'' if k % 2 else k / 8},{row}" for k, row in enumerate(ROWS)]
    path = file("\n".join(["age,a,b,kind", *rows]))
    with pytest.warns(UserWarning, match=r"'age' lacks 30\. .*ignore=\[age\]"):
        assert len(read_samples(path, missing="drop").y) == 30
    assert len(read_samples(path, ignore="age").y) == 60
    with pytest.raises(ValueError, match="3 of 6 rows lack a value, and too few"):
        read_samples(file("\n".join(["age,a,b,kind", *rows[:6]])), missing="drop")


def test_the_cures_of_the_messages_work(file):
    path = file("id,a,n\n" + "".join(f"r{i},0.5,{i}\n" for i in range(40)))
    for predict, title in (("classes", "40 classes"), ("numbers", "regression")):
        task = tasks.load(f"table(path={path}, ignore=[id], predict={predict})")
        assert title in task.title
        assert np.isfinite(tasks.data_of(task, 0, 1).test["x"]).all()


@pytest.mark.release_except("a")
@pytest.mark.parametrize("label", ["kind", "a"])
def test_a_table_is_learned(label, lab, file):
    task = f"table(path={file(CLEAN)}, label={label}, hidden=8)"
    changes = {"steps": 60, "batch_size": 4, "sharding": "iid", "checkpoint_every": 60}
    sgd = {"learning_rate": 0.1}
    assert lab.run(task=task, where="simulate", optimizer=sgd, **changes)[0] == 0
    if label == "kind":
        assert lab.summary()["eval/accuracy"] > 0.9
    else:  # the class explains 90 % of the variance
        assert lab.summary()["eval/loss"] < 0.4


def test_following_each_advice_in_turn_loads_a_table(file):
    rows = [f"r{k},n{k},{k / 7 if k else ''},{row}" for k, row in enumerate(ROWS)]
    path = file("\n".join(['id,"name, full",charge,a,b,kind', *rows]))
    name = f"table(path={path}, label=kind, hidden=3)"
    for _ in range(3):
        with pytest.raises(ConfigError) as refusal:
            tasks.load(name)
        (name,) = re.findall(r"table\(.*\)", str(refusal.value))
    assert "3 features of 60 rows" in tasks.load(name).title
    assert "label=kind" in name and "hidden=3" in name


def test_wide_categories_take_one_float32_each_or_are_refused(file, monkeypatch):
    rows = (f"town {k % 500},{k / 7},{k % 3}" for k in range(4_000))
    path = file("\n".join(["town,a,kind", *rows]))
    tracemalloc.start()
    task = tasks.load(path)
    tracemalloc.reset_peak()  # reading reserves room for the largest file
    data = task.data(0, 1)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 6 * 4_000 * 501

    samples = read_samples(path)
    plain = _supervised.split(samples.x, samples.y, 0.2, 0)
    x = plain.train["x"]
    scaled = (plain.test["x"] - x.mean(0)) / x.std(0)
    np.testing.assert_array_equal(data.test["x"], scaled.astype(np.float32))

    monkeypatch.setattr(_table, "memory_bytes", lambda: 10**7)
    with pytest.raises(ConfigError, match=r"'town' gives 500 .*ignore=\[town\]"):
        tasks.load(path)


def test_names_stay_as_the_file_writes_them(tmp_path):
    rows = "".join(f"{k % 7}.5,{'½ 1'.split()[k % 2]} m³\n" for k in range(20))
    (path := tmp_path / "t.csv").write_text("area m²,tank m³\n" + rows, "utf-8")
    samples = read_samples(str(path), label="tank m3")
    assert (samples.features[0].name, samples.label) == ("area m²", "tank m³")
    assert samples.classes == ["1 m³", "½ m³"]
