"""``personal`` and ``local_only``: scores, statements and refusals.

test_runner_oracle.py holds their training to a plain loop, with all pairs of options.
"""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from sklearn import metrics

from bagua_jax import experiments
from bagua_jax._internal import baselines
from bagua_jax.experiments import ConfigError
from bagua_jax.experiments._costs import clock
from bagua_jax.experiments._setup import personal
from bagua_jax.experiments._step import own_models
from bagua_jax.experiments._step.federated import at_once
from bagua_jax.experiments._store import checkpoint
from bagua_jax.experiments.tasks import from_model

RNG = np.random.default_rng(0)
SITES = ["east", "north", "south", "west"]
FEDPER = {"name": "fedavg", "personal": "head"}
FEDBN = {"name": "fedavg", "personal": "BatchNorm"}
STEPS = {"local_epochs": None, "rounds": None, "steps": 6}


class Net(nn.Module):
    has_norm: bool = False

    @nn.compact
    def __call__(self, x, train=False):
        x = nn.Dense(5, use_bias=not self.has_norm, name="body")(x)
        if self.has_norm:
            x = nn.BatchNorm(use_running_average=not train, momentum=0.5)(x)
        return nn.Dense(2, name="head")(nn.tanh(x))


def rows(sizes):
    """Return inputs, labels and sites, shuffled. Each site has its own rule."""
    sites = RNG.permutation(np.repeat([*sizes], [*sizes.values()]))
    shift = np.unique(sites, return_inverse=True)[1][:, None] % 4
    x = np.float32(RNG.normal(size=(len(sites), 3)))
    y = 1 * (x[:, 0] * (-1) ** shift[:, 0] + RNG.normal(size=len(sites)) / 2 > 0)
    return np.float32(x + shift / 2), y, sites


X, Y, OWNERS = rows(dict(zip(SITES, (40, 9, 17, 24), strict=True)))
TEST = rows({"east": 50, "north": 1, "west": 12, "zoo": 7})  # zoo never trains


@pytest.fixture
def train(lab):
    def train(entry, task=None, **fields):
        config = {
            "experiment": "own",
            "workers": 4,
            "sharding": "natural",
            "local_epochs": 1,
            "rounds": 3,
            "batch_size": 8,
            "optimizer": {"learning_rate": 0.3},
            "algorithms": [entry],
        }
        config = {k: x for k, x in (config | fields).items() if x is not None}
        task = task or from_model(Net(), X, Y, clients=OWNERS, test=TEST)
        output = str(lab.root / "runs")
        runs = experiments.run(config, task=task, output=output, figures=False)
        return runs if "sweep" in fields else runs[0]

    return train


def logits(net, run, client, x):
    state = run.model("state", client=client) or {}
    return np.asarray(net.apply({"params": run.model(client=client), **state}, x))


def of_scikit_learn(y, outputs):
    predicted = outputs.argmax(1)
    return {
        "accuracy": metrics.accuracy_score(y, predicted),
        "loss": metrics.log_loss(y, jax.nn.softmax(outputs)[:, 1], labels=[0, 1]),
        "balanced_accuracy": metrics.balanced_accuracy_score(y, predicted),
        "f1": metrics.f1_score(y, predicted, average="macro"),
        "auc": metrics.roc_auc_score(y, outputs[:, 1] - outputs[:, 0]),
    }


def assert_scores(run, due):
    assert {name: run.summary[f"eval/{name}"] for name in due} == pytest.approx(
        due, rel=1e-5
    )


def assert_scored_by_client(net, run, test=TEST):
    x, y, sites = test
    outputs = np.empty((len(y), 2), np.float32)
    by_site = dict.fromkeys(SITES)
    for site in {*sites.tolist()}:
        own = sites == site
        outputs[own] = logits(net, run, site, x[own])
        by_site[site] = metrics.accuracy_score(y[own], outputs[own].argmax(1))
    worst = min(x for x in by_site.values() if x is not None)
    assert_scores(run, of_scikit_learn(y, outputs) | {"accuracy_client_min": worst})
    assert run.clients("accuracy") == pytest.approx(by_site)


