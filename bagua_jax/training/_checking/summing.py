"""Find what follows from a plain gradient that is n times the mean.

In ``shard_map``, ``jax.grad`` sums over the devices, and the user's ``pmean`` changes
nothing. So the plain step also runs with that ``pmean`` divided by n. A result that
then agrees differed only because of the factor.
"""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms
from bagua_jax.training._checking import flows, rewriting, steps
from bagua_jax.training._checking.arrays import Path
from bagua_jax.training._checking.comparison import Comparison
from bagua_jax.training._checking.differences import distance
from bagua_jax.training._checking.rewriting import Function

Change = Callable[[Path], np.ndarray]  # returns the change of a result in a step


class _Errors(NamedTuple):
    """Relative errors of an update, because Adam's eps is not scaled with gradients."""

    of_all: float  # parameters together
    of_one: float


# The factor itself changes an update of SGD by half or more.
_HARMLESS = _Errors(of_all=0.01, of_one=0.25)
_POSSIBLE = _Errors(of_all=0.25, of_one=1.0)


class Factor:
    """The effect of the factor on a comparison.

    Attributes:
        found: the comparison of the steps as they are.
        count: the factor; 0 if the plain step has none.
        explained: the results that differ only because of it.
    """

    def __init__(self, found: Comparison, count: int):
        """Run the plain step with the mean gradient, if anything differs."""
        self.found, self.count = found, count
        self._mean: Comparison | None = None  # with that plain step
        self.explained: list[Path] = []
        if count and found.wrong:
            self._mean = steps.attempt(self._compare_with_mean)
            self.explained = [*filter(self._explains, found.wrong)]

    @property
    def explains_all(self) -> bool:
        """Whether the factor is the only difference between the steps."""
        return bool(self.explained) and self.explained == self.found.wrong

    @property
    def rest(self) -> Comparison:
        """The comparison of the other results, and of the loss."""
        return self.found.without({*self.explained} - {self.found.matching.loss})

    @property
    def is_shown(self) -> bool:
        """Whether some array is much nearer to the plain one without the factor."""
        found, mean = self.found, self._mean
        return mean is not None and any(
            2 * distance(mean.plain[k], mean.new[k])
            < distance(found.plain[k], found.new[k])
            for k in found.wrong
        )

    @property
    def is_harmless(self) -> bool:
        """Whether both steps train alike, although their moments differ."""
        found, parameters = self.found, self.found.matching.parameters
        if not self.explains_all or found.matching.loss in found.wrong:
            return False
        if not any(map(found.has_moved, parameters)):
            return False
        if self._mean and self._is_measured:
            # Each moment must be smaller, also one that equals the plain one.
            change = self._mean.change
            if self._changes_only_moments(change, _HARMLESS):
                return not any(self._is_scaled(k, change(k)) for k in self._mean.wrong)
        # The edit has another learning rate or limit, which must fit its moments.
        if not parameters.isdisjoint(found.wrong):
            return False
        if not all(self._is_scaled(k, found.moved[k]) for k in found.wrong):
            return False
        twice = (dataclasses.replace(x, calls=x.calls + 1) for x in found.steps)
        second = found.of(*twice) if found.has_states else found
        return parameters.isdisjoint(second.wrong)

    @property
    def may_be_epsilon(self) -> bool:
        """Whether the edit has another limit, which hides the effect of Adam's eps."""
        if self._is_measured or self.found.matching.loss in self.found.wrong:
            return False
        return self._changes_only_moments(self.found.moved.__getitem__, _POSSIBLE)

    @property
    def _is_measured(self) -> bool:
        """Whether the run with the mean gradient shows all that the factor explains."""
        unmeasured = self._mean.wrong if self._mean else self.explained
        return set(self.explained).isdisjoint(unmeasured)

    def _compare_with_mean(self) -> Comparison:
        plain, new = self.found.steps
        divided = functools.partial(_divided, count=self.count)
        return self.found.of(rewriting.rewritten(plain, divided), new)

    def _explains(self, k: Path) -> bool:
        if self._mean and self._mean.is_finite and k not in self._mean.wrong:
            return True
        found = self.found
        return k in found.matching.of_optax and self._is_scaled(k, found.moved[k])

    def _is_scaled(self, k: Path, change: np.ndarray) -> bool:
        """Return whether this change is that of a first or second moment."""
        matching, limit = self.found.matching, self.found.limits[k]
        if k in matching.parameters or k in matching.discrete or limit.allows(change):
            return False
        return any(limit.allows(change * self.count**power) for power in (1, 2))

    def _changes_only_moments(self, change: Change, most: _Errors) -> bool:
        """Return whether other changes are the plain ones, as Adam would scale them."""
        found = self.found
        parameters = found.matching.parameters.intersection(found.new)
        wrong = [k for k in parameters if not found.limits[k].allows(change(k))]
        lengths = {k: np.linalg.norm(found.change(k)) for k in parameters}
        errors = {k: distance(change(k), found.change(k)) for k in wrong}
        if math.hypot(*errors.values()) >= most.of_all * math.hypot(*lengths.values()):
            return False
        if any(errors[k] >= most.of_one * lengths[k] for k in wrong):
            return False
        worst = max((float(errors[k] / lengths[k]) for k in wrong), default=0.0)

        def follows_parameters(k: Path) -> bool:  # as their moving average does
            limit = found.limits[k]
            if k not in found.matching.discrete:
                limit = limit._replace(rtol=max(limit.rtol, 2 * worst))
            return limit.allows(change(k))

        return all(
            follows_parameters(k) or self._is_scaled(k, change(k)) for k in found.new
        )


def _divided(function: Function, count: int) -> Function:
    """Divide the gradients that a step sums a second time."""

    def run(*given: Any) -> list:
        whole = forms.Body.of(jax.make_jaxpr(function)(*given))
        repeated = flows.repeated_sums(whole)

        def evaluate(body: forms.Body, inputs: list) -> list:
            return jaxprs.evaluate(body.jaxpr, body.consts, inputs, equation)

        def equation(eqn: Any, inputs: list) -> list:
            if isinstance(form := forms.nested(eqn), forms.Known):
                return rewriting.rebuild(form, evaluate, inputs)
            inputs = [
                x / count if (id(eqn), k) in repeated else x
                for k, x in enumerate(inputs)
            ]
            return jaxprs.apply(eqn, *inputs)

        return evaluate(whole, list(given))

    return run
