"""Convolutions of simulated workers on CPUs: a loop over workers instead of groups.

``vmap`` turns the convolutions of n workers into one with n groups, which takes twice
as long on XLA:CPU. Inside a loop, such as a ``scan`` over steps, XLA:CPU is also ten
times slower for any layout other than NHWC, and the convolutions of a backward pass
never have that layout. Matrix products are faster under ``vmap``, and stay as they are.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal import jaxprs


def looped(fn: Callable[..., Any], n: int) -> Callable[..., Any]:
    """Return ``fn`` with faster convolutions; results are equal up to rounding.

    Args:
        fn: a function of arrays, vmapped over the workers.
        n: number of workers.
    """
    if jax.default_backend() != "cpu":
        return fn
    rule = functools.partial(_convolve, n)
    return jaxprs.replacing(fn, lax.conv_general_dilated_p, rule)


def _convolve(n: int, x: jax.Array, kernel: jax.Array, **params: Any) -> jax.Array:
    """Run a convolution as a loop of n smaller ones, if n divides its group count."""
    x_spec, kernel_spec, out_spec = params["dimension_numbers"]
    is_by_batch = params["batch_group_count"] > 1
    groups = "batch_group_count" if is_by_batch else "feature_group_count"
    if n == 1 or params[groups] % n:
        return _convolve_nhwc(x, kernel, **params)

    def split(array, axis):
        shape = array.shape
        shape = (*shape[:axis], n, shape[axis] // n, *shape[axis + 1 :])
        return jnp.moveaxis(array.reshape(shape), axis, 0)

    params[groups] //= n
    each = split(x, x_spec[0 if is_by_batch else 1]), split(kernel, kernel_spec[0])
    out = lax.map(lambda own: _convolve_nhwc(*own, **params), each)
    return lax.collapse(jnp.moveaxis(out, 0, out_spec[1]), out_spec[1], out_spec[1] + 2)


def _convolve_nhwc(
    x: jax.Array, kernel: jax.Array, *, dimension_numbers: Any, **params: Any
) -> jax.Array:
    """Convolve with features last, and return the layout that was asked for."""
    x_spec, kernel_spec, out_spec = dimension_numbers
    last = x.ndim - 1
    nhwc, hwio = (0, last, *range(1, last)), (last, last - 1, *range(last - 1))
    out = lax.conv_general_dilated_p.bind(
        x.transpose(x_spec[0], *x_spec[2:], x_spec[1]),
        kernel.transpose(*kernel_spec[2:], kernel_spec[1], kernel_spec[0]),
        dimension_numbers=lax.ConvDimensionNumbers(nhwc, hwio, nhwc),
        **params,
    )
    return out.transpose(np.argsort([out_spec[0], *out_spec[2:], out_spec[1]]))
