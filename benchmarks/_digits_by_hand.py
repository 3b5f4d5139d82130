"""The config ``digits`` in plain JAX, as the least that its first result could cost.

``python _digits_by_hand.py RATE`` trains six similar methods on flat vectors, and draws
one figure. It uses JAX's cache on disk, and its learning rate is an input.
"""

import functools
import os
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from matplotlib.figure import Figure

DATA = Path(__file__).parents[1] / "bagua_jax/experiments/tasks/digits.npz"
METHODS = "allreduce", "bytegrad", "qadam", "gossip", "8-bit gossip", "late average"
WORKERS, BATCH, STEPS, EVAL_EVERY, WARMUP = 16, 16, 300, 30, 50
SHAPES = (64, 64), (64,), (64, 10), (10,)


def logits(x, images):
    """Apply the perceptron whose parameters are the vector ``x``."""
    parts = jnp.split(x, np.cumsum([np.prod(shape) for shape in SHAPES])[:-1])
    w1, b1, w2, b2 = map(jnp.reshape, parts, SHAPES)
    return jax.nn.relu(images @ w1 + b1) @ w2 + b2


def loss(x, images, labels):
    """Return the cross-entropy."""
    logs = jax.nn.log_softmax(logits(x, images))
    return -jnp.take_along_axis(logs, labels[:, None], 1).mean()


@jax.jit
def accuracy(x, images, labels):
    """Return the share of right answers."""
    return (logits(x, images).argmax(1) == labels).mean()


def in_8_bits(v):
    """Round each row to 256 levels."""
    low, high = v.min(-1, keepdims=True), v.max(-1, keepdims=True)
    unit = (high - low) / 255 + 1e-30
    return low + unit * jnp.round((v - low) / unit)


@functools.partial(jax.jit, static_argnums=0)
def steps(method, rate, state, images, labels, batches):
    """Take a step for each batch; the arrays of the state have a row per worker."""

    def step(state, rows):
        x, m, v, t = state
        value, g = jax.vmap(jax.value_and_grad(loss))(x, images[rows], labels[rows])
        if method == "qadam":
            v = jnp.where(t < WARMUP, 0.999 * v + 0.001 * g.mean(0) ** 2, v)
            mean = in_8_bits(in_8_bits(0.9 * m + 0.1 * g).mean(0))
            m = jnp.broadcast_to(mean, x.shape)
            scale = jnp.sqrt(v / (1 - 0.999 ** jnp.minimum(t + 1, WARMUP))) + 1e-3
            return (x - 0.003 * m / scale, m, v, t + 1), value.mean()
        if method == "allreduce":
            g = g.mean(0)
        elif method == "bytegrad":
            g = in_8_bits(in_8_bits(g).mean(0))
        m = 0.9 * m + g
        new = x - rate * m
        if method == "gossip":
            new += (jnp.roll(x, 1 + t % (WORKERS - 1), 0) - x) / 2
        elif method == "8-bit gossip":
            pull = (jnp.roll(x, 1, 0) + jnp.roll(x, -1, 0) - 2 * x) / 3
            new = x + in_8_bits(new + pull - x)
        elif method == "late average":
            new += jnp.where(t % 8 == 4, v.mean(0) - v, 0)
            v = jnp.where(t % 8 == 0, new, v)
        return (new, m, v, t + 1), value.mean()

    return jax.lax.scan(step, state, batches)


def main(rate: float) -> None:
    """Train all methods, print their test accuracy, and draw their losses."""
    jax.config.update("jax_compilation_cache_dir", os.environ["BAGUA_JAX_CACHE"])
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
    rng, stored = np.random.default_rng(0), np.load(DATA)
    order = rng.permutation(len(stored["labels"]))
    images = np.float32(stored["images"][order].reshape(len(order), -1) / 16)
    labels = np.int32(stored["labels"][order])
    cut = len(order) * 4 // 5
    train = jax.device_put((images[:cut], labels[:cut]))
    test = jax.device_put((images[cut:], labels[cut:]))
    parts = [rng.normal(0, (2 / 64) ** 0.5 * (len(s) > 1), s).ravel() for s in SHAPES]
    start = np.tile(np.float32(np.concatenate(parts)), (WORKERS, 1))

    figure = Figure()
    panel = figure.subplots()
    for method in METHODS:
        state, losses, scores = (start, 0 * start, 0 * start, np.int32(0)), [], []
        for _ in range(STEPS // EVAL_EVERY):
            batches = rng.integers(cut, size=(EVAL_EVERY, WORKERS, BATCH), dtype="i4")
            state, values = steps(method, rate, state, *train, batches)
            losses += np.asarray(values).tolist()
            scores.append(float(accuracy(np.asarray(state[0]).mean(0), *test)))
        print(f"{method}: {scores[-1]:.3f}")
        panel.plot(losses, label=method)
    panel.legend()
    figure.savefig("by_hand.png")


if __name__ == "__main__":
    main(float(sys.argv[1]))
