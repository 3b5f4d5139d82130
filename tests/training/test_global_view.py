"""The mean of the workers' gradients always equals the gradient of the global loss."""

import functools
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from jax import lax
from jax.experimental.ode import odeint

import bagua_jax
from bagua_jax import Workers

pytestmark = pytest.mark.quick

B, N = 8, 4
KEY = jax.random.key(1)


def draw(seed: int, *shape: int) -> jax.Array:
    return jnp.float32(np.random.default_rng(seed).normal(size=shape))


X = draw(0, B, 6)
TOKENS = jnp.asarray(np.random.default_rng(1).integers(0, 10, (B, 5)), jnp.int32)
PARAMS = {
    "w": draw(2, 6, 6),
    "v": draw(3, 6, 4),
    "b": draw(4, 6),
    "e": draw(5, 10, 6),
    "k": draw(6, 3, 3, 2, 4),
    "c": draw(7, 1, 6),
    "experts": draw(8, 3, 6, 6),
    "t": draw(9),
    "layers": draw(10, 3, 6, 6) / 3,
}
LOSSES = {}
TOGETHER = {
    "rows_as_parameters",
    "experts_with_capacity",
    "contracted_batch",
    "differential_equation",
}
"""Losses for which some gradient is the same on all workers; they cause a warning."""


def loss(function):
    LOSSES[function.__name__] = function
    return function


@loss
def dense(p, x):
    return jnp.mean((jnp.tanh(x @ p["w"] + p["b"]) @ p["v"] - 1) ** 2)


@loss
def masked_mean(p, x):
    real = x[:, 0] > 0
    return jnp.sum((x @ p["b"] - 1) ** 2 * real) / real.sum()


@loss
def summed(p, x):
    return jnp.sum((x @ p["w"]) ** 2)


@loss
def dropout(p, x):
    h = jax.nn.relu(x @ p["w"])
    return jnp.mean((h * jax.random.bernoulli(KEY, 0.8, h.shape)) ** 2)


@loss
def batch_statistics(p, x):
    h = x @ p["w"]
    return jnp.mean(jnp.abs((h - h.mean(0)) / (h.std(0) + 1e-3) * p["b"] + p["c"]))


@loss
def rows_attend_to_rows(p, x):
    q, k, v = x @ p["w"], x @ p["w"].T, x * p["b"]
    return jnp.mean((jax.nn.softmax(q @ k.T / 3) @ v) ** 2)


@loss
def contrastive(p, x):
    a, b = x @ p["w"], jnp.tanh(x) @ p["w"]
    a, b = (y / jnp.linalg.norm(y, axis=1, keepdims=True) for y in (a, b))
    logits = a @ b.T * jnp.exp(p["t"])
    labels = jnp.arange(B)
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


@loss
def simclr(p, x):
    z = jnp.concatenate([x @ p["w"], (x + 0.1) @ p["w"]])
    z = z / jnp.linalg.norm(z, axis=1, keepdims=True)
    logits = z @ z.T - 1e9 * jnp.eye(2 * B)
    other = jnp.roll(jnp.arange(2 * B), B)
    return optax.softmax_cross_entropy_with_integer_labels(logits, other).mean()


@loss
def preferences(p, x):
    """DPO loss: it scores pairs of answers relative to a frozen model."""
    frozen = jax.tree.map(lax.stop_gradient, p)
    score = lambda p, x: jax.nn.log_softmax(x @ p["v"])[:, 0]  # noqa: E731
    chosen, rejected = (score(p, y) - score(frozen, y) for y in (x, -x))
    return -jnp.mean(jax.nn.log_sigmoid(0.1 * (chosen - rejected)))


@loss
def experts_with_capacity(p, x):
    gate = jax.nn.softmax(x @ p["v"][:, :3])
    chosen = jax.nn.one_hot(gate.argmax(1), 3)
    place = (jnp.cumsum(chosen, 0) - 1) * chosen
    sent = chosen[:, :, None] * jax.nn.one_hot(
        place.astype(int), 4
    )  # [tokens, experts, capacity]
    inside = jnp.einsum("tec,td->ecd", sent, x)
    out = jnp.einsum("ecd,edf->ecf", jax.nn.relu(inside), p["experts"])
    back = jnp.einsum("tec,ecf->tf", sent * gate[:, :, None], out)
    return jnp.mean((back - x) ** 2) + 0.01 * jnp.sum(gate.mean(0) * chosen.mean(0))


