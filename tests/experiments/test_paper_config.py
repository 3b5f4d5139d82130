"""The config `paper` and its tutorial, against NumPy in float64."""

import csv
import re
import shlex
from pathlib import Path

import jax
import numpy as np
import pytest
from pages import Page
from scipy.special import expit

from bagua_jax import compressors, primitives
from bagua_jax.entries import REGISTRY
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import load, tasks
from bagua_jax.experiments.configs import _locodl
from bagua_jax.experiments.tasks.data import shard
from bagua_jax.experiments.tasks.images import read_images

PAGE = Page("docs/tutorials/paper.md")
SHIPPED = config.shipped()["paper"]
N, D, K, L2 = 16, 64, 4, 0.005
BITS = {  # per step: float64 values, with a seed of 64 bits or an index of 8 for each
    "GD": 64 * D,
    "Scaffnew": 64 * D / 20,
    "DIANA": 64 * K + 64,
    "LoCoDL": (64 * K + 64) / 4,
    "EF21": (64 + 8) * K,
}


@jax.jit
def kept(seed, count):
    """Return the entries that rand-k keeps, [N, D]: all that NumPy takes from JAX."""
    codec, ones = compressors.randk(K / D, mask="private"), np.ones(D, np.float32)
    key = jax.random.fold_in(jax.random.fold_in(jax.random.key(seed), count), 0)

    def of(_):
        payload, _ = codec.compress(primitives.worker_key(key, "workers"), ones, ())
        return codec.decompress(payload, ones) > 0

    return jax.vmap(of, axis_name="workers")(np.arange(N))


