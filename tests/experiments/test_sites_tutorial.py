"""The tutorial from a table with sites to a LaTeX table, and to one by site."""

import ast
import csv
import io
import re
import shlex
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from pages import Page

from bagua_jax.experiments import load

PAGE = Page("docs/tutorials/sites.md")
MEAN = r"([\d.]+) (?:±|\$\\pm\$) [\d.]+"


@pytest.mark.release
@pytest.mark.parametrize("labels", ["FedAvg", "FedAvg,FedProx,SCAFFOLD"])
def test_the_tutorial_gives_its_numbers(lab, monkeypatch, capsys, labels):
    monkeypatch.chdir(lab.root)
    exec(PAGE.code("make_csv.py"), {})
    Path("sites.yaml").write_text(PAGE.code("sites.yaml"))
    commands = PAGE.code("commands").splitlines()
    sweep, compare = (shlex.split(line)[1:] for line in commands)
    status, out, err = lab.main(*sweep, "--algorithms", labels)
    assert (status, err) == (0, "") and "balanced" in out
    compare[1] = "runs/sites"  # the config may have further methods
    assert lab.main(*compare, "results.csv")[0] == 0
    latex = Path("results.tex").read_text("utf-8").replace("\\\\ $", " $")
    assert "worst client's accuracy" in latex
    for label in labels.split(","):
        (written,) = re.findall(rf"^{label}.*", latex, re.M)
        (shown,) = re.findall(rf"^\| {label} .*", PAGE.text, re.M)
        found, said = (np.float64(re.findall(MEAN, x)[:2]) for x in (written, shown))
        np.testing.assert_allclose(found, said, rtol=0.01)

    rows = csv.DictReader(Path("results.csv").read_text("utf-8-sig").splitlines())
    row = next(row for row in rows if row["run"] == "FedAvg")
    runs = [run for run in load("runs/sites") if run.label == "FedAvg"]
    worst = [min(run.clients("accuracy").values()) for run in runs]
    column = "final accuracy_client_min"
    assert float(row[column]) == pytest.approx(np.mean(worst))
    error = np.std(worst, ddof=1) / np.sqrt(3)
    assert float(row[f"standard error of {column}"]) == pytest.approx(error)

    exec(PAGE.code("by-site"), {})
    found = ast.literal_eval(capsys.readouterr().out)
    said = ast.literal_eval(PAGE.output("by-site"))
    assert found == pytest.approx(said, abs=0.02)

    status, _, err = lab.main(*compare, "--panel", "algorithm")
    assert status == 2 and "several metrics need a table with a row for each" in err


@pytest.mark.release
@pytest.mark.parametrize("labels", ["FedPer,Local", "FedAvg,FedPer,Local,Pooled"])
def test_the_tutorial_ends_with_its_table_by_site(lab, monkeypatch, capsys, labels):
    monkeypatch.chdir(lab.root)
    exec(PAGE.code("make_csv.py"), {})
    Path("sharing.yaml").write_text(PAGE.code("sharing.yaml"))
    sweep = shlex.split(PAGE.code("run-sharing"))[1:]
    status, out, err = lab.main(*sweep, "--algorithms", labels)
    assert (status, err) == (0, "") and "768 B" in out
    exec(PAGE.code("table-by-site"), {})
    found, said = (
        pd.read_csv(io.StringIO(text), sep=r"\s+")
        for text in (capsys.readouterr().out, PAGE.output("table-by-site"))
    )
    pd.testing.assert_frame_equal(found, said.loc[labels.split(",")], atol=0.5)
