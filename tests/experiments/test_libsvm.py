"""The task libsvm: its files, and its numbers against NumPy and scikit-learn."""

import bz2
import gzip
import io
import lzma
import re

import jax
import numpy as np
import pytest
from scipy.special import expit
from sklearn.datasets import dump_svmlight_file
from sklearn.linear_model import LogisticRegression

from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import ConfigError, parse_experiment
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._setup.data import partitions
from bagua_jax.experiments.tasks import _libsvm, _libsvm_file, _libsvm_rows


def problem(count=41, dim=6, scale=1.0):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(count, dim)) * (rng.random((count, dim)) < 0.7)
    y = np.sign(x @ rng.normal(size=dim) + rng.normal(size=count))
    return x * scale, y


def text(x, y, labels=("-1", "+1"), first=1):
    lines = [
        " ".join([labels[int(sign > 0)], *(f"{k}:{v!r}" for k, v in pairs if v)])
        for sign, pairs in zip(
            y, (enumerate(r, first) for r in x.tolist()), strict=True
        )
    ]
    return ("\n".join(lines) + "\n").encode()


def objective(w, x, y, l2):
    return np.logaddexp(0, -y * (x @ w)).mean() + l2 / 2 * w @ w


def gradient(w, x, y, l2):
    return l2 * w - (y * expit(-y * (x @ w))) @ x / len(y)


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def load(content, arguments=""):
        (tmp_path / "file").write_bytes(content)
        return tasks.load(f"libsvm(path=file, {arguments})")

    with jax.enable_x64():
        yield load


@pytest.mark.parametrize(
    "write",
    [
        text,
        lambda x, y: gzip.compress(text(x, y, ("0", "1"))),
        lambda x, y: bz2.compress(text(x, y, ("1", "2"))),
        lambda x, y: lzma.compress(text(x, y, ("2.000000", "4.000000"))),
        lambda x, y: b"# a title\n\n" + text(x, y, first=0).rstrip(),
        lambda x, y: b"\xef\xbb\xbf" + text(x, y).replace(b"\n", b" \r\n"),
        lambda x, y: b"# a title\r" + text(x, y).replace(b"\n", b"\r"),
        lambda x, y: text(x, y).replace(b" ", b"\t") + b"\n\n",
    ],
)
def test_files_are_read_as_they_are_published(load, write):
    x, y = problem()
    data = load(write(x, y)).data(0, 1)
    np.testing.assert_array_equal(data.train["rows"], y[:, None] * x)
    for name in ("file", "table(path=file, missing=drop)"):
        with pytest.raises(ConfigError, match=r"LIBSVM.*libsvm\(path=file\)"):
            tasks.load(name)


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("1 1:1\n".encode("utf-16"), "Save it as UTF-8"),
        (b"1 1:1\n2 1:2\n3 2:1\n", "two labels, and file has 3: 1, 2, 3"),
        (b"1 1:1\n\n-1 1:2,5\n", "file, line 3: must be a label and pairs"),
        (b"a,b\n1,2\n", "file, line 1: must be a label and pairs"),
        (b"1 1:1\n-1 1:nan\n", "file, line 2"),
        (b"1 1:1\n-1 2:1 1:1\n", "line 2: its indices must increase"),
        (gzip.compress(bytes(2**21)), "megabytes without a line"),
        (b"", "has no line like"),
        (b"PK\x03\x04...", "packed with zip. Unpack it"),
        (b"1 1:1\n-1 99999999999:1\n", "line 2: an index may be at most"),
        (gzip.compress(b"1 1:1\n" * 99)[:-9], "file cannot be read"),
        (b"1 1:1\n-1 2000000000:1\n" * 500, "1,000 rows of 2,000,000,000.*512.0 GB"),
    ],
    ids=range(12),
)
def test_other_files_are_refused_with_the_cause(load, content, words):
    with pytest.raises(ConfigError, match=words):
        load(content)


