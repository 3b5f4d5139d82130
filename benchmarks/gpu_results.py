"""Small programs whose results XLA's GPU compiler changes, unless we prevent it.

``python -m benchmarks.gpu --parts results`` runs them on a GPU and on the CPU, and
``make test-gpu`` replays the roundings. Each is a function of one worker's vector.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import bagua_jax
from bagua_jax import (
    activations,
    algorithms,
    compressors,
    diagnostics,
    primitives,
    theory,
    topologies,
    virtual,
)
from bagua_jax.compressors import Compressor
from bagua_jax.experiments import tasks
from bagua_jax.primitives._narrow_gossip import mix_narrow
from bagua_jax.testing import compressors as checks

AXIS = "workers"
WORKERS = 4
TOLERANCE = 1e-5
"""Of the relative distance. A lost rounding to float16 or TF32 gives 1e-4 or more."""
RING = topologies.ring(WORKERS, self_weight=0.5)  # thirds would round ties differently
CAST = compressors.cast("bfloat16")
Case = Callable[[jax.Array], Any]


def own(dtype: str, wire: str) -> Compressor:
    """Return a cast as users write it, whose payload has the dtype ``wire``."""
    return compressors.cast(dtype)._replace(
        compress=lambda key, x, state: (x.astype(dtype).view(wire), state),
        decompress=lambda payload, like: payload.view(dtype).astype(like.dtype),
    )


OWN = own("bfloat16", "bfloat16")


def round_trip(compressor: Compressor, x: jax.Array) -> jax.Array:
    return compressor.decompress(compressor.compress(None, x, ())[0], x)


def with_feedback(compressor: Compressor, x: jax.Array) -> Any:
    return primitives.gather_mean(x, compressor, jnp.zeros_like(x), axis_name=AXIS)[:2]


def moved_activations(x: jax.Array) -> Any:
    rows = x.reshape(WORKERS, -1)
    pairs = [(k, (k + 1) % WORKERS) for k in range(WORKERS)]
    moved, backward = jax.vjp(
        lambda h: activations.ppermute(h, AXIS, pairs, compressor=OWN), rows
    )
    return moved, backward(moved * moved)


def virtual_message(x: jax.Array) -> jax.Array:
    send = virtual.compressed(lambda model, own, worker, count: (model, own), OWN)
    return send(x, (None, jnp.zeros_like(x)), 0, 0)[0]


def gathered(x: jax.Array) -> jax.Array:
    return primitives.gather_rows(x.astype("bfloat16"), axis_name=AXIS).astype(x.dtype)


def gossiped(x: jax.Array) -> jax.Array:
    return primitives.d_fp_s(x.astype("bfloat16"), RING, axis_name=AXIS)


def gossiped_subnormals(x: jax.Array) -> jax.Array:
    return mix_narrow(x * 2**-20, jnp.float16, RING, axis_name=AXIS, step=0)


def skipped_steps(guard: Callable[..., Any], x: jax.Array) -> jax.Array:
    """Lion's update stays finite, so only a test of the gradient sees the overflow."""
    tx = guard(optax.lion(0.1), axis_name=AXIS)
    _, state = tx.update((1e6 * x).astype(jnp.float16), tx.init(x), x)
    return optax.tree.get(state, "skipped")


ROUNDINGS: dict[str, Case] = {
    "cast to bfloat16": partial(round_trip, CAST),
    "cast to float16": partial(round_trip, compressors.cast("float16")),
    "cast with feedback": partial(with_feedback, CAST),
    "own bfloat16": partial(with_feedback, OWN),
    "own float16": partial(with_feedback, own("float16", "float16")),
    "own bits": partial(with_feedback, own("bfloat16", "uint16")),
    "activations": moved_activations,
    "virtual time": virtual_message,
    "compression_error": partial(diagnostics.compression_error, OWN),
    "check_compressor": lambda x: checks._round_trip(OWN, x, jax.random.key(0)),
    "gather_rows": gathered,
    "d_fp_s": gossiped,
    "float16 gossip": gossiped_subnormals,
    "skip_not_finite": partial(skipped_steps, bagua_jax.skip_not_finite),
    "dynamic_loss_scale": partial(skipped_steps, bagua_jax.dynamic_loss_scale),
}


def powersgd(x: jax.Array) -> Any:
    tx = algorithms.powersgd(axis_name=AXIS)
    matrix = x[:640].reshape(64, 10)
    return tx.update(matrix, tx.init(matrix))[0]


def gradients_of_a_sweep(x: jax.Array) -> jax.Array:
    rows, models = x.reshape(2, -1, 40)
    gradient = jax.grad(tasks.load("logistic").loss)
    return jax.vmap(gradient, (0, None))(models, {"rows": rows})


def gradients_of_replicas(x: jax.Array) -> jax.Array:
    rows, models = jax.lax.pmean(x, AXIS).reshape(2, -1, 40)
    data = np.zeros((1, *rows.shape))
    problem = theory.from_loss(lambda w, a: jnp.mean((a @ w) ** 2), np.zeros(40), data)
    return jax.vmap(lambda w: problem._gradient(w, [rows], None))(models)


PRODUCTS: dict[str, Case] = {
    "powersgd": powersgd,
    "convex sweep": gradients_of_a_sweep,
    "from_loss": gradients_of_replicas,
}


def run(cases: Mapping[str, Case], workers: bagua_jax.Workers) -> dict[str, Any]:
    """Run cases in one program. Each has its own argument, so they share no cast."""

    def all_cases(vectors):
        return {name: cases[name](x) for name, x in vectors.items()}

    x = np.random.default_rng(0).standard_normal((WORKERS, 5120), np.float32)
    return workers.spmd(all_cases, workers.spec)(dict.fromkeys(cases, x))


def distance(expected: Any, found: Any) -> float:
    """Return the norm of the difference of two trees, relative to that of the first."""
    a, b = (
        np.concatenate([np.asarray(x, float).ravel() for x in jax.tree.leaves(tree)])
        for tree in (expected, found)
    )
    return float(np.linalg.norm(a - b) / np.linalg.norm(a))
