"""Tasks with a random key and a model state, and tasks made from a model."""

import dataclasses
import gc
import tracemalloc
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

from bagua_jax import Workers
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step import program
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._store import checkpoint
from bagua_jax.experiments.config.messages import RunError, describe_exception
from bagua_jax.experiments.tasks import Data, Task, _checks, _owners, from_model

pytestmark = pytest.mark.quick

eqx = pytest.importorskip("equinox")

RNG = np.random.default_rng(0)
Y = RNG.integers(3, size=240)
X = 5 + 2 * np.eye(3, 6)[Y] + 0.5 * RNG.normal(size=(240, 6))


def tracker() -> Task:
    """A running mean of the inputs as state, and a random number as the gradient."""

    def loss(params, batch, key, state):
        new = {"mean": 0.5 * state["mean"] + batch.mean(), "calls": state["calls"] + 1}
        return params[0] * jax.random.uniform(key) + 0 * batch.mean(), new

    def data(seed, workers):
        return Data(np.arange(64, dtype=np.float32), np.arange(64) // 16, None)

    return Task(
        "tracker",
        lambda key: jnp.zeros(1),
        loss,
        data,
        lambda params, test, state: {"mean": state["mean"], "x": params[0]},
        takes_key=True,
        init_state=lambda key: {"mean": jax.random.uniform(key), "calls": jnp.int32(0)},
    )


@pytest.fixture
def tracked(lab, monkeypatch):
    monkeypatch.setitem(tasks.TASKS, "tracker", tracker)
    return lambda *flags, **changes: lab.run(
        *flags, **{"task": "tracker", "batch_size": 4} | changes
    )


def steps_of(task, batches, *, on_devices=False, **fields):
    """Return the states before and after each step of local SGD, which never mixes."""
    n = batches.shape[1]
    raw = {"experiment": "x", "task": "quadratic", "workers": n, "steps": 1000}
    raw |= {"algorithms": [{"name": "local_sgd", "local_steps": 100}]}
    raw |= {"optimizer": {"learning_rate": 1.0}, "batch_size": 4}
    (run,) = catalog.resolve(config.parse_experiment(raw | fields))
    workers = Workers.devices(n) if on_devices else Workers.simulate(n)
    init, step = program.functions(RunParts(run, task), workers.axis_name)
    params = task.init(jax.random.key(0))
    step = workers.spmd(step, in_specs=(workers.specs(init, params), workers.spec))
    states = [workers.spmd(init)(params)]
    for batch in batches:
        states.append(jax.block_until_ready(step(states[-1], batch))[0])
    return jax.device_get(states)


@pytest.mark.release_except("1-1-False")
@pytest.mark.parametrize(
    ("n", "accumulate", "on_devices"), [(1, 1, False), (3, 2, False), (2, 2, True)]
)
def test_each_worker_keeps_its_state_and_draws_its_own_keys(n, accumulate, on_devices):
    batches = RNG.normal(size=(3, n, 4 * accumulate)).astype(np.float32)
    states = steps_of(tracker(), batches, on_devices=on_devices, accumulate=accumulate)
    expected = states[0].task.model["mean"]
    for part in batches.reshape(3, n, accumulate, 4).swapaxes(1, 2).reshape(-1, n, 4):
        expected = 0.5 * expected + part.mean(1)
    np.testing.assert_allclose(states[-1].task.model["mean"], expected, atol=1e-6)
    assert states[-1].task.model["calls"].tolist() == [3 * accumulate] * n
    draws = -np.diff([state.params for state in states], axis=0)
    assert len(np.unique(draws.round(5))) == 3 * n
    assert 0 < draws.min() < draws.max() < 1


def test_a_skipped_step_leaves_the_model_state_as_it_was():
    batches = np.ones((2, 2, 4), np.float32)
    batches[0, 1, 0] = np.nan
    before, skipped, after = steps_of(
        tracker(), batches, on_nan="skip", compute="bfloat16"
    )
    np.testing.assert_equal(skipped.task.model, before.task.model)
    assert after.task.model["calls"].tolist() == [1, 1]
    assert after.task.model["mean"].dtype == np.float32


@pytest.mark.release
def test_a_run_evaluates_the_mean_state_sends_none_of_it_and_resumes(lab, tracked):
    assert tracked()[0] == 0
    _, arrays = checkpoint.newest(lab.folder() / "checkpoints")
    means = arrays[".task.model['mean']"]
    assert len({*means.tolist()}) == 4
    assert lab.summary()["eval/mean"] == pytest.approx(means.mean())
    assert lab.summary()["wire"]["bytes_per_worker"] == 2 * 3 / 4 * 4  # one float
    whole = lab.metrics()
    (lab.folder() / "summary.json").unlink()
    (lab.folder() / "checkpoints" / "12").rename(lab.root / "12")
    assert "continues after step 8" in tracked()[1]
    assert lab.metrics() == whole
    for field in ("resume_from", "start_from"):
        more = {field: str(lab.folder()), "workers": 2, "output": field}
        assert tracked(where="simulate", **more)[0] == 0
        first = lab.lines(output=field)[0]
        assert first["eval/mean"] == pytest.approx(means.mean())


@pytest.mark.release
def test_runs_that_share_a_program_draw_the_keys_of_their_own_seed(lab, tracked):
    assert tracked(where="simulate", seed=1, output="alone")[0] == 0
    path = lab.config(task="tracker", batch_size=4, where="simulate")
    flags = "--grid", "seed=0,1", "--output", str(lab.root / "runs")
    status, out, _ = lab.main("sweep", path, *flags)
    assert status == 0 and "programs" not in lab.sweep_logs()
    from bagua_jax.experiments import load

    first, second = (run.metrics[-1] for run in load(lab.root / "runs"))
    assert second == pytest.approx(lab.lines(output="alone")[-1], rel=1e-5)
    assert abs(first["eval/x"] - second["eval/x"]) > 1e-3


@pytest.mark.release
def test_asynchronous_workers_keep_and_record_their_state(lab):
    (lab.root / "own.py").write_text(
        "import jax, jax.numpy as jnp, numpy as np\n"
        "from bagua_jax.experiments.tasks import Data, Task\n"
        "task = Task('t', lambda key: jnp.zeros(2),\n"
        "  lambda p, b, key, state: (p[0] * jax.random.normal(key), state + b[0]),\n"
        "  lambda seed, n: Data(np.repeat(np.float32([1, 3]), 16), np.arange(32), 0),\n"
        "  lambda p, test, state: {'total': state},\n"
        "  takes_key=True, init_state=lambda key: jnp.zeros(()))\n"
    )
    path = lab.config(task="own:task", workers=2, algorithms=["decentralized"])
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(lab.root)
        patch.syspath_prepend(lab.root)
        status, out, err = lab.main("async", path, "--exchange", "pairs", "--replay")
    assert status == 0, err
    from bagua_jax.experiments import load

    (run,) = load(lab.root / "runs")
    assert run.summary["eval/total"] == 12 * (1 + 3) / 2
    assert "bit for bit" in out


# --- from_model ---


class Linen(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        x = nn.BatchNorm(use_running_average=not train, momentum=0.5)(x)
        return nn.Dense(3)(nn.Dropout(0.5, deterministic=not train)(x))


class LinenWithField(nn.Module):
    deterministic: bool = False

    @nn.compact
    def __call__(self, x):
        x = nn.BatchNorm(self.deterministic, momentum=0.5)(x)
        return nn.Dense(3)(nn.Dropout(0.5, deterministic=self.deterministic)(x))


def make_nnx(key):
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)
    rngs = nnx.Rngs(key)
    norm = nnx.BatchNorm(6, momentum=0.5, rngs=rngs)
    return nnx.Sequential(
        norm, nnx.Dropout(0.5, rngs=rngs), nnx.Linear(6, 3, rngs=rngs)
    )


def make_equinox(key):
    norm = eqx.nn.BatchNorm(6, "rows", momentum=0.5, mode="batch")
    return eqx.nn.Sequential([norm, eqx.nn.Dropout(0.5), eqx.nn.Linear(6, 3, key=key)])


MODELS = {
    "linen": Linen,
    "linen field": LinenWithField,
    "nnx": lambda: make_nnx,
    "nnx module": lambda: make_nnx(0),
    "equinox": lambda: make_equinox,
    "equinox with state": lambda: eqx.nn.make_with_state(make_equinox),
}


@pytest.mark.release_except("linen field")
@pytest.mark.parametrize("name", MODELS)
def test_a_model_has_dropout_and_statistics_only_in_training(name):
    task = from_model(MODELS[name](), X, Y)
    data = tasks.data_of(task, 0, 1)
    params, state = jax.jit(task.params_and_state)(jax.random.key(0))
    assert sum(x.size for x in jax.tree.leaves(params)) == 2 * 6 + 6 * 3 + 3
    loss = jax.jit(lambda key: task.loss_and_state(params, data.train, state, key))
    (first, new), (again, _), (other, _) = (loss(jax.random.key(i)) for i in (1, 1, 2))
    assert first == again != other
    half = 0.5 * data.train["x"].mean(0)
    vectors = [x for x in jax.tree.leaves(new) if x.shape == (6,)]
    assert any(np.allclose(x, half, rtol=1e-4) for x in vectors)
    # Without dropout and batch statistics, a sample's loss does not depend on others.
    judge = jax.jit(lambda test: task.metrics(params, test, new)["loss"])
    halves = [jax.tree.map(lambda x, i=i: x[:20][i::2], data.test) for i in (0, 1)]
    whole = judge(jax.tree.map(lambda x: x[:20], data.test))
    assert whole == pytest.approx(np.mean([*map(judge, halves)]), rel=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("name", ["linen", "nnx", "equinox"])
def test_a_model_of_each_library_learns_on_devices(name, lab, monkeypatch):
    monkeypatch.setitem(tasks.TASKS, "model", lambda: from_model(MODELS[name](), X, Y))
    status, _, err = lab.run(
        task="model", steps=30, sharding="iid", checkpoint_every=30
    )
    assert status == 0, err
    assert lab.summary()["eval/accuracy"] > 0.9
    if name == "equinox":  # its statistics are a collective, which must stay local
        on_devices = lab.summary()
        more = {"steps": 30, "sharding": "iid", "where": "simulate", "output": "other"}
        assert lab.run(task="model", **more)[0] == 0
        loss = lab.summary(output="other")["eval/loss"]
        assert on_devices["eval/loss"] == pytest.approx(loss, rel=1e-4)
        assert on_devices["wire"]["bytes_per_worker"] == 2 * 3 / 4 * 33 * 4


@pytest.mark.release
def test_equinox_layers_compute_what_they_do_under_a_named_axis():
    task, key = (
        from_model(make_equinox, X, Y, loss=lambda y, _: y**2),
        jax.random.key(0),
    )
    batch = {"x": np.float32(X[:9]), "y": Y[:9]}
    params, state = task.params_and_state(key)
    ours = jax.jit(jax.value_and_grad(task.loss, has_aux=True))
    (loss, new), grads = ours(params, batch, key, state)

    @eqx.filter_jit
    @eqx.filter_value_and_grad(has_aux=True)
    def plain(model, state):
        one = lambda x, key: model(x, state, key=key)  # noqa: E731
        mapped = jax.vmap(one, out_axes=(0, None), axis_name="rows")
        y, new = mapped(batch["x"], jax.random.split(key, 9))
        return jnp.mean(y**2), new

    expected, model = plain(*eqx.nn.make_with_state(make_equinox)(key))
    found = loss, *new["state"].values(), grads["layers/0/weight"]
    wanted = *jax.tree.leaves(expected), model.layers[0].weight
    for x, y in zip(found, wanted, strict=True):
        np.testing.assert_allclose(x, y, rtol=1e-4)


def test_a_regression_has_the_squared_error_without_broadcasting():
    y = X.sum(1)
    task = from_model(nn.Dense(1), X[:200], y[:200], test=(X[200:], y[200:]))
    params = {"kernel": np.ones((6, 1)), "bias": np.ones(1)}
    assert task.init_state is None
    assert task.evaluate(params, task.data(0, 1).test) == {
        "loss": pytest.approx(1, 1e-4)
    }


@pytest.mark.parametrize(
    ("x", "y", "message"),
    [
        (X, Y - 1, "classes must be from 0 to 2; y has -1 to 1"),
        (X, Y + 1, "classes must be from 0 to 2; y has 1 to 3"),
        (X, np.c_[Y, Y], r"classes must have the shape \(\); y has \(2,\)"),
        (X, Y[1:], "equally many samples"),
        (X, Y.astype(str), "must be numbers"),
        (np.where(X == X[7, 2], np.nan, X), Y, r"x has nan at index \[7, 2\]"),
    ],
)
def test_data_that_do_not_fit_the_model_are_refused(x, y, message):
    with pytest.raises(ValueError, match=message):
        from_model(nn.Dense(3), x, y)


@pytest.mark.parametrize("y", [Y[:, None], np.eye(3, dtype=bool)[Y], np.eye(3)[Y]])
def test_classes_may_be_a_column_or_one_hot_rows(y):
    data = from_model(nn.Dense(3), X, y, test=(X[:9], y[:9])).data(0, 1)
    np.testing.assert_array_equal(data.train["y"], Y)
    np.testing.assert_array_equal(data.test["y"], Y[:9])


def test_classes_that_would_not_be_trained_as_classes_are_named():
    with pytest.raises(ValueError, match="fits only the classes 0 and 1; got 0 to 2"):
        from_model(nn.Dense(1), X, Y)


@pytest.mark.parametrize(
    ("outputs", "y", "loss"),
    [
        (1, X[:, 0], lambda o, y: (o - y) ** 2),
        (1, X[:, :1], lambda o, y: abs(o[:, 0] - y).mean()),
        (1, Y > 0, optax.sigmoid_binary_cross_entropy),
        (2, X[:, 0], lambda o, y: (o[:, :1] - y) ** 2 / jnp.exp(o[:, 1:]) + o[:, 1:]),
        (1, {"y": Y}, lambda o, y: jnp.where(y["y"] > 0, o, -o)),
    ],
)
def test_a_loss_that_broadcasts_is_refused(outputs, y, loss):
    with pytest.raises(ValueError, match=r"broadcasts .*outputs.reshape\(y.shape\)"):
        from_model(nn.Dense(outputs), X, y, loss=loss)


@pytest.mark.parametrize(
    "loss",
    [
        lambda o, y: (o.reshape(y.shape) - y) ** 2 * jnp.ones(1),
        lambda o, y: abs(o - y[None, :]),
        lambda o, y: jax.nn.softplus((o - o[:, 0]) * jnp.sign(y[:, None] - y)),
        lambda o, y: jnp.log(((y[:, None] >= y) * jnp.exp(o)).sum(0)) - o[:, 0],
    ],
    ids=["cured", "all pairs", "ranking", "Cox"],
)
def test_a_loss_of_pairs_is_accepted(loss):
    assert from_model(nn.Dense(1), X, X[:, 0], loss=loss).title == "Dense"


# --- mistakes in a task of the user ---


def linear(y, loss, x=X) -> Task:
    data = Data((x.astype(np.float32), y), y, None)
    init = lambda key: jnp.zeros((6, 2))  # noqa: E731
    return Task("t", init, lambda p, b: loss(b[0] @ p, b[1]), lambda *_: data, dict)


def test_negative_labels_are_refused_only_if_the_loss_takes_them_for_another_class():
    signs = 2 * (Y > 0) - 1
    entropy = optax.softmax_cross_entropy_with_integer_labels
    with pytest.raises(RunError, match=r"label -1 .* cannot tell it from the label 1"):
        tasks.data_of(linear(signs, lambda *a: entropy(*a).mean()), 0, 1)
    hinge = linear(signs, lambda scores, y: jnp.maximum(0, 1 - y * scores[:, 0]).mean())
    assert (tasks.data_of(hinge, 0, 1).labels == signs).all()
    with pytest.raises(RunError, match=r"label -1 .* cannot tell it from the label 1"):
        tasks.data_of(linear(-(Y % 2), lambda *a: entropy(*a).mean()), 0, 1)


def test_a_nan_in_the_data_is_refused_unless_it_is_masked_or_skipped():
    task = linear(Y, lambda scores, y: scores.mean(), np.where(X == X[7, 2], np.nan, X))
    data = tasks.data_of(task, 0, 1)
    with pytest.raises(config.ConfigError, match=r"train\[0\] has nan at index \[7, 2"):
        _checks.require_masked(task, data, 4, skips=False)
    _checks.require_masked(task, data, 4, skips=True)
    masked = task._replace(loss=lambda p, b: (jnp.nan_to_num(b[0]) @ p).mean())
    _checks.require_masked(masked, data, 4, skips=False)
    tested = masked._replace(evaluate=lambda p, test: {"loss": task.loss(p, test)})
    with pytest.raises(config.ConfigError, match=r"test\[0\] has nan .* a metric"):
        _checks.require_masked(tested, data._replace(test=data.train), 4, skips=True)


@pytest.mark.parametrize("metric", [np.asarray, float, lambda x: x[x > 0]])
def test_numpy_in_an_evaluation_is_advised_a_callback_that_works(metric):
    task = linear(Y, lambda scores, y: scores.mean())
    shards = tasks.Shards.deal(task.data(0, 1), 1, "iid", 4, 0)
    wrong = task._replace(evaluate=lambda p, test: {"m": metric(p.sum())})
    with pytest.raises(RunError, match=r"traces .*jax\.pure_callback"):
        tasks.try_out(wrong, shards, None)

    def evaluate(params, test):
        scalar = jax.ShapeDtypeStruct((), np.float32)
        return {
            "m": jax.pure_callback(lambda x: np.float32(np.median(x)), scalar, test)
        }

    assert tasks.try_out(task._replace(evaluate=evaluate), shards, X) == ["m"]


def plain_linen(train: bool = True) -> Task:
    model = Linen()
    return Task(
        "t",
        lambda key: model.init(key, X[:2], False),
        lambda variables, x: model.apply(variables, x, train).mean(),
        lambda seed, workers: Data(X, Y, X),
        lambda variables, x: {"loss": 0.0},
    )


def test_statistics_among_the_parameters_are_named_with_the_line_and_the_cure():
    task = tasks.load(f"{__name__}:plain_linen")
    shards = tasks.Shards.deal(task.data(0, 1), 1, "iid", 4, 0)
    with pytest.raises(RunError, match=r"such as \['batch_stats'.*init_state"):
        tasks.try_out(task, shards, X)
    variables = task.init(jax.random.key(0))
    hidden = task._replace(
        init=lambda key: 0.0, loss=lambda _, x: task.loss(variables, x)
    )
    with pytest.raises(RunError, match=r"test_model_tasks.py, line \d+\).*init_state"):
        tasks.try_out(hidden, shards, X)


def test_an_error_inside_a_library_names_the_callers_line():
    with pytest.raises(TypeError) as caught:
        dataclasses.asdict(1)
    assert f"({__file__}, line {caught.tb.tb_lineno})" in describe_exception(
        caught.value
    )


@pytest.mark.parametrize(
    "name", [lambda i: f"writer {i:03}", lambda i: 2**63 - 50 + i, lambda i: i / 2 - 7]
)
@pytest.mark.parametrize("test", [0.5, (X[:, :1], Y)])
def test_every_client_keeps_a_training_sample(name, test):
    owner = np.random.default_rng(0).permutation(np.minimum(np.arange(240), 99))
    ids = [name(i) for i in owner.tolist()]
    task = from_model(nn.Dense(3), 1.0 * owner[:, None], Y, test=test, clients=ids)
    data = task.data(0, 100)
    owners = _owners.owners_of(data._replace(test=None))
    np.testing.assert_array_equal(owners, data.train["x"][:, 0])
    assert set(owners) == set(range(100))
    assert len(owners) + len(data.test["y"]) == (240 if test == 0.5 else 480)


@pytest.mark.parametrize(
    ("clients", "message"),
    [
        (10, "one id for each of the 240"),
        (["a"] * 239 + [float("nan")], "sample 239 has nan"),
        ([None] * 240, "sample 0 has None"),
        (np.arange(240), "no test sample is left"),
    ],
)
def test_bad_clients_are_named(clients, message):
    with pytest.raises(ValueError, match=message):
        from_model(nn.Dense(3), X, Y, clients=clients).data(0, 1)


def ema_task():
    def make(key):
        norm = eqx.nn.BatchNorm(6, "batch", mode="ema")
        return eqx.nn.Sequential([norm, eqx.nn.Linear(6, 3, key=key)])

    return from_model(make, X, Y)


def linen_task():
    return from_model(Linen(), X, Y)


@pytest.mark.release
@pytest.mark.parametrize("task", ["ema_task", "linen_task"])
def test_equal_trainings_with_batch_statistics_have_equal_worker_means(lab, task):
    gossip = {"name": "decentralized", "topology": "complete", "combine": "after"}
    own = {"task": f"{__name__}:{task}", "algorithms": ["gradient_allreduce", gossip]}
    with jax.numpy_rank_promotion("allow"):
        status, _, err = lab.run(**own, optimizer={"learning_rate": 0.1})
    assert status == 0, err
    mean, mixed = map(lab.summary, ("gradient_allreduce", "decentralized"))
    assert mean["eval/loss_worker_min"] < mean["eval/loss_worker_max"]
    for key in "eval/loss", "eval/loss_worker_mean":
        assert mean[key] == pytest.approx(mixed[key], rel=1e-4)


def test_a_flag_for_the_mode_is_set_or_named():
    class Known(nn.Module):
        @nn.compact
        def __call__(self, x, is_train=False):
            return nn.Dense(3)(nn.Dropout(0.5)(x, not is_train))

    class Unknown(Known):
        def __call__(self, x, train_mode=False):
            return super().__call__(x, train_mode)

    task = from_model(Known(), X, Y)
    params, batch = task.init(jax.random.key(0)), task.data(0, 1).train
    assert (
        len({float(task.loss(params, batch, jax.random.key(i))) for i in (1, 2)}) == 2
    )
    with pytest.raises(ValueError, match=r"train_mode .* stay False.*is_train"):
        from_model(Unknown(), X, Y)

    class OfEquinox(eqx.Module):
        def __call__(self, x, enable_dropout=False, key=None):
            return eqx.nn.Dropout()(x, inference=not enable_dropout, key=key)

    with pytest.raises(ValueError, match="enable_dropout of OfEquinox switches"):
        from_model(OfEquinox(), X, Y)

    class Plain(nn.Module):
        trainable: bool = True
        use_dropout: bool = False

        @nn.compact
        def __call__(self, x):
            x = nn.Dense(3)(nn.Dropout(0.5)(x, not self.use_dropout))
            return x if self.trainable else jax.lax.stop_gradient(x)

    from_model(Plain(), X, Y)


def test_a_sown_loss_is_refused_and_other_variables_stay():
    class Sows(nn.Module):
        kind: str
        what: str
        axis: int | None = None

        @nn.compact
        def __call__(self, x):
            self.sow(self.kind, self.what, x.mean(self.axis))
            self.variable("kept", "pair", lambda: (jnp.zeros(2), jnp.ones(2)))
            return nn.Dense(3)(x)

    for kind, what in (
        ("losses", "aux"),
        ("moe", "balance"),
        ("intermediates", "z_loss"),
    ):
        with pytest.raises(ValueError, match=f"sows {kind}/{what}, .*loss="):
            from_model(Sows(kind, what), X, Y)
    from_model(Sows("intermediates", "mean"), X, Y)
    key = jax.random.key(0)
    task = from_model(Sows("maps", "attention", 1), X, Y)
    params, state = task.params_and_state(key)
    _, new = task.loss_and_state(params, task.data(0, 1).train, state, key)
    assert [*state] == ["kept"] and jax.tree.structure(new) == jax.tree.structure(state)


@pytest.mark.parametrize("loss", [None, lambda outputs, y: outputs.sum()])
@pytest.mark.parametrize(
    ("dtype", "last"), [("uint16", 3), ("int16", 3), ("int16", -100), ("float16", 0.5)]
)
def test_a_mapped_file_is_not_copied(tmp_path, dtype, last, loss):
    y = np.memmap(tmp_path / "train.bin", dtype, "w+", shape=(2**14, 2**10))
    y[-1, -1] = last
    x = y.view("uint16")
    tracemalloc.start()
    try:
        task = from_model(nn.Embed(4, 4), x, y, test=(x[:2], y[:2]), loss=loss)
        data = task.data(0, 2)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < y.size / 2 and np.shares_memory(data.train["y"], y)
    assert bool(task.weight) == (last == -100 and loss is None)


@pytest.mark.parametrize("last", [-100, -1, 4])
def test_classes_are_checked_up_to_the_last_row(last):
    y = np.full((2**11, 2**10), -100, np.int8)
    y[-1, -2:] = (last if last == -100 else 0), last
    with pytest.raises(ValueError, match="classes must be from 0 to 3"):
        from_model(nn.Embed(4, 4), y, y)


def test_a_task_that_is_dropped_frees_its_data():
    x = np.ones((10, 3), np.float32)
    alive = weakref.ref(x)
    from_model(nn.Dense(2), x, np.arange(10) % 2)
    del x
    gc.collect()
    assert alive() is None
