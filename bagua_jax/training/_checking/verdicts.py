"""Decide whether an edit is right.

Two experiments separate a mistake from a difference that even a right edit has: the
steps run without noise (:mod:`.noise`), and with the same rows on all workers
(:mod:`.rows`). A right edit with the exact algorithm agrees if both are applied.
"""

import dataclasses
import itertools

import numpy as np
from jax.tree_util import keystr

from bagua_jax.training._checking import causes, noise, partitioning, steps, wording
from bagua_jax.training._checking.arrays import Path, finite
from bagua_jax.training._checking.comparison import Comparison
from bagua_jax.training._checking.differences import Tolerance
from bagua_jax.training._checking.facts import Program
from bagua_jax.training._checking.rows import Rows, divided
from bagua_jax.training._checking.summing import Factor

_MOST_CALLS = 128  # until a parameter moves: two updates of 64 micro-batches


def until_parameters_move(first: Comparison, plain: Program) -> Comparison:
    """Compare more calls if the first one only prepares an update.

    At the learning rate 0 and among micro-batches, one call cannot show whether workers
    that differ will agree on the parameters, or whether a summed gradient changes them.
    Nor can it show a wrong update, so steps that agree must also agree later.
    """
    matching = first.matching
    parameters = matching.parameters
    if not parameters or not first.has_states or not first.is_finite:
        return first
    if any(map(first.has_moved, parameters)):
        return first
    unmatched = set(matching.unmatched) - matching.discrete
    is_open = first.apart or unmatched or (plain.averages_a_sum and first.wrong)
    seems_equal = not first.wrong and wording.agreement(first).startswith("equal")
    if not (is_open or seems_equal):
        return first
    runs = itertools.islice(first.steps[0].runs(), _MOST_CALLS)
    for calls, results in enumerate(map(matching.of_plain, runs), 1):
        if any(np.any(results[k].value != first.plain[k]) for k in parameters):
            both = (dataclasses.replace(x, calls=calls) for x in first.steps)
            later = first.of(*both)
            return later if is_open or later.wrong else first
    return first


