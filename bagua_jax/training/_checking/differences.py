"""Decide on the host whether the results of two steps differ by more than rounding.

An array of a step's result is judged by its change in that step, because a parameter is
far larger than its update. A fixed tolerance is not enough: Adam turns a gradient that
is only rounding error, such as that of an attention layer's key bias, into a full
update. So the effect of rounding is measured, by steps from slightly perturbed inputs.
"""

from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from bagua_jax.training._checking import arrays
from bagua_jax.training._checking.arrays import Floats, Path, finite


def earlier_value(after: np.ndarray, state: Floats, own: Path | None) -> Path | None:
    """Find the array of the state that a result updates; None for a new array.

    It is the one at its ``own`` place, unless zero is nearer, as for gradients in the
    place of parameters. Otherwise it is the nearest array of that shape, if that is
    nearer than zero.
    """
    at = np.linspace(0, after.size - 1, min(after.size, 256)).astype(int)
    sample = after.flat[at]
    starts = {k: x.flat[at] for k, x in state.items() if x.shape == after.shape}
    distances = {k: distance(sample, x) for k, x in starts.items()}
    distances |= {None: distance(sample, np.zeros(()))}
    if own is not None and distances.get(own, np.inf) <= distances[None]:
        return own
    return min(distances, key=distances.__getitem__)


def change(after: np.ndarray, state: Floats, start: Path | None) -> np.ndarray:
    """Return a result minus its earlier value, in float64; 0 where it is not finite."""
    return np.asarray(finite(after) - (0 if start is None else finite(state[start])))


def distance(a: np.ndarray, b: np.ndarray) -> float:
    """Return the length of the difference of two arrays."""
    return float(np.linalg.norm(finite(a) - finite(b)))


class Tolerance(NamedTuple):
    """The differences of one array that rounding explains."""

    plain: np.ndarray  # its change in the plain step
    spacing: np.ndarray  # the error of rounding the array itself
    rtol: float
    noise: np.ndarray  # the largest effect of perturbed inputs, for each element

    @classmethod
    def of(
        cls, after: np.ndarray, plain: np.ndarray, rtol: float, additions: int
    ) -> "Tolerance":
        """Make the tolerance of a result, without any measured noise.

        The new step may round it in further ``additions``, with at least 32 bits.
        """
        epsilon = float(jnp.finfo(after.dtype).eps)
        epsilon += additions**0.5 * min(epsilon, 2.0**-23)
        spacing = np.abs(finite(after)) * epsilon
        return cls(plain, spacing, rtol, np.zeros(()))

    def widened(self, perturbed: np.ndarray) -> "Tolerance":
        """Also allow the change that the plain step makes from perturbed inputs."""
        effect = np.maximum(np.abs(perturbed - self.plain) - self.spacing, 0)
        return self._replace(noise=np.maximum(self.noise, effect))

    def allows(self, new: np.ndarray) -> bool:
        """Return whether another change equals the plain one, up to rounding."""
        excess = np.maximum(np.abs(new - self.plain) - self.spacing - self.noise, 0)
        limit = self.rtol * np.linalg.norm(self.plain) + 2 * np.linalg.norm(self.noise)
        return bool(np.linalg.norm(excess) <= limit)

    def factor(self, new: np.ndarray) -> float | None:
        """Return the ratio of another change to the plain one, if it is a multiple."""
        if not self.plain.any():
            return None
        factor = np.vdot(self.plain, new) / np.vdot(self.plain, self.plain)
        rest = np.linalg.norm(new - factor * self.plain)
        return float(factor) if rest <= 0.1 * np.linalg.norm(new - self.plain) else None

    @property
    def is_decisive(self) -> bool:
        """Whether the array moved enough to show an update of twice the size."""
        return not self.allows(2 * self.plain)

    @property
    def is_sign_like(self) -> bool:
        """Whether most elements that moved did so by the same distance."""
        low, high = np.quantile(np.abs(self.plain[self.plain != 0]), [0.4, 0.9])
        return bool(low > 0.9 * high)


def perturbed(x: Any, size: float, rng: np.random.Generator, is_stack: bool) -> Any:
    """Multiply each float of an array by ``1 +- size``, at random.

    Whole numbers stay as they are, because they may be labels, masks or counters. The
    rows of a stack of copies get the same factors.
    """
    if not arrays.is_float(x) or np.ndim(x) <= is_stack:
        return x
    old = arrays.on_host(x)
    wide = arrays.wide(old)
    factor = 1 + size * rng.choice([-1, 1], old.shape[is_stack:])
    new = np.where(wide == np.round(wide), wide, wide * factor)
    return arrays.placed_like(x, new.astype(old.dtype))
