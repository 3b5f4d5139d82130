"""``Finished.model`` and ``export`` give the model that the table has scored."""

import shutil
import tarfile
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn
from flax import nnx
from releases import LAST_RELEASE

from bagua_jax import experiments
from bagua_jax._internal.text import tabular
from bagua_jax.experiments import tasks
from bagua_jax.experiments._store import checkpoint
from bagua_jax.experiments.config.messages import RunError
from bagua_jax.experiments.tasks import Data, Task, from_model

RNG = np.random.default_rng(0)
X = RNG.normal(2, size=(96, 3)).astype(np.float32)
Y = X @ np.float32([1, -2, 3])
LOCAL = ["local_sgd(local_steps=4)"]
FREE = {"name": "schedule_free_sgd", "learning_rate": 0.1}
RELEASES = Path(__file__).parents[1] / "compatibility"


def train(lab, task, **fields):
    config = {"workers": 4, "steps": 6, "batch_size": 4, "algorithms": LOCAL}
    (run,) = experiments.run(config, task=task, output=lab.root, **fields)
    return run


def exported(lab, run) -> dict[str, np.ndarray]:
    file = str(lab.root / "model.npz")
    assert lab.main("export", str(run.folder), file, "--overwrite")[0] == 0
    with np.load(file) as arrays:
        return dict(arrays)


def assert_scored(run, outputs):
    loss = np.mean((np.ravel(outputs) - Y) ** 2)
    assert loss == pytest.approx(run.summary["eval/loss"], rel=1e-4)


def at_release(*values):
    return pytest.param(*values, marks=pytest.mark.release)


