"""A run's theory equals the run, or is refused with the reason."""

import dataclasses
import itertools
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import experiments, theory
from bagua_jax.algorithms import REGISTRY, gradients, weights
from bagua_jax.entries import algorithm
from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import Conditions, ConfigError
from bagua_jax.experiments._reports.drawing import theory_lines
from bagua_jax.experiments.runs import _as_trained, _theory
from bagua_jax.theory import _names

pytestmark = pytest.mark.filterwarnings(
    "ignore:.*without a clock no client", "ignore:.*no effect on the own optimizer"
)

RNG = np.random.default_rng(0)
A = RNG.normal(size=(4, 6, 4)) * RNG.uniform(0.5, 1.2, (4, 1, 4))
Y = RNG.normal(size=(4, 6)) + A.sum(-1)
NUMBERS = itertools.count()


def loss(x, batch):
    features, labels = batch
    return ((features @ x["w"] - labels) ** 2).mean() / 2


def problem_of(labels=Y, loss=loss):
    return theory.from_loss(loss, {"w": np.full(4, -0.5)}, (A, labels))


PROBLEM = problem_of()


@pytest.fixture
def train(tmp_path):
    def run(*algorithms, **fields):
        defaults = {
            "experiment": f"e{next(NUMBERS)}",
            "task": PROBLEM,
            "steps": 12,
            "eval_every": 1,
            "eval_workers": False,
            "compute": "float64",
            "optimizer": {"learning_rate": 0.1},
            "algorithms": [*algorithms] or ["gradient_allreduce"],
        }
        if own := fields.pop("own", None):  # a fixture takes it out of the registry
            defaults["algorithms"] = [algorithm(own[0])(own[1])]
        for swept in fields.get("sweep", ()):
            defaults.pop(swept.partition(".")[0], None)
        return experiments.run({"output": tmp_path}, figures=False, **defaults | fields)

    return run


def column(records, key):
    return np.array([x[key] for x in records if key in x])


def assert_exact(run, tolerance=1e-9):
    records = run.theory()
    measured = [x for x in run.metrics if "eval/distance_to_optimum" in x]
    assert [*records[-1]] == [
        x for x in measured[-1] if not x.startswith(("train", "method"))
    ]
    for key in records[-1]:
        found, due = column(records, key), column(measured, key)
        np.testing.assert_allclose(found, due, tolerance, tolerance / 100, err_msg=key)


# --- every linear algorithm ---

EXACT = {"compressor": "identity"}
LOCAL = {"local_steps": 3}
GOSSIP = {**EXACT, "consensus_step_size": 0.4}
OPTIONS = {
    "acco": {
        "learning_rate": 0.1,
        "inner_optimizer": {"name": "sgd", "learning_rate": 0.1},
    },
    "async_model_average": {**LOCAL, "staleness": 2},
    "choco_sgd": GOSSIP,
    "cocktail_sgd": EXACT,
    "compressed_mean": EXACT,
    "compressed_sgd": EXACT,
    "d2": {"topology": "ring(self_weight=0.8)"},
    "decentralized": {"topology": "one_peer_exponential"},
    "deep_squeeze": GOSSIP,
    "delayed_choco": GOSSIP,
    "delayed_gradients": {"staleness": 2},
    "diana": EXACT,
    "diloco": LOCAL,
    "eager_diloco": LOCAL,
    "ecd_psgd": EXACT,
    "ef21": EXACT,
    "ef21_sgdm": {**EXACT, "momentum": 0.5},
    "ef_sgd": EXACT,
    "exact_diffusion": {},
    "fedasync": {**LOCAL, "proximal": 0.5},
    "fedavg": LOCAL,
    "fedavgm": {**LOCAL, "outer_momentum": 0.6},
    "fedbuff": {**LOCAL, "outer_learning_rate": 0.5},
    "fedprox": {**LOCAL, "proximal": 0.5},
    "gradient_allreduce": {},
    "gradient_tracking": {"learning_rate": 0.1},
    "hierarchical_averaging": {"periods": {2: 2, 4: None}},
    "local_sgd": LOCAL,
    "low_precision_decentralized": EXACT,
    "marina": {**EXACT, "probability": 1.0},
    "noloco": LOCAL,
    "overlapped_push": {},
    "quantized_gossip": EXACT,
    "quasi_global_momentum": {},
    "relay_sgd": {},
    "scaffnew": LOCAL,
    "scaffold": LOCAL,
    "slowmo": LOCAL,
    "sparta": {"ratio": 1.0},
    "stochastic_gradient_push": {},
    "streaming_diloco": {"local_steps": 4, "fragments": 1, "staleness": 1},
}
UNBIASED = {"compressor": "randk(0.5, mask=private)"}
RANDOM = {
    "compressed_sgd": UNBIASED,
    "diana": UNBIASED,
    "ef21": {"compressor": "randk(0.5, mask=private, scaled=false)"},
    "marina": {**UNBIASED, "probability": 0.5},
    "scaffnew": {"local_steps": 1, "probability": 0.5},
    "sparta": {"ratio": 0.5},
}


