"""A command reads, compiles and draws no more than it must, and hides nothing."""

import json
from pathlib import Path

import matplotlib
import numpy as np
import pytest

from bagua_jax import experiments, theory
from bagua_jax._internal import compiling
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._reports import report, sweep
from bagua_jax.experiments._reports.drawing import aligned, drawn, figures, loss_figures
from bagua_jax.experiments._reports.drawing.layout import Layout
from bagua_jax.experiments._reports.html import page
from bagua_jax.experiments._reports.quality import curves
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.settings.comparison import Result
from bagua_jax.experiments._reports.time_and_bytes import costs
from bagua_jax.experiments._step import evaluation
from bagua_jax.experiments._store import integrity
from bagua_jax.experiments.runs.finished import Finished

PROBLEM = theory.from_loss(lambda x, y: ((x - y) ** 2).mean(), 1.0, np.eye(2))


def train(folder, **fields):
    config = {"steps": 6, "output": folder, "algorithms": ["gradient_allreduce"]}
    return experiments.run(config, task=PROBLEM, **fields)


def spy(monkeypatch, owner, name):
    calls = []
    function = getattr(owner, name)

    def noted(*args, **keywords):
        calls.append(args)
        return function(*args, **keywords)

    monkeypatch.setattr(owner, name, noted)
    return calls


@pytest.mark.release
def test_a_command_parses_each_record_once(tmp_path, monkeypatch):
    parsed = spy(monkeypatch, integrity, "_parse_journal")
    slowly = spy(monkeypatch, integrity, "_decode_line")
    for _ in "new", "unchanged":
        (run,) = train(tmp_path, figures=False, steps=50)
        lines = sum(text.count(b"\n") for _, text, *_ in parsed)
        assert lines == 51 + len(run.timing) and len(slowly) < 20
        run.metrics[1].clear()  # the next call must not see this
        parsed.clear()
    assert train(tmp_path, figures=False, steps=50)[0].metrics[1]["step"] == 1


@pytest.mark.quick
def test_damage_within_a_command_is_noticed(tmp_path):
    path = tmp_path / "metrics.jsonl"
    integrity.Journal(path, "run", [{"step": k} for k in range(5)]).close()
    with caches.for_a_command():
        assert len(integrity.read(path, "run").records) == 5
        assert "another run" in integrity.read(path, "other").fault
        assert not integrity.read(path, "run").fault
        for file in tmp_path.rglob(path.name):
            file.write_text(file.read_text().replace('"step": 3', '"step": 7'))
        assert "line 4, was altered" in integrity.read(path, "run").fault


@pytest.mark.release
def test_a_longer_run_and_another_rate_compile_nothing(tmp_path):
    compiling.forget_compiled()
    counts = []
    for fields in {}, {"steps": 9}, {"optimizer": {"learning_rate": 0.25}}:
        (run,) = train(tmp_path, figures=False, **fields)
        counts.append(len(compiling._programs))
    assert np.diff(counts).tolist() == [0, 0]
    assert run.model() == 0.5 + 0.5**7


def test_another_start_trains_again_with_the_same_evaluation(tmp_path, monkeypatch):
    train(tmp_path, figures=False)
    compiled = evaluation.compile_judge.cache_info().misses
    monkeypatch.setattr(PROBLEM, "params", np.array(5.5))
    (run,) = train(tmp_path, figures=False)
    assert run.metrics[0]["eval/gap"] == pytest.approx(25)
    assert evaluation.compile_judge.cache_info().misses == compiled


