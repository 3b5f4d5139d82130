"""Read the matrices of steps from their results on unit vectors, and multiply them.

With a 1 appended to the data z, a step on a quadratic is z' = A z + B xi. If the
algorithm treats each element of the parameters alone, every element has a small *block*
of its own; otherwise, and with the full Hessians of a loss, all data is one block.
"""

import itertools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax.theory._derived import probes
from bagua_jax.theory._derived.probes import Prober
from bagua_jax.theory._derived.rows import Rows
from bagua_jax.theory._derived.step import NoPredictionError, NotLinearError, quick_jit
from bagua_jax.theory._derived.timing import Timing
from bagua_jax.theory.problems import Quadratic

BATCHES = 16
"""An estimate is repeated without each batch of its samples, for its error."""

_NUMBERS_PER_CALL = 2**19
_MAX_OF_LOSS = 2048

_UNMOVED = "no gradient reaches the model that is scored"


class CoupledError(Exception):
    """The algorithm mixes elements, so they cannot have blocks of their own."""


class Closed(NamedTuple):
    """One step with the problem's gradients.

    Attributes:
        matrix: A [..., m + 1, m + 1].
        push: B [..., m + 1, parameters], the effect of noise in the gradients.
    """

    matrix: np.ndarray
    push: np.ndarray

    def at(self, index: int) -> "Closed":
        """Index the first axis."""
        return Closed(self.matrix[index], self.push[index])


