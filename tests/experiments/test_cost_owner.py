"""One package knows the stored costs, and reports name no wrong winner by them."""

import ast
import csv
import io
import re
from pathlib import Path

import numpy as np
import pytest
from rich.console import Console

from bagua_jax import experiments
from bagua_jax.experiments import tasks
from bagua_jax.experiments._reports.terminal import Table
from bagua_jax.experiments._setup.data.feed import feed

RUNNER = Path(experiments.__file__).parent
KEYS = re.compile(
    r"wire|(warmup_)?collectives|timetable|cost_origins|(recorded|clock)_links"
    r"|link_parts|samples_by_step|sample_unit|clock/(?!seconds)\w+|\w*_per_worker"
)
OTHERS = {
    "_advice/wire.py": "prints a count of its own",
    "_config/claims.py": "a claim names a key, and configs cannot import runs",
    "_advice/catalog/lists.py": "the same",
}
LATE = {"name": "gradient_allreduce", "label": "late", "wait": {"first": 1}}
CLOCK = {
    "where": "simulate",
    "step_seconds": "0.1+0.05",
    "slowdown": "stragglers(1, 4)",
}


def keys_read_in(path):
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        key = None
        if isinstance(node, ast.Subscript):
            key = node.slice
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "get":
            key = next(iter(node.args), None)
        elif isinstance(node, ast.ImportFrom) and "_costs" in (node.module or ""):
            names = node.module.rpartition(".")[2], *(x.name for x in node.names)
            yield from {"origins", "timetable"}.intersection(names)
        parts = key.values if isinstance(key, ast.JoinedStr) else [key]
        text = "".join(str(x.value) for x in parts if isinstance(x, ast.Constant))
        yield from [text] if KEYS.fullmatch(text) else []


@pytest.mark.release
def test_only_the_accounts_read_costs_by_their_keys():
    paths = (x for x in RUNNER.rglob("*.py") if "_costs" not in x.parts)
    readers = {x.relative_to(RUNNER).as_posix() for x in paths if any(keys_read_in(x))}
    assert readers == OTHERS.keys()


@pytest.mark.quick
@pytest.mark.parametrize("width", range(30, 60, 3))
def test_no_cell_breaks_inside_a_number(width):
    cells = ["67.4 ± 4.8%", "1.23 kB ± 12 B (2.5x ± 0.1)", "not counted"]
    console = Console(file=io.StringIO(), width=width)
    console.print(Table(["run", "a", "b", "c"], [["method", *cells]]))
    for number in "67.4 ± 4.8%", "1.23 kB ± 12 B", "2.5x ± 0.1":
        assert number in console.file.getvalue()


def compare(lab, *flags):
    """Return the rows of the file, and the printed text."""
    path = lab.root / "table.csv"
    status, out, err = lab.main(
        "compare", str(lab.root / "runs"), *flags, "--table", str(path)
    )
    assert status == 0, err
    with path.open(encoding="utf-8-sig") as file:
        return [*csv.DictReader(file)], " ".join(out.split())


@pytest.mark.release
def test_on_a_clock_seconds_are_simulated_and_one_client_has_no_bytes(lab):
    fields = {"experiment": "small", "task": "quadratic", "workers": 4, "seconds": 3}
    fields |= CLOCK | {"algorithms": ["gradient_allreduce", LATE]}
    experiments.run(fields, output=str(lab.root / "runs"), figures=False)
    simulated = compare(lab, "--until", "step", "--against", "predicted")[0]
    (exact, late), _ = compare(lab, "--until", "step", "--against", "seconds")
    assert late.keys() >= {"measured s per step", "simulated s per step"}
    gain = late["gain in seconds over gradient_allreduce"]
    assert gain == simulated[1]["gain in simulated over gradient_allreduce"]
    assert float(gain) > 4
    flags = "--until", "step", "--against", "seconds", "--panel", "algorithm"
    (_, bar), _ = compare(lab, *flags)
    assert bar["measured seconds per step"] == late["measured s per step"]
    assert bar["gain"] == gain

    (exact, late), out = compare(lab, "--until", "end", "--against", "bytes")
    assert float(exact["total bytes"]) > 0 and late["total bytes"] == ""
    assert "not counted" in out and "Not counted for late" in out

    lab.run(where="simulate", algorithms=["bytegrad"])
    with pytest.warns(UserWarning, match="no simulated clock in bytegrad"):
        experiments.compare(lab.root / "runs", panel="seconds")


@pytest.mark.release
@pytest.mark.filterwarnings("always:Final values")
def test_unequal_budgets_are_not_ranked_in_silence(lab):
    _, _, err = lab.run(algorithms=["gradient_allreduce", LATE], **CLOCK)
    assert "times the simulated time of late" in err
    assert "unequal budgets" in compare(lab)[1]
    assert "unequal budgets" not in compare(lab, "--until", "1")[1]
    assert "unequal budgets" in (lab.root / "runs/small/report.html").read_text("utf-8")


@pytest.mark.release
def test_a_baseline_of_one_worker_is_compared_with_care(lab):
    single = {"name": "gradient_allreduce", "label": "single", "workers": 1}
    lab.run(where="simulate", algorithms=[single, "bytegrad"])
    flags = "--until", "end", "--against", "bytes"
    rows, _ = compare(lab, *flags, "--by", "algorithm=single,bytegrad")
    assert [row["gain in bytes over single"] for row in rows] == ["", ""]
    rows, out = compare(lab, *flags)
    assert [row["gain in bytes over bytegrad"] for row in rows] == ["1", ""]
    assert "Traffic is per worker" in out
    assert "single does not train on the pooled data" in out


@pytest.mark.release
@pytest.mark.parametrize("task", ["verses", "kjv"])
def test_text_tasks_count_and_label_tokens(lab, task):
    fields = {"workers": 2, "batch_size": 2, "steps": 3, "sharding": "iid"}
    lab.run(task=task, where="simulate", eval_workers=False, **fields)
    (run,) = experiments.load(lab.root / "runs")
    batches = feed(run.run, tasks.load(task).data(0, 2))
    tokens = [
        batch["length"].sum() if task == "verses" else batch["text"][..., 1:].size
        for batch in map(batches.batch, range(3))
    ]
    assert experiments.frame([run])["samples"].tolist() == [0, *np.cumsum(tokens)]
    result = experiments.compare([run], panel="samples")
    assert result.figure.axes[0].get_xlabel() == "tokens of all workers"
    (row,), _ = compare(lab, "--until", "end", "--against", "samples")
    assert float(row["total tokens"]) == sum(tokens)


def test_a_swept_field_called_samples_keeps_its_panel(lab):
    lab.run(where="simulate")
    (run,) = experiments.load(lab.root / "runs")
    swept = [run.settings | {"algorithm.samples": x} for x in (64, 128)]
    runs = [run._replace(settings=settings) for settings in swept]
    assert experiments.compare(runs, panel="samples").table["x"].tolist() == [64, 128]