@pytest.mark.release_except("shape3-1.0-0.0001")
@pytest.mark.parametrize(
    ("shape", "scale", "l2"),
    [
        ((41, 6), 1.0, 0.01),
        ((41, 6), np.logspace(-2, 4, 6), 1e-6),
        ((201, 6), 1.0, 0.0),
        ((20, 90), 1.0, 1e-4),
        ((520, 510), 0.1, 0.01),
    ],
)
def test_the_gap_and_the_constants_are_those_of_the_objective(load, shape, scale, l2):
    x, y = problem(*shape, scale)
    task = load(text(x, y), f"l2={l2}")
    strength = 1 / (l2 * len(y)) if l2 else np.inf
    options = {"fit_intercept": False, "solver": "newton-cholesky", "tol": 1e-12}
    has_alpha = "alpha" in LogisticRegression().get_params()  # since version 1.10
    options |= {"alpha": 1 / strength} if has_alpha else {"C": strength}
    best = LogisticRegression(**options).fit(x, y).coef_[0]
    data = task.data(0, 7)
    assert len(data.labels) % 7 == 0
    assert np.abs(gradient(data.test["optimum"], x, y, l2) / scale).max() < 1e-14
    for w in (0 * best, 1.01 * best, -300 * best):
        found = task.evaluate(w, data.test)
        gap = objective(w, x, y, l2) - objective(best, x, y, l2)
        assert float(found["gap"]) == pytest.approx(gap, rel=1e-8)
        norm = np.sum(gradient(w, x, y, l2) ** 2)
        assert float(found["gradient_norm_sq"]) == pytest.approx(norm, rel=1e-9)
    smoothness = np.linalg.norm(x, 2) ** 2 / (4 * len(y)) + l2
    stated = [float(v) for v in re.findall(r"= ([\d.e+-]+)", task.title)]
    right = [smoothness, l2, smoothness / l2] if l2 else [smoothness, 0]
    assert stated == pytest.approx(right, rel=1e-4)


def test_separable_rows_without_a_penalty_have_the_gap_to_zero(load):
    x, y = problem(10, 30)
    task = load(text(np.c_[x, x[:, :1]], y), "l2=0")
    found = task.evaluate(np.zeros(31), task.data(0, 2).test)
    assert float(found["gap"]) == pytest.approx(np.log(2), abs=1e-13)


@pytest.mark.parametrize("name", ["a, b.txt", "2020", "data.bz2"])
def test_the_advice_for_a_file_works(load, tmp_path, name):
    (tmp_path / name).write_bytes(text(*problem()))
    with pytest.raises(ConfigError, match="LIBSVM") as error:
        tasks.load(name)
    assert name in tasks.load(re.findall("`task: (.*)`", str(error.value))[0]).title


@pytest.mark.release_except("narrow0")
@pytest.mark.parametrize("narrow", [slice(30), slice(30, None)])
def test_the_nonconvex_penalty_and_a_test_file_of_another_width(load, tmp_path, narrow):
    x, y = problem()
    x[narrow, -1] = 0
    (tmp_path / "other").write_bytes(text(x[30:], y[30:]))
    task = load(text(x[:30], y[:30]), "nonconvex=0.1, test=other")
    x = x[:, x[:30].any(0)]  # a test file does not change what is sent
    w = np.linspace(-2, 1, len(task.init(None)))
    slope = gradient(w, x[:30], y[:30], 0) + 0.2 * w / (1 + w**2) ** 2
    right = {
        "gradient_norm_sq": slope @ slope,
        "test_accuracy": np.mean(np.where(x[30:] @ w > 0, 1, -1) == y[30:]),
        "test_loss": objective(w, x[30:], y[30:], 0),
    }
    found = task.evaluate(w, task.data(0, 4).test)
    assert jax.tree.map(float, found) == pytest.approx(right, rel=1e-12)
    (tmp_path / "other").write_bytes(text(x, y, ("0", "1")))
    with pytest.raises(ConfigError, match="other has the label 0"):
        load(text(x, y), "test=other")


