"""Test how the frontier study computes speedups from finished runs."""

from pathlib import Path

import numpy as np
import pytest

from bagua_jax.experiments.runs.finished import Finished
from experiments import frontier

pytestmark = [pytest.mark.quick, pytest.mark.fast]


def finished(label: str, name: str, falls: float, elements: int) -> Finished:
    """Make a run whose loss falls from 4 and that sends one all-reduce per step."""
    sent = {
        "kind": "all-reduce",
        "arrays": [["f32", elements]],
        "groups": [[*range(8)]],
        "devices": 8,
        "weight": 1,
    }
    facts = {"collectives": [sent] if elements else [], "warmup_collectives": []}
    facts |= {"warmup_steps": 0, "bytes_per_worker": 7 * elements}
    steps = range(0, 101, 10)
    return Finished(
        Path(label),
        {"algorithm.name": name, "workers": 8, "batch_size": 4},
        {"label": label, "wire": facts, "steps": 100, "diverged": False},
        [{"step": step, "eval/loss": 4 - falls * step} for step in steps],
        [],
        None,
    )


RUNS = {
    "adamw": [finished("adamw", "gradient_allreduce", 0.01, 1000)] * 2,
    "twice": [finished("twice", "diloco", 0.02, 0)] * 2,
    "late": [finished("late", "diloco", 0.004, 0)] * 2,
    "hidden": [finished("hidden", "acco", 0.01, 1000)] * 2,
}


def test_race_computes_speedups_over_the_baseline():
    found = frontier.race(RUNS)
    assert found["adamw"] == dict.fromkeys(["tokens", *frontier.NETWORKS], [1.0, 1.0])
    assert found["twice"]["tokens"] == pytest.approx([2, 2])
    assert np.isnan(found["late"]["tokens"]).all()
    # A ring of 8 workers sends 14 messages in sequence, each 1/8 of the vector.
    bits = 14 / 8 * 1000 * 4 * 8 * frontier.SCALE
    sent = 14 * 0.1 + bits / (1e8 * 1448 / 1538)
    slow = "100 Mbit/s, 100 ms"
    both = frontier.COMPUTE + sent
    assert found["twice"][slow] == pytest.approx([2 * both / frontier.COMPUTE] * 2)
    assert found["hidden"][slow] == pytest.approx([both / sent] * 2)
