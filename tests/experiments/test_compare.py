"""Test comparing runs from separate commands on common axes."""

from pathlib import Path

import numpy as np
import pytest
from matplotlib.colors import to_hex
from rich.console import Console
from scipy import stats

from bagua_jax import network, wire
from bagua_jax.experiments import load
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._reports.drawing import figures
from bagua_jax.experiments._reports.html import page
from bagua_jax.experiments._reports.results import ranking
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.tables import result_tables
from bagua_jax.experiments._reports.time_and_bytes import costs
from bagua_jax.experiments._setup.networks import network_of
from bagua_jax.experiments.runs.finished import Finished

QADAM = {"name": "qadam", "learning_rate": 0.1, "warmup_steps": 2}


def finished(values: list[float], metric="eval/loss", diverged=False) -> Finished:
    lines = [{"step": 10 * i, metric: value} for i, value in enumerate(values)]
    return Finished(None, {}, {"diverged": diverged}, lines, [], None)


def cost_table(runs):
    sheet = result_tables.of_costs(Standings.of(costs.align(runs), "eval/loss"))
    return sheet.table, " ".join(sheet.notes)


def test_the_target_is_the_best_value_that_all_runs_reach():
    runs = [
        finished([5, 2, 1, 3]),
        finished([5, 4, 2, 2]),
        finished([5, 0], diverged=1),
    ]
    target, steps = costs.reached(runs, "eval/loss")
    assert target == 2 and steps == [10, 20, 10]
    target, steps = costs.reached(runs, "eval/loss", 0.5)
    assert np.isnan(steps[:2]).all() and steps[2] == 10
    runs = [finished(v, "eval/accuracy") for v in ([0.1, 0.9], [0.1, 0.5, 0.8])]
    assert costs.reached(runs, "eval/accuracy") == (0.8, [10, 20])


@pytest.mark.release
def test_runs_of_separate_commands_are_put_on_common_axes(lab):
    first = {"where": "simulate", "algorithms": ["gradient_allreduce", QADAM]}
    lab.run(output="monday", **first)
    lab.run(output="tuesday", **first | {"steps": 6, "algorithms": ["bytegrad"]})
    runs = [run for day in ("monday", "tuesday") for run in load(lab.root / day)]
    names = ["gradient_allreduce, steps 12", "qadam, steps 12", "bytegrad, steps 6"]
    assert [*seeds.grouped(runs)] == names

    described = lab.root / "slow.yaml"
    link = "{latency_seconds: 0.01, gbit_per_second: 0.001}"
    described.write_text(f"{{between: {link}, per_node: 2}}")
    shown = costs.align(runs, str(described), compute=0.5)
    steps = np.array([1.0, 2.0, 6.0])
    there = network_of(str(described), 4)
    assert there.num_nodes == 2
    for own in shown:
        (run,), (axes,) = own.runs, own.axes
        facts = run.summary["wire"]
        steady, warmup = (
            0.5
            + network.communication_time(
                wire.WireCount.from_records(facts[key]), there
            ).seconds
            for key in ("collectives", "warmup_collectives")
        )
        first = 2 if "qadam" in own.name else 0
        expected = [min(t, first) * warmup + max(t - first, 0) * steady for t in steps]
        np.testing.assert_allclose(axes["predicted"](steps), expected)
        # Each worker has 64 samples and uses 16 per step.
        np.testing.assert_allclose(axes["epochs"](steps), steps / 4)
        assert axes["seconds"](steps)[-1] > 0

    places = [str(lab.root / day) for day in ("monday", "tuesday")]
    status, out, err = lab.main("compare", *places, "--network", "10gbit")
    assert status == 0, err
    assert "qadam, steps 12" in out and "predicted" in out
    assert (lab.root / "monday" / "compare.png").stat().st_size > 10_000


def test_predicted_seconds_use_the_placement_of_workers(lab):
    lab.run(where="simulate", algorithms=["decentralized"], placement="2,0,3,1")
    (run,) = load(lab.root / "runs")
    count = wire.WireCount.from_records(run.summary["wire"]["collectives"])
    geo = network.preset("geo", 4)
    placed, in_order = (
        network.communication_time(count, geo, placement=places).seconds
        for places in ((2, 0, 3, 1), None)
    )
    assert placed != pytest.approx(in_order)
    ((own,),) = (group.axes for group in costs.align([run], "geo"))
    assert own["predicted"](12) == pytest.approx(12 * placed)
    assert page._seconds_by_network(run, "")["geo"].steady == pytest.approx(placed)


