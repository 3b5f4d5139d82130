"""Two choices for GPUs that were made without one; ``benchmarks.gpu`` times them.

Each function returns arguments, and several ways to compute one result from them. The
first way is the library's.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax._internal import jaxprs
from bagua_jax.compressors import selection
from bagua_jax.training._per_worker import convolutions

Ways = tuple[tuple[Any, ...], dict[str, Callable[..., Any]]]

LAYERS = ((32, 16), (32, 64), (16, 128), (4, 512))
"""Side and channels on CIFAR: a layer of ResNet-20, and three of ResNet-18."""
ROWS = (1, 16, 64)
"""Workers that select at once. XLA uses its radix sort only for some such batches."""


def convolution(workers: int, batch: int, side: int, channels: int) -> Ways:
    """Take both gradients of a 3 x 3 convolution, with a kernel for each worker."""
    draw = functools.partial(jax.random.normal, jax.random.key(0, impl="rbg"))
    x = draw((workers, batch, side, side, channels))
    kernel = draw((workers, 3, 3, channels, channels)) / channels

    @functools.partial(jax.grad, argnums=(0, 1))
    def gradient(x, kernel):
        order = "NHWC", "HWIO", "NHWC"
        y = lax.conv_general_dilated(x, kernel, (1, 1), "SAME", dimension_numbers=order)
        return jnp.mean(y**2)

    grouped, loop = (
        jax.vmap(gradient),
        functools.partial(convolutions._convolve, workers),
    )
    return (x, kernel), {
        "grouped": grouped,
        "the loop of CPUs": jaxprs.replacing(grouped, lax.conv_general_dilated_p, loop),
        "one worker at a time": lambda *args: lax.map(lambda a: gradient(*a), args),
    }


def top_k(workers: int, elements: int) -> Ways:
    """Find the positions of each worker's largest 1 %, in any order."""
    x = jax.random.normal(jax.random.key(0, impl="rbg"), (workers, elements))
    k = max(elements // 100, 1)
    select = functools.partial(selection.largest_places, k=k)
    return (x,), {
        "short sorts": jax.vmap(select),
        "one worker at a time": functools.partial(lax.map, select),
        "lax.top_k": lambda x: lax.top_k(jnp.abs(x), k)[1],
        "counting": jax.vmap(functools.partial(selection._count_and_select, k=k)),
    }
