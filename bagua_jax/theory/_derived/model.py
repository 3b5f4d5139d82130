"""The model of an algorithm on a problem, made from the matrices of its code."""

import functools
import math
import sys
from collections.abc import Callable, Container, Iterator
from typing import Any, TypeVar

import numpy as np

from bagua_jax._internal.text.slow_loops import counted
from bagua_jax.theory._by_name import AXIS
from bagua_jax.theory._derived import directions, matrices, minibatches, rounds, timing
from bagua_jax.theory._derived.matrices import (
    BATCHES,
    Closed,
    CoupledError,
    Reader,
    Steps,
)
from bagua_jax.theory._derived.probes import MoreDataError, Prober
from bagua_jax.theory._derived.rounds import Limit, Round, State
from bagua_jax.theory._derived.rows import Rows
from bagua_jax.theory._derived.stability import STABLE
from bagua_jax.theory._derived.step import Make, NoPredictionError, Step
from bagua_jax.theory._derived.timing import Timing
from bagua_jax.theory.problems import Quadratic

T = TypeVar("T")

# The time after a round, the states, and the round's mean matrix for each block.
_Stage = tuple[int, list[list[State]], list[np.ndarray]]

SAMPLES = 4096
"""Samples of a random round, if it is small enough."""

FEWEST_SAMPLES = 256
_SAMPLED_NUMBERS = 2**24  # in all sampled matrices
_SLOW_SAMPLED = 2**12  # parts x m^2 x steps of a random round
_SLOW_RANDOM_PART = 40  # m; a random round can have m^2 independent matrices
_SLOW_EXACT = 2**28  # parts x m^3
_SLOW_ROUND = 2**23  # m^2 x steps of a period, on a loss
_MAX_ROUND = 2**28
_LARGE = 36_000  # parameters of all workers in the second test of linearity


