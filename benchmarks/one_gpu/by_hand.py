"""The study in plain JAX, as a loop over replicas: ``by_hand STUDY FOLDER``.

It prints the seconds of a step of all replicas.
"""

import functools
import sys
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

from benchmarks.one_gpu.study import (
    LEARNING_RATE,
    LOCAL_STEPS,
    STEPS,
    STUDIES,
    WORKERS,
    Study,
)


def init(study: Study, key: jax.Array) -> dict:
    keys = iter(jax.random.split(key, 4 * study.layers + 2))
    d = study.width

    def matrix(*shape):
        return 0.02 * jax.random.normal(next(keys), shape)

    def layer():
        attention = {"qkv": matrix(d, 3 * d), "out": matrix(d, d)}
        perceptron = {"up": matrix(d, 4 * d), "down": matrix(4 * d, d)}
        return attention | perceptron | {"gain1": jnp.ones(d), "gain2": jnp.ones(d)}

    return {
        "embed": matrix(study.vocabulary, d),
        "layers": [layer() for _ in range(study.layers)],
        "gain": jnp.ones(d),
        "head": matrix(d, study.vocabulary),
    }


def norm(x: jax.Array, gain: jax.Array) -> jax.Array:
    wide = x.astype(jnp.float32)
    wide *= jax.lax.rsqrt(jnp.mean(wide**2, -1, keepdims=True) + 1e-6)
    return wide.astype(x.dtype) * gain


def rotate(x: jax.Array) -> jax.Array:
    _, length, _, width = x.shape
    angles = jnp.outer(jnp.arange(length), 1e4 ** -(jnp.arange(0, width, 2) / width))
    cos, sin = (f(angles)[:, None].astype(x.dtype) for f in (jnp.cos, jnp.sin))
    a, b = jnp.split(x, 2, -1)
    return jnp.concatenate([a * cos - b * sin, a * sin + b * cos], -1)


def plain_loss(study: Study, params: dict, tokens: jax.Array) -> jax.Array:
    has_cudnn = jax.default_backend() == "gpu" and study.compute == "bfloat16"
    x = params["embed"][tokens[:, :-1]]
    for p in params["layers"]:
        parts = jnp.split(norm(x, p["gain1"]) @ p["qkv"], 3, -1)
        q, k, v = (y.reshape(*x.shape[:2], study.heads, -1) for y in parts)
        attended = jax.nn.dot_product_attention(
            rotate(q),
            rotate(k),
            v,
            is_causal=True,
            implementation="cudnn" if has_cudnn else "xla",
        )
        x += attended.reshape(x.shape) @ p["out"]
        x += jax.nn.gelu(norm(x, p["gain2"]) @ p["up"]) @ p["down"]
    logits = (norm(x, params["gain"]) @ params["head"]).astype(jnp.float32)
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


def main(study: Study, folder: Path) -> None:
    inner = optax.adamw(LEARNING_RATE)
    outer = optax.sgd(0.7, momentum=0.9, nesterov=True)

    @jax.jit
    def loss(params, tokens):
        return plain_loss(study, optax.tree.cast(params, study.compute), tokens)

    @functools.partial(jax.jit, donate_argnums=(0, 1))
    def step(params, moments, tokens):
        updates, moments = inner.update(jax.grad(loss)(params, tokens), moments, params)
        return optax.apply_updates(params, updates), moments

    @functools.partial(jax.jit, donate_argnums=(0, 1, 2))
    def exchange(shared, momentum, replicas):
        move = jax.tree.map(lambda x, *own: x - sum(own) / WORKERS, shared, *replicas)
        updates, momentum = outer.update(move, momentum)
        shared = optax.apply_updates(shared, updates)
        return shared, momentum, [shared] * WORKERS

    def windows(name, rows):
        tokens = np.fromfile(folder / name, np.uint16).astype(np.int32)
        return tokens.reshape(-1, rows, study.window + 1)

    def evaluate(params):
        return np.mean([loss(params, x) for x in windows("test.bin", study.rows)])

    shared = jax.jit(init, static_argnums=0)(study, jax.random.key(0))
    momentum = outer.init(shared)
    replicas = [jax.tree.map(jnp.copy, shared) for _ in range(WORKERS)]
    moments = [inner.init(shared) for _ in range(WORKERS)]
    batches = iter(windows("train.bin", study.rows))
    evaluate(shared)
    ends = []
    for t in range(1, STEPS + 1):
        for i in range(WORKERS):
            replicas[i], moments[i] = step(replicas[i], moments[i], next(batches))
        if t % LOCAL_STEPS == 0:
            shared, momentum, replicas = exchange(shared, momentum, replicas)
            jax.block_until_ready(shared)
            ends.append(time.perf_counter())
    assert np.isfinite(evaluate(shared))
    print((ends[-1] - ends[-2]) / LOCAL_STEPS)


if __name__ == "__main__":
    main(STUDIES[sys.argv[1]], Path(sys.argv[2]))
