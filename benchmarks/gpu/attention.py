"""Layers with cuDNN's attention through each way in, against one worker's gradient."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, algorithms, compressors, processes

AXIS = "workers"
TOLERANCE = 0.03  # for bfloat16, and for gradients in 8 bits
ROWS, LENGTH, HEADS, WIDTH = 8, 64, 2, 128
OPTIONS = {
    "causal": lambda params, x: {"is_causal": True},
    "mask": lambda params, x: {
        "mask": (x[:, None, None, :, 0] > -1) | np.eye(LENGTH, dtype=bool)[None, None]
    },
    "learned bias": lambda params, x: {"bias": params["bias"].astype(jnp.bfloat16)},
}
_RANDOM = np.random.default_rng(0)
_BATCH = _RANDOM.standard_normal((ROWS, LENGTH, WIDTH), np.float32)
_PARAMS = {
    "qkv": _RANDOM.standard_normal((WIDTH, 3 * WIDTH), np.float32) / WIDTH**0.5,
    "bias": _RANDOM.standard_normal((1, HEADS, LENGTH, LENGTH), np.float32),
}


def _loss(layer: str, implementation: Any, params: Any, x: jax.Array) -> jax.Array:
    parts = jnp.split((x @ params["qkv"]).astype(jnp.bfloat16), 3, -1)
    q, k, v = (part.reshape(len(x), LENGTH, HEADS, -1) for part in parts)
    options = OPTIONS[layer](params, x)
    out = jax.nn.dot_product_attention(
        q, k, v, implementation=implementation, **options
    )
    return jnp.sum((out.reshape(x.shape) - x) ** 2) / len(x)


def _placed(workers: Workers, tree: Any, spec: P) -> Any:
    """Shard the matrices and the rows of a tree, also over processes."""

    def place(x):
        if workers.mesh is None:
            return jnp.array(x)
        sharding = NamedSharding(workers.mesh, spec if len(x) > 1 else P())
        return jax.make_array_from_callback(x.shape, sharding, x.__getitem__)

    return jax.tree.map(place, tree)


def _own_step(workers: Workers, loss: Callable, batch: Any) -> Any:
    def step(params, batch):
        mean = algorithms.gradient_allreduce(axis_name=AXIS)
        grads = bagua_jax.grad(loss, AXIS)(params, batch)
        return mean.update(grads, mean.init(params))[0]

    params = _placed(workers, _PARAMS, P())
    return workers.spmd(step, in_specs=(P(), workers.batch))(params, batch)


def _exchanged(workers: Workers, loss: Callable, batch: Any, fsdp: bool = False) -> Any:
    params = _placed(workers, _PARAMS, P(AXIS) if fsdp else P())
    codec = compressors.blockwise(8, 128)
    options: dict[str, Any] = {"exchange": codec}
    if fsdp:
        options["shardings"] = jax.tree.map(lambda x: x.sharding, params)
        options["gather_weights"] = codec
    gradient = bagua_jax.grad(loss, workers, **options)
    return jax.jit(gradient)(params, batch)


def _local(workers: Workers, loss: Callable, batch: Any, **options: Any) -> Any:
    def train(params, batch):
        return optax.tree.sub(params, jax.grad(loss)(params, batch))

    mean = algorithms.local_sgd(local_steps=1, axis_name=AXIS)
    step = bagua_jax.local_training(
        jax.jit(train), mean, workers, params=lambda x: x, batch_axes=0, **options
    )
    state = step(step.init(_placed(workers, _PARAMS, P()), batch), batch)
    return jax.jit(optax.tree.sub)(_placed(workers, _PARAMS, P()), step.average(state))


WAYS = {
    "a step for one worker": _own_step,
    "exchange=": _exchanged,
    "local_training": _local,
    "local_training for a worker": functools.partial(_local, written_for="worker"),
}
WAYS_ON_A_MESH = WAYS | {"FSDP": functools.partial(_exchanged, fsdp=True)}


def error(way: Callable, workers: Workers, layer: str) -> float:
    """Return the worst leaf's distance to the gradient of XLA's own attention."""
    plain = jax.jit(jax.grad(functools.partial(_loss, layer, "xla")))
    expected = jax.device_get(plain(_PARAMS, _BATCH))
    batch = _placed(workers, _BATCH, P(AXIS))
    found = processes.fetch(
        way(workers, functools.partial(_loss, layer, "cudnn"), batch)
    )
    distances = [
        np.linalg.norm(found[name] - x) / (np.linalg.norm(x) or 1)
        for name, x in expected.items()
    ]
    return float(np.max(distances))