def gaps_in_numpy(label, rate, seed, steps, ties):
    """Run an algorithm from its paper's equations; return the gap by step.

    Pixels are whole numbers, so two entries of a first gradient can be equal. Rounding
    then decides which one top-k keeps; here the seed ``ties`` does.
    """
    images, digits = read_images("digits")
    a = np.where(digits >= 5, 1, -1)[:, None] * images.reshape(-1, D) / 16
    best = np.zeros(D)
    for _ in range(12):
        s = expit(-a @ best)
        hessian = a.T * (s * (1 - s)) @ a / len(a) + L2 * np.eye(D)
        best -= np.linalg.solve(hessian, L2 * best - s @ a / len(a))

    def f(x):
        return np.logaddexp(0, -a @ x).mean() + L2 / 2 * x @ x

    extra = -len(a) % N  # these rows occur twice, with half the weight
    rows = np.r_[: len(a), np.arange(extra) * len(a) // extra]
    rows = rows[shard(rows, N, "iid", seed)]
    own, weights = a[rows], N / len(a) / np.bincount(rows.ravel())[rows]
    x, u, y, v = np.zeros((N, D)), np.zeros((N, D)), np.zeros(D), np.zeros(D)
    omega, gaps = D / K - 1, {0: f(y) - f(best)}
    nudge = np.random.default_rng(ties).random((N, D))
    for t in range(1, steps + 1):
        slopes = weights * expit(-(own @ x[..., None])[..., 0])
        g = L2 * x - (slopes[:, None] @ own)[:, 0]
        if label == "GD":
            x = x - rate * g.mean(0)
        elif label == "DIANA":
            q = D / K * np.asarray(kept(seed, t - 1)) * (g - u)
            x, u = x - rate * (u + q).mean(0), u + q / (1 + omega)
        elif label == "EF21":
            size = np.abs(g - u) * (1 + 1e-12 * nudge)
            u = u + (g - u) * (size >= np.sort(size)[:, [-K]])
            x = x - rate * u.mean(0)
        elif label == "Scaffnew":
            x = x - rate * (g - u)
            if t % 20 == 0:
                u, x = u + (x.mean(0) - x) / (20 * rate), 0 * x + x.mean(0)
        else:
            x, y = x - rate * g + rate * u, y + rate * v
            if t % 4 == 0:
                d = D / K * np.asarray(kept(seed, t)) * (x - y)
                half, rho = d.sum(0) / (2 * N), 1 / (1 + omega / N)
                dual = rho / (4 * rate * (1 + 2 * omega))
                x, y = (1 - rho) * x + rho * (y + half), y + rho * half
                u, v = u + dual * (half - d), v + dual * half
        if t % 20 == 0:
            gaps[t] = f(x.mean(0)) - f(best)
    return gaps


@pytest.mark.release
def test_the_tutorial_has_the_equations_of_the_shipped_method():
    page = {"__name__": "page"}
    exec(PAGE.code("locodl.py"), page)
    del REGISTRY["page:locodl"]
    codec = compressors.randk(0.5)
    fixed = codec._replace(compress=lambda _, *x: codec.compress(jax.random.key(0), *x))

    def train(make, target):
        tx = make(fixed, axis_name="w", local_steps=2)

        def step(carry, _):
            x, state = carry
            move, state = tx.update(0.1 * (target - x), state, x)
            return (x + move, state), x

        return jax.lax.scan(step, (0 * target, tx.init(0 * target)), length=7)[1]

    targets = np.random.default_rng(0).standard_normal((3, 8), "f")
    found, due = (
        jax.vmap(train, (None, 0), axis_name="w")(make, targets)
        for make in (page["locodl"], _locodl.locodl)
    )
    np.testing.assert_allclose(found, due, atol=1e-6)


def test_the_tutorial_shows_the_shipped_config():
    shipped = SHIPPED.read_text("utf-8").split("\n", 4)[4]
    assert PAGE.code("config") == shipped.replace(
        "bagua_jax.experiments.configs._locodl:entry", "locodl:locodl"
    )


def test_one_changed_line_names_a_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a9a").write_text("-1 3:1 11:1 \n+1 5:1 123:1 \n")
    text = re.sub("(?m)^task: .*\n", PAGE.code("own-file"), PAGE.code("config"))
    Path("mine.yaml").write_text(text)
    Path("locodl.py").write_text(PAGE.code("locodl.py"))
    assert (
        "a9a (2 rows, 123 features" in tasks.load(config.load("mine.yaml").task).title
    )


@pytest.mark.release
def test_the_tutorials_curves_and_bits_are_those_of_numpy(lab, monkeypatch):
    monkeypatch.chdir(lab.root)
    lines = PAGE.code("commands").replace("\\\n", "").splitlines()
    sweep, compare = (shlex.split(line)[1:] for line in lines)
    grid = ["seed=0,1", "optimizer.learning_rate=0.5,1"]
    grid += ["algorithms.EF21.optimizer.learning_rate=2,4"]
    grid += ["algorithms.LoCoDL.optimizer.learning_rate=0.25,0.5"]
    status, _, err = lab.main(*sweep, "--steps", "80", "--grid", *grid)
    assert (status, err) == (0, "")
    runs = load("runs/paper")
    assert len(runs) == 20
    for run in runs:
        rate, seed = run.settings["optimizer.learning_rate"], run.settings["seed"]
        gaps = {r["step"]: r["eval/gap"] for r in run.metrics if "eval/gap" in r}
        right = (gaps_in_numpy(run.label, rate, seed, 80, ties) for ties in range(16))
        assert any(gaps == pytest.approx(x, rel=1e-10) for x in right), run.folder
        assert 8 * run.summary["uplink_bytes_per_worker"] == pytest.approx(
            BITS[run.label]
        )
    assert compare[1] == "paper"
    compare[1] = "runs/paper"  # flags have shortened these runs
    assert lab.main(*compare, "--until", "0.2", "--table", "t.csv")[0] == 0
    assert (
        Path("gap.pdf").stat().st_size and r"\toprule" in Path("bits.tex").read_text()
    )
    rows = [*csv.DictReader(Path("t.csv").read_text().splitlines())]
    assert len(rows) == 5
    for row in rows:
        bits = float(row["steps to target"]) * BITS[row["run"].partition(",")[0]]
        assert float(row["uplink bits to target"]) == pytest.approx(bits)