# --- scores ---


@pytest.mark.release
@pytest.mark.parametrize(
    "fields",
    [{}, {"participation": 2}, {"participation": 2, "where": "devices"}],
    ids=["all", "sampled", "devices"],
)
@pytest.mark.parametrize(
    "entry", [FEDPER, FEDBN, "local_only"], ids=["FedPer", "FedBN", "alone"]
)
def test_each_row_is_scored_by_its_own_client(train, monkeypatch, entry, fields):
    monkeypatch.setattr(own_models, "_MAX_BYTES", 400)  # several calls
    net = Net(has_norm=True)
    run = train(entry, from_model(net, X, Y, clients=OWNERS, test=TEST), **fields)
    assert_scored_by_client(net, run)
    east, west = (
        jax.tree.leaves_with_path(
            [run.model(x, client=site) for x in ("params", "state")]
        )
        for site in ("east", "west")
    )
    part = "" if entry == "local_only" else entry["personal"]
    kept = 0
    for (path, a), (_, b) in zip(east, west, strict=True):
        is_kept = part in jax.tree_util.keystr(path)
        assert np.array_equal(a, b) != is_kept, path
        kept += is_kept * a.nbytes
    sent = (sum(x.nbytes for _, x in east) - kept) * fields.get("participation", 4) / 4
    assert run.summary["uplink_bytes_per_worker"] == sent
    assert run.summary["downlink_bytes_per_worker"] == sent
    cohort = fields.get("participation", 4)
    between_peers = 2 * (1 - 1 / cohort) * sent
    assert run.summary["wire"]["bytes_per_worker"] == pytest.approx(between_peers)


@pytest.mark.release
@pytest.mark.parametrize(
    "entry", [FEDPER | {"local_steps": 2}, "local_only"], ids=["FedPer", "alone"]
)
def test_without_clients_in_the_test_set_a_score_is_the_mean_of_own_models(
    train, capsys, entry
):
    net = Net(has_norm=True)
    x, y, _ = TEST
    fields = STEPS if entry == "local_only" else STEPS | {"participation": "cyclic(1)"}
    run = train(entry, from_model(net, X, Y, clients=OWNERS, test=(x, y)), **fields)
    each = [of_scikit_learn(y, logits(net, run, site, x)) for site in SITES]
    assert_scores(run, {name: np.mean([x[name] for x in each]) for name in each[0]})
    assert "the mean of the clients' own models" in capsys.readouterr().out
    if entry == "local_only":
        assert_scores(run, {"auc_worker_min": min(x["auc"] for x in each)})
        assert run.summary["wire"]["bytes_per_worker"] == 0


