"""Train for some steps, and test at each of them that the step is linear.

The entries of the flat vector are *data* or *clock*. Data depends on gradients or
parameters. The clock is everything else: counters, keys, the weights of push-sum. It
runs as the algorithm runs it, and the step must be affine in the data.

Each step also leaves a *fingerprint*: a few projections of its result for fixed inputs.
Steps with equal fingerprints have equal matrices.
"""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax.theory._derived.step import NotLinearError, Step, quick_jit
from bagua_jax.theory.problems import Quadratic

REAL = np.array([2**32 - 1, 0], np.uint32)
"""The ``keys`` of a step that leave all draws as they are."""

_DECADES = 12  # probes have sizes from 1e-12 to 1e12
_POOL = 13  # random vectors, used in turn


def salted(salt: Any) -> np.ndarray:
    """Return ``keys`` [..., 2] for the run with another seed."""
    return np.stack(np.broadcast_arrays(REAL[0], salt), -1).astype(np.uint32)


def frozen(salt: Any) -> np.ndarray:
    """Return ``keys`` [..., 2] that give all draws one key, whatever the step."""
    return np.stack(np.broadcast_arrays(0, salt), -1).astype(np.uint32)


class Record(NamedTuple):
    """For each step its fingerprint [T, 12], and the clock [T, entries] before it."""

    prints: np.ndarray
    clocks: np.ndarray


class MoreDataError(Exception):
    """More entries have turned out to be data, so earlier records are outdated."""


class Prober:
    """Runs a step on a problem, and learns which entries are data.

    Attributes:
        is_data: [size], the entries that are known to be data.
        start: ``rate -> vector`` after ``init``.
        target_size: the largest absolute target of the problem.
    """

    def __init__(
        self, step: Step, problem: Quadratic, x: np.ndarray, chunk: int, effort: int = 0
    ):
        self.step, self._chunk = step, chunk
        self.is_data = np.arange(step.size) < step.params
        self.target_size = float(abs(problem.target).max())
        self._rng = rng = np.random.default_rng(0)
        arrays = problem.curvature, problem.target, problem.sigma
        flat = (np.broadcast_to(a, problem.target.shape).ravel() for a in arrays)
        pool = rng.standard_normal((_POOL, step.size + step.params))
        self._given = jax.device_put((*flat, pool))
        self._scan = quick_jit(functools.partial(_scan, step), effort)
        start = quick_jit(step.start)
        self.start = lambda rate, x=x: np.asarray(start(float(rate), x))

    def run(
        self,
        rate: float,
        times: np.ndarray,
        keys: np.ndarray = REAL,
        clocks: np.ndarray | None = None,
        *,
        is_test: bool = False,
    ) -> Record:
        """Run one step for each time.

        Args:
            rate: the learning rate.
            times: [T], the numbers of the steps, for messages.
            keys: [2] or [T, 2], as for :class:`Step`.
            clocks: [K, entries] to set before the first K steps; by default, and after
                these, the clock runs.
            is_test: only linearity matters. A run that passes then ignores further
                data in leaves that have some. A random mask reveals a few such entries
                in each of hundreds of runs.

        Raises:
            NotLinearError: if a step is not linear.
            MoreDataError: after the run, if ``is_data`` has grown.
        """
        count, known, chunk = len(times), self.is_data, self._chunk
        rate = float(rate)  # a float of NumPy would compile the program again
        first = self.start(rate)
        keys = np.broadcast_to(keys, (count, 2))
        clocks = np.zeros((0, (~known).sum())) if clocks is None else clocks
        carry, records = (first, known), []
        has_passed = True
        for begin in range(0, count, chunk):
            at = np.minimum(np.arange(begin, begin + chunk), count - 1)
            is_set, new = at < len(clocks), np.zeros((chunk, len(first)))
            new[np.ix_(is_set, ~known)] = clocks[at[is_set]]
            sizes = 10 ** self._rng.uniform(-_DECADES, _DECADES, (chunk, 2))
            sizes[::2, 1] = sizes[::2, 0]
            sizes *= self._rng.choice([-1, 1], sizes.shape)
            inputs = at, keys[at], is_set, new, sizes
            carry, outputs = self._scan(rate, self._given, first, carry, inputs)
            prints, vectors, faults = (np.asarray(a)[: count - begin] for a in outputs)
            # Data that is still taken for a constant adds rounding errors of its size.
            if np.array_equal(carry[1], known):
                self._require_linear(times[begin:], faults, known)
            has_passed &= bool((faults[:, 0] <= 1).all())
            records.append((prints, vectors[:, ~known]))
        is_data = np.asarray(carry[1])
        is_enough = is_test and has_passed and self._is_in_known_leaves(is_data)
        if (is_data != known).any() and not is_enough:
            self.is_data = is_data
            raise MoreDataError
        return Record(*map(np.concatenate, zip(*records, strict=True)))

    def _is_in_known_leaves(self, is_data: np.ndarray) -> bool:
        """Return whether these entries are floats, in leaves that have known data."""
        leaves, known = (
            self.step.leaves_of(np.flatnonzero(x)) for x in (is_data, self.is_data)
        )
        return bool(self.step.is_float[is_data].all() and np.isin(leaves, known).all())

    def _require_linear(
        self, times: np.ndarray, faults: np.ndarray, is_data: np.ndarray
    ) -> None:
        for t in np.flatnonzero(~(faults[:, 0] <= 1))[:1]:
            _, share, entry, size = faults[t]
            seen = f"misses the sum of the results by {100 * share:.2g} %"
            raise NotLinearError(
                f"it is not linear. In step {times[t]}, for a sum of two inputs of "
                f"size {size:.0e}, {self.step.name_of(int(entry))} "
                f"{seen if np.isfinite(share) else 'is not finite'}"
            )
        for entry in np.flatnonzero(is_data & ~self.step.is_float)[:1]:
            raise NotLinearError(
                f"it is not linear. {self.step.name_of(int(entry))} holds integers "
                "that depend on the gradients"
            )


