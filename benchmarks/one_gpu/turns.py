"""The gradients of eight simulated workers at once and in turn, for growing models."""

import statistics
import time
from collections.abc import Iterator

import jax
import jax.numpy as jnp

from bagua_jax._internal.jaxprs import sizes
from bagua_jax._internal.system import target
from bagua_jax.experiments.tasks._gpt import GPT
from bagua_jax.training._per_worker import simulating
from benchmarks.one_gpu.study import WORKERS

ON_CPUS = ((16, 16), (32, 32), (64, 64), (128, 128))
ON_ACCELERATORS = ((128, 128), (256, 256), (384, 512), (768, 1024))
"""Widths and windows of a decoder with two layers, for four rows."""


def rows() -> Iterator[dict]:
    """Yield the seconds of both ways, and the way that the library takes."""
    for width, window in ON_CPUS if target.current().is_cpu else ON_ACCELERATORS:
        yield _row(width, window)


def _row(width: int, window: int) -> dict:
    decoder = GPT(64, width, 4, 2)
    keys = jax.random.split(jax.random.key(0), WORKERS)
    args = (
        jax.jit(jax.vmap(decoder.init))(keys),
        jnp.ones((WORKERS, 4, window + 1), int),
    )
    gradient = jax.grad(decoder.loss)
    traced = jax.make_jaxpr(gradient)(*jax.tree.map(lambda x: x[0], args))
    products = sizes.of_products(traced.jaxpr.eqns)
    ways = {
        "at once": jax.vmap(gradient),
        "in turn": lambda *args: jax.lax.map(lambda own: gradient(*own), args),
    }
    return {
        "name": f"width {width}, window {window}",
        "product_bytes": products,
        "seconds": {name: _seconds(jax.jit(way), args) for name, way in ways.items()},
        "chosen": "in turn" if simulating._is_large(products, WORKERS) else "at once",
    }


def _seconds(way, args) -> float:
    times = []
    for _ in range(9):
        begun = time.perf_counter()
        jax.block_until_ready(way(*args))
        times.append(time.perf_counter() - begun)
    return statistics.median(times[2:])
