"""DiLoCo on a sharded model in which the paths of parameters end with ``kernel``.

As a program it stores its state after three steps. Version 0.16.0 has made the file.
"""

import pathlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
from exchanging import draw, mesh_of, put
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, algorithms, saving

OF_0_16 = pathlib.Path(__file__).parent / "compatibility/7a456a10/nested_names.npz"
X = 8 * draw(0, 8, 8)
PARAMS = {
    "kernel": draw(1, 8, 8),
    "out": {"kernel": draw(2, 8, 8)},
    "thin": {"kernel": draw(3, 16, 4)},  # its shards have the shape of the others'
}
SPECS = {
    "kernel": P("fsdp", "model"),
    "out": {"kernel": P("model", "fsdp")},
    "thin": {"kernel": P(("fsdp", "model"))},
}


def train_step(w, x):
    def loss_fn(w):
        h = jnp.tanh(x @ w["kernel"]) @ w["out"]["kernel"]
        return jnp.mean((jnp.hstack([h, x]) @ w["thin"]["kernel"] - x[:, :4]) ** 2)

    return optax.tree.sub(w, jax.grad(loss_fn)(w))


def ordinary(shape):
    """Return the workers, parameters and batch on a mesh; ``None`` simulates."""
    if shape is None:
        return Workers.simulate(2, "data"), PARAMS, X
    mesh = mesh_of(**dict(zip(("data", "fsdp", "model"), shape, strict=True)))
    x = put(mesh, X, P(("data", "fsdp")))
    return Workers.on(mesh, "data"), put(mesh, PARAMS, SPECS), x


def start(shape):
    workers, params, x = ordinary(shape)
    diloco = algorithms.diloco(axis_name="data", local_steps=2)
    step = bagua_jax.local_training(
        train_step, diloco, workers, params=lambda w: w, batch_axes=0
    )
    return step, step.init(params, x), x


def train(step, state, x, count):
    for _ in range(count):
        state = jax.block_until_ready(step(state, x))
    return state


def on_one_device(count):
    """Return the model after some steps of two workers, with a NumPy outer step."""
    outer = PARAMS
    speed = jax.tree.map(np.zeros_like, outer)
    step = jax.jit(train_step)
    for _ in range(count // 2):
        models = [jax.device_get(step(step(outer, x), x)) for x in np.split(X, 2)]
        move = jax.tree.map(lambda w, a, b: w - (a + b) / 2, outer, *models)
        speed = jax.tree.map(lambda v, m: 0.9 * v + m, speed, move)
        outer = jax.tree.map(
            lambda w, m, v: w - 0.7 * (m + 0.9 * v), outer, move, speed
        )
    return outer


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 8)
    np.savez_compressed(OF_0_16, **saving.to_arrays(train(*start((2, 2, 2)), 3)))
