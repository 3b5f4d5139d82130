"""What commands print, the colors of their figures, and whose figure is replaced."""

import io
import itertools
import json
from types import SimpleNamespace

import numpy as np
import pytest
from rich.console import Console

from bagua_jax import experiments
from bagua_jax.experiments._cli.comparisons import compare_figure
from bagua_jax.experiments._reports import sweep
from bagua_jax.experiments._reports.drawing import colors, palette
from bagua_jax.experiments._train import progress


def least_distance(chosen) -> float:
    pairs = itertools.combinations(palette.oklab(chosen), 2)
    return min(np.linalg.norm(a - b) for a, b in pairs)


def test_oklab_has_the_published_coordinates():
    """White, red, green and blue, as in the examples of CSS Color 4."""
    expected = [
        [1, 0, 0],
        [0.62796, 0.22486, 0.12585],
        [0.86644, -0.23389, 0.17950],
        [0.45201, -0.03246, -0.31153],
    ]
    found = palette.oklab(["#ffffff", "#ff0000", "#00ff00", "#0000ff"])
    np.testing.assert_allclose(found, expected, atol=1e-4)


@pytest.mark.parametrize(
    "labels, each, least",
    [
        (8, 1, 0.11),
        (24, 1, 0.11),
        (1, 24, 0.11),
        (3, 4, 0.11),
        (5, 5, 0.11),
        (6, 10, 0.07),
    ],
)
def test_the_lines_of_a_figure_differ_clearly(tmp_path, labels, each, least):
    names = ["gradient_allreduce", *map(str, range(labels - 1))]
    place = {"settings": {"where": "simulate"}, "folder": tmp_path / "a" / "b"}
    runs = [SimpleNamespace(label=name, **place) for name in names]
    lines = {f"{name} {k}": name for name in names for k in range(each)}
    assert least_distance(colors.of_lines(lines, runs).values()) >= least


def test_stored_colors_that_are_nearly_equal_part_only_within_a_figure(tmp_path):
    stored = {"a": "#0072b2", "b": "#1f77b4"}
    (tmp_path / "colors.json").write_text(json.dumps(stored))
    both = colors.in_folders("ab", [tmp_path], keep=True)
    assert both["a"] == stored["a"] and least_distance(both.values()) >= palette.APART
    assert colors.in_folders("b", [tmp_path]) == {"b": stored["b"]}


def test_runs_that_end_in_quick_turn_share_a_line(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(progress, "time", clock)
    console = Console(file=io.StringIO())
    tally = progress.Tally(console, 2, 6)
    for result in "loss 1", "diverged", "failed":
        tally.add("a, seed 0", result)
    assert not tally.is_due
    clock.monotonic = lambda: 12.0
    assert tally.is_due
    tally.show("a")
    tally.show("a")
    tally.add("b, seed 0", "loss 2")
    tally.show("b")
    assert console.file.getvalue().splitlines() == [
        "5 of 6  a: 3 runs, 1 diverged, 1 failed  (4 s left for all)",
        "6 of 6  b, seed 0: loss 2",
    ]


def test_a_run_prints_only_columns_that_can_differ(lab, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    _, out, _ = lab.run(where="simulate")
    assert "distance²" not in out and "models" not in out and "would send" in out
    assert "saving" not in out and "saving" in (lab.folder() / "log.txt").read_text()
    _, out, _ = lab.run(where="simulate", algorithms=["decentralized"])
    assert "distance²" in out and "own" in out
    page = (lab.root / "runs/small/report.html").read_text("utf-8")
    assert "mean squared distance" in page and "mean squared" not in out


def test_a_sweep_prints_a_line_for_each_method_and_a_key(lab, monkeypatch):
    monkeypatch.setattr(sweep, "_draw_figure", lambda *_: None)
    config = lab.config(output=str(lab.root / "runs"), where="simulate")
    grid = "seed=0,1", "optimizer.learning_rate=0.1,0.3"
    lines = lab.main("sweep", config, "--grid", *grid)[1].splitlines()
    assert lines[2] == "4 of 4  gradient_allreduce: 4 runs"
    key = "± standard error of 2 seeds; * the best; [95% interval]"
    assert "seeds" not in "".join(lines[3 : lines.index(key)])
    page = (lab.root / "runs/small-sweep/report.html").read_text("utf-8")
    assert "In brackets: the 95% interval" in page


def test_a_call_of_compare_keeps_the_figure_of_the_command(lab, monkeypatch):
    def draw(figure, path):
        path.write_text(figure._question.kind)

    monkeypatch.setattr(compare_figure.Figure, "draw", draw)
    lab.run(where="simulate")
    folder = lab.root / "runs/small"

    def figures():
        return {x.stem: x.read_text() for x in folder.glob("compare*.png")}

    experiments.compare(folder)
    overview = figures()["compare"]
    experiments.compare(folder, panel="steps")
    assert figures() == {"compare": "curves"}
    lab.main("compare", str(folder), "--panel", "steps")
    experiments.compare(folder)
    assert figures() == {"compare": "curves", "compare_python": overview}
    experiments.compare(folder, figure=folder / "compare.png")
    assert figures()["compare"] == overview != "curves"