def made(seed: int, folder: str = "runs/a", label: str = "byte", **changes) -> Finished:
    """Return a fake finished run with just enough data to be named and tabulated."""
    settings = {"steps": 12, "eval_every": 5, "where": "simulate", "seed": seed}
    settings |= {"optimizer.name": "sgd", "optimizer.learning_rate": 0.1}
    settings |= {"algorithm.name": "bytegrad", "algorithm.seed": seed} | changes
    summary = {"label": label, "diverged": False, "eval/loss": 1.0 + seed}
    summary["wire"] = None
    place = Path(folder) / f"{label}-s{seed}"
    lines = [{"step": step, "eval/loss": 3.0 - step / 5 + seed} for step in (0, 5, 10)]
    timing = [{"step": 10, "steps": 10, "seconds": 2.0}]
    return Finished(place, settings, summary, lines, timing, None)


def test_seeds_share_a_row_and_row_names_omit_irrelevant_settings():
    slow = {"optimizer.learning_rate": 0.01, "eval_every": 9, "where": "devices"}
    runs = [made(0), made(1), made(0, label="other", **slow), made(0, **slow)]
    found = seeds.grouped(runs)
    assert [(name, len(own)) for name, own in found.items()] == [
        ("byte, rate 0.01", 1),
        ("byte, rate 0.1", 2),
        ("other", 1),
    ]
    # A setting that distinguishes two of the runs is also shown for the third.
    rates = [{"optimizer.learning_rate": rate} for rate in (0.1, 0.2, 0.3)]
    runs = [made(0, **rates[0]), made(0, **rates[1]), made(0, steps=9, **rates[2])]
    assert "byte, steps 9, rate 0.3" in seeds.grouped(runs)
    # Two runs with equal settings get two rows, named after their folders.
    again = seeds.grouped([made(0), made(0, "runs/b")])
    assert [*again] == ["byte, in runs/a", "byte, in runs/b"]
    table, said = cost_table([made(0), made(1)])
    (row,) = table.rows
    # The runs end at losses 1 and 2. They reach a loss of 2 in steps 1 to 5 and 6 to
    # 10, at 0.2 s per step.
    assert [str(cell) for cell in row] == [
        "byte",
        "2",
        "1.50 ± 0.50",
        "3.5 to 7.5 ± 2.5",
        "0.7 to 1.5 ± 0.50",
    ]
    assert "standard error" in said


def test_a_run_that_a_sweep_repeats_is_counted_once():
    swept = [made(seed, **{"algorithm.may_diverge": True}) for seed in (0, 1)]
    found = seeds.grouped([made(0), *swept])
    assert {name: len(own) for name, own in found.items()} == {"byte": 2}


def test_ties_follow_a_paired_t_test():
    rng, seen = np.random.default_rng(0), set()
    for count in [2, 3, 5] * 20:
        first = 10 * rng.normal(size=count)
        second = first + rng.normal(2, size=count)
        tie = ranking.difference(dict(enumerate(first)), dict(enumerate(second))).is_tie
        assert tie == (stats.ttest_rel(first, second).pvalue >= 0.05)
        seen.add(tie)
    assert seen == {True, False}
    # A seed that only one setting has is ignored, even if its loss is the lowest.
    losses = np.array([[5, 6, np.nan], [6, 7, 0], [np.nan] * 3])
    assert ranking.order(-losses) == [0, 1] and ranking.order(losses) == [1, 0]
    assert not ranking.difference({0: 5, 1: 6}, {0: 6, 1: 7, 2: 0}).is_tie


def test_the_best_row_is_marked_and_rows_stay_on_one_line():
    runs = [made(s, label=f"{k} long label") for k in "ab" for s in (1, 2)]
    table, said = cost_table([*runs, made(0)])
    console = Console(width=72)
    with console.capture() as printed:
        console.print(table)
    *_, best, tie, single, note = printed.get().splitlines()
    assert best.startswith("a long label * ") and tie.startswith("b long label * ")
    assert " same " in best and " same " in tie
    assert single.split()[:3] == ["byte", "1", "1"] and "not ranked" in said
    assert note == "A wider terminal also shows: measured s."


@pytest.mark.release
def test_no_color_is_used_twice():
    with figures.drawing():
        assert len({to_hex(figures.line_style(i)["color"]) for i in range(60)}) == 60


@pytest.mark.release_except("2.5")
@pytest.mark.parametrize("decades", [1, 1.6, 2.5, 4, 9])
def test_labels_of_a_shared_axis_do_not_overlap(decades):
    with figures.drawing() as plt:
        figure, (loss, metric) = plt.subplots(2, sharex=True, figsize=(4.2, 4))
        loss.plot([2e4, 2e4 * 10**decades], [1, 0])
        metric.plot([3e4, 4e4], [0, 1])
        figures.scale_bytes(metric)
        figure.canvas.draw()
        boxes = [label.get_window_extent() for label in metric.get_xticklabels()]
        assert all(box.count_overlaps(boxes) == 1 for box in boxes)


