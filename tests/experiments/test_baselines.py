"""Federated baselines equal their papers in runs with sampled clients."""

import re
from pathlib import Path

import jax
import numpy as np
import pytest
from oracles import Oracle, scaffnew, scaffold, trajectory

from bagua_jax.experiments import load, tasks
from bagua_jax.experiments._setup.data import cohorts
from bagua_jax.experiments._store import checkpoint

pytestmark = pytest.mark.quick

N, RATE, H, STEPS, SEED = 6, 0.1, 10, 40, 1
COMMON = {
    "where": "simulate",
    "workers": N,
    "steps": STEPS,
    "batch_size": "full",
    "compute": "float64",
    "optimizer": {"learning_rate": RATE},
}
PAGE = (Path(__file__).parents[2] / "docs" / "algorithms.md").read_text()


def rounds(sampled, server, mu=0.0):
    """Take H steps of SGD on f_i(y) + mu / 2 |y - x|^2; then the server moves x."""

    def step(state, grads, t, rounding):
        y, x, moments = state["x"], state["server"], state["moments"]
        y = y - RATE * (grads + mu * (y - x))
        if (t + 1) % H == 0:
            delta = y[sampled(t // H)].mean(0) - x
            move, *moments = server(delta, *moments, (t + 1) // H)
            x, y = x + move, np.tile(x + move, (N, 1))
        return {"x": y, "server": x, "moments": moments}

    return Oracle(lambda x0: {"x": x0, "server": x0[0], "moments": (0, 0)}, step)


def average(delta, m, v, k):
    return delta, m, v


def momentum(delta, m, v, k):
    return 0.9 * m + delta, 0.9 * m + delta, v


def adam(delta, m, v, k):
    """Algorithm 2 of Reddi et al."""
    v = v if k > 1 else 0.001**2
    m, v = 0.9 * m + 0.1 * delta, 0.99 * v + 0.01 * delta**2
    return 0.1 * m / (np.sqrt(v) + 0.001), m, v


PAPERS = {
    "FedAvg": lambda sampled: rounds(sampled, average),
    "FedAvgM": lambda sampled: rounds(sampled, momentum),
    "FedAdam": lambda sampled: rounds(sampled, adam),
    "FedProx": lambda sampled: rounds(sampled, average, mu=0.01),
    "SCAFFOLD": lambda sampled: scaffold.oracle(RATE, H, sampled=sampled),
    "ProxSkip": lambda sampled: scaffnew.proxskip(RATE, 0.1, scaffnew.tosses(SEED)),
}


def assert_equals(paper, found):
    with jax.enable_x64():
        train = tasks.load("quadratic").data(found.run.seed, N).train
    h, b = (train[k].reshape(N, 64, -1).mean(1) for k in ("curvature", "target"))
    due = trajectory(paper, np.zeros((N, 32)), lambda x, t: h * (x - b), STEPS)
    assert (np.ptp(due[1:], axis=1).max(1) == 0).any(), "there was no exchange"
    state = checkpoint.newest(found.folder / "checkpoints")[1]
    rows = 1 if found.run.is_sampled else len(due[-1])  # the server's model once
    np.testing.assert_allclose(state[".params"], due[-1][:rows], rtol=0, atol=1e-11)


@pytest.mark.release
@pytest.mark.parametrize("name", PAPERS)
def test_the_printed_line_runs_the_method_of_the_paper(lab, name):
    status, out, _ = lab.main("list", name.lower())
    line = re.findall(r"^in a config: (.*)$", out, re.MULTILINE)[-1]
    assert status == 0 and f"| {name} | `{line}` |" in PAGE
    assert re.search(rf"{name} +Write {re.escape(line[:20])}", lab.main("list")[1])
    taking = N if name == "ProxSkip" else 2
    sampled = {"participation": taking} if taking < N else {}
    status, _, complaint = lab.run(algorithms=[line], seed=SEED, **COMMON | sampled)
    assert status == 0, complaint
    (found,) = load(lab.root / "runs")
    assert_equals(PAPERS[name](lambda k: cohorts.of_round(found.run, k)), found)


@pytest.mark.release
def test_each_seed_of_a_sweep_has_its_own_coin(lab):
    line = "scaffnew(local_steps=1, probability=0.3)"
    path = lab.config(algorithms=[line], output=str(lab.root / "runs"), **COMMON)
    assert lab.main("sweep", path, "--grid", "seed=0,1")[0] == 0
    first, second = load(lab.root / "runs")
    for found in (first, second):
        assert_equals(
            scaffnew.proxskip(RATE, 0.3, scaffnew.tosses(found.run.seed)), found
        )


@pytest.mark.parametrize(
    ("written", "words"),
    [
        ("FedAvg", "FedAvg is written fedavg(local_steps=10)"),
        ("fedprox(mu=0.1)", "proximal"),
        ("slowmo(learning_rate=1, local_steps=2, proximal=1)", "the optimizer's, 0.1"),
    ],
)
def test_a_wrong_line_is_refused_with_the_right_one(lab, written, words):
    status, _, complaint = lab.run("--check", algorithms=[written], **COMMON)
    assert status == 2 and words in " ".join(complaint.split())