@dataclasses.dataclass(frozen=True)
class Judge:
    """Gives the verdict on two steps.

    Attributes:
        plain: the program of the plain step.
        new: that of the new step.
        rows: how the workers divide the arguments.
        is_at_risk: whether XLA is known to partition some such steps wrongly.
    """

    plain: Program
    new: Program
    rows: Rows
    is_at_risk: bool

    def verdict(self, found: Comparison) -> str:
        """Return the first line of the report."""
        if text := wording.not_finite(found):
            return text
        shapes = divided(found.steps[0], self.plain.cuts)
        if cause := causes.in_program(self.new, shapes):
            return f"different: {cause}"
        for k in filter(found.has_moved, found.matching.dropped):
            return wording.mistake(found, causes.of_old_state(k), k)
        if cause := self._hidden_by_mean(found):
            return f"different: {cause}"
        if not found.wrong:
            if cause := causes.of_idle_check(self.plain, self.new):
                return f"different: {cause}"
            return self._of_shared_fault(found) or wording.agreement(found)
        if not self.is_at_risk:
            return self._of_difference(found)
        if whole := partitioning.without_shardings(found):
            text = partitioning.verdict(found, whole)
            return text or self._of_shared_fault(found) or self._of_difference(found)
        text = self._of_difference(found)
        blames_loss = (
            text.startswith("different") and found.matching.loss in found.wrong
        )
        return text + partitioning.UNCHECKED * blames_loss

    def _of_shared_fault(self, found: Comparison) -> str:
        """Give the verdict if XLA has changed both steps alike."""
        if not self.is_at_risk or self.plain.draws:  # noise may depend on shardings
            return ""
        return partitioning.of_plain_step(found)

    def _of_difference(self, found: Comparison) -> str:
        """Explain a difference between steps that XLA has compiled rightly."""
        factor = Factor(found, self.plain.averages_a_sum)
        if factor.is_harmless:
            return wording.agreement_but_for_moments(found, self._sum)
        if text := self._of_factor(factor):
            return text
        rest = factor.rest
        if self.plain.draws or self.new.has_own_noise:
            text = self._with_noise(rest)
        else:
            text = self._explain(rest, rest)
        if factor.is_shown and self._sum not in text:
            text += f" Also, {self._sum}."
        return text

    def _of_factor(self, factor: Factor) -> str:
        """Give the verdict if the plain step's sum may be the only difference."""
        if factor.explains_all:
            return wording.mistake(factor.found, causes.of_factor(self.plain))
        if factor.may_be_epsilon:
            return wording.expected(factor.found, f"{self._sum}. {causes.NO_CLIPPING}")
        return ""

    @property
    def _sum(self) -> str:
        return causes.of_summed_gradient(self.plain)

    @property
    def _has_own_gradients(self) -> bool:
        """Whether a right edit lets the step see each worker's own gradient."""
        return self.new.exchanges_models or "optimizer" in self.new.placements

    def _hidden_by_mean(self, found: Comparison) -> str:
        """Name an array that differs between the workers, and should not."""
        matching = found.matching
        with_rows = matching.stacked | matching.workers.keys()
        if models := [*filter(matching.parameters.__contains__, found.apart)]:
            k = next(filter(matching.unexchanged.__contains__, models), models[0])
            if k in with_rows or k in matching.unexchanged:
                return causes.of_own_model(k, found, self.new)
        for k in found.apart:
            if k not in with_rows and (self.new.exchanges_models or not found.wrong):
                return f"{keystr(k)} {causes.UNDECLARED}"
        if models:
            return causes.of_own_model(models[0], found, self.new)
        # A loss that follows the update reads Adam's moments, which rightly differ.
        if matching.parameters and matching.loss in found.wrong:
            return ""
        suspects = [k for k in found.apart if k in with_rows - matching.discrete]
        if (k := _read_by_next_loss(found, suspects)) is None:
            return ""
        cause = causes.of_own_model(k, found, self.new)
        return f"the loss of a second step shows that {cause}"

    def _with_noise(self, found: Comparison) -> str:
        """Explain a difference between steps that draw random numbers."""
        loss, new = found.matching.loss, self.new
        may_be_noise = loss in found.wrong or self._has_own_gradients
        quiet = self._without_noise(found)
        if quiet is None:
            if may_be_noise and new.has_own_noise:
                return wording.expected(found, causes.OWN_NOISE)
            return self._explain(found, found)
        if loss not in found.wrong:
            only_in_logs = found.matching.logs.issuperset(found.wrong)
            if quiet.wrong or only_in_logs or not may_be_noise:
                return self._explain(found, quiet)
            # Without noise, a gradient may also be too small to be clipped.
            return wording.expected(found, causes.OWN_NOISE_OR_CLIPPING)
        if loss not in quiet.wrong and not new.has_own_noise:
            return wording.mistake(found, causes.of_other_noise(new))
        factor = Factor(quiet, self.plain.averages_a_sum)
        if not quiet.wrong or factor.is_harmless:
            return wording.expected(found, causes.OWN_NOISE)
        text = self._of_factor(factor) or self._explain(factor.rest, factor.rest)
        if text.startswith("equal"):  # but for logs
            return wording.expected(found, causes.OWN_NOISE)
        return (
            f"{text} Noise, such as dropout, differs too, and was off for these "
            "numbers."
        )

    def _without_noise(self, found: Comparison) -> Comparison | None:
        if self.plain.draws_in_loop or self.new.draws_in_loop:
            return None
        if self.plain.is_per_process:
            return None
        draws = self.plain.draws | self.new.draws
        quiet = [noise.without(step, draws) for step in found.steps]
        compared = steps.attempt(lambda: found.of(*quiet))
        return compared if compared and compared.is_finite else None

    def _explain(self, found: Comparison, quiet: Comparison) -> str:
        """Explain a difference; ``quiet`` compares the same steps without any noise."""
        alike = quiet.of(*(self.rows.repeating(step, 0) for step in quiet.steps))
        # Without a program, only the workers' own optimizer states show such an edit.
        if self._has_own_gradients or (found.apart and not self.new.is_known):
            return self._with_own_gradients(found, quiet, alike)
        first = found.wrong[0]
        if not alike.is_finite or first in alike.wrong:
            return wording.mistake(found, self._fault(found))
        text = wording.mistake(found, causes.on_own_rows(found, self.plain, self.new))
        if self.new.is_known or first == found.matching.loss:
            return text
        return f"{text} Before an exchange of models that is right. {causes.USE_SGD}"

    def _with_own_gradients(
        self, found: Comparison, quiet: Comparison, alike: Comparison
    ) -> str:
        """Judge an edit that only has to agree in ``alike``, on equal rows."""
        matching = found.matching
        if matching.loss in found.wrong or not alike.is_finite:
            reason = causes.OWN_STATISTICS
        elif "optimizer" in self.new.placements:
            reason = causes.OWN_CLIPPING
        else:
            reason = causes.OWN_OPTIMIZER
        if not alike.is_finite:
            return wording.expected(found, reason)
        own_logs = self._logs_of_own_rows(alike)
        factor = Factor(alike.without(own_logs), self.plain.averages_a_sum)
        if factor.is_harmless or factor.may_be_epsilon:
            return wording.expected(found, reason)
        if factor.explains_all:
            return wording.on_equal_rows(factor.found, causes.of_factor(self.plain))
        alike = factor.rest
        if alike.wrong and alike.apart and not self.new.is_known:
            return wording.expected(found, causes.OWN_NOISE)
        if alike.wrong:
            return wording.on_equal_rows(alike, self._fault(alike))
        if (k := self._linear_and_wrong(quiet.without(own_logs))) is not None:
            return wording.mistake(quiet, causes.of_unequal_weights(self.new), k)
        if matching.logs.issuperset(found.wrong):
            return wording.agreement_but_for_logs(found)
        if matching.parameters and matching.parameters.isdisjoint(found.wrong):
            reason = causes.OWN_STATISTICS
        is_unfounded = reason == causes.OWN_CLIPPING and not self.new.reads_own_gradient
        if is_unfounded and self.new.relaxations:
            return wording.mistake(found, causes.of_relaxation(self.new))
        return wording.expected(found, reason)

    def _logs_of_own_rows(self, alike: Comparison) -> list[Path]:
        """Find the logs that differ on equal rows only because a worker has fewer.

        A worker then logs what the plain step logs for that worker's rows alone, such
        as a confusion matrix.
        """
        logs = [k for k in alike.wrong if k in alike.matching.logs]
        if not logs:
            return []
        alone = None
        if not self.plain.cuts:  # otherwise it would divide these rows again
            alone = steps.attempt(lambda: self.rows.alone(alike.steps[0]).run())
        if alone is None:
            return logs if self.new.local_workers else []

        def is_own(k: Path) -> bool:
            own, new = alone.values[k].value, alike.new[k]
            limit = Tolerance.of(own, finite(own), alike.rules.rtol, 0)
            limit = limit._replace(noise=alike.limits[k].noise)
            return own.shape == new.shape and limit.allows(finite(new))

        return [*filter(is_own, logs)]

    def _linear_and_wrong(self, quiet: Comparison) -> Path | None:
        """Find a difference in a result that is the mean of its values on all shards.

        The workers' own gradients and statistics cannot explain that one.
        """
        plain, shards = quiet.steps[0], self.rows.shards
        means = dict.fromkeys(quiet.wrong, np.zeros(()))
        for shard in range(shards):
            own = quiet.changes_in(self.rows.repeating(plain, shard))
            means = {k: x + own[k] / shards for k, x in means.items()}
        for k, mean in means.items():
            limit = quiet.limits[k]
            is_the_mean = limit._replace(plain=mean).allows(quiet.moved[k])
            if limit.allows(mean) and not is_the_mean:
                return k
        return None

    def _fault(self, found: Comparison) -> str:
        return causes.on_equal_rows(found, self.plain, self.new, self.rows.shards)


def _read_by_next_loss(found: Comparison, suspects: list[Path]) -> Path | None:
    """Find an array whose mean over the workers gives the next step another loss."""
    if not suspects or not found.has_states:
        return None
    matching = found.matching

    def next_loss(averaged: list[Path]) -> float:
        results = found.steps[1].run_once_more([matching.pairs[k] for k in averaged])
        return float(matching.of_new(results, found.plain)[matching.loss].value)

    own = next_loss([])

    def matters(paths: list[Path]) -> bool:
        return abs(next_loss(paths) - own) > found.rules.rtol * abs(own)

    if not matters(suspects):
        return None
    while half := len(suspects) // 2:
        suspects = suspects[:half] if matters(suspects[:half]) else suspects[half:]
    return suspects[0]
