"""Find the results in which two steps differ by more than rounding."""

import copy
import dataclasses
import functools
import math
from collections.abc import Collection, Iterator
from typing import NamedTuple

import numpy as np

from bagua_jax.training._checking import arrays
from bagua_jax.training._checking.arrays import Floats, Mean, Path
from bagua_jax.training._checking.differences import (
    Tolerance,
    change,
    earlier_value,
    perturbed,
)
from bagua_jax.training._checking.matching import Matching
from bagua_jax.training._checking.steps import Results, Step


class Rules(NamedTuple):
    """What counts as equal.

    Attributes:
        rtol: a relative difference that always counts as rounding.
        epsilon: the relative size of the plain step's rounding errors.
        local_workers: as in :class:`.Program`. A number of each worker may be its term
            of a sum, such as its count of tokens. With local workers, such a term lacks
            a worker axis if it is a constant, such as the number of rows.
        models: the number of models that each call may add up. That rounds the weights,
            and not only their updates.
        allows_own_keys: whether each worker may advance a key in its own way.
    """

    rtol: float
    epsilon: float
    local_workers: int
    models: int
    allows_own_keys: bool


class Comparison:
    """The results of two steps, as means over the workers.

    Attributes:
        steps: the plain and the new step.
        has_states: whether both return their state, so that they can be called again.
        plain: the results of the plain step.
        new: those of the new step that it has, too; by the same paths.
        moved: their changes in the new step.
        sums: the numbers and counts that are sums, and over how many workers.
        apart: the arrays that differ between workers in the new step only.
    """

    def __init__(
        self,
        steps: tuple[Step, Step],
        matching: Matching,
        rules: Rules,
        results: tuple[Results, Results] | None = None,
    ):
        """Run the steps, unless their ``results`` are given."""
        self.steps, self.matching, self.rules = steps, matching, rules
        results = results or (steps[0].run(), steps[1].run())
        self.has_states = all(x.state_at is not None for x in results)
        plain = matching.of_plain(results[0])
        self.plain = _values(plain)
        new = matching.of_new(results[1], self.plain)
        self.new = _values(new)
        self.start = matching.start(steps[0].state)
        discrete = set(map(matching.carried.get, matching.discrete))
        floats = {k: x for k, x in self.start.items() if k not in discrete}
        self._earlier = {
            k: self._earlier_value(k, floats)
            for k in self.plain
            if k not in matching.metrics
        }
        self.moved = self._changes(self.new, self.start)
        additions = rules.models * steps[0].calls
        self._exact = {
            k: Tolerance.of(
                self.plain[k], x, 0 if k in matching.discrete else rules.rtol, additions
            )
            for k, x in self._changes(self.plain, self.start).items()
        }
        self.sums = self._find_sums()
        for k, count in self.sums.items():
            self.moved[k] = count * self.moved[k]
        carried = [k for k in self.discrete if k not in matching.logs]
        self.apart = [
            k
            for k in (*self.arrays, *carried)
            if k not in matching.personal
            if self._is_apart(k, new[k]) and not self._is_apart(k, plain[k])
        ]

    def of(self, plain: Step, new: Step) -> "Comparison":
        """Compare other forms of the same steps."""
        return Comparison((plain, new), self.matching, self.rules)

    def without(self, paths: Collection[Path]) -> "Comparison":
        """Return the comparison of the other results."""
        wrong = [k for k in self.wrong if k not in paths]
        rest = copy.copy(self)
        rest.new = {k: x for k, x in self.new.items() if k not in paths}
        rest.wrong = wrong
        return rest

    @property
    def arrays(self) -> list[Path]:
        """The floating-point results of both steps, except for the metrics."""
        others = {*self.matching.metrics, *self.matching.discrete}
        return [k for k in self.new if k not in others]

    @property
    def discrete(self) -> list[Path]:
        """The integers, booleans and keys that both steps return."""
        return [k for k in self.new if k in self.matching.discrete]

    @functools.cached_property
    def limits(self) -> dict[Path, Tolerance]:
        """The tolerance of each result, with measured rounding if that is needed."""
        if all(self._exact[k].allows(x) for k, x in self.moved.items()):
            return self._exact
        return self.with_rounding

    @functools.cached_property
    def with_rounding(self) -> dict[Path, Tolerance]:
        """The tolerance of each result, with measured rounding."""
        limits = self._exact
        for step in self._perturbed():
            found = self.changes_in(step)
            limits = {k: limits[k].widened(found[k]) for k in limits}
        return limits

    @functools.cached_property
    def wrong(self) -> list[Path]:
        """The results that differ: the loss, arrays, other metrics, and the rest."""
        loss, *others = self.matching.metrics
        paths = [loss, *self.arrays, *others, *self.discrete]
        if self.rules.allows_own_keys:
            own = self.matching.keys.intersection(self.apart)
            paths = [k for k in paths if k not in own]
        return [k for k in paths if not self.limits[k].allows(self.moved[k])]

    @property
    def is_finite(self) -> bool:
        """Whether the loss is finite, and no result is NaN."""
        losses = self.plain[self.matching.loss], self.new[self.matching.loss]
        results = [*self.plain.values(), *self.new.values()]
        has_nan = any(np.isnan(np.asarray(x, np.float64)).any() for x in results)
        return not has_nan and bool(np.isfinite(np.array(losses, np.float64)).all())

    def change(self, k: Path) -> np.ndarray:
        """Return the change of a result in the plain step."""
        return self._exact[k].plain

    def has_moved(self, k: Path) -> bool:
        """Return whether the plain step changes an array by more than its spacing."""
        return self._exact[k].is_decisive

    def is_kept(self, k: Path) -> bool:
        """Return whether the new step returns an array of the state as it got it."""
        if k in self.matching.discrete:
            return self._earlier[k] is not None and not self.moved[k].any()
        starts = () if k in self.matching.logs else self.start.values()
        return any(np.array_equal(self.new[k], x) for x in starts)

    def has_factor(self, factor: float) -> bool:
        """Return whether the gradients seem to be this multiple of the plain ones.

        The first array that differs shows that, or one with the shape of a parameter,
        such as Adam's first moment.
        """
        wrong = [*filter(set(self.arrays).__contains__, self.wrong)]
        shapes = {self.plain[k].shape for k in self.matching.parameters}
        telling = wrong[:1] + [k for k in wrong[1:] if self.plain[k].shape in shapes]
        factors = [self.limits[k].factor(self.moved[k]) or 0 for k in telling]
        return bool(np.isclose(factors, factor, max(self.rules.rtol, 0.02)).any())

    def error(self, paths: Collection[Path]) -> float:
        """Return the relative error of the change of some arrays, taken together."""
        if not set(paths) <= set(self.moved):
            return np.inf
        plain = [self._exact[k].plain for k in paths]
        errors = [self.moved[k] - self._exact[k].plain for k in paths]
        length = math.hypot(*map(np.linalg.norm, plain))
        error = math.hypot(*map(np.linalg.norm, errors))
        return error / length if length else np.inf if error else 0.0

    def changes_in(self, plain: Step) -> Floats:
        """Run the plain step on other arguments, and return its changes."""
        results = _values(self.matching.of_plain(plain.run()))
        return self._changes(results, self.matching.start(plain.state))

    def _earlier_value(self, k: Path, floats: Floats) -> Path | None:
        path = self.matching.carried.get(k)
        if k not in self.matching.discrete:
            return earlier_value(self.plain[k], floats, path)
        fits = path in self.start and self.start[path].shape == self.plain[k].shape
        return path if fits else None

    def _changes(self, results: Floats, start: Floats) -> Floats:
        return {
            k: change(results[k], start, self._earlier.get(k))
            for k in self.plain
            if k in results
        }

    def _find_sums(self) -> dict[Path, int]:
        counts = (
            dict.fromkeys(self.new, self.rules.local_workers) | self.matching.workers
        )
        has_arrays = any(
            self.new[k].ndim for k in self.arrays
        )  # they show the gradients
        return {
            k: count
            for k, count in counts.items()
            if has_arrays and count
            if not self.new[k].ndim or k in self.matching.discrete
            if k not in self.matching.parameters
            if not self._exact[k].allows(self.moved[k])
            if self._exact[k].allows(count * self.moved[k])
        }

    def _is_apart(self, k: Path, x: Mean) -> bool:
        limit = self._exact[k]
        return x.spread is not None and not limit.allows(limit.plain + x.spread)

    def _perturbed(self) -> Iterator[Step]:
        """Yield the plain step six times, with other last bits in state and batch."""
        plain, size = self.steps[0], max(self.rules.epsilon, 2.0**-20)
        is_stack = bool(self.matching.copies)
        for seed in range(3):
            for sign in (1, -1):
                rng = np.random.default_rng(seed)
                perturb = functools.partial(perturbed, size=sign * size, rng=rng)
                of_state = functools.partial(perturb, is_stack=is_stack)
                of_batch = functools.partial(perturb, is_stack=False)
                state = arrays.changed(plain.state, of_state)
                inputs = arrays.changed(plain.inputs[0], of_batch), *plain.inputs[1:]
                yield dataclasses.replace(plain, state=state, inputs=inputs)


def _values(means: dict[Path, Mean]) -> Floats:
    return {k: x.value for k, x in means.items()}
