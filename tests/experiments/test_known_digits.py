"""A table says only what the runs show: ranges, drawn coins, rounding, and names.

The truth is that of other runs: with an evaluation in every step, or in float64.
"""

import functools
import importlib
import re
import sys
from pathlib import Path

import jax
import numpy as np
import pandas as pd
import pytest
from compare_oracle import numbers, reading
from matplotlib.figure import Figure

from bagua_jax import experiments
from bagua_jax.experiments._advice import search, tuning
from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._reports.quality import digits, percent, rounding, stalled
from bagua_jax.experiments._reports.results.estimates import Estimate
from bagua_jax.experiments._reports.tables import export
from bagua_jax.experiments.runs.finished import Finished

GD = {"name": "gradient_allreduce", "label": "GD"}
SKIP = {"name": "scaffnew", "label": "Skip", "local_steps": 1, "probability": 0.25}
PROBLEM = {"task": "libsvm(l2=0.1)", "workers": 2, "sharding": "label"}
PROBLEM |= {"batch_size": "full", "optimizer": "sgd(0.35)", "eval_workers": False}
GAP = "eval/gap"


@pytest.fixture(scope="module")
def train(tmp_path_factory, devices):
    def run(*algorithms, **fields):
        config = PROBLEM | {"experiment": "e", "algorithms": [*algorithms]} | fields
        output = str(tmp_path_factory.mktemp("runs"))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Figure, "savefig", lambda *_, **__: None)
            return experiments.run(config, output=output, figures=False)

    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path(__file__).parent)
        importlib.import_module("phased_methods")
        yield run
    del sys.modules["phased_methods"]


@pytest.fixture(scope="module")
def fine(train):
    """Two methods with two seeds, evaluated in every step until they stall."""
    return train(GD, SKIP, steps=400, eval_every=1, sweep={"seed": [0, 1]})


def coarse(runs, every):
    """Return the runs as another ``eval_every`` records them."""

    def thinned(record):
        is_kept = record["step"] % every == 0
        return {k: x for k, x in record.items() if is_kept or "eval/" not in k}

    return [run._replace(metrics=[*map(thinned, run.metrics)]) for run in runs]


