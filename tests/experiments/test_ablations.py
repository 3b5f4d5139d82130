"""Any field is an axis: panels, lines, tables, and the figures that need no flag."""

import csv
import itertools
import json
import re
from types import SimpleNamespace

import numpy as np
import pytest
from matplotlib.figure import Figure

from bagua_jax import experiments, network, wire
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._reports import sweep
from bagua_jax.experiments._reports.html import page_curves
from bagua_jax.experiments._reports.results import effects
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.time_and_bytes import costs
from bagua_jax.experiments._reuse import decisions
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.experiments.tasks.data import shard

pytestmark = pytest.mark.quick

RATE = "optimizer.learning_rate"
CODEC = "algorithm.compressor"


@pytest.fixture
def made(tmp_path):
    """Make a run whose loss is 4 / step times its last one; ``None`` has diverged."""

    def make(loss, settings, label="a", seed=0, consensus=0.0):
        usual = {"task": "t", "where": "simulate", "seed": seed, "steps": 4}
        usual |= {"optimizer.name": "sgd", "algorithm.name": "ef21"}
        lines = [
            {"step": k, "eval/loss": 4 * loss / k, "consensus/distance_sq": consensus}
            for k in (range(1, 5) if loss else ())
        ]
        summary = {"label": label, "steps": 4, "diverged": not loss, "wire": None}
        summary |= {"eval/loss": loss, "consensus/distance_sq": consensus}
        return Finished(tmp_path / "e/r", usual | settings, summary, lines, [], None)

    return make


@pytest.fixture
def figures(monkeypatch):
    saved = []
    monkeypatch.setattr(Figure, "savefig", lambda x, *_, **__: saved.append(x))
    return saved


