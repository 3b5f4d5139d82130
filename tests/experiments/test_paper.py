"""Tables and figures for a paper: differences, edges of grids, colors and exports."""

import csv
import json
import re

import numpy as np
import pytest
from matplotlib.figure import Figure
from scipy import stats

from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._reports import report
from bagua_jax.experiments._reports.drawing import colors, figures
from bagua_jax.experiments._reports.results import ranking
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.tables import columns, export, result_tables
from bagua_jax.experiments._reports.time_and_bytes import costs
from bagua_jax.experiments.runs.finished import Finished

pytestmark = pytest.mark.quick

ODD = "=a_b & [c]%#$x$|β"


def cost_table(runs):
    sheet = result_tables.of_costs(Standings.of(costs.align(runs), "eval/loss"))
    return sheet.table, " ".join(sheet.notes)


@pytest.fixture
def made(tmp_path):
    def make(label="a", value=1.0, seed=0, rate=0.1, diverged=False) -> Finished:
        settings = {"where": "simulate", "seed": seed, "optimizer.learning_rate": rate}
        summary = {"label": label, "eval/loss": value, "diverged": diverged}
        lines = [{"step": 0, "eval/loss": 9.0}, {"step": 10, "eval/loss": value}]
        folder = tmp_path / "experiment" / f"{label}-{rate}-{seed}"
        return Finished(folder, settings, summary | {"wire": None}, lines, [], None)

    return make


@pytest.mark.parametrize("count", [2, 3, 8])
def test_a_difference_has_the_interval_of_a_paired_t_test(count):
    first, second = np.random.default_rng(count).normal(size=(2, count))
    mean, margin, _ = ranking.difference(
        dict(enumerate(first)), dict(enumerate(second))
    )
    expected = stats.ttest_rel(first, second).confidence_interval()
    assert (mean - margin, mean + margin) == pytest.approx(tuple(expected))


def test_a_far_worse_row_shows_its_difference_and_rounding_reads_same(made):
    values = {"best": (1, 2), "far": (4, 7), "twin": (1 + 1e-7, 2 + 1e-7)}
    runs = [made(k, x, seed) for k, own in values.items() for seed, x in enumerate(own)]
    table, _ = cost_table(runs)
    column = table.headers.index(ranking.DIFFERENCE)
    assert {row[0].plain: row[column].plain for row in table.rows} == {
        "best *": "same",
        "far": "+4 [-9, +17]",
        "twin *": "same",
    }


def test_workers_that_differ_by_rounding_read_same():
    summary = {
        "eval/loss": 1,
        "eval/loss_worker_min": 1,
        "consensus/distance_sq": 3e-15,
    }
    each = (
        summary | {"eval/loss_worker_max": x, "wire": None} for x in (1 + 1e-7, 1.5)
    )
    runs = [Finished(None, {}, own, [], [], None) for own in each]
    (distance,) = (x for x in columns.of(runs, "run") if "consensus" in x.header)
    assert [distance.cell([run]) for run in runs] == ["same", "3e-15"]
    assert not distance.tells_of(runs[:1])
    ranges = [report._format_worker_range("loss", run.summary) for run in runs]
    assert ranges == ["same", "1–1.5"]


@pytest.mark.parametrize("form", [float, "cosine({}, warmup_steps=10)".format])
def test_a_best_rate_at_the_edge_of_the_grid_is_named(form, made):
    losses = {
        "up": (3, 2, 1),
        "down": (1, 2, 3),
        "inside": (2, 1, 3),
        "wall": (3, 2, 0),
        "tied": (1, 1, 1),
    }
    runs = [
        made(label, value, rate=form(rate), diverged=not value)
        for label, own in losses.items()
        for rate, value in zip((1e-5, 0.1, 1), own, strict=True)
    ]
    table = Standings.of_groups(seeds.grouped([*runs, made("alone")]), "eval/loss")
    assert table.edges() == [
        "up: its best learning rate, 1, is the largest tried; a larger one may be "
        "better.",
        "down: its best learning rate, 1e-05, is the smallest tried; a smaller one may "
        "be better.",
    ]