def tolerance(step: Step) -> float:
    """Return the relative error that rounding may cause in a step."""
    return 4e-6 if step.is_single else 1e-10


def _scan(step: Step, rate, given, first, carry, inputs):
    curvature, target, sigma, pool = given
    size, params = step.size, step.params
    of_gradient = np.arange(size + params) >= size
    is_update = np.arange(size) < params

    def largest(x, where: Any = True):
        return jnp.max(abs(x), initial=0, where=where)

    def one(carry, inputs):
        (z, is_data), (t, keys, is_set, clock, sizes) = carry, inputs
        z = jnp.where(is_set & ~is_data, clock, z)
        is_input = jnp.concatenate([is_data, np.ones(params, bool)])
        gradients = curvature * (z[:params] - target) + sigma * pool[t % _POOL, size:]
        real = jnp.concatenate([z, gradients])
        near = largest(real, is_input)
        wild = jnp.where(of_gradient, sizes[1], sizes[0])
        other = wild * pool[1 + t % (_POOL - 1)]
        fixed = [pool[0] * ~of_gradient, pool[0] * of_gradient]
        points = [0 * real, *fixed, other, other + wild * pool[0]]
        points = jnp.stack([*points, real, real + near * pool[0]])
        points = jnp.where(is_input, points, real)
        out = jax.vmap(lambda p: step(rate, p[:size], p[size:], keys, z))(points)
        differs = ~(abs(out - out[0]) <= 1e-6 * step.is_float * abs(out[0]))
        grown = is_data | (differs.any(0) & jnp.isfinite(out[0]))
        kept = jnp.where(grown, out, 0)
        slopes = kept[1:3] - kept[0]

        def fault(i, factors):
            """Compare the results at the points i and i + 1 with the slopes."""
            parts = factors[:, None] * slopes
            miss = abs(kept[i + 1] - kept[i] - parts.sum(0))
            terms = abs(kept[i]) + abs(parts).sum(0) + abs(factors).sum() * abs(kept[0])
            of_state = largest(points[i + 1], is_input & ~of_gradient)
            of_all = largest(points[i + 1], is_input) + step.offset
            # A small learning rate must not hide what happens to the gradients.
            of_update = of_state + 1e-3 * rate * of_all
            result = jnp.where(
                is_update, *(largest(terms, w) for w in (is_update, ~is_update))
            )
            scale = result + jnp.where(is_update, of_update, of_all) + 1e-25
            excess = jnp.nan_to_num(miss / (tolerance(step) * scale), nan=jnp.inf)
            at = jnp.argmax(excess)
            return jnp.stack([excess[at], miss[at] / result[at], at, of_all])

        wildly, nearby = fault(3, sizes), fault(5, jnp.stack([near, near]))
        readers = pool[1:3, None, :size] * np.stack([is_update, ~is_update])
        prints = jnp.vstack([kept[0], slopes]) @ readers.reshape(4, size).T
        new = out[5] + jnp.where(is_update, z, 0)
        has_diverged = largest(new, grown) > 10.0**_DECADES * (1 + largest(first))
        new = jnp.where(has_diverged & grown, first, new)
        worst = jnp.where(nearby[0] > 1, nearby, wildly)
        return (new, grown), (prints.ravel(), z, worst)

    return jax.lax.scan(one, carry, inputs)