@pytest.mark.release
@pytest.mark.parametrize("command", ["run", "sweep"])
def test_only_a_change_draws_again(tmp_path, monkeypatch, command):
    figures_drawn = []

    def draw(*paths):
        figures_drawn.append(paths)
        for path in paths:
            path.write_text("a figure")

    def made(**fields):
        pages.clear()
        figures_drawn.clear()
        train(tmp_path, sweep={"seed": [0]} if command == "sweep" else None, **fields)
        return bool(pages), bool(figures_drawn)

    monkeypatch.setattr(loss_figures.Figure, "draw", lambda self: draw(*self.paths))
    monkeypatch.setattr(sweep, "_draw_figure", lambda _, path, *more: draw(path))
    pages = spy(monkeypatch, page, "write")
    assert made() == (True, True)
    (folder,) = tmp_path.glob("experiment*")
    assert made() == (False, False)
    next(folder.glob("*.png")).unlink()
    assert made() == (False, True)
    (folder / "report.html").write_text("of another command")
    assert made() == (True, False)
    monkeypatch.setitem(matplotlib.rcParams, "font.family", ["serif"])
    assert made() == (False, True)
    (tmp_path / "colors.json").write_text('{"gradient_allreduce": "#ff0000"}')
    assert made() == (True, True)
    monkeypatch.setattr(drawn, "_version", lambda: "the next")
    assert made() == (True, True)
    (folder / ".drawn").write_text('{"page": [')
    assert made() == (True, True)
    assert made(overwrite=True) == (True, True)


@pytest.mark.quick
def test_the_running_median_is_exact_at_the_drawn_points():
    values = np.random.default_rng(0).normal(size=9000)
    at = curves.visible(values, 100)
    due = [np.median(values[: k + 1][-max(1, round(0.05 * (k + 1))) :]) for k in at]
    assert len(at) <= 200 and curves.trailing_median(values, at=at).tolist() == due


def with_spikes(run, seed, spikes):
    """Return a run of 20,000 evaluated steps, whose numbers are 1 but for spikes."""
    numbers = "train/loss", "eval/gap"
    records = [
        {"step": k} | dict.fromkeys(numbers, spikes.get(k, 1.0)) for k in range(20_001)
    ]
    return run._replace(
        metrics=records,
        settings=run.settings | {"seed": seed},
        summary=run.summary | {"steps": 20_000},
    )


def test_every_drawing_thins_a_long_curve_and_keeps_its_spikes(tmp_path):
    (run,) = train(tmp_path, figures=False)
    runs = [with_spikes(run, 0, {}), with_spikes(run, 1, {12_345: 9.0, 17_001: 0.5})]

    def spikes(steps, values):
        assert len(steps) <= 2000 and (steps[0], steps[-1]) == (0, 20_000)
        return {k: x for k, x in zip(steps, values, strict=True) if x != 1}

    curve = report._make_curve(Result("a", run.run, runs[1]), 0, "steps", "gap", None)
    assert (
        spikes(*curve.trained[:2]) == spikes(*curve.judged) == {12_345: 9, 17_001: 0.5}
    )

    page.write(runs, tmp_path / "page.html")
    text = (tmp_path / "page.html").read_text("utf-8")
    means, _ = json.JSONDecoder().raw_decode(text.partition('"means": ')[2])
    for key, name in ("train/loss", "raw"), ("eval/gap", "y"):
        _, panel = figures.subplots()
        aligned.plot(panel, costs.align(runs), key, "steps")
        on_page = spikes(means[key]["step"], means[key][name])
        assert (
            spikes(*panel.lines[-1].get_data()) == on_page == {12_345: 5, 17_001: 0.75}
        )

    aligned.plot(panel, costs.align(runs), key, "steps", layout=Layout(xlim=(9e3, 1e4)))
    assert {*range(9000, 10_001)} <= {*panel.lines[-1].get_xdata()}


def test_the_loss_of_a_problem_is_no_test_loss(tmp_path):
    runs = train(tmp_path, figures=False)
    assert "test loss" not in (tmp_path / "experiment/report.html").read_text("utf-8")
    _, panel = figures.subplots()
    aligned.plot(panel, costs.align(runs), "eval/loss", "steps")
    assert panel.get_ylabel() == "loss"


@pytest.mark.quick
def test_a_legend_names_only_lengths_that_differ_in_one_unit():
    def names(**settings):
        return [
            *seeds.grouped(
                [
                    Finished(Path(), x, {"label": k}, [], [], None)
                    for k, x in settings.items()
                ]
            )
        ]

    epochs = {"steps": 60, "rounds": 60, "local_epochs": 1}
    rounds = {"steps": 240, "rounds": 60}
    assert names(a=epochs, b=rounds, c={"steps": 600}) == ["a", "b", "c"]
    longer = rounds | {"rounds": 80}
    assert names(a=epochs, b=longer) == ["a, rounds 60", "b, rounds 80"]
