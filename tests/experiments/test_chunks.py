"""Evaluation in chunks."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn

from bagua_jax._internal.jaxprs import sizes
from bagua_jax.experiments import tasks
from bagua_jax.experiments.tasks import _chunks, from_model
from bagua_jax.training._rows.samples import dependence

pytestmark = pytest.mark.quick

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


@pytest.mark.release_except("7")
@pytest.mark.parametrize("samples", [1, 7, 1000])
def test_every_sample_counts_once(little_memory, samples):
    z = X @ W
    loss = np.mean(np.log(np.exp(z).sum(1)) - z[np.arange(101), Y])
    expected = {"accuracy": np.mean(z.argmax(1) == Y), "loss": loss}
    assert evaluated(linear(), samples) == pytest.approx(expected, rel=1e-5)


@pytest.mark.release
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
    with pytest.warns(UserWarning, match="101 test samples pass .* at once"):
        found = evaluated(task, 3)
    assert found["loss"] == pytest.approx((X @ W).std(0).mean(), rel=1e-5)


def test_a_small_test_set_and_an_own_evaluate_are_not_split():
    task = _chunks.limited(linear(), 2)
    lowered = jax.jit(task.evaluate).lower({"w": W}, task.data(0, 1).test)
    assert "while" not in lowered.as_text()
    own = task._replace(evaluate=lambda params, test: {})
    assert _chunks.limited(own, 2) is own


@pytest.mark.release
def test_a_language_model_needs_no_larger_array_than_a_step():
    task = tasks.language(window=1024, width=8, heads=2, layers=1)
    params = jax.eval_shape(task.init, jax.random.key(0))
    test = {"text": np.zeros((512, 1025), np.uint8)}
    step = sizes.largest_array(task.loss, params, {"text": test["text"][:2]})
    assert sizes.largest_array(_chunks.limited(task, 2).evaluate, params, test) <= step
    assert step < sizes.largest_array(task.evaluate, params, test) <= 64 * 2**20


def test_a_model_that_normalizes_by_its_batch_sees_the_whole_test_set(little_memory):
    task = linear(lambda z: nn.standardize(z, axis=0))
    with pytest.warns(UserWarning, match="reduce_sum.*may combine samples"):
        found = evaluated(task, 3)
    z = X @ W
    right = np.mean(((z - z.mean(0)) / z.std(0)).argmax(1) == Y)
    assert found["accuracy"] == pytest.approx(right)


COMBINING = {
    "maximum": lambda x: x / jax.lax.stop_gradient(x.max()),
    "size": lambda x: x / len(x),
    "size in a constant": lambda x: x * np.full((1, 4), len(x)),
    "branch on the size": lambda x: -x if len(x) > 6 else x,
    "position": lambda x: x + jnp.arange(len(x))[:, None],
    "noise": lambda x: x + jax.random.normal(jax.random.key(0), x.shape),
    "attention": lambda x: x @ x.T @ x,
    "first": lambda x: x - x[:1],
    "roll": lambda x: jnp.roll(x, 1, 0),
    "reverse": lambda x: x[::-1],
    "sort": lambda x: x.sort(0),
    "capacity": lambda x: x * (x.cumsum(0) < 2),
    "reshape": lambda x: x.reshape(4, -1).T,
    "groups": lambda x: x.reshape(-1, 2, 4).sort(1).reshape(x.shape),
    "neighbours": lambda x: x[x.argmax(1)],
    "write": lambda x: x.at[0].set(0),
    "pool": lambda x: nn.avg_pool(x, (3,), padding="SAME"),
    "scan": lambda x: jax.lax.scan(lambda c, y: (c + y, c), jnp.zeros(4), x)[1],
    "named axis": jax.vmap(lambda x: x - jax.lax.pmean(x, "b"), axis_name="b"),
    "unknown": lambda x: jax.pure_callback(abs, x, x),
}


@pytest.mark.parametrize("name", COMBINING)
def test_what_combines_samples_is_found(name):
    assert dependence(COMBINING[name], np.ones((12, 4), np.float32), 4)


class Layers(nn.Module):
    @nn.compact
    def __call__(self, tokens):
        x = nn.LayerNorm()(nn.Embed(5, 4)(tokens))
        x = nn.MultiHeadAttention(2)(x, mask=nn.make_causal_mask(tokens))
        x = jnp.concatenate([jnp.tile(jnp.ones((1, 1, 4)), (len(x), 1, 1)), x], 1)
        x = nn.GroupNorm(2)(nn.BatchNorm(True)(nn.Conv(4, 3)(nn.gelu(x))))
        x = nn.RNN(nn.LSTMCell(4))(nn.max_pool(x, (2,)))
        x = nn.Dense(4)(x.reshape(-1, 4)).reshape(x.shape).at[..., 0].set(0)
        x = jax.nn.dot_product_attention(*[x[:, :, None]] * 3, is_causal=True)
        return jax.lax.top_k(x[:, -1, 0], 3)[0]


def equinox_layers(key):
    layers = pytest.importorskip("equinox").nn
    return layers.Sequential(
        [
            layers.Lambda(lambda tokens: 1.0 * tokens[None]),
            layers.Conv1d(1, 3, 3, key=key),
            layers.BatchNorm(3, "batch", mode="batch"),
            layers.Dropout(),
            layers.MaxPool1d(4),
            layers.Lambda(jnp.ravel),
        ]
    )


@pytest.mark.release_except("flax")
@pytest.mark.parametrize("model", [Layers(), equinox_layers], ids=["flax", "equinox"])
def test_the_usual_layers_are_evaluated_in_chunks(little_memory, model):
    tokens = np.zeros((101, 6), int)
    task = from_model(model, tokens, Y, test=(tokens, Y))
    params, state = jax.eval_shape(task.params_and_state, jax.random.key(0))
    arguments = params, task.data(0, 1).test, state
    assert sizes.largest_array(task.metrics, *arguments) < 101 * 12 * 4