@pytest.fixture
def compare(figures, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(seeds, "experiments_of", lambda _: "e")
    monkeypatch.setattr(decisions, "cautions", lambda _: [])

    def call(runs, **options):
        files = tmp_path / "t.md", tmp_path / "t.csv"
        kept = experiments.compare(runs, table=files, **options)
        panel = figures[-1].axes[0]
        return SimpleNamespace(
            kept=kept,
            panel=panel,
            lines={x.get_label(): x.get_xydata().tolist() for x in panel.lines},
            legend=[text.get_text() for x in figures[-1].legends for text in x.texts],
            table=files[0].read_text("utf-8").splitlines(),
            rows=[*csv.DictReader(files[1].read_text("utf-8-sig").splitlines())],
            out=" ".join(capsys.readouterr().out.split()),
        )

    return call


@pytest.fixture
def ratios(made):
    losses = {(0.01, 1): None, (0.1, 1): 3, (0.1, 2): 5, (0.5, 1): 4, (0.5, 2): 1}
    return [
        made(loss and loss + seed, {CODEC: f"topk({ratio})", RATE: rate}, seed=seed)
        for (ratio, rate), loss in losses.items()
        for seed in (0, 1)
    ] + [made(0.5, {RATE: 1}, "exact", seed) for seed in (0, 1)]


def standings(runs):
    return Standings.of_groups(seeds.grouped(runs), "eval/loss")


@pytest.mark.parametrize(
    "name", ["ratio", "compressor", "algorithms.a.compressor.ratio"]
)
def test_each_value_on_the_axis_has_its_own_best_rate(ratios, compare, name):
    seen = compare(ratios, panel=name)
    np.testing.assert_equal(seen.lines["a"], [[0.01, np.nan], [0.1, 3.5], [0.5, 1.5]])
    assert seen.panel.collections[0].get_segments()[1].tolist() == [[0.1, 3], [0.1, 4]]
    assert [y for _, y in seen.lines["exact"]] == [0.5, 0.5]
    assert seen.legend == ["a", "exact", "diverged"]
    assert seen.panel.get_xlim()[0] < 0.01
    assert seen.table[2] == "| a | diverged | 3.50 ± 0.50 | 1.50 ± 0.50 | - |"
    assert [(x[f"{CODEC}.ratio"], x[RATE]) for x in seen.rows] == [
        *(("0.01", "1"), ("0.1", "1"), ("0.5", "2"), ("", "1"))
    ]


def test_a_target_must_be_reached_by_every_seed(ratios, compare):
    seen = compare(ratios, panel="ratio", until=3, legend={"a": "Top-k"})
    assert (
        seen.table[2]
        == "| Top-k | diverged | reached by 1 of 2 | 2.50 ± 0.50 (0.4x ± 0.080) | - |"
    )
    assert seen.legend == ["Top-k", "exact", "diverged", "not reached"]


def test_other_fields_get_lines_unless_they_are_tuned_or_follow(made, compare):
    runs = [
        made(n + h, {"workers": n, "steps": 64 // n, "algorithm.local_steps": h})
        for n, h in itertools.product((2, 4), (1, 8))
    ]
    for options in {}, {"by": "local_steps"}:
        seen = compare(runs, panel="workers", **options)
        assert seen.lines == {
            "a, local steps 1": [[2, 3], [4, 5]],
            "a, local steps 8": [[2, 10], [4, 12]],
        }
        assert "change along with workers: steps" in seen.out
    seen = compare(runs, panel="workers", best=True)
    assert seen.lines == {"a, local steps 1": [[2, 3], [4, 5]]}
    assert "best local steps" in seen.out
    assert len(compare(runs, panel="local_steps", best=True).lines) == 2


def test_the_consensus_is_shown_at_the_rate_that_trains_best(made, compare):
    runs = [
        made(1 / rate, {"algorithm.topology": graph, RATE: rate}, consensus=rate * x)
        for graph, x in {"ring": 5, "torus": 1}.items()
        for rate in (1, 2)
    ]
    options = {"by": "topology", "best": True, "panel": "steps", "metric": "consensus"}
    seen = compare(runs, **options)
    assert {k: x[-1][1] for k, x in seen.lines.items()} == {
        "a, ring": 10,
        "a, torus": 2,
    }
    assert seen.kept == runs[1::2]
    assert compare(runs, **options, better="lower").kept == runs[::2]


@pytest.mark.parametrize(
    ("key", "text", "part"),
    [
        (CODEC, "randk(ratio={}, scaled=false)", "ratio"),
        ("algorithm.up", "topk({})", "ratio"),
        (CODEC, "gone:codec({})", "argument_1"),
        ("algorithm.topology", "ring({})", "self_weight"),
        ("sharding", "dirichlet({})", "alpha"),
        ("task", "libsvm(l2={})", "l2"),
        (RATE, "cosine({}, warmup_steps=2)", "peak"),
        (RATE, "optax:warmup_cosine_decay_schedule(0, {}, 1, 4)", "peak_value"),
        ("algorithm.outer_optimizer", "adam({}, b2=0.99)", "learning_rate"),
        ("algorithm.outer_optimizer", "sgd(cosine({}))", "learning_rate.peak"),
    ],
)
def test_a_number_inside_a_text_is_a_field(made, compare, key, text, part):
    runs = [made(1 / x, {key: text.format(x)}) for x in (0.25, 0.5)]
    assert compare(runs, panel=part).lines == {"a": [[0.25, 4], [0.5, 2]]}
    assert experiments.frame(runs)[f"{key}.{part}"].tolist() == [0.25] * 4 + [0.5] * 4
    is_at_edge = "0.5, is the largest" in "".join(standings(runs).edges())
    assert is_at_edge == ("learning_rate" in key + part)


@pytest.mark.parametrize(
    ("key", "values", "ticks"),
    [
        (CODEC, ["topk(0.1)", "sign", "topk(0.02)"], "sign topk(0.02) topk(0.1)"),
        ("sharding", ["iid", "shards(10)", "shards(2)"], "iid shards(2) shards(10)"),
        ("participation", [None, 10, 2], "2 10 all"),
        ("accumulate", [None, 2], "1 2"),
        ("optimizer.momentum", [None, 0.9], "0.9 none"),
        ("algorithm.aggregator", [None, "median", "krum(1)"], "krum(1) median none"),
        ("algorithm.nesterov", [True, False], "false true"),
    ],
)
def test_unlike_and_unset_values_share_one_axis(made, key, values, ticks):
    runs = [made(1, {} if x is None else {key: x}) for x in values]
    (effect,) = effects.of_sweep(standings(runs))
    assert [*effect.ticks.values()] == ticks.split() and [*effect.lines] == ["a"]


def test_two_kinds_of_a_call_are_two_lines(made, compare):
    codecs = "topk(0.1)", "topk(0.2)", "randk(0.3)", "sign"
    runs = [made(1, {CODEC: x}) for x in codecs]
    assert compare(runs, panel="ratio").legend == ["a, randk", "a, sign", "a, topk"]


def test_an_unknown_or_ambiguous_field_lists_those_that_vary(made, compare):
    keys = "algorithm.up", "algorithm.down"
    runs = [made(x, dict.fromkeys(keys, f"topk({x})")) for x in (0.1, 0.2)]
    with pytest.raises(ConfigError, match=r"up.ratio or algorithm.down.ratio"):
        compare(runs, panel="ratio")
    with pytest.raises(ConfigError, match=r"'rank' is not .* vary: algorithm.up, "):
        compare(runs, by="rank")


def test_tables_have_totals_and_gains_and_typeset_their_target(made, compare, tmp_path):
    runs = [made(1, {}), made(2, {RATE: 1}, "fedavg"), made(9, {RATE: 2}, "fedavg")]
    seen = compare(runs, by="algorithm", until=2, against="steps")
    assert [row["gain in steps over fedavg"] for row in seen.rows] == ["2", "1"]
    assert seen.table[2].endswith("| 2 | 2x |")
    seen = compare(runs, until="end", against="steps")
    assert [row["total steps"] for row in seen.rows] == ["4"] * 3
    experiments.compare(runs, table=tmp_path / "t.tex")
    assert (
        "footnotesize Costs are to reach test loss 9."
        in (tmp_path / "t.tex").read_text()
    )


def test_a_flag_that_a_panel_would_ignore_is_refused(ratios, compare):
    with pytest.raises(ConfigError, match="is for curves"):
        compare(ratios, panel="ratio", every=True)
    assert len(compare(ratios, panel="ratio", by="learning_rate").lines) == 3
    with pytest.raises(ConfigError, match="already chooses"):
        compare(ratios, panel="training:ratio", metric="loss")


def test_mappings_of_one_name_are_different_values(made, compare):
    at = "algorithm.outer_optimizer"
    kinds = {"name": "sgd"}, {"name": "sgd", "momentum": 0.9}, {"name": "adam"}
    runs = [
        made(
            loss / rate,
            {f"{at}.{k}": x for k, x in (kind | {"learning_rate": rate}).items()},
        )
        for loss, kind in zip((2, 4, 6), kinds, strict=True)
        for rate in (1, 2)
    ]
    assert compare(runs, by="outer_optimizer", panel="steps").kept == runs[1::2]
    assert len(compare(runs, panel="outer_optimizer", by="learning_rate").lines) == 2
    kind, rate = effects.of_sweep(standings(runs))
    assert [*kind.ticks] == ["adam", "sgd", "sgd(momentum=0.9)"]
    assert len(kind.lines) == 1 and len(rate.lines) == 3


def test_the_perplexity_follows_from_the_loss(ratios, compare):
    seen = compare(ratios, panel="ratio", metric="perplexity")
    assert seen.lines["a"][2][1] == pytest.approx(np.exp([1, 2]).mean())


def test_a_baseline_may_have_any_label_and_edges_are_of_one_optimizer(made):
    runs = [made(1, {RATE: 0.01, "optimizer.name": "adam"}), made(2, {RATE: 1})]
    runs.append(made(1, {"algorithm.name": "gradient_allreduce"}, "sgd"))
    assert standings(runs).baseline == "sgd" and standings(runs).edges() == []


def test_two_fields_give_a_heat_map(ratios, compare):
    panel = compare(ratios, panel=("ratio", "learning_rate")).panel
    cells = panel.images[0].get_array().filled(0)
    assert cells.tolist() == [[0, 3.5, 4.5], [0, 5.5, 1.5]]
    assert {x.get_position(): x.get_text() for x in panel.texts}[0, 0] == "diverged"
    assert panel.get_title() == "a: final test loss"


def test_a_lucky_single_seed_is_not_the_best_of_a_sweep(made):
    runs = [made(1, {RATE: 1}), *(made(0.5 + s, {RATE: 2}, seed=s) for s in range(3))]
    table = standings(runs)
    assert table.grid.value(table.chosen["a"], RATE) == 2


def test_an_exact_tie_has_the_same_winners_in_any_order(made):
    runs = [made(1, {}, label, seed) for label in "ba" for seed in (0, 1)]
    for table in standings(runs), standings(runs[::-1]):
        assert table.best_of(table.settings) == "a" and not table.winners()
    runs += [made(2, {}, "c", seed) for seed in (0, 1)]
    assert standings(runs).winners() == standings(runs[::-1]).winners() == {"a", "b"}


def test_a_smoothed_loss_says_so_and_shows_its_peaks(made, compare):
    run = made(1, {})
    run.metrics.extend({"step": k, "train/loss": 1 + (k == 90)} for k in range(5, 100))
    seen = compare([run], panel="training:steps")
    assert [max(line.get_ydata()) for line in seen.panel.lines] == [1, 2]
    assert "median" in seen.panel.get_title("right")
    assert not re.search(r"±|is better|\*", seen.out)
    assert [90, 2] in compare([run], panel="steps", metric="training_loss").lines["a"]


def test_a_curve_may_count_rounds(tmp_path, compare, monkeypatch):
    for name in "HOME", "USERPROFILE":
        monkeypatch.setenv(name, str(tmp_path))
    (tmp_path / "flower.csv").write_text("round,test_accuracy\n1,0.4\n2,0.6\n")
    seen = compare("~/flower.csv", panel="rounds", figure="~/paper/a.pdf")
    assert seen.lines == {"flower": [[1, 0.4], [2, 0.6]]}
    assert (tmp_path / "paper").is_dir()


@pytest.mark.release
def test_a_real_sweep_shows_its_field_and_the_bandwidth(lab, figures, compare):
    grid = {"algorithms.decentralized.topology": ["ring", "complete"]}
    path = lab.config(where="simulate", algorithms=["decentralized"], sweep=grid)
    status, out, _ = lab.main("sweep", path, "--output", str(lab.root / "runs"))
    assert status == 0 and "decentralized +" in out and "±" not in out
    _, curves, effect = figures[-1].axes
    assert len({x.get_color() for x in curves.lines}) == 2
    assert [x.get_text() for x in effect.get_xticklabels()] == ["complete", "ring"]
    runs = experiments.load(lab.root / "runs")
    page = (lab.root / "runs/small/report.html").read_text("utf-8")
    (shown,) = json.loads(re.search(r'id="effects".*?>(.*?)</script>', page)[1])
    assert [x["mean"] for x in shown["points"]] == effect.lines[0].get_ydata().tolist()

    lines = compare(runs, panel="bandwidth", compute=0.5, network="1gbit@2ms").lines
    for run in runs:
        sent = wire.WireCount.from_records(run.summary["wire"]["collectives"])
        step = network.communication_time(sent, network.load("5mbit@2ms", 4)).seconds
        line = dict(lines[f"decentralized, {run.settings['algorithm.topology']}"])
        assert line[5e6] == pytest.approx(12 * (0.5 + step), rel=1e-9)

    options = {"compute": 0.5, "network": "5mbit@2ms"}
    bars = compare([run], panel="time:algorithm", **options).panel.patches
    assert [bar.get_width() for bar in bars] == pytest.approx([0.5, step])
    panel = compare([run], panel="time:algorithm", xscale="log", **options).panel
    assert panel.get_xlim()[0] == pytest.approx(0.05)
    with pytest.raises(ConfigError, match="needs network= and compute="):
        compare([run], panel="efficiency:algorithm", network="1gbit")
    (bar,) = compare([run], panel="throughput:algorithm", **options).panel.patches
    assert bar.get_width() == pytest.approx(4 * run.run.batch_size / (0.5 + step))
    (bar,) = compare([run], panel="efficiency:algorithm", **options).panel.patches
    assert bar.get_width() == pytest.approx(0.5 / (0.5 + step))
    more = run._replace(settings=run.settings | {"workers": 8})
    seen = compare([run, more], panel="throughput:workers", **options)
    assert seen.lines["ideal"][0] == [4, 4 * run.run.batch_size / 0.5]
    options = {"compute": 0.5, "until": "step", "network": ["1gbit", "5mbit@2ms"]}
    seen = compare([run], panel="network", **options)
    ((fast, slow),) = ([y for _, y in line] for line in seen.lines.values())
    assert [slow, fast] == pytest.approx([0.5 + step, 0.5], abs=1e-3)
    assert seen.kept == [run]
    seen = compare([run], panel="algorithm", by="network=1gbit", **options)
    assert "on 1gbit" in seen.out and "5mbit" not in seen.out

    # With stragglers, a worker of the ring waits only for its two neighbours.
    options = {"until": "end", "network": "1gbit", "against": "predicted"}
    random, none = (compare(runs, compute=x, **options).rows for x in ("1+5", 0))
    times = network.ShiftedExponential(1, 5).sample(np.random.default_rng(0), (12, 4))
    ring = np.zeros(4)
    for step in times:
        ring = np.max([np.roll(ring + step, shift) for shift in (-1, 0, 1)], 0)
    totals = [[float(x["total predicted s"]) for x in rows] for rows in (random, none)]
    assert np.subtract(*totals) == pytest.approx([times.max(1).sum(), ring.max()])
    assert ring.max() < times.max(1).sum() - 1


def test_a_grid_calls_an_algorithm_with_arguments_by_its_name(lab):
    path = lab.config(where="simulate", algorithms=["local_sgd(local_steps=4)"])
    grid = "algorithms.local_sgd.local_steps=2,3"
    status, out, _ = lab.main("sweep", path, "--check", "--grid", grid)
    assert status == 0 and "local_sgd, local steps 2" in out


@pytest.mark.release
def test_a_run_returns_the_samples_of_its_clients(lab):
    lab.run(where="simulate", task="digits", workers=10, sharding="shards(1)", steps=1)
    (run,) = experiments.load(lab.root / "runs")
    classes = [np.unique(samples["label"]) for samples in run.clients()]
    assert len(classes) == 10 and max(map(len, classes)) <= 3
    assert np.unique(np.concatenate(classes)).tolist() == [*range(10)]


def test_shard_refuses_partitions_that_it_cannot_make():
    for name in "shards(2)", "dirichlet_classes(0.2)", "natural", "mine:split":
        with pytest.raises(ConfigError, match=r"run\.clients"):
            shard(np.arange(100) % 10, 5, name, 0)


def test_a_table_says_if_it_charges_a_part_of_a_round(ratios, compare, monkeypatch):
    axes = {"steps": lambda steps: steps, "rounds": lambda steps: steps / 2}
    monkeypatch.setattr(costs.totals, "axes", lambda _: axes)
    exact = ratios[-2:]  # their loss is 2 / step
    assert "part of their last round" in compare(exact, until=0.7).table[-1]
    assert "part of their last round" not in compare(exact, until=1).table[-1]


def test_a_narrow_table_says_that_it_omits_the_errors_of_costs(
    ratios, compare, monkeypatch
):
    assert "costs are means" not in compare(ratios).out
    monkeypatch.setenv("COLUMNS", "80")
    seen = compare(ratios)
    assert "costs are means" in seen.out
    assert "writes their errors" not in seen.table[-1]


@pytest.fixture
def partitions(made):
    losses = {("fedavg", 0.1): 4, ("fedavg", 1): 1, ("b", 0.1): 1, ("b", 1): 2}
    return [
        made(loss * rate, {"sharding": f"dirichlet({alpha})", RATE: rate}, label)
        for (label, alpha), loss in losses.items()
        for rate in (1, 2)
    ]


def last_points(figure):
    return {
        panel.get_title(): {x.get_label(): x.get_ydata()[-1] for x in panel.lines}
        for panel in figure.axes
    }


def test_each_value_gets_a_panel_with_the_same_colors_and_limits(partitions, compare):
    seen = compare(partitions[2:], panel="steps/alpha")
    assert last_points(seen.panel.figure) == {
        "sharding alpha 0.1": {"b": 1},
        "sharding alpha 1": {"fedavg": 1, "b": 2},
    }
    left, right = seen.panel.figure.axes
    assert left.lines[0].get_color() == right.lines[1].get_color()
    assert left.get_ylim() == right.get_ylim() and sorted(seen.legend) == [
        "b",
        "fedavg",
    ]


def test_a_baseline_is_in_every_panel_but_iid_has_its_own(
    made, ratios, partitions, compare
):
    panels = last_points(compare(ratios, panel="lr/ratio").panel.figure)
    assert [lines["exact"] for lines in panels.values()] == [0.5] * 3
    runs = [*partitions, made(7, {"sharding": "iid", RATE: 1}, "b")]
    panels = last_points(compare(runs, panel="steps/alpha").panel.figure)
    assert panels["sharding: iid"] == {"b": 7}


def test_each_algorithm_or_task_gets_a_panel(made, partitions, compare):
    seen = compare(partitions, panel="steps/algorithm", by=["lr", "alpha=1"])
    assert last_points(seen.panel.figure) == {
        "fedavg": {"learning rate 1": 1, "learning rate 2": 2},
        "b": {"learning rate 1": 2, "learning rate 2": 4},
    }
    runs = [made(1, {"task": "digits"}), made(90, {"task": "libsvm"})]
    figure = compare(runs, panel="steps/task").panel.figure
    assert last_points(figure) == {"digits": {"a": 1}, "libsvm": {"a": 90}}
    assert figure.axes[0].get_ylim()[1] < 5


@pytest.mark.parametrize("by", ["ratio=0.5", "ratio=5e-1", "compressor=topk( .50)"])
def test_a_value_keeps_its_runs_and_the_baselines(ratios, compare, by):
    assert compare(ratios, by=by, panel="steps").kept == ratios[6:]


def test_chosen_algorithms_keep_their_order_as_bars(partitions, compare):
    seen = compare(
        partitions, by=["algorithm=b,fedavg", "alpha=0.1"], panel="algorithm"
    )
    assert [x.get_text() for x in seen.panel.get_yticklabels()] == ["b", "fedavg"]
    assert [bar.get_width() for bar in seen.panel.patches] == [1, 4]


def test_each_column_has_its_best_in_bold_and_its_own_gains(
    partitions, compare, tmp_path
):
    options = {"by": "alpha", "until": 4, "panel": "steps"}
    seen = compare(partitions, **options)
    assert seen.table[2:4] == [
        "| fedavg | 4 (1x) | **1 (1x)** |",
        "| b | **1 (4x)** | 2 (0.5x) |",
    ]
    assert [row["gain"] for row in seen.rows] == ["1", "1", "4", "0.5"]
    experiments.compare(partitions, **options, table=tmp_path / "t.tex")
    assert r"b & \textbf{\boldmath 1 (4x)} & 2" in (tmp_path / "t.tex").read_text()


def test_a_speedup_is_over_the_fewest_workers_of_each_line(made, compare):
    losses = {("a", 1): 4, ("a", 8): 1, ("b", 1): 3, ("b", 8): 2, ("c", 8): 1}
    runs = [made(loss, {"workers": n}, label) for (label, n), loss in losses.items()]
    seen = compare(runs, panel="speedup:workers", until=4)
    assert [seen.lines[x][-1] for x in ("a", "b", "linear")] == [
        [8, 4],
        [8, 1.5],
        [8, 8],
    ]
    assert seen.table[4] == "| c | - | no reference |"


def test_errors_may_be_standard_deviations(made, compare):
    runs = [made(loss, {}, seed=loss) for loss in (1, 3, 5)]
    seen = compare(runs, metric="loss:sd", panel="steps")
    assert seen.rows[0]["standard deviation of final loss"] == "2"
    assert "3.0 ± 2.0" in seen.table[2] and "standard error" not in seen.out
    band = seen.panel.collections[0].get_paths()[0].vertices
    assert {*band[band[:, 0] == 4, 1]} == {1, 5}


@pytest.mark.parametrize("whole", [1, 100])
def test_the_error_and_the_best_value_follow_from_the_accuracy(made, compare, whole):
    run = made(1, {})
    for record, share in zip([*run.metrics, run.summary], [1, 3, 2, 2, 2], strict=True):
        record["eval/accuracy"] = whole * share / 4
    for metric, quarters in {
        "error": [3, 1, 2, 2],
        "best_accuracy": [1, 3, 3, 3],
    }.items():
        seen = compare([run], metric=metric, panel="steps")
        assert [4 * y / whole for _, y in seen.lines["a"]] == quarters
        assert 4 * float(seen.rows[0][f"final {metric}"]) / whole == quarters[-1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"by": "ratio=0.2"}, "Valid: 0.01, 0.1, 0.5"),
        ({"by": "algorithm=exakt"}, "did you mean 'exact'"),
        ({"panel": "ratio/ratio"}, "two different fields"),
        ({"panel": "loss:ratio"}, "chooses other results"),
        ({"panel": "time:steps"}, "one number for each run"),
        ({"panel": "time:ratio"}, "is predicted"),
        ({"panel": "speedup:ratio"}, "needs a target"),
        ({"panel": "steps/ratio", "every": True}, "in one panel"),
        ({"panel": "algorithm", "yscale": "log"}, "bars are horizontal"),
    ],
)
def test_panels_and_values_that_cannot_be_shown_are_refused(
    ratios, compare, options, message
):
    with pytest.raises(ConfigError, match=message):
        compare(ratios, **options)


