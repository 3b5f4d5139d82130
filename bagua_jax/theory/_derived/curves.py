"""Predict the curve of one training run, whose model and precision are known."""

import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from bagua_jax.theory import _derived
from bagua_jax.theory._derived import noise_free
from bagua_jax.theory._derived.model import Code, Model, telling_times
from bagua_jax.theory._derived.probes import MoreDataError, Prober
from bagua_jax.theory._derived.rows import Rows
from bagua_jax.theory._derived.step import Make, NoPredictionError, NotLinearError, Step
from bagua_jax.theory._derived.timing import Timing
from bagua_jax.theory.problems import Quadratic
from bagua_jax.topologies import _drawn

_PLAINLY_LINEAR = 1e-11
_PLAINLY_NOT_LINEAR = 1e-3


@dataclasses.dataclass(frozen=True, kw_only=True)
class Curve:
    """The expected errors of a run.

    Attributes:
        points: by the number of steps, the results of ``_derived.estimate``.
        is_random: whether runs differ by noise or by fresh draws.
        has_fixed_draw: whether it holds for one draw only, such as that of a graph.
    """

    points: dict[int, _derived.Found]
    is_random: bool
    has_fixed_draw: bool


def curve(code: "CodeOfRun", rate: float, times: Sequence[int]) -> Curve:
    """Predict the errors after these increasing numbers of steps.

    An estimate has only those that end one of its rounds.

    Raises:
        NoPredictionError: with the reason.
    """
    with _derived.reading("theory") as notes, _drawn.watching() as graphs:

        def of_moments(model: Model) -> dict[int, _derived.Found]:
            _derived.note_rare_rows(model, notes)
            path = model.path(times[-1], wanted)
            return {t: _derived.estimate(model, e) for t, e in path if t in wanted}

        wanted = {*times}
        points = code.without_noise(rate, times)
        is_random = points is None
        points = points or code.at(rate, of_moments, steps=times[-1])
    has_graph = bool(graphs.drawn or graphs.seeded or graphs.used)
    return Curve(
        points=points,
        is_random=is_random,
        has_fixed_draw=code.has_fixed_draw or has_graph,
    )


class CodeOfRun(Code):
    """The code that has trained one model; it need not be linear for any other.

    ``is_single`` is whether the run was in float32, and ``scored`` is as in ``Code``.
    """

    def __init__(
        self,
        make: Make,
        problem: Quadratic | Rows,
        start: Any,
        on_vectors: Callable[[Make], Make] = lambda make: make,
        *,
        is_single: bool,
        scored: Callable[[Any], Any] | None = None,
    ):
        self.has_fixed_draw = False
        self._is_single = is_single
        noise = problem.is_noisy if isinstance(problem, Rows) else problem.sigma
        self._has_noise = bool(np.any(noise))
        super().__init__(make, problem, start, on_vectors, scored)

    def without_noise(
        self, rate: float, times: Sequence[int]
    ) -> dict[int, _derived.Found] | None:
        """Return the errors at these times; ``None`` if batches or steps are random."""
        prober = self._prober(rate)
        step = prober.step
        if self._has_noise:
            return None
        if step.has_draws and self._timing_of(prober, rate, times[-1]).random_round:
            return None
        self._note_fixed_draw(step.starts_with_draws)
        problem = self.rows or self.problem
        own = np.arange(step.params).reshape(self.x.shape)
        places = np.stack([own, step.places_of(self.scored) if self.scored else own])
        models, miss = noise_free.follow(step, problem, rate, self.x, times, places)
        if miss > _PLAINLY_NOT_LINEAR:
            raise NotLinearError(
                "it is not linear. The effects of two changes of the gradients miss "
                f"that of their sum, by {100 * miss:.2g} % of the model"
            )
        if not miss <= _PLAINLY_LINEAR:  # only the tests of each step can tell
            self._timing_of(prober, rate, times[-1])
        elif self._timing is None:
            visits = telling_times(step, 0, 1, times[-1])
            self._require_linear_in_float32(
                self.make, step, self.problem, rate, visits, self.rows
            )
        return {t: (self._errors(*x), None) for t, x in zip(times, models, strict=True)}

    def _timing_of(self, prober: Prober, rate: float, steps: int) -> Timing:
        while True:
            with contextlib.suppress(MoreDataError):
                return self._find_timing(prober, rate, steps)

    def _errors(self, models: np.ndarray, scored: np.ndarray) -> np.ndarray:
        """Return mean, consensus, gap and squared gradient norm; both are [n, d]."""
        consensus = ((models - models.mean(0)) ** 2).sum(1).mean()
        mean = scored.mean(0)
        away = mean - (self.rows or self.problem).optimum
        if self.rows:
            of_loss = [np.sum((x @ away) ** 2) for x in self.rows.loss_factors]
        else:
            of_loss = self.problem.gap(mean), self.problem.gradient_norm_sq(mean)
        return np.array([away @ away, consensus, *of_loss])

    def _new_prober(self, step: Step) -> Prober:
        if self._has_noise:
            self._check_size(step)
        # Draws are tested for thousands of steps, which repays the compiler's effort.
        return Prober(step, self.problem, self.x, 32, effort=int(step.has_draws))

    def _find_timing(self, prober: Prober, rate: float, steps: int | None) -> Timing:
        """Find the one timing; again only if the clock has lost entries to the data."""
        found = self._timing
        if found is None or found.record.clocks.shape[1] != (~prober.is_data).sum():
            found = self._timing = super()._find_timing(prober, rate, steps)
        # A draw without any effect in the probes may have one with another seed.
        is_fixed = prober.step.has_draws and not found.has_fresh_draws
        self._note_fixed_draw(is_fixed or prober.step.starts_with_draws)
        return found

    def _note_fixed_draw(self, is_fixed: bool) -> None:
        self.has_fixed_draw |= is_fixed
        if is_fixed and self._is_single:
            raise NoPredictionError(
                "the method draws some random numbers only once, or they rarely "
                "matter, and the theory's float64 may draw others than float32. Use "
                "compute: float64"
            )

    def _require_small(self, numbers: int) -> None:
        if self._has_noise:  # otherwise a reader of matrices tests that, if one is made
            super()._require_small(numbers)

    def _require_linear_in_float32(self, *args: Any, **keywords: Any) -> None:
        if self._is_single:
            super()._require_linear_in_float32(*args, **keywords)

    def _require_linear_when_large(self, rate: float, times: list[int]) -> None:
        pass