@loss
def ctc(p, x):
    logits = (p["e"][TOKENS] @ p["w"])[:, :, :4] + x[:, None, :4]
    nothing = jnp.zeros((B, 5))
    labels, padding = jnp.ones((B, 2), int), jnp.zeros((B, 2))
    return optax.ctc_loss(logits, nothing, labels, padding).mean()


@loss
def ragged_tokens(p, x):
    segment = jnp.asarray([0, 0, 0, 1, 2, 2, 3, 3])
    each = jax.ops.segment_sum((x @ p["w"]) ** 2, segment, 4)
    return jnp.mean(each / jax.ops.segment_sum(jnp.ones(B), segment, 4)[:, None])


@loss
def advantages(p, x):
    """PPO loss, with advantages normalized over the batch and a clipped ratio."""
    reward = x.sum(1)
    advantage = (reward - reward.mean()) / (reward.std() + 1e-8)
    logits = x @ p["v"]
    action = jnp.argmax(x[:, :4], 1)[:, None]
    new = jnp.take_along_axis(jax.nn.log_softmax(logits), action, 1)[:, 0]
    old = jnp.take_along_axis(jax.nn.log_softmax(x[:, :4]), action, 1)[:, 0]
    ratio = jnp.exp(new - old)
    clipped = jnp.clip(ratio, 0.8, 1.2)
    return -jnp.mean(jnp.minimum(ratio * advantage, clipped * advantage))


@loss
def teacher(p, x):
    old = jax.tree.map(lambda x: lax.stop_gradient(0.99 * x), p)
    return jnp.mean((x @ p["w"] - x @ old["w"] * 2) ** 2)


@loss
def sample_weights(p, x):
    weight = jax.nn.softmax(lax.stop_gradient(x @ p["b"]))
    return jnp.sum(weight * jnp.sum((x @ p["w"]) ** 2, 1))


@loss
def recurrent(p, x):
    step = lambda h, y: (jnp.tanh(h @ p["w"] + y), h.sum())  # noqa: E731
    last, sums = lax.scan(step, jnp.zeros((B, 6)), jnp.stack([x] * 3))
    return jnp.mean(last**2) + 1e-3 * sums.sum()


@loss
def scanned_layers(p, x):
    @functools.partial(jax.checkpoint, policy=jax.checkpoint_policies.dots_saveable)
    def layer(h, w):
        return h + jnp.tanh(h @ w + p["b"]), None

    return jnp.mean(lax.scan(layer, x, p["layers"])[0] ** 2)


@loss
def parameters_in_a_loop(p, x):
    w = lax.fori_loop(0, 3, lambda i, w: w @ p["w"] * 0.3, p["w"])
    return jnp.mean((x @ w) ** 2)


@loss
def tied_embedding(p, x):
    return jnp.mean(jax.nn.log_softmax(p["e"][TOKENS] @ p["e"].T)[..., 0]) + x.sum() * 0


@loss
def class_token(p, x):
    token = jnp.broadcast_to(p["c"], (B, 1, 6))
    return jnp.mean(jnp.tanh(jnp.concatenate([token, x[:, None]], 1) @ p["w"]) ** 2)


@loss
def convolution(p, x):
    image = jnp.tanh(x[:, None, :, None] * jnp.ones((B, 6, 6, 2)))
    out = lax.conv_general_dilated(
        image, p["k"], (1, 1), "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC")
    )
    return jnp.mean(out**2)


@loss
def time_major(p, x):
    return jnp.mean((jnp.stack([x] * 3) @ p["w"]) ** 2)


@loss
def low_rank_adapter(p, x):
    frozen = lax.stop_gradient(p["w"])
    return jnp.mean((x @ (frozen + p["v"] @ p["v"].T)) ** 2)


@loss
def weight_norm_and_decay(p, x):
    w = p["w"] / jnp.linalg.norm(p["w"], axis=0)
    return jnp.mean((x @ w) ** 2) + 0.1 * sum(jnp.sum(y**2) for y in jax.tree.leaves(p))


@loss
def model_of_one_sample(p, x):
    def one(x, key):
        return jnp.tanh(p["w"] @ x + p["b"]) * jax.random.normal(key, (6,))

    return jnp.mean(jax.vmap(one)(x, jax.random.split(KEY, B)) ** 2)


@loss
def branches(p, x):
    yes = lambda: jnp.mean((x @ p["w"]) ** 2)  # noqa: E731
    return lax.cond(x.sum() > 0, yes, lambda: jnp.mean((x @ p["w"].T) ** 2))