class Normed(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        x = nn.BatchNorm(not train, momentum=0.5, use_bias=False, use_scale=False)(x)
        return nn.Dense(1)(x)


@pytest.mark.release
@pytest.mark.parametrize(
    "fields",
    [
        {"algorithms": ["decentralized"], "optimizer": FREE, "where": "devices"},
        {"participation": 2},  # it ends inside a round
        at_release({"algorithms": ["bytegrad"], "optimizer": FREE, "on_nan": "skip"}),
        at_release({"algorithms": ["gradient_allreduce"], "participation": 2}),
        at_release(
            {
                "algorithms": [{"name": "local_sgd", "label": "a"}],
                "rounds": 2,
                "local_epochs": 1,
            }
        ),
        at_release({"participation": 1.0}),
        at_release({"per_node": 2, "compute": "float64"}),
        at_release({"workers": 1, "optimizer": FREE}),
        at_release({"where": "devices", "background": True}),
    ],
    ids=lambda fields: "-".join(fields),
)
def test_numpy_computes_the_test_loss_from_the_file(fields, lab, in_another_process):
    run = train(lab, from_model(Normed(), X, Y, test=(X, Y)), **fields)
    variables = {"params": run.model(), **run.model("state")}
    assert_scored(run, Normed().apply(variables, X, train=False))

    run = in_another_process(run)
    assert jax.tree.structure(run.model()) == jax.tree.structure(variables["params"])
    arrays = exported(lab, run)
    norm = "state['batch_stats']['BatchNorm_0']"
    x = (X - arrays[f"{norm}['mean']"]) / np.sqrt(arrays[f"{norm}['var']"] + 1e-5)
    outputs = x @ arrays["['Dense_0']['kernel']"] + arrays["['Dense_0']['bias']"]
    assert_scored(run, outputs)


class Line(NamedTuple):
    slopes: tuple[jax.Array]
    unused: None = None


def line(start=0.0):
    def loss(params, batch):
        return jnp.mean((batch[0] @ params.slopes[0] - batch[1]) ** 2)

    return Task(
        "line",
        lambda key: Line((jnp.full(3, start, jnp.bfloat16),)),
        loss,
        lambda seed, workers: Data((X, Y), np.zeros(96, int), (X, Y)),
        lambda params, test: {"loss": loss(params, test)},
    )


@pytest.mark.release
def test_a_replaced_run_keeps_its_model_in_the_types_of_its_task(
    lab, in_another_process
):
    fields = {"optimizer": "sgd(0.01)", "algorithms": ["gradient_allreduce"]}
    first, second = (train(lab, line(start), **fields) for start in (0.0, 1.0))
    assert first.folder == second.folder and first.metrics != second.metrics
    for run in first, second:
        assert_scored(run, X @ run.model().slopes[0])
    assert second.model().slopes[0].dtype == jnp.bfloat16
    assert second.model("state") is None and second.model("table") is None

    second = in_another_process(second)
    with pytest.raises(RunError, match="needs the task .*bagua-jax export"):
        second.model()
    assert_scored(second, X @ exported(lab, second)[".slopes[0]"])
    status, _, said = lab.main("export", str(lab.root), str(lab.root / "all.npz"))
    assert status == 2 and f"one run, such as {second.folder}" in said
    shutil.rmtree(first.folder.parent / "replaced")
    with pytest.raises(RunError, match="no longer holds this result"):
        first.model()


@pytest.mark.release
def test_a_module_of_nnx_gets_the_arrays(lab):
    def make(key):
        rngs = nnx.Rngs(key)
        norm = nnx.BatchNorm(3, momentum=0.5, rngs=rngs)
        return nnx.Sequential(norm, nnx.Linear(3, 1, rngs=rngs))

    run = train(lab, from_model(make, X, Y, test=(X, Y)))
    assert_scored(run, run.model(into=make(1))(X))
    with pytest.raises(ValueError, match="into must be like"):
        run.model(into=nnx.Linear(3, 1, rngs=nnx.Rngs(0)))


@pytest.mark.release
def test_a_module_of_equinox_gets_the_arrays(lab):
    eqx = pytest.importorskip("equinox")

    def make(key):
        norm = eqx.nn.BatchNorm(3, "batch", mode="batch")
        return eqx.nn.Sequential([norm, eqx.nn.Linear(3, 1, key=key)])

    run = train(lab, from_model(make, X, Y, test=(X, Y)))
    module, state = run.model(into=make(jax.random.key(1)))
    assert_scored(run, jax.vmap(lambda x: module(x, state)[0])(X))


@pytest.mark.release
@pytest.mark.parametrize("label", ["kind", at_release("price")])
def test_the_file_of_a_table_predicts_from_its_cells(label, lab):
    pandas = pytest.importorskip("pandas")
    columns = {"size": 100 * X[:, 0], "town": np.where(X[:, 1] > 2, "Oslo", "Bern")}
    rows = pandas.DataFrame(columns)
    rows[label] = np.where(Y > 4, "Big", "Small") if label == "kind" else Y
    rows.to_csv(file := lab.root / "t.csv", index=False)
    run = train(lab, file, **{"task.layers": 0})
    sizes = tasks.load(run.run.task).data(0, 4).test["x"][:, 0]
    rows[5:].to_csv(file, index=False)

    arrays = exported(lab, run)
    table = {name: arrays[f"table['{name}']"] for name in run.model("table")}
    x = pandas.get_dummies(rows, prefix_sep="=")[table["features"]].to_numpy(float)
    x = (x - table["mean"]) / table["scale"]
    test = abs(x[:, :1] - sizes).argmin(0)
    outputs = x[test] @ arrays["['Dense_0']['kernel']"] + arrays["['Dense_0']['bias']"]
    if label == "kind":
        hits = table["classes"][outputs.argmax(1)] == rows[label][test]
        assert hits.mean() == pytest.approx(run.summary["eval/accuracy"])
    else:
        errors = outputs[:, 0] - (Y[test] - table["label_mean"]) / table["label_scale"]
        assert np.mean(errors**2) == pytest.approx(run.summary["eval/loss"], rel=1e-4)

    (run.folder / "table.json").unlink()  # as in a run of version 0.9
    with pytest.raises(RunError, match="the table has changed"):
        run.model("table")
    rows.to_csv(file, index=False)
    np.testing.assert_equal(run.model("table"), table)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "archive",
    [
        path if path.parent.name == LAST_RELEASE else at_release(path)
        for name in ("runs", "sampled", "meanings")
        for path in sorted(RELEASES.glob(f"*/{name}.tar.xz"))
    ],
    ids=lambda path: f"{path.parent.name}-{path.name}",
)
def test_runs_of_released_versions_give_their_model(archive, tmp_path, monkeypatch):
    with tarfile.open(archive) as files:
        files.extraction_filter = tarfile.data_filter
        files.extractall(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for run in experiments.load(tmp_path):
        task, data = tasks.with_data(run.run.task, run.run.seed, run.run.workers)
        metrics = task.metrics(run.model(), data.test, run.model("state"))
        for name, value in metrics.items():
            scored = run.summary[f"eval/{name}"]
            assert value == pytest.approx(scored, rel=1e-4), run.folder


def rows_of_users():
    return tasks.load("table(path=users.csv, clients=user)")


@pytest.mark.release_except("table")
@pytest.mark.parametrize("kind", ["table", "custom"])
def test_the_models_of_all_clients_need_each_file_once(kind, lab, monkeypatch):
    monkeypatch.chdir(lab.root)
    rows = (f"u{k % 4},{k % 7 / 3},{k % 3}" for k in range(80))
    (lab.root / "users.csv").write_text("\n".join(["user,x,y", *rows]))
    task = "table(path=users.csv, clients=user)"
    config = {"experiment": "e", "workers": 4, "sharding": "natural", "steps": 1}
    config["task"] = task if kind == "table" else f"{__name__}:rows_of_users"
    (run,) = experiments.run(config, algorithms=["local_only"], batch_size=4)
    with (
        mock.patch.object(tabular, "read_text", wraps=tabular.read_text) as of_table,
        mock.patch.object(checkpoint, "newest", wraps=checkpoint.newest) as of_state,
    ):
        models = [run.model(client=f"u{k}") for k in range(4)]
    assert (of_table.call_count, of_state.call_count) == (kind == "custom", 1)
    assert len({model["Dense_1"]["bias"].tobytes() for model in models}) == 4