def assert_within_error(runs):
    records = runs[0].theory()
    steps = column(records, "step")
    assert steps[-1] == 12 and "eval/distance_to_optimum" not in records[0]
    for key in (x for x in records[0] if "/" in x and not x.endswith("_error")):
        measured = np.array([column(run.metrics, key)[steps] for run in runs])
        error = measured.std(0, ddof=1) / np.sqrt(len(runs))
        error = np.hypot(error, [x.get(f"{key}_error", 0) for x in records])
        miss = abs(measured.mean(0) - column(records, key))
        assert (miss <= 4.5 * error + 1e-9).all(), key
    return records


def test_each_algorithm_is_linear_or_known_not_to_be():
    ours = [name for name in REGISTRY if ":" not in name]
    assert sorted([*OPTIONS, *_names.NOT_LINEAR, "local_only"]) == sorted(ours)


def test_the_theory_of_the_mean_model_is_not_that_of_own_models(train):
    (run,) = train({"name": "local_only"})
    with pytest.raises(ConfigError, match="own models, and the theory predicts their"):
        run.theory()


@pytest.mark.release
@pytest.mark.parametrize("name", OPTIONS)
def test_without_noise_the_theory_is_the_run(name, train):
    assert_exact(*train({"name": name, **OPTIONS[name]}))


@pytest.mark.release
@pytest.mark.parametrize("name", OPTIONS)
def test_with_minibatches_the_theory_is_the_mean_of_the_runs(name, train):
    entry = {"name": name, **OPTIONS[name]}
    # Their consensus is so skewed that 48 seeds show half of its spread.
    count = 384 if name in ("decentralized", "gradient_tracking") else 48
    assert_within_error(train(entry, batch_size=2, sweep={"seed": range(count)}))


@pytest.mark.release
@pytest.mark.parametrize("name", RANDOM)
def test_random_steps_get_an_estimate_with_its_error(name, train):
    batch_size = 2 if name == "compressed_sgd" else "full"
    entry = {"name": name, **RANDOM[name]}
    runs = train(entry, batch_size=batch_size, sweep={"seed": range(48)})
    last = assert_within_error(runs)[-1]
    assert 0 < last["eval/gap_error"] == last["eval/loss_error"] < last["eval/gap"] / 5


@pytest.mark.release
@pytest.mark.parametrize("workers", [4, 1])
def test_minibatch_sgd_follows_the_moments_of_numpy(workers, train):
    entry = {"name": "gradient_allreduce", "workers": workers}
    (run,) = train(entry, batch_size=2, steps=5, compute="float32")
    rows = np.concatenate([A, -Y[..., None]], -1)
    each = np.zeros((4, 6, 5, 5))  # a row's gradient, as a matrix for (x, 1)
    each[:, :, :4] = A[..., None] * rows[:, :, None]
    each = each.reshape(workers, -1, 5, 5)
    away = each - each.mean(1, keepdims=True)
    step = np.eye(5) - 0.1 * each.mean((0, 1))
    start = np.r_[np.full(4, -0.5), 1]
    second, due = np.outer(start, start), []
    for _ in range(6):
        due.append(np.einsum("ira,ab,irb", rows, second, rows) / 48)
        noise = (away @ second @ away.mT).mean((0, 1)) / (workers * 2)
        second = step @ second @ step.T + 0.1**2 * noise
    np.testing.assert_allclose(column(run.theory(), "eval/loss"), due, 1e-10)


# --- settings and methods of one's own ---


def by_client(*, axis_name):
    def step(x, state, plan, client):
        share = jnp.asarray(client.id + client.population, float) / client.size / 4
        client.record(share=share)
        return jax.tree.map(lambda a, b: a + share * (b - a), x, client.mean(x)), state

    return weights.transform("by_client", lambda x: (), step, axis_name, local_steps=1)


def with_fixed_mask(*, axis_name, seed=0):
    def init(params):
        return jax.random.uniform(jax.random.key(seed), (4,))

    def step(grads, state, params, plan):
        return {"w": state * jax.lax.pmean(grads["w"], axis_name)}, state

    return gradients.transform("with_fixed_mask", init, step, axis_name)


