"""Small models that benchmarks time."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

HEADS, LENGTH = 4, 64


def draw(seed: int, *shape: int) -> jax.Array:
    return 0.02 * jax.random.normal(jax.random.key(seed), shape)


def normed(x, gain):
    x = x - x.mean(-1, keepdims=True)
    return x * jax.lax.rsqrt(x.var(-1, keepdims=True) + 1e-5) * gain


def perceptron(rows: int):
    """Return parameters, loss and batch of a perceptron with 269,322 parameters."""
    widths = (784, 256, 256, 10)
    params = [(draw(i, *widths[i : i + 2]), jnp.zeros(widths[i + 1])) for i in range(3)]

    def loss_fn(params, x, y):
        for i, (weights, bias) in enumerate(params):
            x = (jax.nn.relu(x) if i else x) @ weights + bias[None]
        return optax.softmax_cross_entropy_with_integer_labels(x, y).mean()

    rng = np.random.default_rng(0)
    images = np.float32(rng.normal(size=(rows, widths[0])))
    return params, loss_fn, (images, rng.integers(0, 10, rows))


def decoder(rows: int = 32, layers: int = 4, width: int = 128, words: int = 512):
    """Return parameters, loss and batch of a GPT. The loss ignores padded tokens."""
    params = {
        "words": draw(0, words, width),
        "places": draw(1, LENGTH, width),
        "layers": {
            "gain": jnp.ones((layers, 2, width)),
            "attend": draw(2, layers, width, 3 * width),
            "join": draw(3, layers, width, width),
            "up": draw(4, layers, width, 4 * width),
            "down": draw(5, layers, 4 * width, width),
        },
    }
    mask = jnp.tril(jnp.ones((LENGTH, LENGTH), bool))

    @jax.checkpoint
    def layer(h, w):
        parts = jnp.split(normed(h, w["gain"][0]) @ w["attend"], 3, -1)
        q, k, v = (x.reshape(*x.shape[:2], HEADS, -1) for x in parts)
        scores = jnp.einsum("bthd,bshd->bhts", q, k) / (width // HEADS) ** 0.5
        scores = jax.nn.softmax(jnp.where(mask, scores, -1e9))
        h += jnp.einsum("bhts,bshd->bthd", scores, v).reshape(h.shape) @ w["join"]
        return h + jax.nn.gelu(normed(h, w["gain"][1]) @ w["up"]) @ w["down"], None

    def loss_fn(params, x, y):
        h, _ = jax.lax.scan(
            layer, params["words"][x] + params["places"], params["layers"]
        )
        logits = h @ params["words"].T
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, y)
        return jnp.sum(losses * (y > 0)) / jnp.sum(y > 0)

    rng = np.random.default_rng(0)
    return params, loss_fn, tuple(rng.integers(0, words, (2, rows, LENGTH)))


def convolutions(rows: int = 64):
    """Return parameters, loss and batch of a CNN that uses batch statistics."""
    widths = (3, 32, 64, 128)
    params = {
        "kernels": [draw(i, 3, 3, *widths[i : i + 2]) * 10 for i in range(3)],
        "gains": [jnp.ones(w) for w in widths[1:]],
        "out": draw(9, widths[-1], 10),
    }

    def loss_fn(params, x, y):
        for kernel, gain in zip(params["kernels"], params["gains"], strict=True):
            numbers = ("NHWC", "HWIO", "NHWC")
            x = jax.lax.conv_general_dilated(
                x, kernel, (2, 2), "SAME", dimension_numbers=numbers
            )
            mean, var = x.mean((0, 1, 2)), x.var((0, 1, 2))
            x = jax.nn.relu((x - mean) * jax.lax.rsqrt(var + 1e-5) * gain)
        logits = x.mean((1, 2)) @ params["out"]
        return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean()

    rng = np.random.default_rng(0)
    images = np.float32(rng.normal(size=(rows, 32, 32, 3)))
    return params, loss_fn, (images, rng.integers(0, 10, rows))