@loss
def shuffled_and_sorted(p, x):
    y = x[jax.random.permutation(KEY, B)] @ p["w"]
    return jnp.mean(jnp.sort(y, 0)[:3] ** 2)


@loss
def drawn_inside(p, x):
    return jnp.mean((jax.random.choice(KEY, draw(11, 100, 6), (B,)) @ p["w"]) ** 2)


@loss
def flattened(p, x):
    return jnp.mean((jnp.stack([x] * 4, 1).reshape(-1, 6) @ p["w"]) ** 2)


@loss
def bilinear(p, x):
    return jnp.mean(jnp.einsum("bi,ij,bj->b", x, p["w"], x) ** 2)


@loss
def spectral_norm(p, x):
    return jnp.mean((x @ p["w"] / jnp.linalg.svd(p["w"], compute_uv=False)[0]) ** 2)


@jax.custom_vjp
def rounded(w):
    return jnp.round(w * 4) / 4


rounded.defvjp(lambda w: (rounded(w), None), lambda _, g: (g,))


@loss
def straight_through(p, x):
    return jnp.mean((x @ rounded(p["w"])) ** 2)


@jax.custom_vjp
def scaled(x, w):
    return x @ w


scaled.defvjp(lambda x, w: (x @ w, (x, w)), lambda r, g: (g @ r[1].T, r[0].T @ g))


@jax.custom_vjp
def product(v, w):
    return v @ w


product.defvjp(lambda v, w: (v @ w, (v, w)), lambda r, g: (g @ r[1].T, r[0].T @ g))


@loss
def custom_rule_of_parameters(p, x):
    """In the first call of `product`, one of the two inputs has no gradient."""
    w = product(p["w"], lax.stop_gradient(p["w"])) + product(p["w"], p["w"].T)
    return jnp.mean((x @ w) ** 2)


@loss
def custom_rule_of_rows(p, x):
    return jnp.mean(scaled(x, p["w"]) ** 2)


@loss
def differential_equation(p, x):
    """The backward pass of `odeint` indexes the times, which are constants."""

    def slope(y, t, w):
        return jnp.tanh(y @ w) * t

    times = jnp.array([0.0, 1.0])
    return jnp.mean(odeint(slope, x, times, p["w"], rtol=1e-3, atol=1e-3) ** 2)


@jax.custom_vjp
def quantized(x, w):
    return x @ w


def _quantize(x, w):
    return x @ w, (x, w)


def _pass_quantized(residuals, g):
    """Quantize the gradients with a step size that depends on the whole batch."""
    x, w = residuals
    g = jnp.round(g / jnp.abs(g).max() * 7) * jnp.abs(g).max() / 7
    return g @ w.T, x.T @ g


quantized.defvjp(_quantize, _pass_quantized)


@loss
def custom_rule_that_mixes(p, x):
    return jnp.mean(quantized(x, p["w"]) ** 2)


@jax.custom_vjp
def fused(x, w, labels):
    logits = x @ w
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def _gradient_at_once(x, w, labels):
    """Compute the gradients of x and w in the forward pass, as fused kernels do."""
    logits = x @ w
    off = jax.nn.softmax(logits) - jax.nn.one_hot(labels, w.shape[1])
    off /= len(x)
    return fused(x, w, labels), (off @ w.T, x.T @ off)


fused.defvjp(_gradient_at_once, lambda r, g: (g * r[0], g * r[1], None))


@loss
def custom_rule_with_made_gradients(p, x):
    return fused(jnp.tanh(x @ p["w"]), p["v"], jnp.arange(B) % 4)


@loss
def rows_as_parameters(p, x):
    return jnp.mean((x[:6] * p["w"] - 1) ** 2) + jnp.mean(x * jnp.tile(p["c"], (B, 1)))


@loss
def contracted_batch(p, x):
    return jnp.mean((jnp.tile(p["w"], (2, 1))[:B].T @ x) ** 2)


WORKERS = Workers.simulate(N, "data")


@pytest.fixture(autouse=True)
def as_people_write():
    with jax.numpy_rank_promotion("allow"):
        yield


def both(function, x=X, workers=WORKERS, params=PARAMS):
    """Return JAX's value and gradient, those of the workers, and any warnings."""
    expected = jax.jit(jax.value_and_grad(function))(params, x)
    said: list[str] = []

    @jax.jit
    def run(params, x):
        with warnings.catch_warnings(record=True) as seen:
            warnings.simplefilter("always")
            value, grads = bagua_jax.value_and_grad(function, workers)(params, x)
        said[:] = [str(w.message) for w in seen]
        return value, jax.tree.map(lambda g: g.workers, grads)

    return expected, run(params, x), said