def with_rare_deaths(*, axis_name, seed=0):
    def step(grads, state, params, plan):
        lives = jax.random.uniform(jax.random.key(seed), (4,)) > 1e-4
        own = lives[jax.lax.axis_index(axis_name)] * grads["w"]
        return {"w": jax.lax.pmean(own, axis_name)}, state

    return gradients.transform("with_rare_deaths", lambda x: (), step, axis_name)


NESTEROV = {"learning_rate": "0.5/L_max", "momentum": 0.5, "nesterov": True}
SETTINGS = {
    "quadratic": {"task": "quadratic", "workers": 2, "batch_size": 64, "seed": 3},
    "formula": {"optimizer": NESTEROV | {"weight_decay": 0.1}},
    "schedule": {"optimizer": {"learning_rate": "cosine(peak=0.3, warmup_steps=3)"}},
    "devices": {"where": "devices", "algorithms": ["decentralized"], "eval_every": 5},
    "client": {"own": ("weight", by_client)},
    "fixed draw": {"own": ("gradient", with_fixed_mask), "sweep": {"seed": [0, 1]}},
    "graph": {"algorithms": [{"name": "decentralized", "topology": "random_matching"}]},
    "divergence": {"optimizer": {"learning_rate": 100.0}},
}


@pytest.mark.release_except("quadratic")
@pytest.mark.parametrize("name", SETTINGS)
def test_the_theory_reads_the_settings_of_the_run(name, train):
    runs = train(**SETTINGS[name])
    for run in runs:
        assert_exact(run)
    with _as_trained.command():
        key = [*_theory.of(runs)[-1]][1]
        mean = np.mean([run.summary[key] for run in runs])
        assert _theory.of(runs)[-1][key] == pytest.approx(mean, 1e-9)


@pytest.mark.release
def test_a_baseline_has_the_theory_and_the_constants_of_the_pooled_rows(train):
    entry = {"name": "local_sgd", **LOCAL, "workers": 1}
    (run,) = train(entry, optimizer={"learning_rate": "0.5/L_max"})
    assert_exact(run)
    smoothness = np.linalg.norm(A.reshape(24, 4), 2) ** 2 / 24
    assert run.summary["formulas"]["0.5/L_max"] == pytest.approx(0.5 / smoothness)


def with_stopped_gradient(x, batch):
    return loss(x, batch) + jax.lax.stop_gradient(loss(x, batch))


QUADRATIC = {"task": "quadratic", "workers": 2}
REFUSED = {
    "clip_before. Run it without": {"clip_before": 0.1},
    "multiply batch_size": {"batch_size": 2, "accumulate": 2},
    "bfloat16.*compute: float32": {"compute": "bfloat16"},
    "reshuffle.*batch_size: full": QUADRATIC,
    "equal, fixed shards": QUADRATIC
    | {"sharding": "dirichlet_classes(1.0)", "batch_size": "full"},
    "covers the task quadratic": {"task": "logistic"},
    "not linear.*sgd": {"optimizer": {"name": "adam", "learning_rate": 0.1}},
    "codec rounds": {"algorithms": ["bytegrad"], "compute": "float32"},
    "schedule-free": {
        "optimizer": {"name": optax.contrib.schedule_free_sgd, "learning_rate": 0.1}
    },
    "only once.*float64": {"own": ("gradient", with_fixed_mask), "compute": "float32"},
    "rarely matter": {"own": ("gradient", with_rare_deaths), "compute": "float32"},
    "not quadratic": {"task": problem_of(loss=lambda x, b: jnp.exp(loss(x, b) / 9))},
    "stop_gradient": {"task": problem_of(loss=with_stopped_gradient)},
    "average its rows": {
        "task": problem_of(loss=lambda x, batch: len(batch[1]) * loss(x, batch) / 24),
        "algorithms": [{"name": "gradient_allreduce", "workers": 1}],
    },
    "multiple of the round": {
        "algorithms": [{"name": "fedavg", "local_steps": 3, **UNBIASED}],
        "steps": 4,
        "eval_every": 2,
    },
}


@pytest.mark.release
@pytest.mark.parametrize("reason", REFUSED)
def test_a_refusal_has_its_reason(reason, train):
    (run,) = train(**REFUSED[reason])
    with pytest.raises(ConfigError, match=f"has no theory: .*{reason}"):
        run.theory()


def test_only_fields_of_a_config_are_covered():
    fields = {field.name for field in dataclasses.fields(Conditions)}
    assert _theory._COVERED - fields == {"algorithm", "optimizer"}


