"""The numbers that a step reports, by name.

They leave the device as one vector, whose order only this module knows. A number whose
name has a slash is written to the run's records, as its mean over the workers.
"""

from collections.abc import Iterable, Mapping

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike, DTypeLike

from bagua_jax._internal.local_steps import LINK_RECORDS

LOSS = "train/loss"
IS_FINITE = "is_finite"  # 1 if loss and gradient are finite, or if nobody looked
SKIPS = "skips"  # consecutive skipped steps up to this one
OF_METHOD = "method/"  # before a name of ``client.record``
LINKS = {OF_METHOD + name: name.removesuffix("_bytes") for name in LINK_RECORDS}

_ALWAYS = {LOSS: np.nan, IS_FINITE: 1, SKIPS: 0}  # with the value if it is not given


def names(recorded: Iterable[str]) -> list[str]:
    """List the numbers of a step whose algorithm records some of its own."""
    return [*_ALWAYS, *(OF_METHOD + name for name in sorted(recorded))]


def pack(
    numbers: Mapping[str, ArrayLike],
    recorded: Mapping[str, ArrayLike],
    dtype: DTypeLike,
) -> jax.Array:
    """Make the vector of a step's numbers, and of those that its algorithm records."""
    values = _ALWAYS | dict(numbers) | {OF_METHOD + k: x for k, x in recorded.items()}
    return jnp.stack([jnp.asarray(values[name], dtype) for name in names(recorded)])


def unpack(table: np.ndarray, recorded: Iterable[str]) -> dict[str, np.ndarray]:
    """Split vectors [..., numbers] by name."""
    return {name: table[..., i] for i, name in enumerate(names(recorded))}


def loss_in(table: jax.Array) -> jax.Array:
    """Return the losses of vectors [..., numbers]; others may be NaN on purpose."""
    return table[..., names(()).index(LOSS)]


def bytes_of_skipped(numbers: Mapping[str, np.ndarray]) -> dict[str, float]:
    """Average the recorded bytes of a skipped step, whose messages were sent.

    A size that was computed from a NaN gradient is unknown, and counts as 0.
    """
    return {
        name: float(np.nan_to_num(numbers[name], posinf=0).mean(dtype=np.float64))
        for name in LINKS
        if name in numbers
    }


def further_means(numbers: Mapping[str, np.ndarray]) -> list[dict[str, float]]:
    """Average each step's numbers besides the loss; NaN stands for "not recorded"."""
    steps: list[dict[str, float]] = [{} for _ in range(len(numbers[LOSS]))]
    for name, x in numbers.items():
        if "/" in name and name != LOSS:
            recorded = np.flatnonzero(np.isfinite(x).all(1))
            means = np.ascontiguousarray(x[recorded], np.float64).mean(1)
            for i, mean in zip(recorded.tolist(), means.tolist(), strict=True):
                steps[i][name] = mean
    return steps