def test_workers_with_all_their_rows_descend_as_numpy_does(lab):
    x, y = problem()  # 41 rows for 4 workers
    (lab.root / "file").write_bytes(text(x, y))
    fields = {"batch_size": "full", "compute": "float64", "where": "simulate"}
    fields |= {"task": f"libsvm(path={lab.root / 'file'}, l2=0.1)", "steps": 300}
    status, out, _ = lab.run(**fields, optimizer={"learning_rate": 2})
    assert status == 0 and "L/mu = " in out
    path = [np.zeros(6)]
    for _ in range(300):
        path.append(path[-1] - 2 * gradient(path[-1], x, y, 0.1))
    values = [objective(w, x, y, 0.1) for w in path]
    gaps = {r["step"]: r["eval/gap"] for r in lab.lines() if "eval/gap" in r}
    assert gaps == pytest.approx({t: values[t] - values[-1] for t in gaps}, abs=1e-15)
    assert abs(gaps[300]) < 1e-28


def regression(x, y):
    file = io.BytesIO()
    dump_svmlight_file(x, y, file, zero_based=False)
    return file.getvalue()


@pytest.mark.parametrize(
    ("shape", "l2", "unit"),
    [((141, 6), 0.0, 1e9), ((41, 6), 0.1, 1e-20), ((20, 90), 0.0, 1.0)],
)
def test_least_squares_has_numpys_gap_and_constants(load, shape, l2, unit):
    x, _ = problem(*shape)
    y = unit * np.random.default_rng(1).normal(size=len(x))
    task = load(regression(x, y), f"l2={l2}, loss=squares, test=file")
    hessian = x.T @ x / len(y) + l2 * np.eye(shape[1])
    best = np.linalg.lstsq(hessian, x.T @ y / len(y))[0]
    w, data = unit * np.linspace(-1, 1, shape[1]), task.data(0, 7)
    right = {
        "gap": (w - best) @ hessian @ (w - best) / 2,
        "gradient_norm_sq": np.sum((hessian @ (w - best)) ** 2),
        "test_loss": np.mean((x @ w - y) ** 2) / 2,
    }
    found = jax.tree.map(float, jax.jit(task.evaluate)(w, data.test))
    assert found == pytest.approx(right, rel=1e-10, abs=0)
    stated = [float(v) for v in re.findall(r"= ([\d.e+-]+)", task.title)]
    assert stated[:2] == pytest.approx(np.linalg.eigvalsh(hessian)[[-1, 0]], rel=1e-3)
    assert (np.diff(data.labels[np.argsort(data.train["targets"])]) >= 0).all()


def ragged():
    """Return rows with about five values; one has none, and two have many."""
    x, y = problem(101, 600)
    kept = np.random.default_rng(1).random(x.shape) < 0.012
    kept[3], kept[7], kept[100] = False, True, True
    x[7, -1] = 1
    return x * kept, y


@pytest.mark.release_except("logistic")
@pytest.mark.parametrize("loss", ["logistic", "squares"])
def test_sparse_rows_give_the_numbers_of_dense_rows(load, monkeypatch, loss):
    def numbers():
        task = load(text(*ragged()), f"l2=0.01, test=file, loss={loss}")
        data, w = task.data(0, 4), np.linspace(-1, 1, 600)
        batch = jax.tree.map(lambda x: x[[100, 3, 5, 7, 7]], data.train)
        found = jax.jit(task.evaluate)(w, data.test)
        found["slope"] = jax.jit(jax.grad(task.loss))(w, batch)
        return found, sum(x.nbytes for x in data.train.values())

    dense, size = numbers()
    monkeypatch.setattr(_libsvm_rows, "_ALWAYS_DENSE", 0)
    sparse, small = numbers()
    assert small < size / 20
    for name in dense:
        np.testing.assert_allclose(sparse[name], dense[name], rtol=1e-11)


def test_programs_that_read_dense_rows_get_them_from_a_sparse_file(load, monkeypatch):
    monkeypatch.setattr(_libsvm_rows, "_ALWAYS_DENSE", 0)
    x, y = ragged()
    task, w = load(text(x, y)), np.linspace(-1, 1, 600)
    train, right = task.data(0, 1).train, y[:, None] * x
    np.testing.assert_array_equal(train["rows"], right)
    batch = jax.tree.map(lambda x: x[[100, 3]], train)
    np.testing.assert_array_equal(jax.jit(lambda b: b["rows"])(batch), right[[100, 3]])
    dense = {"rows": batch["rows"], "weights": batch["weights"]}
    np.testing.assert_allclose(task.loss(w, dense), task.loss(w, batch), rtol=1e-12)


