"""A mark in a table is true for the whole table, or says its scope; also in LaTeX."""

import functools
import itertools
import re
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure

from bagua_jax import experiments
from bagua_jax.experiments import ConfigError
from bagua_jax.experiments._reports.drawing import loss_figures
from bagua_jax.experiments._reports.html import opening
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.tables import export, result_tables
from bagua_jax.experiments._reports.time_and_bytes import costs
from bagua_jax.experiments._reuse import decisions
from bagua_jax.experiments.runs.finished import Finished

LOSS = "eval/loss"


def made(label: str, loss: float, seed: int = 0, **arguments) -> Finished:
    settings = {"task": "t", "where": "simulate", "seed": seed, "workers": 2}
    settings |= {"optimizer.name": "sgd", "algorithm.name": label}
    settings |= {f"algorithm.{name}": x for name, x in arguments.items()}
    lines = [{"step": k, LOSS: loss + 4 - k} for k in range(5)]
    summary = {"label": label, "steps": 4, "diverged": False, "wire": None, LOSS: loss}
    return Finished(Path("e/r"), settings, summary, lines, [], None)


@pytest.fixture
def latex(monkeypatch, tmp_path):
    monkeypatch.setattr(Figure, "savefig", lambda *_, **__: None)
    monkeypatch.setattr(seeds, "experiments_of", lambda _: "e")
    monkeypatch.setattr(decisions, "cautions", lambda _: [])

    def printed(runs, **options) -> str:
        """Return the table that `compare` writes, without its comments."""
        files = {"table": tmp_path / "t.tex", "figure": tmp_path / "f.png"}
        experiments.compare(runs, **files, **options)
        return re.sub(r"(?m)^%.*\n", "", files["table"].read_text("utf-8"))

    return printed


@pytest.mark.release_except("2.5")
@pytest.mark.parametrize("baseline", [1.0, 2.5, 9.0])
def test_no_bold_cell_loses_to_its_column_or_to_the_baseline(baseline, latex):
    losses = {(5, 1): 2.0, (10, 1): 4.0, (5, 2): 5.0, (10, 2): 3.0}
    runs = [made("diloco", x, local_steps=h, outer=k) for (h, k), x in losses.items()]
    text = latex([made("plain", baseline), *runs], by="local_steps", panel="outer")
    bold = {float(x) for x in re.findall(r"boldmath ([\d.]+)", text)}
    assert bold == {min(baseline, 2.0), min(baseline, 3.0)}
    assert "best of each column. Each column is also compared with plain" in text


def setting(label: str, sent: float, *losses: float) -> costs.Aligned:
    runs = [made(label, loss, seed) for seed, loss in enumerate(losses)]
    per_step = {"steps": 1, "bytes": sent}
    axes = {k: functools.partial(np.multiply, x) for k, x in per_step.items()}
    return costs.Aligned(label, runs, [axes] * len(runs))


def sentences(table: Standings) -> str:
    return " ".join(opening.sentences(table, dict.fromkeys(table.settings, "")))


@pytest.mark.parametrize("sent", [*itertools.product([0, 1], [1, 2], [2], [3])])
def test_all_rows_with_the_fewest_bytes_are_marked_or_excepted(sent):
    rows = dict(zip("abcd", sent, strict=True))
    table = Standings.of([setting(k, x, 1) for k, x in rows.items()], LOSS, until=1)
    least = min(filter(None, sent))
    assert table.winners("bytes") == {k for k, x in rows.items() if x == least}
    (note,) = result_tables.ranking_notes(table, "bytes")
    assert ("except for rows that cost nothing" in note) == (0 in sent)
    assert ("apart from a, which sent none" in sentences(table)) == (0 in sent)


@pytest.mark.parametrize("other", [(1, 2), (2, 1), (1.5, 1.5)])
def test_rows_with_equal_means_are_all_the_best(other):
    rows = setting("a", 1, 1, 2), setting("b", 1, *other), setting("c", 1, 3, 4)
    table = Standings.of(rows, LOSS)
    assert table.winners() == {"a", "b"}
    assert "a and b ended with the best" in sentences(table)
    assert "The next, c," in sentences(table)


def test_latex_prints_the_target_and_the_meaning_of_the_star(latex):
    text = latex([made("a", 1), made("b", 2)], until=2, best=True)
    assert "to reach test loss 2. $^*$: the fewest steps." in text
    assert "eval\\_every" not in text


def test_tokens_name_the_axis_of_runs_that_count_them(latex):
    counts = {"samples": 64, "sample_unit": "tokens"}
    runs = [made("a", 1), made("b", 2)]
    with pytest.raises(ConfigError, match="count no tokens"):
        latex(runs, panel="tokens")
    runs = [run._replace(summary=run.summary | counts) for run in runs]
    assert "tokens" in latex(runs, panel="tokens") == latex(runs, panel="samples")
    assert latex(runs, against="tokens") == latex(runs, against="samples")


def test_a_figure_has_room_for_its_title_and_names_absent_runs(monkeypatch):
    saved = []
    monkeypatch.setattr(Figure, "savefig", lambda x, *_, **__: saved.append(x))
    curve = loss_figures.Curve("a", 0, np.ones((3, 2)), np.ones((2, 2)))
    title = "t.csv: 369 of 600 rows are filled with medians; " * 6
    absent = ["local_only: sends nothing"]
    loss_figures.Figure([Path("f")], title, "x", "y", [curve], "m", absent).draw()
    (figure,) = saved
    box = figure.texts[0].get_window_extent()
    assert box.x0 > 0 and box.x1 < figure.bbox.x1
    assert box.y0 > figure.axes[0].title.get_window_extent().y1
    assert [x.get_text() for x in figure.legends[0].texts] == ["a", *absent]


@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs pdflatex and booktabs")
@pytest.mark.parametrize("points", [10, 11, 12])
def test_every_table_fits_the_text_of_an_article(points, tmp_path):
    names = "a", "low_precision_decentralized, topology one_peer_exponential, rate 0.1"
    headers = "steps", "gain in uplink+downlink over gradient_allreduce"
    cells = "7", "1,234 to 2,345 ± 1.2e-05", "not reached", "91.25 ± 0.31 (12.5x)"
    tables = [
        export.as_latex(
            ["run", *[header] * count],
            [[name, *[cell] * count]],
            "",
            footer="*: the fewest bytes. " * 9,
            bold=[(0, 1)],
        )
        for name, header, cell in itertools.product(names, headers, cells)
        for count in (1, 3, 5, 8, 14)
    ]
    body = "".join(f"\\noindent\n{table}\n" for table in tables)
    top = rf"\documentclass[{points}pt]{{article}}\usepackage{{booktabs}}"
    text = f"{top}\\begin{{document}}\n{body}\\end{{document}}"
    (tmp_path / "t.tex").write_text(text, "utf-8")
    command = ["pdflatex", "-interaction=nonstopmode", "t.tex"]
    log = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert not log.returncode and "Overfull \\hbox" not in log.stdout, log.stdout
