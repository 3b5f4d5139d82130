"""The metrics by class and by client that runs of `table` and `from_model` record."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from sklearn import metrics

from bagua_jax import experiments
from bagua_jax.experiments import tasks
from bagua_jax.experiments._reports.quality import direction
from bagua_jax.experiments._step import evaluation
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import _chunks, _fingerprint, _scores, from_model
from bagua_jax.experiments.tasks._owners import clients_of

pytestmark = [pytest.mark.quick, pytest.mark.filterwarnings("ignore:y_pred contains")]

RNG = np.random.default_rng(0)
N = 203
SITES = RNG.choice(["north", "south", "west"], N)


class Given(nn.Module):
    """Its inputs are its outputs."""

    @nn.compact
    def __call__(self, x):
        return x * self.param("scale", nn.initializers.ones, ())


def measured(task, chunk=16):
    """Return the metrics of the initial model, and its results by client."""
    data = task.data(0, 1)
    by_client = _scores.ByClient(clients_of(data))
    judge = evaluation.compile_judge(_chunks.limited(task, chunk))
    params = {"scale": np.float32(1)}
    found = evaluation.measure(
        judge, params, data.test, None, stacked=False, by_client=by_client
    )
    found = {name.removeprefix("eval/"): value for name, value in found.items()}
    own = sorted(jax.eval_shape(task.evaluate, params, data.test))
    assert [*found] == own + evaluation.further_metrics(task, data)
    return found, by_client.newest()


def scored(outputs, y, **options):
    return measured(from_model(Given(), outputs, y, test=(outputs, y), **options))[0]


def tied(*shape):
    return RNG.integers(-2, 3, shape).astype(np.float32)


def of_scikit_learn(y, predicted):
    return {
        "accuracy": metrics.accuracy_score(y, predicted),
        "balanced_accuracy": metrics.balanced_accuracy_score(y, predicted),
        "f1": metrics.f1_score(y, predicted, average="macro"),
    }


@pytest.mark.release
@pytest.mark.parametrize("max_bytes", [2**26, 200], ids=["at once", "in chunks"])
@pytest.mark.parametrize("case", ["two", "absent", "padded", "own loss"])
def test_the_metrics_are_those_of_scikit_learn(case, max_bytes, monkeypatch):
    monkeypatch.setattr(_chunks, "_MAX_BYTES", max_bytes)
    shape = (N, 3) if case == "padded" else (N,)
    outputs = tied(*shape, 5 if case == "absent" else 2)
    y = (RNG.random(shape) < 0.2).astype(int)
    if case == "absent":  # 1 is never predicted, 2 and 3 never true, and 4 neither
        outputs[:, [1, 4]] = -9
    if case == "padded":
        y[::2, 1:] = -100
    loss = optax.softmax_cross_entropy_with_integer_labels
    found = scored(outputs, y, loss=loss if case == "own loss" else None)
    outputs, y = outputs[y >= 0], y[y >= 0]
    expected = of_scikit_learn(y, outputs.argmax(-1))
    if case != "absent":
        expected["auc"] = metrics.roc_auc_score(y, outputs[:, 1] - outputs[:, 0])
    del found["loss"]
    assert found == pytest.approx(expected, abs=1e-6)


def test_the_auc_of_a_single_class_is_undefined():
    assert scored(tied(N, 2), np.zeros(N, int))["auc"] is None


@pytest.mark.parametrize("shape", [(N,), (N, 1), (N, 3, 1)])
def test_one_logit_stands_for_two_classes(shape):
    logits = tied(*shape)
    y = RNG.random(shape) < 0.3
    found = scored(logits, y)
    logits, y = logits.ravel(), y.ravel()
    expected = of_scikit_learn(y, logits > 0) | {
        "auc": metrics.roc_auc_score(y, logits),
        "loss": metrics.log_loss(y, 1 / (1 + np.exp(-logits))),
    }
    assert found == pytest.approx(expected, abs=1e-5)


def test_a_probability_is_no_logit_but_has_an_auc_with_its_own_loss():
    model = nn.Sequential([nn.Dense(1), nn.sigmoid, jnp.squeeze])
    x, y = tied(N, 1), RNG.integers(2, size=N)
    with pytest.raises(ValueError, match="ends with a sigmoid"):
        from_model(model, x, y)
    found = scored(x, y, loss=lambda outputs, y: (outputs[:, 0] - y) ** 2)
    assert [*found] == ["loss", "auc"]
    assert found["auc"] == pytest.approx(metrics.roc_auc_score(y, x[:, 0]))


@pytest.mark.parametrize("shape", [(8, 101), (8, 4, 26)], ids=["classes", "language"])
def test_many_classes_and_language_pay_nothing(shape):
    x, y = tied(*shape), np.zeros(shape[:-1], int)
    task = from_model(Given(), x, y, test=(x, y))
    arguments = {"scale": np.float32(1)}, task.data(0, 1).test
    plain, further = (
        jax.make_jaxpr(x)(*arguments)
        for x in (task.evaluate, task.evaluate.with_scores)
    )
    assert str(plain) == str(further)


def test_each_client_has_the_accuracy_of_its_own_tokens():
    outputs, y = tied(N, 4, 30), RNG.integers(30, size=(N, 4))
    y[:, :2] = outputs[:, :2].argmax(-1)
    y[::3, 1:] = -100
    tested = np.where(SITES == "west", "abroad", SITES)  # west has no test sample
    task = from_model(Given(), outputs, y, clients=SITES, test=(outputs, y, tested))
    found, by_client = measured(task)
    is_right = outputs.argmax(-1) == y
    names = ["north", "south", "abroad"]
    each = [is_right[tested == x].sum() / (y[tested == x] >= 0).sum() for x in names]
    assert by_client["clients"] == ["north", "south", "west", "abroad"]
    assert by_client["accuracy"] == [*each[:2], None, each[2]]
    assert found["accuracy_client_min"] == min(each)
    assert found["accuracy_client_p10"] == pytest.approx(np.percentile(each, 10))
    other = from_model(Given(), outputs, y, clients=SITES, test=(outputs, y, SITES))
    assert _fingerprint.of(other.data(0, 1)) != _fingerprint.of(task.data(0, 1))


@pytest.mark.release
def test_a_split_keeps_the_clients_of_100_000():
    owners = RNG.permutation(300_000) % 100_000
    task = from_model(Given(), owners / 1e5, np.zeros(len(owners)), clients=owners)
    found, by_client = measured(task)
    tested = np.unique((task.data(0, 1).test["x"] * 1e5).round()).astype(int)
    losses = np.array(by_client["loss"], float)
    np.testing.assert_array_equal(np.flatnonzero(~np.isnan(losses)), tested)
    np.testing.assert_allclose(losses[tested], (tested / 1e5) ** 2, rtol=1e-5)
    assert found["loss_client_max"] == losses[tested].max()
    assert found["loss_client_p90"] == np.percentile(losses[tested], 90)


def test_other_test_samples_lose_their_clients():
    data = from_model(Given(), tied(N), tied(N), clients=SITES).data(0, 1)
    assert clients_of(data._replace(labels=0 * data.labels)) is clients_of(data)
    assert clients_of(data._replace(test=dict(data.test))) is None


def test_the_directions_are_known():
    higher = "balanced_accuracy f1 auc accuracy_client_min accuracy_client_p10".split()
    assert [direction.sign(f"eval/{name}") for name in higher] == [1] * 5
    assert [*map(direction.sign, ("loss_client_max", "loss_client_p90"))] == [-1, -1]


# --- tables ---

A = RNG.normal(size=N).round(2)
COLOR = RNG.choice(["red", "green", "blue"], N)
ILL = np.where(A + 0.5 * RNG.normal(size=N) > 1.2, "yes", "no")
COLUMNS = {"a": A, "color": COLOR, "ill": ILL, "site": SITES}


@pytest.fixture
def table(tmp_path, monkeypatch):
    """Return a function that writes two files, and returns the name of their task."""
    monkeypatch.chdir(tmp_path)

    def write(tested, more="", trained=COLUMNS, separator=","):
        for name, columns, between in ("a", trained, ","), ("b", tested, separator):
            rows = [columns, *zip(*columns.values(), strict=True)]
            lines = [between.join(map(str, row)) for row in rows]
            (tmp_path / f"{name}.csv").write_text("\n".join(lines))
        return f"table(path=a.csv, test=b.csv, clients=site, layers=0{more})"

    return write


def test_a_test_file_is_encoded_like_the_training_file(table):
    rows = np.flatnonzero((COLOR != "blue") & (SITES != "north"))
    tested = {
        "Site": np.char.upper(SITES[rows]),
        "ILL": np.char.add(ILL[rows], "."),
        "note": ["x"] * len(rows),
        "color": np.char.capitalize(COLOR[rows]),
        "a": [str(x).replace(".", ",") for x in A[rows]],
    }
    task = tasks.load(table(tested, separator=";"))
    data = task.data(0, 3)
    assert data.encoding["features"] == ["a", "color=blue", "color=green", "color=red"]
    assert data.encoding["mean"][0] == pytest.approx(A.mean())
    for key in "xy":
        np.testing.assert_array_equal(data.test[key], data.train[key][rows])
    assert clients_of(data).names == ["north", "south", "west"]
    np.testing.assert_array_equal(clients_of(data).of_test, data.owners[rows])


def test_a_regression_scales_the_test_labels_like_the_others(table):
    data = tasks.load(table(COLUMNS | {"a": A + 1}, ", label=a")).data(0, 3)
    np.testing.assert_allclose(data.test["y"], (A + 1 - A.mean()) / A.std(), atol=1e-6)


def test_a_rare_new_category_is_none_of_the_known_ones(table):
    task = tasks.load(table(COLUMNS | {"color": ["pink", *COLOR[1:]]}))
    assert "1 of them have a new color, such as 'pink'" in task.title
    data = task.data(0, 3)
    plain = data.test["x"][0] * data.encoding["scale"] + data.encoding["mean"]
    np.testing.assert_allclose(plain, [A[0], 0, 0, 0], atol=1e-6)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"ill": ["maybe", *ILL[1:]]}, "b.csv, line 2, column 'ill': 'maybe' is no cl"),
        ({"color": [x[0] for x in COLOR]}, "203 of 203 rows have a category that a.c"),
        ({"a": ["", *A[1:]]}, "b.csv, line 2, column 'a': has no value"),
        ({"a": ["high", *A[1:]]}, "b.csv, line 2, column 'a': 'high' is not a number"),
        ({"site": ["", *SITES[1:]]}, "b.csv, line 2, column 'site': has no value"),
        ({"color": None}, "b.csv: has no values in a column 'color', which a.csv has"),
    ],
)
def test_a_test_file_that_does_not_fit_is_refused(table, changes, message):
    tested = {k: x for k, x in (COLUMNS | changes).items() if x is not None}
    with pytest.raises(ConfigError, match=message):
        tasks.load(table(tested))


def test_numbers_name_clients_in_any_spelling(table):
    ids = np.arange(N) % 12
    name = table(COLUMNS | {"site": ids * 1.0}, trained=COLUMNS | {"site": ids})
    clients = clients_of(tasks.load(name).data(0, 12))
    assert clients.names == [*range(12)]
    np.testing.assert_array_equal(clients.of_test, ids)


@pytest.mark.release
def test_a_run_records_the_results_of_the_model_that_it_returns(table):
    config = {"experiment": "sites", "task": table(COLUMNS), "workers": 3}
    config |= {"sharding": "natural", "steps": 15, "algorithms": ["decentralized"]}
    (run,) = experiments.run(config, figures=False)
    layer = jax.tree.map(np.asarray, run.model()["Dense_0"])
    x = tasks.load(run.run.task).data(0, 3).test["x"]
    margins = np.diff(x @ layer["kernel"] + layer["bias"])[:, 0]
    is_right = (margins > 0) == (ILL == "yes")
    by_site = {site: is_right[SITES == site].mean() for site in np.unique(SITES)}
    assert run.clients("accuracy") == by_site
    assert run.summary["eval/accuracy_client_min"] == min(by_site.values())
    assert run.summary["eval/auc"] == pytest.approx(metrics.roc_auc_score(ILL, margins))
    assert run.summary["eval/auc_worker_min"] < run.summary["eval/auc_worker_max"]
    assert run.summary["has_unequal_classes"]
    with pytest.raises(ConfigError, match="unknown metric by client 'auc'"):
        run.clients("auc")
