"""Evaluation in chunks."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn

from bagua_jax._internal.jaxprs import sizes
from bagua_jax.experiments import tasks
from bagua_jax.experiments.tasks import _chunks, from_model

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(101, 50)), RNG.integers(3, size=101)
W = RNG.normal(size=(50, 3))


def linear(after=lambda z: z, y=Y, **options):
    class Net(nn.Module):
        @nn.compact
        def __call__(self, x):
            return after(x @ self.param("w", nn.initializers.zeros, W.shape))

    return from_model(Net(), X, y, test=(X, y), **options)


def evaluated(task, samples):
    evaluate = _chunks.limited(task, samples).evaluate
    return jax.jit(evaluate)({"w": W}, task.data(0, 1).test)


@pytest.fixture
def little_memory(monkeypatch):
    monkeypatch.setattr(_chunks, "_MAX_BYTES", 500)


@pytest.mark.parametrize("samples", [1, 7, 1000])
def test_every_sample_counts_once(little_memory, samples):
    z = X @ W
    loss = np.mean(np.log(np.exp(z).sum(1)) - z[np.arange(101), Y])
    expected = {"accuracy": np.mean(z.argmax(1) == Y), "loss": loss}
    assert evaluated(linear(), samples) == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("after", [lambda z: z.T, lambda z: z[:, :1].squeeze()])
@pytest.mark.parametrize("samples", [1, 3])
def test_a_loss_that_is_not_a_mean_gets_all_outputs(little_memory, after, samples):
    task = linear(
        after, X[:, 0], loss=lambda z, y: jnp.std(jnp.atleast_2d(z) * y[None])
    )
    expected = np.std(after(X @ W) * X[:, 0])
    assert evaluated(task, samples)["loss"] == pytest.approx(expected, rel=1e-5)


def test_an_output_of_the_whole_batch_is_not_split(little_memory):
    task = linear(lambda z: (z, z.std(0)), loss=lambda outputs, y: outputs[1])
    with pytest.warns(UserWarning, match="101 test samples are evaluated at once"):
        found = evaluated(task, 3)
    assert found["loss"] == pytest.approx((X @ W).std(0).mean(), rel=1e-5)


def test_a_small_test_set_and_an_own_evaluate_are_not_split():
    task = _chunks.limited(linear(), 2)
    lowered = jax.jit(task.evaluate).lower({"w": W}, task.data(0, 1).test)
    assert "while" not in lowered.as_text()
    own = task._replace(evaluate=lambda params, test: {})
    assert _chunks.limited(own, 2) is own


def test_a_language_model_needs_no_larger_array_than_a_step():
    task = tasks.language(window=1024, width=8, heads=2, layers=1)
    params = jax.eval_shape(task.init, jax.random.key(0))
    test = {"text": np.zeros((512, 1025), np.uint8)}
    step = sizes.largest_array(task.loss, params, {"text": test["text"][:2]})
    assert sizes.largest_array(_chunks.limited(task, 2).evaluate, params, test) <= step
    assert step < sizes.largest_array(task.evaluate, params, test) <= 64 * 2**20
