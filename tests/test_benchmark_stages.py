"""Test the benchmark of GPT-2 in stages: its pipeline, and the table that it writes."""

import importlib
from pathlib import Path

import jax
import numpy as np
import pytest


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    return lambda name: importlib.import_module(f"benchmarks.network.stages.{name}")


@pytest.mark.release
def test_the_pipeline_has_the_loss_and_the_gradient_of_the_whole_model(
    load, monkeypatch, tmp_path
):
    pytest.importorskip("safetensors")
    stages = load("pipeline")
    stages.problem.prepare(stages.problem.TINY, tmp_path)
    monkeypatch.setenv(stages.problem.VARIABLE, str(tmp_path))
    data = stages.problem.Problem()
    tokens, w = np.concatenate(data.batch(0)), data.weights()
    w |= {k.replace("h.0", "h.1"): x for k, x in w.items()}  # the one block, twice
    whole = lambda w: stages.ours.loss(data.config | {"n_layer": 2}, w, tokens)  # noqa: E731
    loss, grads = jax.jit(jax.value_and_grad(whole))(w)
    right = np.stack([grads[f"h.{i}.mlp.c_fc.weight"] for i in (0, 1)])
    pipeline = stages.Pipeline(data)
    assert pipeline.loss(pipeline.init(), tokens) == pytest.approx(float(loss), 1e-5)
    # AQ-SGD has sent these activations before, so only the gradient is rounded.
    step = pipeline.step(stages.CASES["AQ-SGD, 4 bits"])
    memory, errors = pipeline.empty_memory(), []
    for _ in range(3):
        state, memory = step(pipeline.init(), memory, tokens)
        found = np.asarray(state[1][0].mu["h.0.mlp.c_fc.weight"]) / 0.1
        errors.append(
            np.linalg.norm(found - right, axis=(1, 2)) / np.linalg.norm(right)
        )
    np.testing.assert_allclose(*np.asarray(memory), atol=1e-6)
    assert errors[2][1] < errors[0][1] / 30 and errors[2][0] < 0.15