def test_the_curve_of_a_page_ends_with_its_shortest_seed():
    def seed(*losses):
        judged = {"step": [1, 2, 3], "seconds": None, "metrics": {"eval/loss": losses}}
        return {"judged": judged, "loss": {"value": []}, "staleness": None}

    assert page_curves.of_setting([seed(3, 2, 1), seed(5, 8, None)]) == {
        "eval/loss": {"step": [1, 2], "y": [4, 5], "error": [1, 3]}
    }


@pytest.mark.release
def test_one_client_is_not_the_share_of_all_clients(lab, compare):
    path = lab.config(where="simulate", algorithms=["fedavg(local_steps=2)"], steps=2)
    words = "sweep", path, "--output", str(lab.root / "runs"), "--grid"
    for cohorts in "0.5,1", "1,50%", "cyclic(0.5),cyclic(1)":
        status, _, err = lab.main(*words, f"participation={cohorts}")
        assert status == 2 and "1 is one client" in err and "write 1.0" in err
    assert not (lab.root / "runs").exists()
    for cohorts in "0.5,1.0", "0.5,sampled(1)", "1,2,4":
        assert lab.main(*words, f"participation={cohorts}", "--check")[0] == 0
    assert lab.main(*words, "participation=1,1.0")[0] == 0
    seen = compare(experiments.load(lab.root / "runs"), panel="participation")
    assert {x.get_text() for x in seen.panel.get_xticklabels()} == {"1", "1 client"}
    assert sorted(run.run.taking for run in seen.kept) == [1, 4]
    for text, clients in {"1": 1, "1.0": 4}.items():
        (run,) = compare(seen.kept, by=f"participation={text}", panel="steps").kept
        assert run.run.taking == clients


