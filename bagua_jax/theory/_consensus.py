"""Closed forms at the learning rate 0, where gossip is average consensus.

The mean model is then conserved, which the usual closed form takes for instability.
That is the right verdict only in a scan of learning rates.
"""

import bisect
import math

import numpy as np

from bagua_jax.theory import moments
from bagua_jax.theory._closed_forms import Case
from bagua_jax.theory.modes import Modes


def of(case: Case) -> Case | None:
    """Return the case without its conserved parts; ``None`` if only the code tells."""
    modes = case.parts[0][0].modes
    if modes.message.variance:
        return _Compressed(*case) if _conserves_only_the_mean(modes) else None
    factors = modes.transition
    settles = abs(factors).max() <= 1 + 1e-12 and abs(factors + 1).min() >= 1e-9
    return _Plain(*case) if factors.shape[-1] == 1 and settles else None


def _conserves_only_the_mean(modes: Modes) -> bool:
    """Return whether neither noise nor compression moves it, and all else moves."""
    try:
        rest = modes.without_mean()
    except ValueError:
        return False
    keeps_model = modes.transition[0, 0] - np.eye(modes.start.shape[-1])[0]
    causes = keeps_model, modes.answer[0, 0], modes.noise, modes.argument_noise
    return rest.stable and all(np.allclose(x, 0, atol=1e-12) for x in causes)


class _Plain(Case):
    """A round only scales each mode. One with the factor 1 keeps its start."""

    @property
    def _factors(self) -> np.ndarray:
        """[n], by which a round multiplies the square of each mode."""
        factors = abs(self.parts[0][0].modes.transition[:, 0, 0]) ** 2
        return np.where(factors < 1 - 1e-12, factors, 1.0)

    @property
    def rate(self) -> float:
        """The factor of the slowest mode that decays; 1 if none does."""
        decaying = self._factors[self._factors < 1]
        slowest = decaying.max() if len(decaying) else 1.0
        return float(slowest ** (1 / self.parts[0][0].modes.steps))

    def _after(self, rounds: float) -> list[moments.Energies]:
        left = np.sqrt(self._factors**rounds)[:, None]
        return [
            next(part.energies(left * start, offsets))
            for part, start, offsets in self.parts
        ]

    def floor(self) -> tuple[float, ...]:
        """Return the limits of the error, its consensus, the gap and the gradient."""
        mean, *others = self._summed(self._after(math.inf))
        return mean + others[0], *others

    def steps_to(self, target: float) -> float:
        """Return the steps until the error, which never rises, is at most a target."""

        def is_reached(rounds: int) -> bool:
            return sum(e.total for e in self._after(rounds)) <= target

        rounds = bisect.bisect_left(range(2**62), True, key=is_reached)
        return rounds * self.parts[0][0].modes.steps if rounds < 2**62 else math.inf


class _Compressed(Case):
    """Gossip with random masks that keeps the mean, such as CHOCO's."""

    @property
    def _differences(self) -> Case:
        """The case of the workers' distances from their mean."""
        parts = [
            (moments.ModeMoments(part.modes.without_mean()), start, 0 * offsets)
            for part, start, offsets in self.parts
        ]
        return Case(self.model, parts, self.sigma)

    @property
    def rate(self) -> float:
        """The factor of the workers' differences."""
        return self._differences.rate

    def floor(self) -> tuple[float, ...]:
        """Return the limits of the error, its consensus, the gap and the gradient."""
        if not all(part.stable for part, *_ in self._differences.parts):
            return (math.inf,) * 4
        _, (mean, _, *of_loss) = next(self.path())
        return mean, 0.0, *of_loss

    def steps_to(self, target: float) -> float:
        """Return the steps until the error is at most the target."""
        _, (mean, consensus, *_) = next(self.path())
        if mean + consensus <= target:
            return 0
        return self._differences.steps_to(target - mean) if mean < target else math.inf


class InScan(Case):
    """The rate 0 among other rates. The model does not converge to the optimum."""

    @property
    def rate(self) -> float:
        """1, unless the workers' differences grow."""
        return max(super().rate, 1.0)

    def floor(self) -> tuple[float, ...]:
        """Return infinite limits, as for every rate that does not converge."""
        return (math.inf,) * 4

    def steps_to(self, target: float) -> float:
        """Return the steps until mixing alone reaches the target."""
        _, (mean, *_) = next(self.path())
        if target < mean:  # a search would see rounding errors move the mean
            return math.inf
        case = Case(*self)
        return (of(case) or case).steps_to(target)