class Steps(NamedTuple):
    """One or several steps; each array is [..., blocks, m + 1, m + 1].

    Attributes:
        matrix: A.
        noise: the covariance that the gradients' noise adds.
        reach: the same for noise of size 1.
    """

    matrix: np.ndarray
    noise: np.ndarray
    reach: np.ndarray

    def then(self, later: "Steps") -> "Steps":
        """Return these steps followed by others."""
        a = later.matrix
        noise = a @ self.noise @ a.swapaxes(-1, -2) + later.noise
        reach = a @ self.reach @ a.swapaxes(-1, -2) + later.reach
        return Steps(a @ self.matrix, noise, reach)

    def times(self, count: int) -> "Steps":
        """Return these steps repeated."""
        if count == 1:
            return self
        even = self.then(self).times(count // 2)
        return even.then(self) if count % 2 else even

    def at(self, index: Any) -> "Steps":
        """Index the first axis."""
        return Steps(*(a[index] for a in self))


def require_small(blocks: int, m: int, is_loss: bool = False) -> None:
    """Refuse blocks of m numbers that would take minutes."""
    if is_loss and m > _MAX_OF_LOSS:
        raise NoPredictionError(
            "it is too large. The parameters and states of all workers have at least "
            f"{m:,} numbers, and the limit is {_MAX_OF_LOSS:,}. Use fewer workers or "
            "features"
        )
    if not is_loss and (blocks * m**3 > 2**30 or blocks * m > 2**15):
        raise NoPredictionError(
            f"it is too large. It has {blocks:,} independent part(s) of m = {m:,} "
            "numbers in the parameters and states of all workers. The limits are 2^30 "
            "for parts x m^3, and 2^15 for parts x m. Use fewer workers or dimensions"
        )


class Reader:
    """Reads the matrices of a step on a problem.

    Attributes:
        entries: [blocks, m], the places of the blocks' data in the flat vector. The
            parameters come first.
        to_mean, to_consensus: [blocks, rows, m + 1]. The squared norms of their
            products with z add up to the two parts of the error.
            With ``scored`` of ``Code``, the mean is that of this copy.
        readers: these two, and such rows for the gap and the squared gradient norm.
    """

    def __init__(
        self,
        prober: Prober,
        problem: Quadratic,
        by_element: bool,
        rows: Rows | None,
        scored: Callable[[Any], Any] | None = None,
    ):
        self.rows = rows
        self._step, self._is_clock = step, _ = prober.step, ~prober.is_data
        data, n, d = np.flatnonzero(prober.is_data), problem.n, problem.d
        element = step.element[data]
        if by_element and np.ptp(np.bincount(element, minlength=d)):
            raise CoupledError
        if by_element:
            self.entries = data[np.argsort(element, kind="stable")].reshape(d, -1)
        else:
            self.entries = data[None]
        blocks, m = self.entries.shape
        require_small(blocks, m, is_loss=bool(rows))
        own = self.entries[:, : n * d // blocks]  # the parameters of each block
        arrays = problem.curvature, problem.target, problem.sigma
        self._problem = [np.broadcast_to(a, (n, d)).ravel()[own] for a in arrays]
        inputs = np.hstack([self.entries, step.size + own])
        self._mixed = np.random.default_rng(2).standard_normal(inputs.shape)
        points = np.zeros((inputs.shape[1] + 2, step.size + step.params))
        points[np.arange(inputs.shape[1]), inputs] = 1
        points[-2, inputs] = self._mixed  # the last point is zero
        self._points = jax.device_put(points)
        self._batch = int(np.clip(_NUMBERS_PER_CALL // points.size, 1, 256))
        if not step.has_draws:
            self._batch = min(self._batch, 8)
        self._read = quick_jit(jax.vmap(self._results, (None, None, 0, 0, 0)))
        optimum = np.tile(problem.optimum, n)[own]
        error = np.tile(np.eye(own.shape[1], m + 1), (blocks, 1, 1))
        error[..., -1] = -optimum
        error = error.reshape(blocks, n, -1, m + 1)
        self.to_mean = error.mean(1)
        spread = (error - self.to_mean[:, None]) / np.sqrt(n)
        self.to_consensus = spread.reshape(blocks, -1, m + 1)
        if scored:
            places = step.places_of(scored).ravel()[own]
            is_place = places[:, :, None] == self.entries[:, None]
            if not is_place.any(2).all():  # its elements are in other blocks
                raise CoupledError if by_element else NoPredictionError(_UNMOVED)
            self.to_mean[..., :-1] = is_place.reshape(blocks, n, -1, m).mean(1)
        if rows:
            of_loss = (factor @ self.to_mean for factor in rows.loss_factors)
        else:
            h = problem.curvature.mean(0).reshape(blocks, -1, 1)
            of_loss = np.sqrt(h / 2) * self.to_mean, h * self.to_mean
        self.readers = self.to_mean, self.to_consensus, *of_loss

    def _results(self, rate, points, clock, keys, hessians):
        size, clocks = self._step.size, np.flatnonzero(self._is_clock)
        points = points.at[:, clocks].set(clock)
        shared = keys, points[-1], hessians
        out = jax.vmap(lambda p: self._step(rate, p[:size], p[size:], *shared))(points)
        return out.T[self.entries], out[-1, clocks]

    def blocks_of(self, vector: np.ndarray) -> np.ndarray:
        """Return the z of each block, [blocks, m + 1]."""
        return np.pad(vector[self.entries], ((0, 0), (0, 1)), constant_values=1)

    def read(
        self,
        rate: float,
        clocks: np.ndarray,
        keys: np.ndarray,
        blocks: Any,
        batches: np.ndarray | None = None,
    ) -> tuple[Closed, np.ndarray]:
        """Return some blocks' steps at N clocks and keys, and the next clocks.

        ``batches`` [N, n, d, d + 1] are matrices of the rows; by default their mean.
        """
        count, parts = len(clocks), []
        rate = float(rate)  # a float of NumPy would compile the program again
        if self.rows and batches is None:
            batches = np.broadcast_to(self.rows.mean, (count, *self.rows.mean.shape))
        for begin in range(0, count, self._batch):
            at = np.minimum(np.arange(begin, begin + self._batch), count - 1)
            hessians = None if batches is None else batches[at, ..., :-1]
            out, later = self._read(rate, self._points, clocks[at], keys[at], hessians)
            out, later = (np.asarray(a)[: count - begin] for a in (out, later))
            parts.append((*self._without_gradients(out, blocks), later))
        a, b, later = map(np.concatenate, zip(*parts, strict=True))
        params = b.shape[-1]
        if self.rows and batches is not None:
            by_worker = b.reshape(count, -1, *batches.shape[1:3]).swapaxes(1, 2)
            pushed = (by_worker @ batches).swapaxes(1, 2)
            a[..., :params] += pushed[..., :-1].reshape(b.shape)
            a[:, 0, :, -1] += pushed.sum(2) @ np.r_[-self.rows.optimum, 1]
        else:
            h, target, _ = (x[blocks, None] for x in self._problem)
            a[..., :params] += b * h
            a[..., -1] -= (b * h * target).sum(-1)
        return Closed(a, b), later

    def with_noise(self, step: Closed, blocks: Any) -> Steps:
        """Add the covariances of the quadratic's noise, and of noise of size 1."""
        noise = step.push * self._problem[2][blocks, None]
        return Steps(step.matrix, noise @ noise.mT, step.push @ step.push.mT)

    def _without_gradients(
        self, out: np.ndarray, blocks: Any
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return A for gradients of 0, and B, from results [N, blocks, m, points]."""
        constant, m = out[..., -1], out.shape[2]
        slopes = out[..., :-2] - constant[..., None]
        miss = (slopes @ self._mixed[..., None])[..., 0] + constant - out[..., -2]
        scale = abs(out).sum(-1) + 1e-3 * abs(out).max()
        cancelled = 1e-14 * (1 + self._step.offset)  # all results may be rounding
        if not (
            abs(miss) <= 4 * probes.tolerance(self._step) * scale + cancelled
        ).all():
            if len(self.entries) > 1:
                raise CoupledError
            raise NotLinearError(
                "it is not linear. Its results for unit vectors do not add up to the "
                "result for their sum"
            )
        constant, slopes = constant[:, blocks], slopes[:, blocks]
        b = np.pad(slopes[..., m:], ((0, 0), (0, 0), (0, 1), (0, 0)))
        a = np.zeros((*b.shape[:-1], m + 1))
        a[..., :m, :m], a[..., :m, m], a[..., m, m] = slopes[..., :m], constant, 1
        a[..., : b.shape[-1]] += np.eye(*b.shape[-2:])
        return a, b

    def runs(
        self, rate: float, timing: Timing, times: range, blocks: Any
    ) -> Iterator[tuple[Closed, int]]:
        """Yield the steps at these times, each with the number of its repetitions."""
        prints, clocks = timing.record
        known: dict[bytes, Closed] = {}
        room = max(self._batch, 4, 2**22 // (self.entries.size * self.entries.shape[1]))
        groups = [
            (name, list(same))
            for name, same in itertools.groupby(times, lambda t: prints[t].tobytes())
        ]
        for i, (name, same) in enumerate(groups):
            if name not in known:
                known = known if len(known) < room else {}
                new = {
                    k: t[0] for k, t in groups[i : i + self._batch] if k not in known
                }
                keys = np.tile(probes.REAL, (len(new), 1))
                steps, _ = self.read(rate, clocks[list(new.values())], keys, blocks)
                known |= {k: steps.at(j) for j, k in enumerate(new)}
            yield known[name], len(same)

    def samples(
        self, rate: float, timing: Timing, begin: int, count: int, blocks: Any
    ) -> Steps:
        """Return samples [count, ...] of the round that begins here.

        Their ``BATCHES`` equal parts are independent.
        """
        rng = np.random.default_rng(begin)
        keys = probes.salted(rng.integers(1, 2**32, count))
        group = count // BATCHES
        if self.rows and self.rows.is_noisy and not self._step.rereads_batch:
            # A step is linear in the rows' noise, so pairs can have opposite noise.
            group = 2
            keys[1::2] = keys[::2]
        clocks = np.tile(timing.record.clocks[begin], (count, 1))
        whole = None
        for _ in range(timing.random_round):
            batches = self.rows.draw(rng, count, group) if self.rows else None
            closed, clocks = self.read(rate, clocks, keys, blocks, batches)
            step = self.with_noise(closed, blocks)
            whole = whole.then(step) if whole else step
        assert whole
        return whole
