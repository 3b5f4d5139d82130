"""Test partitions, costs and refusals of runs whose clients differ."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from rich.console import Console

from bagua_jax import compressors, primitives
from bagua_jax._internal.jaxprs.weighting import with_weights
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import cli, load, tasks
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._setup.data import cohorts, partitions
from bagua_jax.experiments._setup.data.feed import feed
from bagua_jax.experiments._step import evaluation
from bagua_jax.experiments._step.federated import memory
from bagua_jax.experiments._store import checkpoint
from bagua_jax.experiments._train import train
from bagua_jax.experiments.tasks._owners import with_owners

LABELS = np.arange(6000) % 10
DATA = tasks.Data(np.arange(6000), LABELS, ())
UNEQUAL = {
    "task": "own_federated:task",
    "workers": 5,
    "where": "simulate",
    "sharding": "plain_trainer:unequal",
    "batch_size": 2,
    "optimizer": {"learning_rate": 0.05},
}
EPOCHS = UNEQUAL | {"local_epochs": 1, "rounds": 3, "algorithms": ["local_sgd"]}


def conditions(**fields):
    return config.Conditions("e", "digits", **fields)


def split(sharding, workers, data=DATA, seed=0):
    parts = partitions.split(
        conditions(sharding=sharding, workers=workers, seed=seed), data
    )
    assert len(parts) == workers and sorted(np.concatenate(parts)) == [*range(6000)]
    return parts


def arrays(lab, label, output="runs"):
    return checkpoint.newest(lab.folder(label, output) / "checkpoints")[1]


def test_two_sorted_shards_give_a_client_at_most_two_classes():
    parts = split("shards(2)", 100)
    assert {*map(len, parts)} == {60}
    assert {len({*LABELS[own]}) for own in parts} == {1, 2}


def test_dirichlet_classes_has_the_variance_and_the_limits_of_niid_bench():
    draws = [split("dirichlet_classes(0.5)", 10, seed=seed) for seed in range(100)]
    counts = np.array(
        [[np.bincount(LABELS[x], minlength=10) for x in own] for own in draws]
    )
    assert np.var(counts[..., 0] / 600) == pytest.approx(0.1 * 0.9 / 6, rel=0.15)
    is_full = counts.cumsum(2)[..., :-1] >= 600
    assert is_full.any() and not counts[..., 1:][is_full].any()
    assert min(map(len, split("dirichlet_classes(0.1)", 30))) >= 10


def test_natural_clients_are_the_owners():
    owners = np.sqrt(np.arange(6000)).astype(int)
    data = with_owners(DATA, owners)
    for client, own in enumerate(split("natural", 78, data)):
        assert (owners[own] == client).all()
    with pytest.raises(config.ConfigError, match="Write workers: 78"):
        split("natural", 8, data)


@pytest.mark.parametrize("workers", [600, 5000])
def test_a_cohort_has_no_client_twice(workers):
    run = conditions(workers=workers, participation=500)
    assert len({*cohorts.of_round(run, 0)}) == 500


def test_a_cohort_gets_the_batches_that_it_would_get_among_all():
    run = conditions(workers=50, participation=3, batch_size=32)
    own, due = feed(run, DATA), tasks.Shards.deal(DATA, 50, "iid", 32, 0)
    for step in range(9):
        who = cohorts.of_round(run, step)
        np.testing.assert_array_equal(own.batch(step, who), due.batch(step, who))


@pytest.mark.parametrize("participation", [3, "cyclic(3)"])
@pytest.mark.parametrize("message", [1, 15, 40, 200])
def test_the_downlink_is_what_a_client_missed_or_the_model(participation, message):
    run, last, costs = conditions(workers=20, participation=participation), {}, []
    for number in range(2000):
        for client in cohorts.of_round(run, number):
            missed = (number - last.get(client, -1)) * message
            costs.append(max(message, min(missed, 100)))
            last[client] = number
    assert cohorts.catching_up(run, message, 100) == pytest.approx(np.mean(costs), 0.02)


@pytest.mark.release
@pytest.mark.parametrize("n", [1, 2, 3, 8])
@pytest.mark.parametrize("name", ["c_lp_s", "gather_mean", "linear_mean", "ring_mean"])
def test_every_compressed_mean_takes_the_weights(name, n):
    rows = np.random.default_rng(0).normal(size=(n, 4099)).astype(np.float32)
    weights = np.arange(1.0, n + 1) / (n + 1) * 2

    def mean(x, weight):
        def call(**weight):
            average = getattr(primitives, name)
            return average(x, compressors.identity(), axis_name="w", **weight)[0]

        return call(weight=weight), with_weights(call, jnp.asarray(weights), "w")

    for found in jax.jit(jax.vmap(mean, axis_name="w"))(rows, weights):
        np.testing.assert_allclose(found[-1], np.average(rows, 0, weights), atol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("cohort", [2, 12])  # more than there are host devices
def test_bytes_include_the_state_of_the_model(lab, plain, cohort):
    changes = {"task": "own_federated:task(has_state=true)", "sharding": "iid"}
    changes |= {"workers": 15, "participation": cohort}
    status, out, _ = lab.run(**EPOCHS | changes)
    assert status == 0 and "round 3/3" in out and "downlink" in out
    summary, size = lab.summary("local_sgd"), 2 * 16 * cohort / 15
    for link in "uplink", "downlink":
        assert summary[f"{link}_bytes_per_worker"] == pytest.approx(size)
    assert summary["wire"]["bytes_per_worker"] == pytest.approx(
        2 * (1 - 1 / cohort) * size
    )
    assert (summary["rounds"], summary["epochs"]) == (3, pytest.approx(cohort / 5))


def test_a_weighted_task_sends_nothing_in_local_steps(lab, plain):
    changes = {
        "task": "own_federated:task(weighted=true)",
        "rounds": 2,
        "eval_every": 1,
    }
    local = [{"name": "local_sgd", "local_steps": 4}]
    status, out, _ = lab.run(**UNEQUAL | changes, algorithms=local)
    assert status == 0 and "equal weight" in out
    assert lab.summary("local_sgd")["wire"]["messages_per_worker"] == 1 / 4
    assert [x["step"] for x in lab.lines("local_sgd") if "eval/x0" in x] == [0, 4, 8]


@pytest.mark.release
def test_a_checkpoint_has_the_server_once_and_the_clients_that_had_a_turn(lab, plain):
    changes = {
        "workers": 100_000,
        "participation": "cyclic(2)",
        "algorithms": ["scaffold"],
    }
    assert lab.run(**EPOCHS | changes | {"sharding": "own_federated:one_each"})[0] == 0
    saved = arrays(lab, "scaffold")
    assert saved[".clients['ids']"].tolist() == [*range(6)]
    assert saved[".params"].shape == (4,) and max(x.size for x in saved.values()) == 24


@pytest.mark.release
def test_start_from_takes_the_model_of_the_server_inside_a_round(lab, plain):
    first = {
        "participation": 2,
        "algorithms": [{"name": "local_sgd", "local_steps": 5}],
    }
    assert lab.run(**UNEQUAL | first)[0] == 0
    *_, before, last = (x["eval/x0"] for x in lab.lines("local_sgd") if "eval/x0" in x)
    assert (
        lab.run(**EPOCHS, output="next", start_from=str(lab.folder("local_sgd")))[0]
        == 0
    )
    assert lab.lines("local_sgd", "next")[0]["eval/x0"] == last == before != 1


@pytest.mark.release
@pytest.mark.parametrize(
    "changes", [{}, {"participation": 2}, {"where": "devices", "sharding": "iid"}]
)
def test_a_full_gradient_has_all_samples_of_its_worker(lab, plain, changes):
    assert lab.run(**UNEQUAL | changes | {"batch_size": "full"})[0] == 0
    own = {"algorithms": ["own_federated:descent"], "accumulate": 2}
    assert lab.run(**UNEQUAL | changes | own)[0] == 0
    for name in "eval/x0", "epochs":
        assert lab.summary("descent")[name] == pytest.approx(lab.summary()[name], 1e-4)


@pytest.mark.release
def test_a_sweep_of_full_batches_equals_its_single_runs(lab, plain):
    common = UNEQUAL | {
        "batch_size": "full",
        "sharding": "shards(4)",
        "participation": 3,
    }
    grid = "--grid", "seed=0,1", "optimizer.learning_rate=0.01,0.05"
    path = lab.config(output=str(lab.root / "sweep"), **common)
    status, out, _ = lab.main("sweep", path, *grid)
    assert status == 0 and "programs" not in lab.sweep_logs()
    assert lab.run(**common, seed=1)[0] == 0
    found = {
        (x.run.seed, x.run.optimizer.learning_rate): x.summary["eval/x0"]
        for x in load(lab.root / "sweep")
    }
    assert len({*found.values()}) == 4
    assert found[1, 0.05] == pytest.approx(lab.summary()["eval/x0"], 1e-5)


def test_a_full_batch_names_the_rows_that_it_leaves_out(lab, plain):
    with pytest.warns(UserWarning, match="leaves out 2 of the 30"):
        (run,) = catalog.resolve(
            config.load(
                lab.config(
                    **UNEQUAL
                    | {
                        "workers": 4,
                        "sharding": "iid",
                        "batch_size": "full",
                        "output": str(lab.root),
                    }
                )
            )
        )
        train.execute(run, *tasks.with_data(run.task, 0, 4), Console(quiet=True))


def test_epochs_become_steps_and_a_flag_replaces_them(lab, plain):
    path = lab.config(**UNEQUAL, epochs=4)
    for flags, steps in ((), 12), (("--steps", "200"), 200), (("--rounds", "7"), 7):
        (run,) = catalog.resolve(cli.parse(["run", path, *flags]).experiment)
        assert run.steps == steps
        (lab.root / "run.yaml").write_text(config.dump(run))
        assert config.load_run(lab.root / "run.yaml").identity == run.identity


def test_the_steps_before_a_nan_are_recorded(lab):
    status, _, complaint = lab.run(optimizer={"learning_rate": 1e4}, eval_every=100)
    assert status == 1 and f"on step {lab.lines()[-1]['step'] + 1}," in complaint


@pytest.mark.parametrize("on_devices", [False, True])
def test_the_workers_own_models_are_tested_unless_turned_off(monkeypatch, on_devices):
    monkeypatch.setattr(evaluation, "_stays_on_devices", lambda: on_devices)
    calls, models = [], jnp.array([[0.0], [1.0], [2.0], [9.0]])
    args = lambda w, test: calls.append(1) or {"loss": w[0] ** 2}, models, (), None
    due = {"eval/loss": 9, "consensus/distance_sq": 12.5}
    assert evaluation.measure(*args, stacked=True, each_worker=False) == due
    assert len(calls) == 1
    due |= {
        f"eval/loss_worker_{k}": x for k, x in dict(min=0, max=81, mean=21.5).items()
    }
    assert evaluation.measure(*args, stacked=True) == due


@pytest.mark.release_except("changes1-the index -1", "changes23-Sample a cohort")
@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"sharding": "own_federated:bad_split(high)"}, "client 4 the index 30"),
        ({"sharding": "own_federated:bad_split(negative)"}, "the index -1"),
        ({"sharding": "own_federated:bad_split(empty)"}, "client 4 empty"),
        ({"sharding": "own_federated:bad_split(mask)"}, "np.flatnonzero"),
        ({"sharding": "own_federated:bad_split(count)"}, "returned 4 clients"),
        ({"sharding": "natural"}, "clients= to table or from_model"),
        ({"sharding": "dirichlet_classes(0.01)", "workers": 20}, "a client has 0"),
        ({"sharding": "shards(7)"}, "need 35 samples"),
        ({"algorithms": ["own_federated:fednova(fault=median)"]}, "weighting: equal"),
        ({"algorithms": ["own_federated:fednova(fault=always)"]}, "only in the last"),
        ({"algorithms": ["own_federated:fednova(fault=static)"]}, "cannot shape"),
        ({"algorithms": ["diloco(aggregator=median)"]}, "weighting: equal"),
        ({"algorithms": ["sparse_loco"]}, "weighting: equal"),
        ({"algorithms": ["scaffnew"]}, "in every exchange"),
        ({"algorithms": ["bytegrad"]}, "does not exchange models"),
        ({"algorithms": ["local_sgd(local_steps=5)"]}, "Remove one"),
        ({"algorithms": ["scaffold"]}, "up to 5 clients need"),
        ({"optimizer": "schedule_free_sgd(0.1)"}, "a second model"),
        ({"on_nan": "skip"}, "Use on_nan: stop"),
        ({"where": "devices", "background": True}, "combined with background"),
        ({"steps": 100}, "and so is steps"),
        ({"rounds": None}, "rounds: is required"),
        ({"local_epochs": None, "client_optimizer": "reset"}, "needs local_epochs"),
        ({"workers": 5000}, "Sample a cohort"),
    ],
)
def test_check_names_what_cannot_run(lab, plain, monkeypatch, changes, words):
    monkeypatch.setattr(memory, "memory_bytes", lambda: 100 if "need" in words else 1e9)
    status, _, complaint = lab.run("--check", **EPOCHS | changes)
    assert status == 2 and words in complaint


def test_a_sweep_trains_its_possible_settings(lab):
    path = lab.config(where="simulate", participation=2, output=str(lab.root / "runs"))
    status, _, _ = lab.main("sweep", path, "--grid", "batch_size=1000,16")
    assert status == 1 and len([*lab.root.glob("runs/*/*/summary.json")]) == 1


def test_an_undefined_metric_of_one_worker_is_left_out():
    models = np.array([[0.0], [1.0], [2.0]])
    metrics = evaluation.measure(
        lambda w, test: {"precision": w[0] or np.nan}, models, (), None, stacked=True
    )
    assert evaluation.require_finite(metrics)["eval/precision_worker_mean"] == 1.5