def test_a_sweep_sorts_counts_of_clients_as_numbers(made):
    runs = [made(1, {"participation": x}) for x in (10, 1.0, 2)]
    rows = sweep._rows(standings(runs), ["participation"])
    assert [row["participation"] for row in rows.values()] == [1.0, 2, 10]


@pytest.mark.release
def test_the_file_of_a_sweep_breaks_an_exact_tie_as_its_table_does(lab, figures):
    path = lab.config(where="simulate", algorithms=["gradient_allreduce"], steps=2)
    words = "sweep", path, "--output", str(lab.root / "runs"), "--grid"
    status, out, _ = lab.main(*words, "clip_after=null,1e9")
    rows = json.loads(next(lab.root.rglob("sweep.json")).read_bytes())["settings"]
    assert status == 0 and rows[0]["mean"] == rows[1]["mean"]
    marks = re.findall(r"(?m)^gradient_allreduce ([+ ]) ", out)
    assert sorted(marks) == [" ", "+"]
    assert [row["best"] for row in rows] == [mark == "+" for mark in marks]


@pytest.mark.release
def test_partitions_keep_their_own_lines_along_workers(made, compare):
    losses = {("iid", 2): 2, ("iid", 4): 1, ("label", 2): 4, ("label", 4): 3}
    runs = [made(x, {"sharding": s, "workers": n}) for (s, n), x in losses.items()]
    seen = compare(runs, panel="steps/workers", by="sharding")
    panels = last_points(seen.panel.figure).values()
    assert [[*lines.values()] for lines in panels] == [[2, 4], [1, 3]]
    options = {"panel": "speedup:workers", "until": 4}
    assert "linear" in compare(runs, by="sharding", **options).lines
    assert "linear" not in compare(runs, by="sharding=iid,label", **options).lines


