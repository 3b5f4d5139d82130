"""The tutorial for notebooks, with an edit and an interrupt, in a real kernel."""

import ast
import os
import re
import sys
from pathlib import Path

import pytest
from pages import Page

nbclient = pytest.importorskip("nbclient")
nbformat = pytest.importorskip("nbformat")

PAGE = Page("docs/tutorials/notebook.md")
SETTINGS = """
import logging, os, signal, warnings
print([
    jax.config.values, jax.device_count(), os.environ, warnings.showwarning,
    logging.root.handlers, logging.root.level,
    [signal.getsignal(x) for x in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)],
])
"""
LOSSES = "print([run.summary['eval/loss'] for run in runs])"
BYTES = "print(experiments.frame(runs[-1:])['bytes'].max())"
LINES = """
dashed = [x for x in figure.axes[0].lines if x.is_dashed() and len(x.get_ydata())]
measured = np.mean([run.summary["eval/gap"] for run in curves[:10]])
print([float(measured), *(float(x.get_ydata()[-1]) for x in dashed[:2])])
"""
EARLIER_THEORY = "print(curves[0].theory()[-1]['eval/gap'])"
INTERRUPT = """
import contextlib

@contextlib.contextmanager
def press(run):
    yield lambda rows: any(x["step"] == 8 for x in rows) and os.kill(os.getpid(), 2)

fields = {"steps": 400, "algorithms": ["gradient_allreduce"], "figures": False}
try:
    experiments.run("quadratic", track=press, **fields)
except KeyboardInterrupt:
    experiments.run("quadratic", **fields)
"""
COMMAND = (
    f'!"{sys.executable}" -m bagua_jax.experiments run quadratic --steps 20 '
    "--no-figures --algorithms gradient_allreduce"
)


def execute(cells: dict[str, str], folder: Path) -> dict[str, list]:
    book = nbformat.v4.new_notebook()
    book.cells = [*map(nbformat.v4.new_code_cell, cells.values())]
    unset = "MPLBACKEND", "JAX_NUM_CPU_DEVICES", "JAX_COMPILATION_CACHE_DIR"
    env = {k: x for k, x in os.environ.items() if k not in unset}
    env |= {"BAGUA_JAX_CACHE": str(folder), "IPYTHONDIR": str(folder)}
    client = nbclient.NotebookClient(book, kernel_name="python3", startup_timeout=300)
    client.execute(cwd=str(folder), env=env)
    return {name: cell.outputs for name, cell in zip(cells, book.cells, strict=True)}


@pytest.mark.release
def test_the_tutorial_with_its_edit(tmp_path):
    names = "model method theory sweep plot predict lines formula".split()
    model, method, theory, sweep, plot, predict, lines, formula = map(PAGE.code, names)
    cells = {
        "model": model,
        "method": method,
        "theory": theory,  # it imports threadpoolctl, which sets a variable
        "settings": SETTINGS,
        "sweep": sweep,
        "losses": LOSSES,
        "plot": plot,
        "predict": predict,
        "lines": lines,
        "formula": formula + "print([x.get_text() for x in figure.legends[0].texts])",
        "edit": method.replace("return mean", "return mean / 100"),
        "second sweep": sweep,
        "later losses": LOSSES,
        "earlier theory": EARLIER_THEORY,
        "earlier lines": LINES,
        "second lines": lines,
        "second formula": formula,
        "later lines": LINES,
        "interrupt": INTERRUPT,
        "later settings": SETTINGS,
        "bytes": BYTES,
        "command": COMMAND,
    }
    outputs = execute(cells, tmp_path)
    text = {k: "".join(x.get("text", "") for x in outputs[k]) for k in outputs}
    printed = {  # a slow cell also shows its progress, on stderr
        k: "".join(x.text for x in outputs[k] if x.get("name") == "stdout")
        for k in outputs
    }

    before, after = (ast.literal_eval(text[x]) for x in ("losses", "later losses"))
    assert after[9:] == before[9:] and min(after[:9]) > max(before[:9])
    for name in "theory", "predict":
        assert printed[name] == PAGE.output(name)
    assert "ours is an estimate" in text["lines"] and "no theory" not in text["lines"]
    assert text["formula"].count("theory") == text["formula"].count("gamma") == 1
    _, baseline, ours = ast.literal_eval(text["earlier lines"])
    # A result keeps the method that it was trained with.
    assert float(printed["earlier theory"]) == pytest.approx(ours, 0.05)
    measured, same, edited = ast.literal_eval(text["later lines"])
    assert same == baseline and edited > 10 * ours
    assert edited == pytest.approx(measured, 0.02)
    assert "near the optimum" in text["theory"]
    assert float(text["bytes"]) == 300 * (2 * 3 / 4) * 4 * 8
    for bits in re.findall(r"[\d.]+ kbit", PAGE.text):
        assert bits in text["plot"]
    assert "ours" in (tmp_path / "bits.tex").read_text("utf-8")
    assert any("image/png" in x.get("data", {}) for x in outputs["plot"])
    assert text["later settings"].split(", ") == text["settings"].split(", ")
    assert "continues after step" in text["interrupt"]
    for name in "sweep", "second sweep", "command":
        assert {x.output_type for x in outputs[name]} == {"stream"}
        assert "report.html" in text[name] and "\x1b" not in text[name]
        assert "UserWarning" not in text[name]