@pytest.mark.release
def test_tasks_are_not_ranked_against_each_other(lab):
    lab.run(where="simulate")
    lab.run(where="simulate", task="digits", experiment="other", steps=6)
    runs = lab.root / "runs"
    status, out, err = lab.main("compare", str(runs), "--against", "steps")
    assert status == 0, err
    assert "other (task digits)" in out and "small (task quadratic)" in out
    assert "gradient_allreduce," not in out and (runs / "compare-2.png").exists()
    assert lab.main("report", str(runs))[0] == 0
    text = (runs / "report.html").read_text("utf-8")
    assert "<h1>other, small</h1>" in text and text.count("On 4 simulated workers") == 2
    # `runs/*` also names the files that these commands have written.
    everything = sorted(map(str, runs.iterdir()))
    assert str(runs / "colors.json") in everything
    for command in "report", "compare":
        status, _, err = lab.main(command, *everything)
        assert status == 0, err


@pytest.mark.release
def test_runs_that_cannot_be_read_are_left_out_and_named(lab):
    names = ["gradient_allreduce", "bytegrad", "decentralized"]
    lab.run(where="simulate", algorithms=names)
    lab.folder("bytegrad").joinpath("summary.json").unlink()
    for name in ("config.yaml", "copies/config.yaml"):
        lab.folder("decentralized").joinpath(name).unlink()
    for command in ("compare", "report"):
        status, _, err = lab.main(command, str(lab.root / "runs"))
        assert status == 0
        assert err.count("left out: ") == 2 and "config.yaml is missing" in err
        assert f"{lab.folder('bytegrad')} has not finished" in err


@pytest.mark.release_except("flags1---figure: must end in .png, .svg or .pdf")
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (("--against", "predicted"), "must be among steps, epochs, bytes, seconds"),
        (("--figure", "curves.txt"), "--figure: must end in .png, .svg or .pdf"),
    ],
)
def test_invalid_compare_flags_are_refused(lab, flags, message):
    lab.run(where="simulate")
    status, _, err = lab.main("compare", str(lab.root / "runs"), *flags)
    assert status == 2 and message in err


def test_invalid_networks_and_folders_without_runs_are_refused(lab, tmp_path):
    with pytest.raises(ConfigError, match="'10gbi'; did you mean '10gbit'"):
        network_of("10gbi", 4)
    described = tmp_path / "odd.yaml"
    described.write_text("{between: {latency_seconds: 1}}")
    with pytest.raises(
        ConfigError, match=r"--network: .*odd.yaml, line 1: between must have"
    ):
        network_of(str(described), 4)
    status, _, err = lab.main("compare", str(tmp_path))
    assert status == 1 and "holds no finished run" in err


# --- learning curves of other programs ---

CURVE = """Step;train_loss;val_excess_loss;seconds
0;5,5;5,25;10
10;2,5;2,75;11
12;1;1;12
"""


@pytest.mark.release
def test_curves_of_other_programs_are_compared_with_ours(lab):
    lab.run(where="simulate", algorithms=["bytegrad"])
    (lab.root / "torch.csv").write_text(CURVE)
    both = [str(lab.root / "runs"), str(lab.root / "torch.csv")]
    status, out, err = lab.main("compare", *both, "--network", "10gbit", "--until", "3")
    assert status == 0, err
    rows = {line.split()[0]: line.split()[1:] for line in out.splitlines() if line}
    # The curve ends at 1. It is below 3 by step 10, one second after its start.
    assert " ".join(rows["torch"]) == "1 1 to 10 - - 0.1 to 1 -"
    # The row is named just "bytegrad": settings that the torch curve lacks are not
    # added to the name.
    assert rows["bytegrad"][1] != "-"
    assert (lab.root / "runs" / "compare.png").stat().st_size > 10_000
    assert lab.main("report", *both)[0] == 0
    written = (lab.root / "runs" / "report.html").read_text("utf-8")
    assert "torch: read from torch.csv" in written and '"name": "torch"' in written


def test_a_gap_ends_above_its_rounding():
    from bagua_jax.experiments._reports.drawing import figures

    _, panel = figures.subplots()
    panel.plot([1, 1e-4, 1e-8, 1e-12, 0, 2e-16, -1e-16, 1e-31])
    figures.scale_losses(panel, "eval/gap")
    assert 2e-16 < panel.get_ylim()[0] < 1e-15
