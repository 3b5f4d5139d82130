"""Small networks as pure functions, with the same parameter names as in flax.

Stored checkpoints have these names, so they must not change.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from bagua_jax.experiments.tasks.base import normal_init

__all__ = ["Network", "convolution", "dense", "layer_norm", "shapes_of"]

Params = Mapping[str, Any]


class Network:
    """A network with ``init`` and ``apply`` methods, like a flax module.

    Args:
        shapes: tree of ``jax.ShapeDtypeStruct``, one for each parameter.
        compute: ``(params, x) -> output``.
    """

    def __init__(self, shapes: Params, compute: Callable[[Params, Any], jax.Array]):
        self.shapes, self._compute = shapes, compute

    def init(self, key: jax.Array, x: Any = None, *, gain: float = 1) -> dict[str, Any]:
        """Draw parameters with :func:`normal_init`, as ``{"params": params}``."""
        del x
        return {"params": normal_init(key, self.shapes, gain=gain)}

    def apply(self, variables: Params, x: Any) -> jax.Array:
        """Compute the output for ``{"params": params}``."""
        return self._compute(variables["params"], x)


def shapes_of(**layers: Mapping[str, tuple[int, ...]] | tuple[int, ...]) -> Params:
    """Convert the shapes of each layer's parameters to float32 ``ShapeDtypeStruct``.

    >>> shapes_of(Dense_0={"kernel": (3, 2)})
    {'Dense_0': {'kernel': ShapeDtypeStruct(shape=(3, 2), dtype=float32)}}
    """
    return jax.tree.map(
        lambda shape: jax.ShapeDtypeStruct(shape, jnp.float32),
        layers,
        is_leaf=lambda x: isinstance(x, tuple),
    )


def dense(params: Params, x: jax.Array) -> jax.Array:
    """Multiply the last dimension by ``kernel`` [in, out], and add ``bias``, if any."""
    y = lax.dot_general(x, params["kernel"], (((x.ndim - 1,), (0,)), ((), ())))
    return (
        y + params["bias"].reshape(*[1] * (x.ndim - 1), -1) if "bias" in params else y
    )


def convolution(params: Params, x: jax.Array, stride: int) -> jax.Array:
    """Convolve images [B, H, W, in] with ``kernel`` [h, w, in, out]; add ``bias``."""
    numbers = ("NHWC", "HWIO", "NHWC")
    strides = (stride, stride)
    y = lax.conv_general_dilated(
        x, params["kernel"], strides, "SAME", dimension_numbers=numbers
    )
    return y + params["bias"].reshape(1, 1, 1, -1)


def layer_norm(x: jax.Array) -> jax.Array:
    """Normalize the last dimension to mean 0 and variance 1."""
    # Use flax's order of operations, because the last bits of gradients depend on it.
    square, mean = lax.square(x), x.mean(-1)
    variance = jnp.maximum(0.0, square.mean(-1) - lax.square(mean))
    mean, variance = mean[..., None], variance[..., None]
    return (x - mean) * lax.rsqrt(variance + 1e-6)