def test_gains_are_over_the_named_algorithm_or_else_the_all_reduce(made, compare):
    exact = made(4, {"algorithm.name": "gradient_allreduce"}, "FedSGD")
    runs = [made(1, {}, "fedavg"), exact]
    seen = compare(runs, by="algorithm", until=4)
    assert [x["gain in steps over FedSGD"] for x in seen.rows] == ["4", "1"]
    seen = compare(runs, by=["algorithm", "algorithm=fedavg,FedSGD"], until=4)
    assert [x["gain in steps over fedavg"] for x in seen.rows] == ["1", "0.25"]


def test_costs_may_be_those_of_an_epoch(made, compare):
    run = made(1, {})._replace(timing=[{"step": 4, "seconds": 6.0}])
    with pytest.raises(ConfigError, match="count no epochs"):
        compare([run], until="epoch")
    run.summary["epochs"] = 0.5
    assert compare([run], until="epoch").rows[0]["measured s per epoch"] == "12"
    seen = compare([run], until="epoch", against="steps", panel="algorithm")
    assert [bar.get_width() for bar in seen.panel.patches] == [8]
    with pytest.raises(ConfigError, match="another cost than epochs"):
        compare([run], until="epoch", against="epochs")


def test_one_algorithm_gains_over_its_first_row_or_the_first_values(made, compare):
    losses = {(2, 8): 2, (2, "full"): 4, (4, 8): 1, (4, "full"): 2}
    runs = [made(x, {"workers": n, "batch_size": b}) for (n, b), x in losses.items()]

    def gains(header, *by):
        rows = compare(runs, by=by, until=4, panel="steps").rows
        return {(x["workers"], x["batch_size"]): float(x[header]) for x in rows}

    first = gains("gain in steps over the first row", "algorithm", "batch_size")
    assert first == {(str(n), str(b)): 2 / x for (n, b), x in losses.items()}
    stated = gains("gain", "workers=2,4", "batch_size=full,8")
    assert stated == {key: 2 * gain for key, gain in first.items()}
    assert gains("gain", "workers", "batch_size=full,8")["4", "8"] == 2


def test_totals_by_a_field_keep_a_metric_that_is_asked_for(ratios, compare):
    seen = compare(ratios, by="ratio", until="end", metric="loss", against="steps")
    assert "final loss" in seen.table[0] and "total steps" in seen.table[0]
    options = {"by": "ratio", "until": "end", "metric": "consensus", "panel": "steps"}
    assert "for costs beside it, give better=" in compare(ratios, **options).out
    assert "total steps" in compare(ratios, better="lower", **options).table[0]


def test_list_describes_arguments_that_share_a_line(lab):
    _, out, _ = lab.main("list", "diloco")
    assert re.search("memory +None +as in compressed_mean", out) and "static" not in out