def test_a_label_keeps_its_color_among_other_runs_and_in_any_order(made, tmp_path):
    def of(labels, **options):
        return colors.of_labels([*map(made, labels)], **options)

    first = of(["z", "m", "gradient_allreduce"], keep=True)
    assert first["gradient_allreduce"] == "#000000"
    later = of("amb", keep=True)
    assert of("zbam") == {label: (first | later)[label] for label in "zbam"}
    assert len({*of(map(str, range(40))).values()}) == 40
    (tmp_path / "colors.json").write_text('{"z": "#FF0000", "m": "<script>"}')
    assert of("zm")["z"] == "#ff0000" and re.fullmatch(r"#\w{6}", of("zm")["m"])
    groups = seeds.grouped([made("z", 2, rate=0.1), made("z", 1, rate=0.3)])
    assert colors.of_settings(groups) == {
        "z, rate 0.3": "#0072b2",
        "z, rate 0.1": "#ff0000",
    }


@pytest.mark.parametrize("seeds", [1, 3])
def test_a_curve_of_one_point_is_visible(seeds):
    with figures.drawing() as plt:
        figure, panel = plt.subplots(figsize=(1, 1))
        values = np.arange(seeds, dtype=float)[:, None]
        figures.band(panel, np.array([40]), values, {"color": "#ff0000"}, "a")
        figure.canvas.draw()
        pixels = np.asarray(figure.canvas.buffer_rgba())
    assert (pixels == (255, 0, 0, 255)).all(-1).any()


def test_a_cost_that_rests_on_the_first_evaluation_is_named(made):
    run = made()
    often = run._replace(metrics=[{"step": 9, "eval/loss": 2.0}, run.metrics[-1]])
    for own, is_named in ((run, True), (often, False)):
        _, note = cost_table([own])
        assert ("lower eval_every" in note) == is_named


def test_names_are_escaped_in_each_format():
    rows = [[ODD, "-1.5 ± 1e-05"]]
    assert export.as_latex(["run", "x"], rows, "a\nb").splitlines()[-3] == (
        r"=a\_b \& {[}c{]}\%\#\$x\$\textbar{}$\beta$ & "
        r"$-$1.5 $\pm$ 1${}\times 10^{-5}$ \\"
    )
    assert export.as_markdown(["run", "x"], rows, "").splitlines()[2] == (
        r"| =a\_b \& \[c\]%#\$x\$\|β | -1.5 ± 1e-05 |"
    )
    assert export.as_latex(["Δλ ≥ 1"], [], "").splitlines()[3] == (
        r"$\Delta$$\lambda$ $\geq$ 1 \\"
    )
    names = [ODD, "+1", " @x", "-a", "a;=1", "a-b"]
    text = export.as_csv([{"run": name, "x": -1.5} for name in names])
    assert [*csv.reader(text.splitlines())][1:] == [
        [name, "-1.5"] for name in (f"'{ODD}", "'+1", "' @x", "'-a", "a;'=1", "a-b")
    ]


@pytest.mark.release
def test_a_sweep_becomes_tables_and_a_panel(lab):
    top = lab.root / "runs"
    path = lab.config(where="simulate", output=str(top), algorithms=["bytegrad"])
    grid = "seed=0,1", "optimizer.learning_rate=0.01,0.1"
    status, out, _ = lab.main("sweep", path, "--grid", *grid)
    assert status == 0 and "best learning rate, 0.1, is the largest tried" in out
    color = json.loads((top / "colors.json").read_text())["bytegrad"]
    assert color in next(top.glob("*/report.html")).read_text("utf-8")
    low, _ = json.loads(next(top.glob("*/sweep.json")).read_text())["settings"]

    tex, table, pdf, svg = (lab.root / f"x.{k}" for k in ("tex", "csv", "pdf", "svg"))
    flags = "--panel", "bytes", "--table", str(tex), str(table), "--figure", str(pdf)
    assert lab.main("compare", str(top), *flags)[0] == 0
    row, _ = csv.DictReader(table.read_text().splitlines())
    assert float(row["high"]) == pytest.approx(low["difference"]["high"])
    assert re.search(
        r"from the best\S* & .*traffic \(B\)\S* \\\\", tex.read_text("utf-8")
    )
    assert b"/Type3" not in pdf.read_bytes() and b"/FontFile2" in pdf.read_bytes()
    assert b"/MediaBox [ 0 0 234 " in pdf.read_bytes()  # 3.25 inches
    flags = "--panel", "training:steps", "--best", "--figure", str(svg)
    status, out, _ = lab.main("compare", str(top), *flags)
    assert color in svg.read_text() and "rate 0.01" not in out
    status, _, err = lab.main("compare", str(top), "--panel", "predicted")
    assert status == 2 and "needs --network" in err


# --- uplink, the best by cost, and the axes of the figure ---