@pytest.fixture
def compare(tmp_path, monkeypatch, capsys):
    """Return the result of a comparison, and its outputs by their forms."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "300")
    monkeypatch.setattr(Figure, "savefig", lambda *_, **__: None)

    def call(runs, **flags):
        files = [tmp_path / f"t.{x}" for x in ("md", "tex", "csv")]
        capsys.readouterr()
        result = experiments.compare(runs, table=files, **flags)
        texts = {x.suffix[1:]: x.read_text("utf-8") for x in files}
        return result, texts | {"terminal": capsys.readouterr().out}

    return call


def cells(markdown):
    rows = [x[2:-2].split(" | ") for x in markdown.splitlines() if x[:1] == "|"]
    return {row[0]: row[1:] for row in rows[2:]}


def holds(text, truth):
    """Return whether a cell is within a tenth of the truth, or a range around it."""
    shown = [x for x, _ in reading._numbers(text.partition("±")[0])]
    if len(shown) == 1 and "or more" not in text:
        return abs(shown[0] - truth) <= 0.105 * truth
    return shown[0] <= truth <= (shown[1:] or [np.inf])[0]


# --- costs to a target ---


@pytest.mark.release
@pytest.mark.parametrize("cost", [*numbers.COSTS, "samples", "seconds"])
def test_a_cost_and_its_gain_are_close_to_the_truth_or_hold_it(fine, compare, cost):
    flags = {"until": 1e-6, "against": cost, "by": "algorithm"}
    flags |= {"network": "1mbit", "compute": 0.001} if cost == "predicted" else {}
    truth = compare(fine, **flags)[0].table.set_index("label")
    assert (truth.cost_low == truth.cost_high).all()
    for every in 4, 50, 400:
        result, texts = compare(coarse(fine, every), **flags)
        table = result.table.set_index("label")
        for name in "cost", "gain":
            assert (table[f"{name}_low"] <= truth[name] * (1 + 1e-9)).all()
            assert (truth[name] <= table[f"{name}_high"] * (1 + 1e-9)).all()
        for name, (*_, spent, gain) in cells(texts["md"]).items():
            row = truth.loc[name.removesuffix(r" \*")]
            assert holds(spent, row.cost) and holds(gain, row.gain), (every, name)
            assert (" to " in spent) == (every > 4) or cost not in ("steps", "epochs")


def test_overlapping_ranges_give_no_star_no_bold_and_no_winner(fine, compare, tmp_path):
    runs = coarse(fine, 400)
    for flags in {"by": "algorithm"}, {"panel": "algorithm"}:
        _, texts = compare(runs, until=1e-6, against="steps", **flags)
        assert "*" not in texts["md"] and "textbf" not in texts["tex"]
        assert "not ranked" in texts["md"] and "lower eval_every" in texts["terminal"]
        assert not pd.read_csv(tmp_path / "t.csv")["best"].any()
    _, texts = compare(coarse(fine, 50), until=1e-6, against="rounds", by="algorithm")
    assert r"Skip \*" in cells(texts["md"])


def test_a_figure_draws_a_range_and_no_point(fine, compare):
    runs = coarse(fine, 50)
    result, _ = compare(runs, until=1e-6, against="steps", panel="algorithm")
    assert result.figure.axes[0].texts[0].get_text() == " 101 to 150"
    result, _ = compare(runs, until=1e-6, panel="bandwidth", compute=0.001)
    (panel,) = result.figure.axes
    bars = [x.get_segments()[0][:, 1] for x in panel.collections if x.get_gid()]
    ranges = result.table[["cost_low", "cost_high"]].to_numpy()
    np.testing.assert_allclose(np.sort(bars, 0), np.sort(ranges, 0))
    assert not any(panel.lines[0].get_markevery())


@pytest.mark.release
@pytest.mark.parametrize(
    "fields",
    [{"rounds": 30}, {"steps": 120, "workers": 4, "participation": 2}],
    ids=str,
)
def test_an_evaluation_in_every_round_leaves_no_range(train, compare, fields):
    every = 1 if "rounds" in fields else 4
    runs = train("fedavg(local_steps=4)", eval_every=every, sharding="iid", **fields)
    table = compare(runs, until=0.01, against="rounds")[0].table
    assert table.cost_low[0] == table.cost_high[0] >= 1


@pytest.mark.release
def test_the_mean_round_of_a_coin_is_no_exact_place(train, compare):
    runs = train(SKIP, rounds=30, eval_every=1)
    table = compare(runs, until=0.01, against="steps")[0].table
    assert table.cost_high[0] - table.cost_low[0] == 3


def test_a_rate_is_not_called_the_best_if_another_may_be_cheaper(fine, compare):
    rates = [{"optimizer.learning_rate": x} for x in (0.1, 0.35)]
    runs = [fine[0]._replace(settings=fine[0].settings | rate) for rate in rates]
    _, texts = compare(coarse(runs, 50), until=1e-6, best=True)
    assert "another value may be cheaper" in texts["md"] and "tried" not in texts["md"]


def test_tune_states_no_gain_that_its_trials_do_not_show(fine):
    def row(run, seconds):
        priced = search.Priced(seconds * np.arange(401.0), 0.0)
        candidate = search.Candidate(run.run, None, {}, priced)
        return tuning.Row(candidate, search._score_trials(candidate, [run], 1e-6))

    (run,) = coarse(fine[:1], 50)
    chosen, exact = row(run, 1.0), row(run, 1.25)
    assert tuning.table([chosen], 1e-6).rows[0][-1].plain == "101 to 150"
    verdict = tuning.verdict(chosen, tuning.gains(chosen, exact, None))
    assert "0.841 to 1.86 times" in verdict and "show no gain" in verdict


# --- coins ---


def test_rounds_and_bytes_are_those_that_each_seed_drew(fine):
    drawn = []
    for run in fine[2:]:
        drawn.append(np.r_[0, numbers.exchanges(run.folder)[:60].cumsum()])
        rows = experiments.frame([run]).head(61)
        np.testing.assert_array_equal(rows["rounds_so_far"], drawn[-1])
        for column in "bytes", "uplink_bytes", "downlink_bytes":
            np.testing.assert_allclose(rows[column], 4 * 64 * drawn[-1])
        assert "cost_origins" not in run.summary
    assert (drawn[0] != drawn[1]).any()


@pytest.mark.release
@pytest.mark.parametrize(
    "fields",
    [
        {"sweep": {"seed": [1, 2]}},
        {"workers": 4, "participation": 2, "seed": 3},
        {"where": "devices", "seed": 4},
        {"compute": "float64", "seed": 5},
    ],
    ids=["swept", "sampled", "devices", "float64"],
)
def test_a_coin_of_the_clients_key_is_counted(train, fields):
    for run in train("phased_methods:shared_coin", steps=40, **fields):
        rows = experiments.frame([run])
        fired = rows["method/fired"].fillna(0).cumsum()
        np.testing.assert_array_equal(rows["rounds_so_far"], fired)


@pytest.mark.release
@pytest.mark.parametrize("compute", ["float32", "float64"])
def test_marina_pays_for_the_dense_steps_that_it_drew(train, compute):
    marina = {"name": "marina", "compressor": "randk(0.125)", "probability": 0.2}
    (run,) = train(marina, steps=50, seed=7, batch_size=8, compute=compute)
    with jax.enable_x64(compute == "float64"):
        keys = (jax.random.fold_in(jax.random.key(7), k) for k in range(50))
        is_dense = [jax.random.bernoulli(jax.random.split(x)[0], 0.2) for x in keys]
    is_dense = np.r_[True, is_dense[1:]]
    rows = experiments.frame([run])
    for column in "uplink_bytes", "bytes", "samples", "epochs_so_far":
        each = np.diff(rows[column]).round(9)
        dense = each.max() if "bytes" in column else each.min()  # with one gradient
        np.testing.assert_array_equal(each == dense, is_dense, column)


@pytest.mark.release
@pytest.mark.parametrize("seed", [0, 1])
def test_a_resumed_run_counts_its_coins_or_says_that_it_expects_them(train, seed):
    (first,) = train(SKIP, steps=7)
    fields = {"steps": 40, "eval_every": 1, "resume_from": str(first.folder)}
    (run,) = train(SKIP, seed=seed, **fields)
    is_counted = run.summary["rounds"] == numbers.exchanges(run.folder).sum()
    assert totals.origin(run, "rounds") == "expected" if seed else is_counted


@pytest.mark.parametrize("is_marked", [True, False], ids=["0.17", "0.12"])
def test_a_stored_run_without_its_draws_gets_their_range(fine, compare, is_marked):
    def as_stored(run):
        dropped = "timetable", "samples"
        summary = {k: x for k, x in run.summary.items() if k not in dropped}
        if is_marked:
            summary |= {"cost_origins": {"rounds": "expected"}, "samples": None}
        return run._replace(summary=summary | {"rounds": 100})

    for run in fine[2:]:
        flags = {"until": 1e-6, "against": "rounds", "by": "algorithm"}
        truth = compare([run], **flags)[0].table.cost[0]
        _, texts = compare([as_stored(run)], **flags)
        spent = cells(texts["md"])["Skip"][-2]
        assert " to " in spent and holds(spent, truth) and "expected" in texts["md"]


# --- rounding ---


def test_runs_that_stall_in_rounding_errors_are_the_same(fine, compare, tmp_path):
    for run in coarse(fine, 50):
        records = [x for x in run.metrics if GAP in x]
        curve = ([x[key] for x in records] for key in ("step", GAP))
        assert rounding.level([run], GAP) == pytest.approx(
            numbers.rounding_level(*curve)
        )
        assert rounding.level([run], GAP) > 0
    for metric in "gap", "gradient_norm_sq":
        _, texts = compare(fine, metric=metric)
        assert {x[2] for x in cells(texts["md"]).values()} == {"same"}
        assert "*" not in texts["md"]
        assert all("compute: float64" in texts[x] for x in ("terminal", "md"))
        table = pd.read_csv(tmp_path / "t.csv")
        assert not table["best"].any() and not table[["low", "high"]].any(axis=None)
        assert table["target"][0] > 3 * table[f"final {metric}"].max()
    assert "**" not in compare(fine, panel="algorithm")[1]["md"]
    page = (fine[0].folder.parent / "report.html").read_text("utf-8")
    assert "GD and Skip ended with the best gap" in page and "compute: float64" in page


def test_a_target_within_the_rounding_errors_ranks_nothing(fine, compare):
    target = max(run.summary[GAP] for run in fine)
    for flags in {"by": "algorithm"}, {"panel": "speedup:algorithm"}:
        result, texts = compare(fine, until=target, against="rounds", **flags)
        assert "*" not in texts["md"] and "compute: float64" in texts["md"]
        assert result.table["gain"].isna().all()


def made(values, metric=GAP, **settings):
    records = [{"step": 100 * k, metric: x} for k, x in enumerate(values)]
    config = type("Run", (), {"resume_from": "", "start_from": ""})
    return Finished(Path(), settings, {metric: values[-1]}, records, [], config)


@pytest.mark.quick
def test_only_rounding_errors_hide_a_difference():
    def are_same(first, second, metric=GAP, **settings):
        runs = made(first, metric), made(second, metric, **settings)
        return rounding.hides_differences(runs, metric)

    floor = [1, 1e-6, 5e-12, 5e-12]
    assert are_same(floor, [1, 1e-7, 1e-13, 1e-13])
    assert not are_same(floor, [1, 1e-6, 1e-8, 1e-8])  # a bias
    assert not are_same(floor, [1, 1e-3, 1e-6, 1e-9])  # a slower method
    assert not are_same(floor, [1, 1e-6, 1e-12, 1e-18], compute="float64")
    assert not rounding.level([made(floor, compute="float64")], GAP)
    assert are_same([1, 1e-3, 2e-6], [1, 1e-3, 4e-7], "eval/distance_to_optimum")
    assert are_same([1, 1e-3, 3 * 2.0**-25], [1, 1e-3, 0.0])  # a difference of losses
    assert not are_same([0.9, 2.0**-9], [0.9, 0.0], "eval/error")


@pytest.mark.quick
def test_a_run_that_begins_at_the_optimum_gets_no_advice():
    assert not stalled.describe(made([1e-33, 1e-3, 1e-3]))
    assert stalled.describe(made([1e-4, 1e-3, 1e-3]))


# --- digits ---


@pytest.mark.quick
def test_an_error_has_two_digits_and_its_number_no_more():
    rng = np.random.default_rng(0)
    means = 10 ** rng.uniform(-14, 12, 2000)
    for mean, error in zip(
        means, means * 10 ** rng.uniform(-6, 0.5, 2000), strict=True
    ):
        low = mean - rng.choice([0, min(mean, error)])
        cost = Estimate(mean, error, low, mean)
        texts = [digits.written(mean, error), percent.mean_text(None, mean, error, 2)]
        texts += [cost.text(), cost._replace(is_gain=True).text()]
        if 100 < error < 1e11 > mean:
            texts.append(cost.text("B"))
            texts.append(export._unit_in_header(["bytes", texts[-1]])[1])
        for text in texts:
            assert reading.has_two_digits(text), text


# --- names ---


@pytest.fixture(scope="module")
def sites(train):
    pooled = {"name": "gradient_allreduce", "label": "Pooled", "workers": 1}
    fields = {"workers": 4, "participation": 2, "local_epochs": 1, "rounds": 3}
    return train("fedavg", pooled, batch_size=256, **fields)


@pytest.mark.release
@pytest.mark.parametrize(
    "flags",
    [{}, {"best": True, "panel": "rounds"}, {"panel": "algorithm"}, {"until": "end"}],
    ids=str,
)
def test_a_label_is_the_name_of_its_row(sites, compare, flags):
    result, texts = compare(sites, **flags)
    assert {x.removesuffix(r" \*") for x in cells(texts["md"])} == {"fedavg", "Pooled"}
    assert {*result.table["line"]} == {*result.table["setting"]} == {"fedavg", "Pooled"}
    assert "workers 1 for Pooled" in texts["md"]
    assert not any("client optimizer" in text for text in texts.values())


def test_pooled_training_sends_nothing(sites, compare):
    links = ["bytes", "uplink_bytes", "downlink_bytes"]
    sent = experiments.frame(sites).groupby("label")[links].max()
    assert not sent.loc["Pooled"].any() and sent.loc["fedavg"].all()
    for by in {}, {"by": "algorithm=Pooled"}:
        _, texts = compare(sites, until="end", against="uplink+downlink", **by)
        assert cells(texts["md"])["Pooled"][-2] == "0 bit"
    _, texts = compare(sites, until=0.05, against="uplink", by="algorithm")
    assert cells(texts["md"])["Pooled"][-2] == "0 bit"  # without a star
    page = (sites[0].folder.parent / "report.html").read_text("utf-8")
    row = re.search('<th scope="row">Pooled</th>.*?</tr>', page)[0]
    assert row.count('<td data-value="0.0">') == 2


def test_no_table_shows_the_module_of_an_object(fine, compare):
    def given(run, number):
        objects = {"task": "__objects__:LossProblem"}
        objects["optimizer.learning_rate"] = f"__objects__:lambda_{number}"
        return run._replace(settings=run.settings | objects)

    runs = [*map(functools.partial(given, fine[0]), (2, 3))]
    for flags in {}, {"panel": "learning_rate", "until": "end"}:
        result, texts = compare(runs, **flags)
        for text in *texts.values(), result.table.to_csv():
            assert "objects" not in text and "schedule 2" in text