class Code:
    """An algorithm's code on a problem. It compiles once for all learning rates.

    If ``make`` needs its rate as a Python number, each rate is compiled.

    Args:
        make: the algorithm.
        problem: a quadratic, or the rows of a loss.
        start: the first parameters, which broadcast to [n, d].
        on_vectors: adapts ``make`` to vectors [d], if the model is a tree.
        scored: takes the workers' states, and returns the copy of their models whose
            mean has the errors. By default these are the errors of the workers' mean.
    """

    def __init__(
        self,
        make: Make,
        problem: Quadratic | Rows,
        start: Any,
        on_vectors: Callable[[Make], Make] = lambda make: make,
        scored: Callable[[Any], Any] | None = None,
    ):
        self.scored = scored
        self.rows = None
        if isinstance(problem, Rows):
            self.rows = problem
            problem = problem.of_like_scale()
        self.problem = problem
        self.make = on_vectors(make)
        self._make_for_any_shape = make
        self.x: np.ndarray = np.broadcast_to(
            np.asarray(start, float), problem.target.shape
        )
        self._is_traced = True
        self._by_element = self.rows is None
        self._probers: dict[float | None, Prober] = {}
        self._readers: dict[Prober, Reader] = {}
        self._timing: Timing | None = None
        self._is_announced = False
        self._require_small(problem.n * problem.d)

    def _require_small(self, numbers: int) -> None:
        parts = 1 if self.rows else self.problem.d
        matrices.require_small(parts, numbers // parts, is_loss=bool(self.rows))

    def _prober(self, rate: float) -> Prober:
        fixed = None if self._is_traced else rate
        if fixed not in self._probers:
            try:
                step = Step(self.make, self.problem, fixed, rows=self.rows)
            except NameError as error:
                if "axis" not in str(error) or error.name:  # a misspelled variable
                    raise
                raise ValueError(
                    f'predict: the transform must use the axis "{AXIS}". Pass '
                    f'axis_name="{AXIS}". The error was: {error}'
                ) from error
            except (TypeError, ValueError):
                if not self._is_traced:
                    raise
                step = None
            if step is None:  # outside of the handler, so a mistake is shown only once
                self._is_traced = False
                return self._prober(rate)
            self._probers[fixed] = self._new_prober(step)
        return self._probers[fixed]

    def _new_prober(self, step: Step) -> Prober:
        self._check_size(step)
        return Prober(step, self.problem, self.x, chunk=32)

    def _check_size(self, step: Step) -> None:
        numbers = int(step.is_float.sum())
        self._require_small(numbers)
        if self.rows:  # the size is known before the tests of linearity
            self._announce_if_slow(1, numbers, int(step.rereads_batch))

    def _find_timing(self, prober: Prober, rate: float, steps: int | None) -> Timing:
        """Find the timing, and test linearity; this may raise ``MoreDataError``."""
        if self._timing and self._timing.period and steps is None:
            found = timing.again(prober, rate, self._timing)
        else:
            found = timing.find(prober, rate, steps)
        if self._timing is None:
            times = telling_times(prober.step, found.warmup, found.period or 1, steps)
            self._require_linear_in_float32(
                self.make, prober.step, self.problem, rate, times, self.rows
            )
            self._require_linear_when_large(rate, times)
            self._timing = found
        return found

    def at(
        self,
        rate: float,
        use: Callable[["Model"], T],
        *,
        steps: int | None = None,
    ) -> T:
        """Return ``use(model)`` for a learning rate.

        Args:
            rate: the learning rate.
            use: may be called again, if the model turns out to need other blocks.
            steps: the model serves this many steps; by default all.
        """
        prober = self._prober(rate)
        while True:
            try:
                found = self._find_timing(prober, rate, steps)
                if prober not in self._readers:
                    self._readers[prober] = Reader(
                        prober, self.problem, self._by_element, self.rows, self.scored
                    )
                reader = self._readers[prober]
                kind = ModelOfRows if self.rows and not found.random_round else Model
                model = kind(prober, reader, found, rate)
                parts, m = reader.entries.shape
                self._announce_if_slow(parts, m, found.random_round, found.period or 1)
                return use(model)
            except MoreDataError:
                self._readers.pop(prober, None)
            except CoupledError:
                self._readers, self._by_element = {}, False

    def _announce_if_slow(
        self, parts: int, m: int, random_round: int, period: int = 1
    ) -> None:
        """Say once, before the long work, what to shrink."""
        sampled = parts * m * m * random_round
        is_long = bool(self.rows) and period > 16 and m * m * period >= _SLOW_ROUND
        is_slow = is_long or sampled >= _SLOW_SAMPLED or parts * m**3 >= _SLOW_EXACT
        is_slow |= bool(random_round) and m >= _SLOW_RANDOM_PART
        if self._is_announced or not is_slow:
            return
        self._is_announced = True
        n, d = self.x.shape
        smaller = [f"workers (now {n})", *[f"dimensions (now {d})"] * (d > 1)]
        if random_round > 1 or is_long:
            smaller.append(f"steps in a round (now {random_round or period})")
        print(
            f"theory: this prediction may take minutes. It "
            f"{'samples' if sampled else 'uses'} matrices of {m} x {m} numbers. To be "
            f"faster, use fewer {' or '.join(smaller)}, or measure with "
            "theory.simulate.",
            file=sys.stderr,
            flush=True,
        )

    def _require_linear_in_float32(
        self,
        make: Make,
        wide: Step,
        problem: Quadratic,
        rate: float,
        times: list[int],
        rows: Rows | None = None,
    ) -> None:
        """Test the code for float32, if it has operations that float64 has not."""
        try:
            step = Step(make, problem, rate, in_float32=True, rows=rows)
        except TypeError:  # the code is written for float64
            return
        if step.operations - wide.operations:
            try:
                timing.visit(Prober(step, problem, 0 * problem.target, 4), rate, times)
            except NoPredictionError as error:
                raise type(error)(f"in float32 {error}") from None

    def _require_linear_when_large(self, rate: float, times: list[int]) -> None:
        """Test a larger matrix of parameters: a codec may be exact for few elements."""
        n, d = self.x.shape
        make = self._make_for_any_shape
        side = math.isqrt(max(min(_LARGE // n, 4096), 4 * n)) + 1
        for shape in [(side, side + 1), (side * (side + 1),)] if side**2 > d else []:
            target = np.random.default_rng(0).standard_normal((n, *shape))
            large = Quadratic(self.problem.curvature.min() + 0 * target, target)
            try:
                step = Step(make, large, rate)
            except Exception:  # the code is written for the shape of its problem
                continue
            prober = Prober(step, large, 0 * target, chunk=4)
            try:
                timing.visit(prober, rate, times)
                self._require_linear_in_float32(make, step, large, rate, times)
            except NoPredictionError as error:
                raise NoPredictionError(
                    f"it is linear with d={d} parameters, but with a model of the "
                    f"shape {shape} {error}"
                ) from None
            return


def telling_times(step: Step, warmup: int, period: int, steps: int | None) -> list[int]:
    """Return the steps that end a period, or at which the code may switch."""
    numbers = step.whole_numbers(compared=True)[-10:]
    times = {t + k for t in numbers for k in (-1, 0)}
    times |= {t + period - 1 for t in (0, warmup, *numbers)}
    return sorted(t for t in times if steps is None or t < steps)


class Model:
    """The matrices of an algorithm at one learning rate.

    Results are lists of *variants*: one for fixed steps; for random steps the estimate,
    and then one without each batch of samples.
    """

    def __init__(self, prober: Prober, reader: Reader, found: Timing, rate: float):
        self.reader, self.timing, self.rate, self._prober = reader, found, rate, prober
        self.blocks = np.arange(len(reader.entries))
        self.samples, self.with_errors = SAMPLES, True

    @functools.cached_property
    def warmup(self) -> int:
        """Steps before the first repeated round.

        Rounds end at multiples of the period, or with its only average if the warm-up
        has moved that.
        """
        warmup = self.timing.warmup
        period = self.timing.period
        is_random = self.timing.random_round
        assert period
        aligned = -(-warmup // period) * period
        if is_random or not warmup or period == 1:
            return aligned
        t, ends = aligned, []
        for steps, count in self._runs(aligned, aligned + period, slice(None)):
            spread = self.reader.to_consensus @ steps.matrix
            t += count
            ends += [t] if abs(spread).max() < 1e-6 else []
        return aligned if not ends or ends[-1] == t else ends[-1]

    def _runs(self, begin: int, end: int, blocks: Any) -> Iterator[tuple[Closed, int]]:
        return self.reader.runs(self.rate, self.timing, range(begin, end), blocks)

    def sample_count(self, wanted: int) -> int:
        """Return how many samples of a random round fit into memory and time."""
        blocks, m = self.reader.entries.shape
        room = _SAMPLED_NUMBERS // (blocks * m * m)
        work = 4 * _SAMPLED_NUMBERS // (blocks * m * m * self.timing.random_round)
        if min(room, work) < FEWEST_SAMPLES:
            raise NoPredictionError(
                f"it is too large for an estimate. It has {blocks} independent part(s) "
                f"of m = {m} numbers, and random rounds of {self.timing.random_round} "
                "step(s). The limits are 2^16 for parts x m^2, and 2^18 for that times "
                "the steps. Use fewer workers or dimensions"
            )
        unit = BATCHES * (2 if self.reader.rows else 1)  # rows are drawn in pairs
        return min(wanted, room, work) // unit * unit

    def _sampled(self, begin: int, samples: int) -> list[list[Round]]:
        """Return the variants of a random round, for each block."""
        count = self.sample_count(samples)
        found = self.reader.samples(self.rate, self.timing, begin, count, self.blocks)
        return [
            rounds.estimated(found.at(np.s_[:, j]), self.with_errors)
            for j in range(len(self.blocks))
        ]

    def _by_block(self, steps: Steps) -> list[list[Round]]:
        return [rounds.exact(steps.at(j)) for j in range(len(self.blocks))]

    @functools.cached_property
    def _repeated(self) -> list[list[Round]]:
        """The variants of the round after the warm-up, for each block."""
        assert self.timing.period
        if self.timing.random_round:
            return self._sampled(self.warmup, self.samples)
        runs = self._runs(self.warmup, self.warmup + self.timing.period, self.blocks)
        steps = (self.reader.with_noise(x, self.blocks).times(k) for x, k in runs)
        return self._by_block(functools.reduce(Steps.then, steps))

    def _rounds(self, end: int) -> Iterator[tuple[int, list[list[Round]]]]:
        """Yield each step, or each random round, with the time after it."""
        if length := self.timing.random_round:
            for t in range(0, end - length + 1, length):
                repeats = self.timing.period and t >= self.warmup
                yield t + length, self._repeated if repeats else self._sampled(t, 512)
            return
        t = 0
        for closed, count in self._runs(0, end, self.blocks):
            each = self._by_block(self.reader.with_noise(closed, self.blocks))
            yield from ((t + k + 1, each) for k in range(count))
            t += count

    def _start(self, *x: np.ndarray) -> np.ndarray:
        return self.reader.blocks_of(self._prober.start(self.rate, *x))[self.blocks]

    def _first_states(self) -> list[list[State]]:
        has_variants = self.timing.random_round and self.with_errors
        count = 1 + BATCHES if has_variants else 1
        return [[State(z, np.zeros((len(z),) * 2))] * count for z in self._start()]

    def _energies(self, states: list[list[State]]) -> np.ndarray:
        readers = self.reader.readers
        return np.sum(
            [
                [[state.energy(rows[j]) for rows in readers] for state in variants]
                for j, variants in zip(self.blocks, states, strict=True)
            ],
            0,
        )

    def path(
        self, steps: int, at: Container[int] | None = None
    ) -> Iterator[tuple[int, np.ndarray]]:
        """Yield all times, or 0 and some, with the readers' energies [variants, 4]."""
        states = self._first_states()
        yield 0, self._energies(states)
        times = range(steps // (self.timing.random_round or 1))
        progress = counted(times, "theory: round {} of {}")
        for _, (t, later, _) in zip(progress, self._walk(states, steps), strict=True):
            if at is None or t in at:
                yield t, self._energies(later)

    def _walk(self, states: list[list[State]], end: int) -> Iterator[_Stage]:
        for t, each in self._rounds(end):
            states = _advance(states, each)
            yield t, states, [variants[0].matrices[0] for variants in each]

    @functools.cached_property
    def learns(self) -> bool:
        """Whether gradients move the parameters.

        At the rate 0 they may only move a state, such as a momentum.
        """
        repeated = [first for first, *_ in self._repeated]
        if self.rate:
            return any(x.reach.any() for x in repeated)
        params = self._prober.step.params // len(self.reader.entries)
        return any(directions.reaches(x.matrices, x.reach, params) for x in repeated)

    @functools.cached_property
    def limits(self) -> list[list[Limit]]:
        """The variants of the recursion after the warm-up, for each block."""
        step = self._prober.step
        count = step.shape[0] // len(self.reader.entries)  # dimensions of a block
        # Without gradients, only the differences between workers can move.
        distinct = 1 if self.learns else step.n
        rng = np.random.default_rng(0)
        models = rng.standard_normal((count, distinct, *step.shape))
        starts = models.repeat(step.n // distinct, 1)
        others = np.stack([self._start(x) for x in starts], -1)
        states = self._first_states()
        for stage in self._walk(states, self.warmup):
            _, states, means = stage
            others = [a @ z for a, z in zip(means, others, strict=True)]
        params = step.params // len(self.reader.entries)
        return [
            rounds.limits(*block, params)
            for block in zip(self._repeated, states, others, strict=True)
        ]

    @functools.cached_property
    def factors(self) -> np.ndarray:
        """[variants, blocks], the long-run factor of a round."""
        factors = []
        for first, *others in self.limits:
            near = first.factor()
            variants = counted(others, "theory: standard error, part {} of {}")
            factors.append([near, *(limit.factor(near) for limit in variants)])
        return np.transpose(factors)

    def drift(self, count: int) -> float:
        """Return how far from its limit the mean is after many stable rounds.

        ``limits`` drops faint directions as rounding, and this run keeps them. The
        result is a share of the size of the parameters.
        """
        step = self._prober.step
        params = step.params // len(self.reader.entries)
        size = self._prober.target_size
        distances = [0.0]
        for (repeated, *_), (limit, *_) in zip(
            self._repeated, self.limits, strict=True
        ):
            matrix = repeated.matrices[0]
            start = limit.anchors[:, 0]
            rest = limit.centred()[0].anchors[:, 0]
            size = max(size, abs(start[:params]).max(), abs(rest[:params]).max())
            soon = functools.reduce(lambda z, a: a @ z, [matrix] * 4, rest)
            if step.is_rounded or abs(soon - rest)[:params].max() > 1e-11 * size:
                last = np.linalg.matrix_power(matrix, count) @ start
                distances.append(abs(last - rest)[:params].max())
        of_float64 = 1e-15 * count / (1 - self.factors[0].max())
        return float(np.max(distances) / (size or 1.0) - of_float64)

    def floors(self) -> np.ndarray:
        """Return the limits of the readers' energies [variants, 4]."""
        found = np.zeros((len(self.factors), 4))
        for j, each in enumerate(self.limits):
            readers = [rows[j] for rows in self.reader.readers]
            for k, limit in enumerate(each):
                settles = self.factors[k, j] < STABLE or not len(limit.noise)
                found[k] += limit.energies(*readers) if settles else math.inf
        return found


class ModelOfRows(Model):
    """Fixed steps on a loss, with the exact noise of its batches. It has one block."""

    @functools.cached_property
    def _repeated(self) -> list[list[Round]]:
        rows = self.reader.rows
        period = self.timing.period
        assert rows and period
        (entries,) = self.reader.entries
        if period * len(entries) ** 2 > _MAX_ROUND:
            raise NoPredictionError(
                f"its period of {period:,} steps is too long. With {len(entries):,} "
                "numbers in the parameters and states of all workers, the limit is "
                f"{_MAX_ROUND // len(entries) ** 2:,}. Use fewer workers or features"
            )
        runs = self._runs(self.warmup, self.warmup + period, self.blocks)
        runs = [(step.at(0), count) for step, count in runs]
        noise = minibatches.RoundNoise(rows, runs, self._prober.step.owner[entries])
        matrix = minibatches.product(runs)
        return [[Round(matrix[None], np.zeros(matrix.shape), noise.reach(), noise)]]

    def _walk(self, states: list[list[State]], end: int) -> Iterator[_Stage]:
        rows = self.reader.rows
        assert rows
        ((state,),) = states
        t = 0
        for step, count in self._runs(0, end, self.blocks):
            a, push = map(minibatches.sparse_if_faster, step.at(0))
            for _ in range(count):
                covariance = state.covariance
                if rows.is_noisy:
                    covariance = a @ (a @ covariance).T
                    covariance += minibatches.step_noise(rows, push, *state)
                state = State(a @ state.mean, covariance)
                t += 1
                yield t, [[state]], [a]


def _advance(states: list[list[State]], each: list[list[Round]]) -> list[list[State]]:
    return [
        [state.after(round) for state, round in zip(*block, strict=True)]
        for block in zip(states, each, strict=True)
    ]