@pytest.fixture
def compared(lab, monkeypatch):
    """Compare curves whose gap falls by a factor per step; return what is shown."""
    figures, save = [], Figure.savefig
    monkeypatch.setattr(
        Figure,
        "savefig",
        lambda own, *a, **k: figures.append(own) or save(own, *a, **k),
    )

    def make(label, rate, factor, floor, uplink):
        gaps = [max(factor**t, floor) if factor**t > 1e-9 else floor for t in range(41)]
        summary = {
            "label": label,
            "eval/gap": gaps[-1],
            "diverged": False,
            "wire": None,
        }
        for key in ("", "warmup_"):
            summary[f"{key}uplink_bytes_per_worker"] = uplink
            summary[f"{key}downlink_bytes_per_worker"] = 1000
        settings = {"where": "file", "seed": 0, "optimizer.learning_rate": rate}
        lines = [{"step": t, "eval/gap": gap} for t, gap in enumerate(gaps)]
        return Finished(lab.root / f"{label}{rate}", settings, summary, lines, [], None)

    runs = [
        make("a", 0.1, 0.5, -3e-8, 10),  # at 0.001 after 10 steps, and the best end
        make("a", 0.2, 0.2, 1e-4, 100),  # after 5 steps
        make("a", 0.4, 0.9, 0, 1),  # never
        make("slow", 0.1, 0.99, 0, 5),
        make("slow", 0.2, 0.98, 0, None),
    ]
    monkeypatch.setattr(base, "read_runs", lambda folders: runs)

    def compare(flags):
        status, out, err = lab.main("compare", str(lab.root), *flags.split())
        return " ".join(out.split()), err if status else figures[-1]

    return compare


@pytest.mark.release
def test_with_a_target_the_best_setting_is_the_cheapest(compared, tmp_path):
    assert "a, rate 0.1" in compared("--best --panel steps")[0]
    out, figure = compared("--best --until 1e-3 --panel steps")
    assert re.search(r"a, rate 0.2 \* 0.0001 5 ", out) and "a: its best" not in out
    assert "No setting of slow" in out and "slow, rate 0.2" in out
    assert len(figure.axes[0].get_lines()) == 2
    table = tmp_path / "t.csv"
    out, _ = compared(f"--best --until 1e-3 --against uplink downlink --table {table}")
    assert "800 bit 80 kbit" in out and "The uplink of slow is unknown" in out
    row = next(csv.DictReader(table.read_text().splitlines()))
    assert (row["run"], row["uplink bits to target"]) == ("a, rate 0.1", "800")


def test_a_gap_that_reaches_zero_is_logarithmic_against_linear_bits(compared):
    (panel,) = compared("--panel uplink")[1].axes
    assert (panel.get_xscale(), panel.get_yscale()) == ("linear", "log")
    np.testing.assert_array_equal(panel.get_lines()[0].get_xdata(), 80 * np.arange(41))
    assert len(panel.get_lines()) == 4  # one uplink is unknown


@pytest.mark.parametrize(
    ("values", "metric", "scale"),
    [
        ([1, 0, 0], "eval/gap", "log"),
        ([1, 1e-3, 0, np.nan], "eval/loss", "log"),
        ([5, 0.01, -3], "eval/loss", "linear"),
        ([0, 0], "eval/gap", "linear"),
        ([0.01, 0.9], "eval/accuracy", "linear"),
    ],
)
def test_only_rounding_may_fall_below_a_logarithmic_axis(values, metric, scale):
    panel = Figure().subplots()
    panel.plot(values)
    figures.scale_losses(panel, metric)
    assert panel.get_yscale() == scale


def test_flags_set_scales_limits_and_labels(compared):
    flags = "--best --panel uplink --xscale log --yscale linear --xlim 10 1e4"
    _, figure = compared(f"{flags} --ylim -1 2 --xlabel b --ylabel $f^*$ --legend a=A")
    (panel,) = figure.axes
    assert (panel.get_xscale(), panel.get_yscale()) == ("log", "linear")
    assert (panel.get_xlim(), panel.get_ylim()) == ((10, 1e4), (-1, 2))
    assert (panel.get_xlabel(), panel.get_ylabel()) == ("b", "$f^*$")
    assert [text.get_text() for text in figure.legends[0].texts] == ["A"]
    (panel,) = compared("--best --panel uplink --ylim 1e-3 1")[1].axes
    assert panel.get_xlim() == pytest.approx((0, 800), rel=0.03)
    for wrong, words in {
        "--ylim 0 1": "must begin above 0",
        "--ylim 2 1": "the smaller first",
        "--xlim 0 1": "one horizontal axis",
        r"--ylabel $\nothing$": "not a formula",
        "--legend slo=B": "'slow'",
    }.items():
        assert words in compared(wrong)[1]