def halves(data, workers, seed):
    return [np.flatnonzero(data.owners // 2 == k) for k in range(workers)]


@pytest.mark.release
def test_a_client_has_the_model_of_the_worker_with_all_its_rows(train):
    run = train(FEDPER, workers=2, sharding=halves)
    assert_scored_by_client(Net(), run)
    east, north, south = (run.model(client=x)["head"]["bias"] for x in SITES[:3])
    assert (east == north).all() and (east != south).all()

    run = train(FEDPER, sharding="iid")  # no worker is a site
    x, y, sites = TEST
    correct = np.mean([logits(Net(), run, k, x).argmax(1) == y for k in range(4)], 0)
    assert_scores(run, {"accuracy": correct.mean()})
    assert run.clients("accuracy")["west"] == pytest.approx(
        correct[sites == "west"].mean()
    )


class Centered(Net):
    def __call__(self, x, train=False):
        return super().__call__(x - x.mean(0, keepdims=True), train)


@pytest.mark.release
def test_a_model_that_reads_its_whole_batch_gets_the_rows_of_one_client(train):
    task = from_model(Centered(), X, Y, clients=OWNERS, test=TEST)
    assert_scored_by_client(Centered(), train(FEDPER, task))


class Transposed(Net):
    def __call__(self, x, train=False):
        return super().__call__(x, train).T


@pytest.mark.release
def test_an_own_loss_gets_the_outputs_of_all_clients_at_once(train):
    def loss(outputs, y):
        return optax.softmax_cross_entropy_with_integer_labels(outputs.T, y).max()

    task = from_model(Transposed(), X, Y, clients=OWNERS, test=TEST, loss=loss)
    run = train(FEDPER, task)
    x, y, sites = TEST
    each = [
        loss(logits(Transposed(), run, site, x[sites == site]), y[sites == site])
        for site in {*sites.tolist()}
    ]
    assert_scores(run, {"loss": float(max(each))})


@pytest.mark.release
@pytest.mark.parametrize("entry", [FEDBN, "local_only"], ids=["FedBN", "alone"])
def test_ten_thousand_clients(train, entry):
    sizes = dict(enumerate(RNG.integers(1, 6, 10_000).tolist()))
    x, y, owners = rows(sizes)
    test = x_test, y_test, tested = rows(sizes | {0: 3_000})
    net = Net(has_norm=True)
    task = from_model(net, x, y, clients=owners, test=test)
    run = train(entry, task, workers=10_000, participation=2_000, batch_size=4)
    # Each call of `model` reads the checkpoint, so all clients come from one reading.
    _, arrays = checkpoint.newest(run.folder / "checkpoints")
    ids = arrays[".clients['ids']"]
    assert run.summary["own_models"]["without_turn"] == sorted({*sizes} - {*ids})
    client = run.summary["own_models"]["without_turn"][0]
    first = {"params": run.model(client=client), **run.model("state", client=client)}

    def of_rows(path, leaf):
        top = ".params" if path[0].key == "params" else ".task.model['batch_stats']"
        name = f".clients['rows'][{top + jax.tree_util.keystr(path[1:])!r}]"
        table = np.repeat(np.asarray(leaf)[None], len(sizes), 0)
        table[ids] = arrays.get(name, leaf)
        return table[tested]

    outputs = jax.vmap(net.apply)(jax.tree.map_with_path(of_rows, first), x_test)
    assert_scores(run, of_scikit_learn(y_test, np.asarray(outputs)))
    correct = np.asarray(outputs).argmax(1) == y_test
    due = np.bincount(tested, correct) / np.bincount(tested)
    assert [*run.clients("accuracy").values()] == pytest.approx(due)
    own = tested == ids[-1]
    np.testing.assert_allclose(
        logits(net, run, int(ids[-1]), x_test[own]), outputs[own], atol=1e-6
    )


# --- other options ---


@pytest.mark.release
@pytest.mark.parametrize("way", ["at_once", "step_by_step"])
def test_an_optimizer_that_copies_the_model_starts_from_the_clients_own(
    train, monkeypatch, way
):
    def anchored(learning_rate):
        """Return half of the way to the parameters that the round began with."""

        def update(grads, start, params):
            step = lambda g, a, x: (a - x) / 2 - learning_rate * g  # noqa: E731
            return jax.tree.map(step, grads, start, params), start

        return optax.GradientTransformation(lambda params: params, update)

    if way == "step_by_step":
        monkeypatch.setattr(at_once, "_MAX_MODEL_BYTES", 0)
    task = from_model(Net(), X, Y, clients=OWNERS, test=TEST)
    optimizer = {"name": anchored, "learning_rate": 0.3}
    run = train("local_only", task, optimizer=optimizer, batch_size="full")
    x = task.init(jax.random.key(0))
    batch = {"x": X[OWNERS == "west"], "y": Y[OWNERS == "west"]}
    for _ in range(3):
        gradient = jax.grad(task.loss)(x, batch, jax.random.key(0))
        x = optax.tree.add_scale(x, -0.3, gradient)
    assert optax.tree.norm(optax.tree.sub(run.model(client="west"), x)) < 1e-5


@pytest.mark.release
@pytest.mark.parametrize(
    "entry", [FEDPER, {"name": "local_only"}], ids=["FedPer", "alone"]
)
@pytest.mark.parametrize("steps", [None, 2])
def test_late_clients_keep_their_own_leaves(train, entry, steps):
    """With a rate of 0 on the server, a head must not notice that it is late."""
    if entry is FEDPER:
        entry = entry | {"name": "fedbuff", "outer_learning_rate": 1e-30}
    fields = {"step_seconds": "0.1+0.2", "batch_size": "full", "link": "1mbit"}
    if steps:
        entry = entry | {"local_steps": steps}
        fields["local_epochs"] = None
    task = from_model(Net(), X, Y, clients=OWNERS, test=TEST)
    run = train(entry | {"wait": {"first": 2}}, task, rounds=7, **fields)
    timeline = clock.timed(run.run)._timeline
    assert timeline.staleness.max() > 0
    assert_scored_by_client(Net(), run)
    for number, site in enumerate(SITES):
        x = task.init(jax.random.key(0))
        batch = {"x": X[site == OWNERS], "y": Y[site == OWNERS]}
        of_server = {"body": x["body"]} if "personal" in entry else {}
        for _ in range(np.sum(timeline.who == number)):
            for _ in range(steps or 1):
                gradient = jax.grad(task.loss)(x, batch, jax.random.key(0))
                x = optax.tree.add_scale(x, -0.3, gradient)
            x |= of_server
        assert optax.tree.norm(optax.tree.sub(run.model(client=site), x)) < 1e-5


@pytest.mark.release
def test_a_link_takes_no_time_if_nothing_is_sent(train):
    runs = [train("local_only", step_seconds=0.1, link=x) for x in (None, "1mbit@50ms")]
    assert runs[0].summary["clock/seconds"] == runs[1].summary["clock/seconds"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("entry", "fields"),
    [(FEDPER, {}), (FEDPER | {"local_steps": 2}, STEPS), ("local_only", STEPS)],
)
def test_a_sweep_equals_its_single_runs(train, entry, fields):
    sweep = {"seed": [0, 1], "optimizer.learning_rate": [0.1, 0.3]}
    runs = train(entry, sweep=sweep, **fields)
    alone = train(entry, seed=1, experiment="alone", **fields)
    (same,) = (
        x for x in runs if (x.run.seed, x.run.optimizer.learning_rate) == (1, 0.3)
    )
    assert same.clients("accuracy") == alone.clients("accuracy")
    assert same.summary["eval/loss"] == pytest.approx(alone.summary["eval/loss"], 1e-5)


@pytest.mark.release
def test_a_custom_method_may_keep_whole_models_and_communicate(train, plain):
    run = train("own_federated:pulled", participation=2)
    assert_scored_by_client(Net(), run)
    assert run.summary["uplink_bytes_per_worker"] == 32 * 4 / 2
    assert run.summary["downlink_bytes_per_worker"] == 32 * 4 / 2


@pytest.mark.release
def test_clients_may_begin_with_one_model_but_not_with_an_average(train):
    shared = train("fedavg")
    tuned = train("local_only", start_from=str(shared.folder))
    assert tuned.metrics[0]["eval/loss"] == pytest.approx(shared.summary["eval/loss"])
    jax.tree.map(
        np.testing.assert_array_equal, tuned.model(client="zoo"), shared.model()
    )
    assert_scored_by_client(Net(), tuned)
    with pytest.raises(ConfigError, match="Write participation: 1.0"):
        train("local_only", start_from=str(shared.folder), **STEPS)
    train("local_only", start_from=str(shared.folder), participation=1.0, **STEPS)
    with pytest.raises(ConfigError, match="has its own model.* resume_from="):
        train("fedavg", start_from=str(tuned.folder))
    with pytest.raises(ConfigError, match="so personal must be None"):
        train(FEDPER, resume_from=str(shared.folder))
    alone = train("local_only", sharding="iid", **STEPS)
    with pytest.raises(ConfigError, match="so workers must be 4"):
        train(
            "local_only",
            sharding="iid",
            workers=2,
            resume_from=str(alone.folder),
            **STEPS,
        )


# --- statements, models and refusals ---


@pytest.mark.release
def test_untrained_clients_are_stated_and_no_average_is_exported(train, lab, capsys):
    task = from_model(Net(), X, Y, clients=OWNERS, test=TEST)
    run = train(FEDPER, task, participation="cyclic(1)")
    said = " ".join(capsys.readouterr().out.split())
    assert "keeps head/bias, head/kernel (12 of 32 parameters)" in said
    compared = " ".join(lab.main("compare", str(run.folder))[1].split())
    for text in said, compared:
        assert "the client zoo had no training rows" in text
        assert "the client west had no turn" in text
    first = task.init(jax.random.key(0))["head"]["kernel"]
    for site in "west", "zoo":
        np.testing.assert_array_equal(run.model(client=site)["head"]["kernel"], first)
    assert_scored_by_client(Net(), run)

    with pytest.raises(ConfigError, match=r"never scored.*model\(client='east'\)"):
        run.model()
    with pytest.raises(ConfigError, match="no client 0. Its 5 clients are .*'east'"):
        run.model(client=0)
    export = "export", str(run.folder), str(lab.root / "model.npz")
    status, _, err = lab.main(*export)
    assert status == 2 and "--client east" in err
    assert lab.main(*export, "--client", "east")[0] == 0
    np.testing.assert_array_equal(
        np.load(export[2])["['head']['bias']"], run.model(client="east")["head"]["bias"]
    )


@pytest.mark.release
def test_notes_name_only_the_runs_that_they_are_true_of(train, capsys):
    train("fedavg", sweep={"personal": [None, "head"]})
    assert "\nfedavg with own models: each test row" in capsys.readouterr().out
    train("local_only", personal="head")
    assert "each client keeps head" not in capsys.readouterr().out
    train("local_only(local_steps=2)", local_epochs=None)
    assert "took 0 rounds" not in capsys.readouterr().out


def test_own_models_far_from_the_common_optimum_are_not_blamed_on_the_rate(lab):
    flags = "--algorithms", "local_only", "--steps", "20", "--no-figures"
    status, _, err = lab.main("run", "quadratic", *flags, "--output", str(lab.root))
    said = " ".join(err.split())
    assert status == 0 and "fit their own data" in said and "learning rate" not in said


@pytest.mark.release
@pytest.mark.parametrize("known", baselines.PERSONAL, ids=lambda x: x.name)
def test_the_line_for_a_papers_name_keeps_its_layers(train, known):
    task = from_model(Net(has_norm=True), X, Y, clients=OWNERS, test=TEST)
    run = train(known.line, task, local_epochs=None, rounds=1)
    east, west = (run.model(client=site) for site in ("east", "west"))
    kept = [k for k in east if optax.tree.norm(optax.tree.sub(east[k], west[k]))]
    assert kept == [{"FedPer": "head", "FedBN": "BatchNorm_0"}[known.name]]


@pytest.mark.release
def test_a_run_with_one_model_gives_it_to_each_client(train):
    run = train("fedavg")
    jax.tree.map(np.testing.assert_array_equal, run.model(client="zoo"), run.model())
    with pytest.raises(ConfigError, match="no client 'wset'"):
        run.model(client="wset")
    with pytest.raises(ConfigError, match="mean of its workers' models, which differ"):
        train("decentralized", **STEPS).model(client="east")


class WithNNX(nnx.Module):
    def __init__(self, rngs):
        self.first = nnx.BatchNorm(3, rngs=rngs)
        self.dense = nnx.Linear(3, 2, rngs=rngs)
        self.last = nnx.BatchNorm(2, rngs=rngs)

    def __call__(self, x):
        return self.last(self.dense(self.first(x)))


class WithEquinox(eqx.Module):
    first: eqx.nn.BatchNorm
    dense: eqx.nn.Linear
    last: eqx.nn.BatchNorm

    def __init__(self, key):
        self.first = eqx.nn.BatchNorm(3, "batch", mode="batch")
        self.dense = eqx.nn.Linear(3, 2, key=key)
        self.last = eqx.nn.BatchNorm(2, "batch", mode="batch")

    def __call__(self, x, state):
        x, state = self.first(x, state)
        return self.last(self.dense(x), state)


@pytest.mark.release
@pytest.mark.parametrize("make", [lambda key: WithNNX(nnx.Rngs(key)), WithEquinox])
def test_the_statistics_of_a_layer_stay_with_it_in_every_library(train, make):
    task = from_model(make, X, Y, clients=OWNERS)
    run = train({"name": "fedavg", "personal": "first"}, task)
    states = (jax.tree.leaves(run.model("state", client=x)) for x in SITES[:2])
    for a, b in zip(*states, strict=True):
        if a.shape:  # the first layer has 3 features
            assert np.array_equal(a, b) == (a.shape == (2,))
    assert run.model(client="east", into=make(jax.random.key(1)))


@pytest.mark.quick
def test_a_part_of_a_path_does_not_end_inside_a_number():
    paths = "Dense_1/bias", "Dense_10/bias", "lm_head/w", "head/w", "layers/21/w"
    due = {
        "Dense": paths[:2],
        "Dense_1": paths[:1],
        "head": paths[2:4],
        "/head/": paths[3:4],
        "1/": paths[:1],
        "layers/2": (),
    }
    assert {x: tuple(p for p in paths if personal.is_in(x, p)) for x in due} == due


@pytest.mark.parametrize(
    ("entry", "fields", "words"),
    [
        (FEDPER | {"personal": "haed"}, {}, "'haed' selects nothing.* head/kernel"),
        (FEDPER | {"personal": ["head", "neck"]}, {}, "'neck' selects nothing"),
        (FEDPER | {"personal": []}, {}, r"\[\] selects nothing"),
        (FEDPER | {"personal": ""}, {}, "'' selects nothing"),
        (FEDPER | {"personal": True}, {}, "personal: must be text"),
        (FEDPER | {"personal": "bias, kernel"}, {}, "every parameter.* local_only"),
        ("gradient_allreduce", STEPS | {"personal": "head"}, "nothing would train"),
        (
            "decentralized",
            STEPS | {"personal": "head"},
            "personal: .* fixed neighbours",
        ),
        (FEDPER | {"local_steps": 2}, STEPS | {"per_node": 2}, "personal: .* per_node"),
        ("local_only", {"local_epochs": None}, "local_steps: is missing, and rounds"),
    ],
)
def test_refusals_come_before_any_training(train, lab, entry, fields, words):
    with pytest.raises(ConfigError, match=words):
        train(entry, **fields)
    assert not [*lab.root.rglob("metrics.jsonl")]


def test_a_task_that_cannot_score_rows_apart_is_refused(train):
    task = from_model(Net(), X, Y, clients=OWNERS)
    task = task._replace(evaluate=lambda params, test: {"loss": jnp.zeros(())})
    with pytest.raises(ConfigError, match="own evaluate takes one model"):
        train(FEDPER, task)

    class WithPenalty(Net):
        def __call__(self, x, train=False):
            outputs = super().__call__(x, train)
            return outputs, jnp.mean(outputs**2)

    task = from_model(WithPenalty(), X, Y, clients=OWNERS, loss=lambda x, y: x[1])
    with pytest.raises(ConfigError, match="has no axis of samples"):
        train(FEDPER, task)


@pytest.mark.release_except("async")
@pytest.mark.parametrize("command", ["async", "tune", "wire"])
def test_commands_without_clients_refuse_personal(lab, command):
    entry = FEDPER | {"local_steps": 2}
    flags = ["--network", "1gbit"] * (command == "tune")
    status, _, err = lab.main(command, lab.config(algorithms=[entry]), *flags)
    assert status == 2 and "personal: works only with `bagua-jax run`" in err


@pytest.mark.parametrize("command", ["async", "tune", "what-if"])
def test_commands_about_one_model_refuse_local_only(lab, command):
    flags = ["--network", "1gbit"] * (command != "async")
    flags += ["--cluster", "2x2", "--compute", "0.1"] * (command == "what-if")
    status, _, err = lab.main(command, lab.config(algorithms=["local_only"]), *flags)
    assert status == 2 and "their own models" in err