def without_labels():
    task = tasks.load(f"{__name__}:PROBLEM")
    return task._replace(loss=lambda x, batch: task.loss(x, [batch[0], 0 * batch[1]]))


@pytest.mark.release
def test_a_problem_with_a_replaced_loss_is_another_task(train):
    fields = {"workers": 4, "sharding": "natural", "batch_size": "full"}
    (run,) = train(task=without_labels, **fields)
    with pytest.raises(ConfigError, match="covers the task quadratic"):
        run.theory()


@pytest.mark.release
@pytest.mark.parametrize("names", ["aa", "ab"], ids=["one folder", "two folders"])
def test_a_loop_over_problems_gives_no_run_the_data_of_another(names, train):
    first, last = (
        train(task=problem_of(scale * Y), experiment=name, steps=2)[0]
        for scale, name in zip((1, 2), names, strict=True)
    )
    np.testing.assert_array_equal(first.clients()[1][1], Y[1])
    assert_exact(first)
    read_again = pickle.loads(pickle.dumps(first))  # it has only the problem's name
    with pytest.raises(ConfigError, match=r"data.* changed since it was trained"):
        read_again.theory()
    with pytest.raises(ConfigError, match=r"clients: the data .* have changed"):
        read_again.clients()
    np.testing.assert_array_equal(last.clients()[1][1], 2 * Y[1])
    assert_exact(last)


@pytest.mark.release
def test_one_figure_has_the_theory_of_each_calls_own_method(train):
    def scaled(scale):
        return {"name": lambda rate: optax.sgd(scale * rate)}

    runs = [train(optimizer=scaled(x), steps=2)[0] for x in (1.0, 2.0)]
    assert runs[0].settings == runs[1].settings
    with pytest.warns(UserWarning, match="differ in the program of their method"):
        figure = experiments.compare(runs, panel="steps", theory=True).figure
    ends = sorted(line.get_ydata()[-1] for line in dashed_lines(figure.axes[0]))
    assert ends == pytest.approx(sorted(run.summary["eval/gap"] for run in runs))


@pytest.mark.release
def test_the_precision_of_the_caller_does_not_matter(train):
    (run,) = train(compute="float32")
    due = run.theory()
    with jax.enable_x64(True):
        assert run.theory() == due
        assert len(run.clients()) == 4
    assert_exact(run, 1e-4)


# --- the figure ---


def dashed_lines(panel):
    return [x for x in panel.get_lines() if x.is_dashed() and len(x.get_xdata())]


def texts_of(figure):
    return [x.get_text() for x in figure.findobj(lambda x: hasattr(x, "get_text"))]


@pytest.mark.release
def test_compare_draws_each_line_or_says_why_not(train, capsys):
    runs = train(
        "decentralized",
        "gradient_allreduce",
        {"name": "signum", "learning_rate": 0.01},
        task="quadratic",
        workers=2,
        batch_size="full",
        compute="float32",
        optimizer={"learning_rate": 1.0},
        steps=120,
        eval_every=10,
    )
    with pytest.warns(UserWarning, match="signum has no theory: a vote of signs"):
        figure = experiments.compare(runs, panel="uplink", theory=True).figure
    assert "Rounding to float32 stops" in capsys.readouterr().out
    assert any("float32 rounding stops a run" in x for x in texts_of(figure))
    assert [x.get_text() for x in figure.legends[0].texts].count("theory") == 1
    (panel,) = figure.axes
    solid = {x.get_label(): x for x in panel.get_lines()}
    dashed = {x.get_color(): x for x in dashed_lines(panel)}
    assert len(dashed) == 2 and "signum (no theory)" in solid
    for label in "decentralized", "gradient_allreduce":
        line = dashed[solid[label].get_color()]
        np.testing.assert_allclose(
            line.get_xydata()[:3], solid[label].get_xydata()[:3], 1e-3
        )
    assert line.get_ydata()[-1] < solid[label].get_ydata()[-1] / 3
    with pytest.raises(ConfigError, match="theory: is for learning curves"):
        experiments.compare(runs, panel="algorithm", theory=True)


@pytest.mark.release
def test_an_estimate_is_drawn_with_its_errors(train, capsys):
    runs = train({"name": "diana", **UNBIASED})
    (panel,) = experiments.compare(runs, panel="steps", theory=True).figure.axes
    assert "diana is an estimate" in capsys.readouterr().out
    (bars,) = panel.collections
    (step, low), (_, high) = bars.get_segments()[0]
    record = runs[0].theory()[int(step)]
    assert (high - low) / 2 == pytest.approx(record["eval/gap_error"])
    with pytest.warns(UserWarning, match="because it has noise. Choose one of gap"):
        experiments.compare(runs, metric="distance_to_optimum", theory=True)