def require_equal(expected, found, rtol=2e-6):
    value, gradient = expected
    np.testing.assert_allclose(found[0], value, rtol=1e-5)
    largest = max(float(jnp.abs(g).max()) for g in jax.tree.leaves(gradient))
    for path, g in jax.tree_util.tree_leaves_with_path(gradient):
        parts = functools.reduce(lambda t, k: t[k.key], path, found[1])
        off = float(jnp.abs(parts.mean(0) - g).max())
        assert off <= rtol * largest, (jax.tree_util.keystr(path), off, largest)


@pytest.mark.release_except("summed")
@pytest.mark.parametrize("name", LOSSES)
def test_the_mean_of_worker_gradients_is_the_global_gradient(name):
    expected, found, said = both(LOSSES[name])
    require_equal(expected, found)
    assert bool(said) == (name in TOGETHER), said


def test_each_worker_has_the_gradient_of_its_rows():
    """For a mean over rows, each worker gets the gradient of the mean of its rows."""
    _, found, _ = both(dense)
    rows = X.reshape(N, B // N, 6)
    own = jax.jit(jax.vmap(jax.grad(dense), (None, 0)))(PARAMS, rows)
    for name in ("w", "v", "b"):
        np.testing.assert_allclose(found[1][name], own[name], rtol=1e-4, atol=1e-6)


# --- randomly generated programs ---

OPERATIONS = {  # h: activations of the batch; w (matrix), b (vector): parameters
    "dense": lambda h, w, b: (h @ w, w, b),
    "bias": lambda h, w, b: (h + b, w, b),
    "gain": lambda h, w, b: (h * jnp.exp(b), w, b),
    "tanh": lambda h, w, b: (jnp.tanh(h), w, b),
    "center": lambda h, w, b: (h - h.mean(0), w, b),
    "normalize": lambda h, w, b: (h / (1 + jnp.abs(h).max()), w, b),
    "mix rows": lambda h, w, b: (jax.nn.softmax(h @ h.T) @ h, w, b),
    "sum of rows": lambda h, w, b: (h, w, b + jnp.tanh(h).sum(0)),
    "outer": lambda h, w, b: (h, w + jnp.tanh(h).T @ jnp.tanh(h) / B, b),
    "product": lambda h, w, b: (h, w @ w.T / 6, w @ b),
    "transposed": lambda h, w, b: ((w @ h.T).T, w, b),
    "reshaped": lambda h, w, b: (
        (h.reshape(B, 2, 3) * b.reshape(2, 3)).reshape(B, 6),
        w,
        b,
    ),
    "gathered": lambda h, w, b: (h + w[jnp.argmax(h, 1)], w, b),
    "turned": lambda h, w, b: (jnp.roll(h, 1, 0) + h[::-1], w, b),
    "cut": lambda h, w, b: (jnp.concatenate([h[:, :3] * b[:3], h[:, 3:]], 1), w, b),
    "stacked": lambda h, w, b: (
        jnp.einsum("kbi,kij->bj", jnp.stack([h, -h / 2]), jnp.stack([w, w])),
        w,
        b,
    ),
    "loop": lambda h, w, b: (
        lax.scan(lambda h, _: (jnp.tanh(h @ w) + b, None), h, None, 2)[0],
        w,
        b,
    ),
    "masked": lambda h, w, b: (jnp.where(h > 0, h, b), w, b),
    "largest": lambda h, w, b: (jnp.maximum(h, b), w, jnp.sort(b)),
}


@pytest.mark.release
@settings(max_examples=12)
@given(st.lists(st.sampled_from(sorted(OPERATIONS)), min_size=3, max_size=8))
def test_value_and_mean_gradient_of_random_programs_match_plain_jax(names):
    """For any program, the value and the workers' mean gradient match plain JAX."""

    def function(p, x):
        h, w, b = x, p["w"] / 3, p["b"]
        for name in names:
            h, w, b = OPERATIONS[name](h, w, b)
        return jnp.mean(h**2) + 0.1 * jnp.sum(b * w[0])

    expected, found, _ = both(function, params={k: PARAMS[k] for k in ("w", "b")})
    require_equal(expected, found, rtol=2e-5)
