"""Test sweeps: which runs they start, their output, and how they treat failed runs."""

import contextlib
import json
import math
import re
import shutil
import stat

import numpy as np
import pytest

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import load
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._setup import sweep

SMALL = {
    "where": "simulate",
    "workers": 2,
    "steps": 4,
    "algorithms": [
        "gradient_allreduce",
        {"name": "qadam", "learning_rate": 0.01, "warmup_steps": 2},
    ],
}


@pytest.mark.release
def test_a_sweep_runs_its_grid_and_prints_a_table(lab):
    rates = "optimizer.learning_rate=0.1,0.3,1e30"
    flags = ("--output", str(lab.root / "runs"), "--grid", "seed=0..1", rates)
    flags += ("algorithms.qadam.learning_rate=0.01",)
    argv = ("sweep", lab.config(**SMALL), *flags)
    status, out, err = lab.main(*argv)
    assert status == 0 and not err
    top = lab.root / "runs" / "small-sweep"
    # The rate of qadam replaces the optimizer's rates, and shares their column.
    assert re.search(r"qadam\s+0\.01\s+\S+ ± ", out)
    assert re.search(r"gradient_allreduce \*\s+0\.3\s+\S+ ± ", out)
    assert "± standard error of 2 seeds" in out
    assert len([*top.glob("gradient_allreduce-*")]) == 6
    assert len([*top.glob("qadam-*")]) == 2
    found = json.loads((top / "sweep.json").read_text())["settings"]
    assert [(row["algorithm"], row["settings"], row["best"]) for row in found] == [
        ("gradient_allreduce", {"optimizer.learning_rate": 0.1}, False),
        ("gradient_allreduce", {"optimizer.learning_rate": 0.3}, True),
        ("gradient_allreduce", {"optimizer.learning_rate": 1e30}, False),
        ("qadam", {"algorithms.qadam.learning_rate": 0.01}, True),
    ]
    # A learning rate whose runs diverge still gets a row, which is marked as diverged.
    (gone,) = [row for row in found if row["diverged"]]
    assert (gone["diverged"], gone["mean"]) == (2, None) and "diverged" in out
    found.remove(gone)
    for row in found:
        ends = [load(top / name)[0].summary[row["metric"]] for name in row["runs"]]
        assert len(ends) == 2
        assert row["mean"] == pytest.approx(np.mean(ends))
        error = abs(ends[0] - ends[1]) / 2
        assert row["standard_error"] == pytest.approx(error)
    assert "gradient_allreduce *" in out and "8 of 8" in out

    # After its folder is moved, a repeated sweep runs only the missing run. CONFIG may
    # come last on the command line.
    shutil.move(top.parent, lab.root / "moved")
    missing = found[0]["runs"][0]
    (lab.root / "moved" / "small-sweep" / missing / "summary.json").unlink()
    argv = ("sweep", *flags[2:], lab.config(**SMALL), "--output", "moved")
    with contextlib.chdir(lab.root):
        status, out, _ = lab.main(*argv)
    again = [line for line in out.splitlines() if " of 8  " in line]
    assert status == 0 and len(again) == 1
    assert again[0].startswith("8 of 8  gradient_allreduce, rate 0.1, seed 0: ")


def test_a_wrong_setting_is_refused_before_anything_runs(lab):
    flags = ("--output", str(lab.root / "runs"), "--grid")
    wrong = "algorithms.gossip.topology=ring,rng"
    gossip = {"name": "decentralized", "label": "gossip"}
    own = SMALL | {"algorithms": ["gradient_allreduce", gossip]}
    status, _, err = lab.main("sweep", lab.config(**own), *flags, wrong)
    assert status == 2 and "'rng'" in err and "'ring'" in err
    assert not [*(lab.root / "runs").rglob("summary.json")]


def test_swept_arguments_of_excluded_algorithms_are_ignored(lab):
    own = SMALL | {"sweep": {"seed": "0..2", "algorithms.qadam.learning_rate": [0.1]}}
    flags = ("--output", str(lab.root / "runs"), "--grid")
    argv = ("sweep", lab.config(**own), *flags, "algorithms=gradient_allreduce")
    status, out, err = lab.main(*argv, "seed=0")
    assert (status, err) == (0, "") and "1 of 1" in out
    # On the command line the same field may be a mistake, so it is an error.
    named = "algorithms.qadam.learning_rate=0.2"
    status, _, err = lab.main(*argv, "seed=0", named)
    assert status == 2 and "qadam" in err


@pytest.mark.release
def test_labels_may_contain_dots(lab):
    written = "diloco(local_steps=2, outer_momentum=0.5),gradient_allreduce"
    field = "algorithms.diloco-2-0.5.outer_learning_rate"
    flags = ("--output", str(lab.root / "runs"), "--grid", f"algorithms={written}")
    status, out, err = lab.main("sweep", lab.config(**SMALL), *flags, f"{field}=0.5,1")
    assert (status, err) == (0, "") and "3 of 3" in out
    found = json.loads((lab.root / "runs/small-sweep/sweep.json").read_text())
    rates = [row["settings"] for row in found["settings"]]
    assert rates == [{field: 0.5}, {field: 1}, {}]