@pytest.mark.release_except("1000000")
@pytest.mark.parametrize("dense", [0, 10**6])
def test_formulas_have_the_constants_of_the_file(load, monkeypatch, dense):
    monkeypatch.setattr(_libsvm_rows, "_ALWAYS_DENSE", dense)
    fields = {"experiment": "e", "workers": 4, "algorithms": ["gradient_allreduce"]}

    def resolved(formula, arguments="l2=0.01"):
        own = {
            "task": f"libsvm(path=file, {arguments})",
            "optimizer": f"sgd({formula})",
        }
        return catalog.resolve(parse_experiment(fields | own))[0]

    def smoothness(x):
        return pytest.approx(np.linalg.norm(x, 2) ** 2 / (4 * len(x)) + 0.01, rel=1e-12)

    x, y = ragged()
    load(text(x, y))  # 101 rows, of which three occur twice
    assert catalog.learning_rate(resolved("L")) == smoothness(x)
    data, run = load(text(x[:100], y[:100])).data(0, 4), resolved("L_max")
    parts = [x[own] for own in partitions.split(run, data)]
    steepest = max(parts, key=lambda x: np.linalg.norm(x, 2))
    assert catalog.learning_rate(run) == smoothness(steepest)
    with pytest.raises(ConfigError, match="is not convex"):
        resolved("mu", "nonconvex=0.1")


@pytest.mark.release_except("simulate")
@pytest.mark.parametrize("where", ["simulate", "devices"])
def test_a_sparse_file_trains_at_the_rate_of_a_formula(lab, monkeypatch, where):
    monkeypatch.setattr(_libsvm_rows, "_ALWAYS_DENSE", 0)
    x, y = ragged()
    (lab.root / "file").write_bytes(text(x, y))
    fields = {"batch_size": "full", "compute": "float64", "where": where}
    task = f"libsvm(path={lab.root / 'file'}, l2=0.1)"
    status, _, err = lab.run(
        "--optimizer.learning-rate", "2/(L + mu)", task=task, optimizer="sgd", **fields
    )
    assert status == 0, err
    w, rate = np.zeros(600), 2 / (np.linalg.norm(x, 2) ** 2 / 404 + 0.2)
    for _ in range(12):
        w = w - rate * gradient(w, x, y, 0.1)
    norm = np.sum(gradient(w, x, y, 0.1) ** 2)
    assert lab.summary()["eval/gradient_norm_sq"] == pytest.approx(norm, rel=1e-9)


@pytest.mark.parametrize("pack", [bytes, gzip.compress, bz2.compress, lzma.compress])
def test_too_large_a_file_is_refused_from_its_beginning(load, monkeypatch, pack):
    monkeypatch.setattr(_libsvm, "memory_bytes", lambda: 2 * 10**6)
    monkeypatch.setattr(_libsvm_file, "_BLOCK_BYTES", 2**14)
    monkeypatch.setattr(_libsvm_file, "_SAMPLE_BYTES", 2**16)
    part = pack(text(*problem(1000)))  # 100 kB of text
    load(part * 2)
    with pytest.raises(ConfigError, match=r"GB of text.*Use fewer rows"):
        load(part * 2 + part[:100] + part * 20)  # reading on would find the damage


@pytest.mark.parametrize("dense", [2**22, 0])
def test_the_test_features_are_a_matrix(tmp_path, monkeypatch, dense):
    monkeypatch.setattr(_libsvm_rows, "_ALWAYS_DENSE", dense)
    x, file = np.eye(20), tmp_path / "a.svm"
    dump_svmlight_file(x, np.arange(20) % 2, str(file), zero_based=False)
    features, _ = tasks.libsvm(str(file), test=str(file)).data(0, 2).test["test"]
    assert features.shape == x.shape
    np.testing.assert_array_equal(np.asarray(features), x)
    np.testing.assert_array_equal(jax.jit(lambda a: a @ x[3])(features), x[3])
