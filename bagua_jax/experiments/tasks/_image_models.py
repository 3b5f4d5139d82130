"""The usual classifiers of small images, in flax: [B, H, W, C] floats -> logits."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from flax import linen as nn


def _as_in_pytorch(fan_in: int) -> dict[str, Any]:
    """Return PyTorch's default initializers, which are uniform in ±1 / sqrt(fan-in)."""

    def init(key, shape, dtype=jnp.float32):
        return jax.random.uniform(key, shape, dtype, -(fan_in**-0.5), fan_in**-0.5)

    return {"kernel_init": init, "bias_init": init}


def _dense(x: jax.Array, width: int) -> jax.Array:
    return nn.Dense(width, **_as_in_pytorch(x.shape[-1]))(x)


def _conv(x: jax.Array, width: int, size: int, **options: Any) -> jax.Array:
    options |= _as_in_pytorch(size * size * x.shape[-1])
    return nn.Conv(width, (size, size), padding="VALID", **options)(x)


def _pool(x: jax.Array) -> jax.Array:
    """Max-pool 2x2. The gradient of ``nn.max_pool`` is slower on CPUs."""
    count, rows, columns = len(x), x.shape[1] // 2, x.shape[2] // 2
    x = x[:, : 2 * rows, : 2 * columns].reshape(count, rows, 2, columns, 2, -1)
    return _largest(
        *(y for row in jnp.unstack(x, axis=2) for y in jnp.unstack(row, axis=3))
    )


def _largest(*four: jax.Array) -> jax.Array:
    """Return the maximum; in a tie the first gets the gradient, as in PyTorch."""

    def larger(a, b):
        return jnp.where(a >= b, a, b)

    return larger(larger(*four[:2]), larger(*four[2:]))


def convolve_and_pool(x: jax.Array, kernel: jax.Array, *_: Any, **__: Any) -> jax.Array:
    """Convolve with a 5x5 kernel without padding, and max-pool 2x2.

    XLA:CPU's convolutions are slow for few channels. So one matrix product, with the
    samples along the last axis, gives the four values of each pooling window from the
    6x6 pixels that they depend on.
    """
    count, height, width, channels = x.shape
    rows, columns = height // 2 - 2, width // 2 - 2
    x = x[:, : height // 2 * 2, : width // 2 * 2]
    blocks = x.reshape(count, rows + 2, 2, columns + 2, -1).transpose(2, 4, 1, 3, 0)
    patches = jnp.stack(
        [
            blocks[:, :, i : i + rows, j : j + columns]
            for i in range(3)
            for j in range(3)
        ]
    )
    sides = (0, 1), (1, 0)
    shifted = [jnp.pad(kernel, (i, j, (0, 0), (0, 0))) for i in sides for j in sides]
    matrix = jnp.concatenate(shifted, -1).reshape(3, 2, 3, -1).swapaxes(1, 2)
    values = matrix.reshape(36 * channels, -1).T @ patches.reshape(36 * channels, -1)
    pooled = _largest(*jnp.split(values, 4))
    return pooled.reshape(-1, rows, columns, count).transpose(3, 1, 2, 0)


class _Classifier(nn.Module):
    classes: int
    norm: str = "none"
    groups: int = 2

    @nn.nowrap
    def normalized(self, x: jax.Array, train: bool) -> jax.Array:
        """Apply the norm, with PyTorch's constants."""
        if self.norm == "batch":
            return nn.BatchNorm(not train, momentum=0.9, epsilon=1e-5)(x)
        return nn.GroupNorm(self.groups, epsilon=1e-5)(x) if self.norm == "group" else x


class LeNet(_Classifier):
    """LeNet with ReLU and max-pooling, as in NIID-Bench: 6, 16, 120 and 84 units."""

    @nn.compact
    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        """Return the logits."""
        _require_size(x, 16, "lenet")
        for width in (6, 16):
            if self.norm == "none":  # pooling commutes with the bias and the ReLU
                x = nn.relu(_conv(x, width, 5, conv_general_dilated=convolve_and_pool))
            else:
                x = nn.relu(_pool(self.normalized(_conv(x, width, 5), train)))
        x = x.reshape(len(x), -1)
        return _dense(nn.relu(_dense(nn.relu(_dense(x, 120)), 84)), self.classes)


class CNN(_Classifier):
    """Two 3x3 convolutions, pooling, and 128 units with dropout, as used on EMNIST."""

    @nn.compact
    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        """Return the logits."""
        _require_size(x, 6, "cnn")
        x = nn.relu(self.normalized(_conv(x, 32, 3), train))
        x = nn.relu(_pool(self.normalized(_conv(x, 64, 3), train)))
        x = nn.Dropout(0.25)(x.reshape(len(x), -1), not train)
        return _dense(nn.Dropout(0.5)(nn.relu(_dense(x, 128)), not train), self.classes)


class ResNet(_Classifier):
    """A ResNet for small images: a 3x3 stem, basic blocks, and projection shortcuts."""

    norm: str = "batch"
    widths: tuple[int, ...] = (16, 32, 64)
    blocks: int = 3

    @nn.compact
    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        """Return the logits."""
        he = nn.initializers.variance_scaling(2, "fan_out", "normal")

        def layer(x, width, size=3, stride=1):
            conv = nn.Conv(
                width, (size, size), stride, size // 2, use_bias=False, kernel_init=he
            )
            return self.normalized(conv(x), train)

        x = nn.relu(layer(x, self.widths[0]))
        for width in sorted(self.widths * self.blocks):
            stride = width // x.shape[-1]
            y = layer(nn.relu(layer(x, width, 3, stride)), width)
            x = nn.relu(y + (x if stride == 1 else layer(x, width, 1, stride)))
        return _dense(x.mean((1, 2)), self.classes)


def _require_size(x: jax.Array, least: int, name: str) -> None:
    if min(x.shape[1:3]) < least:
        raise ValueError(
            f"{name} needs images of at least {least}x{least}, got "
            f"{x.shape[1]}x{x.shape[2]}. Use model=resnet20"
        )


MODELS = {
    "lenet": LeNet,
    "cnn": CNN,
    "resnet20": ResNet,
    "resnet18": functools.partial(ResNet, widths=(64, 128, 256, 512), blocks=2),
}