@pytest.mark.release
def test_a_sweep_finishes_even_if_all_swept_values_diverge(lab):
    flags = ("--output", str(lab.root / "runs"), "--grid")
    rates = "optimizer.learning_rate=1e29,1e30"
    own = "algorithms.qadam.learning_rate=0.01"
    status, out, err = lab.main("sweep", lab.config(**SMALL), *flags, rates, own)
    assert (status, err) == (0, "") and "qadam " in out and "diverged" in out


@pytest.mark.release
def test_a_sweep_can_be_submitted_as_a_job_array(lab, monkeypatch):
    seen = lab.root / "seen"
    program = lab.root / "sbatch"
    copy_script = f'for last; do :; done; cat "$last" > {seen}'
    program.write_text(f"#!/bin/sh\n{copy_script}\necho Submitted batch job 7\n")
    program.chmod(program.stat().st_mode | stat.S_IXUSR)
    monkeypatch.setenv("PATH", f"{lab.root}:/usr/bin:/bin")
    changes = SMALL | {"sweep": {"seed": "0..3"}, "output": str(lab.root / "runs")}
    argv = ("--launcher", "slurm", "--processes", "4")
    status, out, _ = lab.main("sweep", lab.config(**changes), *argv)
    assert status == 0 and "Submitted batch job 7" in out
    script = seen.read_text()
    assert "--array=0-3" in script and '--part "$SLURM_ARRAY_TASK_ID/4"' in script
    written = lab.root / "runs" / "small" / "sweep.yaml"
    (own,) = written.parent.glob("submitted/*.yaml")
    assert str(own) in script and own.read_text() == written.read_text()

    # A job of the array runs its part of the sweep and prints no report.
    status, out, _ = lab.main("sweep", str(written), "--part", "1/4")
    assert status == 0 and "±" not in out
    done = [path.parent.name for path in written.parent.glob("*/summary.json")]
    assert len(done) == 2  # of 8 runs


def test_random_search_samples_are_reproducible_and_in_range():
    grid = {"x": "log(1e-4, 1)", "y": "uniform(2, 3)", "seed": "0..1"}
    found = [*sweep.points(grid, 200, seed=3)]
    assert len(found) == 400 and found == [*sweep.points(grid, 200, seed=3)]
    assert found[0]["x"] == found[1]["x"] and found[0]["seed"] != found[1]["seed"]
    exponents = np.log10([point["x"] for point in found])
    assert -4 <= exponents.min() < -3.8 and -0.2 < exponents.max() <= 0
    assert abs(exponents.mean() + 2) < 4 * 4 / math.sqrt(12 * 200)
    assert all(2 <= point["y"] <= 3 for point in found)


def test_fields_are_set_by_their_paths():
    base = config.load("digits")
    point = {
        "seed": 3,
        "optimizer.learning_rate": 0.5,
        "algorithms.decentralized.topology": "ring",
    }
    changed = sweep.expand(base, point)
    assert (changed.seed, changed.optimizer.learning_rate) == (3, 0.5)
    (graph,) = [a for a in changed.algorithms if a.label == "decentralized"]
    assert graph.arguments["topology"] == "ring"
    assert changed.optimizer.momentum == base.optimizer.momentum


def test_values_may_contain_commas_and_a_new_optimizer_drops_old_arguments():
    rates = ["cosine(0.1, warmup_steps=5)", 0.3]
    assert sweep.values("cosine(0.1, warmup_steps=5),0.3", "x") == rates
    base = config.load("digits")
    lion = sweep.expand(base, {"optimizer.name": "lion"}).optimizer
    assert (lion.name, lion.momentum) == ("lion", None)
    assert sweep.expand(base, {"optimizer.name": "sgd"}).optimizer == base.optimizer


@pytest.mark.parametrize(
    ("grid", "words"),
    [
        ("seed", ["FIELD=VALUES", "'seed'"]),
        ("sed=0..3", ["'sed'", "'seed'"]),
        ("seed=", ["FIELD=VALUES"]),
        ("steps=0", ["steps", "from 1"]),
        ("optimizer.learning_rate=log(0, 1)", ["positive for log"]),
        ("algorithms.bytgrad.seed=1", ["'bytgrad'", "'bytegrad'"]),
        ("seed=0..99999999", ["at most 100,000"]),
    ],
)
def test_invalid_grids_are_refused(grid, words):
    with pytest.raises(ConfigError) as caught:
        for point in sweep.points(sweep.parse_grid([grid]), 1, seed=0):
            sweep.expand(config.load("digits"), point)
    for word in words:
        assert word in str(caught.value)