@pytest.mark.release
def test_panels_of_problems_have_lines_and_plain_names(train, capsys):
    sweep = {
        "task": [problem_of(Y), problem_of(2 * Y)],
        "optimizer.learning_rate": [lambda t: 0.1, lambda t: 1 / (5 + t)],
    }
    runs = train("decentralized", sweep=sweep)
    table = capsys.readouterr().out.partition("\nalgorithm ")[2]
    assert "problem 2" in table and "schedule 2" in table and "__" not in table
    options = {"panel": "steps/task", "by": "learning_rate", "theory": True}
    figure = experiments.compare(runs, **options).figure
    assert [len(dashed_lines(x)) for x in figure.axes] == [2, 2]
    assert [x.get_title().strip() for x in figure.axes] == ["problem 1", "problem 2"]
    assert "decentralized, schedule 2" in texts_of(figure)
    for options in {}, {"panel": "task"}, {"panel": "learning_rate,task"}:
        figure = experiments.compare(runs, **options).figure
        assert not [text for text in texts_of(figure) if "__" in text]
    legend = {"__objects__:LossProblem": "near", "problem 2": "far"}
    figure = experiments.compare(runs, panel="steps/task", legend=legend).figure
    assert [x.get_title() for x in figure.axes] == ["near", "far"]


# --- rare events ---

STEPS = np.arange(0, 201, 20)
FALLING = 0.01 + 0.9**STEPS


@pytest.mark.quick
@pytest.mark.parametrize(
    ("line", "runs", "least", "step"),
    [
        (1.2**STEPS, FALLING, 0, 200),
        (np.where(STEPS < 200, FALLING, np.inf), FALLING, 0, 200),
        (np.where(STEPS == 40, 1e9, FALLING), FALLING, 0, 40),
        (0.99**STEPS, 0.9**STEPS, 0, 200),
        (1.2**STEPS - 5, FALLING - 5, -5, 200),
        (FALLING, FALLING, 0, None),
        (1.2**STEPS, 0.1 * 1.2**STEPS, 0, None),
        (FALLING, np.where(STEPS == 100, 1e-9, FALLING), 0, None),
        (0.1**STEPS, 1.0 * (STEPS == 0), 0, None),
        (0.99**STEPS + 5, 0.9**STEPS + 5, 5, None),
    ],
    ids="grows overflows returns falls negative equal diverges lucky 0 offset".split(),
)
def test_only_a_line_far_above_its_seeds_has_rare_events(line, runs, least, step):
    rare = theory_lines._rare_events(STEPS, line, np.tile(runs, (3, 1)), least, 0)
    assert (rare and rare.step) == step


@pytest.mark.release
def test_a_far_line_is_explained_and_leaves_the_runs_readable(train, capsys):
    rng = np.random.default_rng(0)
    a = rng.normal(size=(2, 50, 2))
    data = a, a.sum(-1) + 0.1 * rng.normal(size=(2, 50))
    problem = theory.from_loss(loss, {"w": np.zeros(2)}, data, batch_size=1)
    sweep = {"optimizer.learning_rate": [0.3, 1.03], "seed": [0, 1, 2]}
    runs = train(task=problem, steps=200, eval_every=20, sweep=sweep)
    capsys.readouterr()
    options = {"theory": True, "metric": "gap"}
    near, far = experiments.compare(
        runs, panel="steps/learning_rate", **options
    ).figure.axes
    said = capsys.readouterr().out
    assert (
        "runs of gradient_allreduce, rate 1.03 (" in said and "rate 0.3 (" not in said
    )
    assert "rare" in far.get_title("right") and not near.get_title("right")
    assert runs[-1].theory()[-1]["eval/gap"] > 1e15 and far.get_ylim()[1] < 1e4
    (triangle,) = (x for x in far.get_lines() if x.get_marker() == "^")
    path = theory.trajectory(
        "gradient_allreduce", problem, learning_rate=1.03, steps=200
    )
    step, height = triangle.get_xydata()[0]
    assert step == pytest.approx(np.argmax(path.gap > height), abs=1)


@pytest.mark.release
def test_a_consensus_of_rounding_errors_has_no_rare_events(train, capsys):
    problem = theory.from_loss(loss, {"w": np.zeros(4)}, (A, Y), batch_size=1)
    runs = train("local_sgd(local_steps=3)", task=problem, eval_every=3, steps=30)
    experiments.compare(runs, panel="steps", metric="consensus", theory=True)
    assert "rare" not in capsys.readouterr().out
