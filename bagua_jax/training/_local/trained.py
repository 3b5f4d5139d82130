"""Compare the arrays that a step trains with those that ``params=`` selects."""

import dataclasses
import functools
import itertools
import operator
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import optax

from bagua_jax._internal import running_statistics
from bagua_jax._internal.selecting import Selection
from bagua_jax.training._local.analysis import averages, sources, uses
from bagua_jax.training._local.analysis.ties import Ties
from bagua_jax.training._local.analysis.tracing import Ordinary
from bagua_jax.training._local.arrays import trees
from bagua_jax.training._local.checks import algorithm_checks, probes, selected
from bagua_jax.training._local.state.layout import Layout
from bagua_jax.training.workers import Workers

_SPARE_BYTES = 2**14  # a model may have a few arrays that nothing reads


class Reading(NamedTuple):
    """What one trace of a step does to the arrays of its state."""

    used: uses.Found
    made_of: list[sources.Sources]
    frozen: set[int]  # those that no data reaches

    @classmethod
    def of(cls, jaxpr: Any, count: int, weights: Collection[int]) -> "Reading":
        """Read a step; the arguments are those of :func:`.uses.find`."""
        made_of = sources.find(jaxpr, count)
        used = uses.find(jaxpr, count, weights)
        return cls(used, made_of, sources.without_data(made_of))

    def trained(self, weights: set[int]) -> set[int]:
        """Return the arrays that the step trains, given some that are known weights."""
        made_of, in_loss = self.made_of, self.used.in_loss
        others = self.advanced - weights - in_loss
        known = sum(1 << k for k in weights)
        if in_loss:  # a weight that the loss reads may be the copy of a master weight
            masters = sum(1 << k for k in others if made_of[k].has_gradient)
            found = {k for k in in_loss if made_of[k].kept & masters}
        else:  # without jax.grad, layers shape each other's updates
            layers = functools.reduce(operator.or_, (made_of[k].mixed for k in weights))
            found = {k for k in others if layers >> k & 1 and made_of[k].mixed & known}
        return {*self.used.trained, *found} - self.frozen

    @property
    def advanced(self) -> set[int]:
        """The arrays to which it adds anything that depends on the data."""
        kept = {k for k, x in enumerate(self.made_of) if x.kept >> k & 1}
        return kept - self.frozen - self.used.buffers


def other_turns(
    form: trees.Form, read: Callable[[trees.Form], Reading]
) -> Iterator[Reading]:
    """Read the step with the other value of each flag among its inputs.

    Args:
        form: the ``(args, kwargs)`` of a call, without their arrays.
        read: traces and reads the step for another form.
    """
    for k, constant in enumerate(form.constants):
        if constant and constant[1] is bool:
            flipped = *form.constants[:k], (not constant[0], bool)
            try:
                yield read(form._replace(constants=flipped + form.constants[k + 1 :]))
            except Exception:  # then the step is never called in that way
                continue


@dataclasses.dataclass
class Checks:
    """Judges the selected arrays, for all traces of one step."""

    algorithm: optax.GradientTransformation
    workers: Workers
    _judged: set[str] = dataclasses.field(default_factory=set)  # as frozen or not
    _probed: dict[tuple, set[int] | None] = dataclasses.field(default_factory=dict)

    def only_averaged(
        self,
        ordinary: Ordinary,
        params: Selection,
        tied: Ties,
        readings: list[Reading],
    ) -> frozenset[int]:
        """Return the statistics among the parameters that would get an outer step."""
        copies = dict(zip(params.indices, tied.copies, strict=True))
        found = frozenset(
            k
            for used, made_of, frozen in readings
            for k in averages.find(made_of, ordinary.types, copies, used, frozen)
        )
        stepped = self._stepped(ordinary, params, frozenset()) if found else None
        return found if stepped is None else found & stepped

    def require_no_outer_step(self, layout: Layout, reading: Reading) -> None:
        """Raise if an array that seems to be no weight still gets an outer step."""
        ordinary, params, known = layout.ordinary, layout.params, layout.ties.averaged
        names = ordinary.form.names()
        tree = params.structure.unflatten(layout.pick(ordinary.types))
        typed = {*itertools.compress(params.indices, running_statistics.flags(tree))}
        unproved = averages.overwritten(reading.made_of, params.indices)
        unproved |= {k for k in params.indices if "batch_stats" in names[k]}
        unproved -= reading.frozen | reading.used.trained | known | typed
        if not known and not unproved:
            return
        stepped = self._stepped(ordinary, params, known)
        if stepped is None:
            stepped = {*itertools.compress(params.indices, layout.exchange.copies)}
            if algorithm_checks.is_ours(self.algorithm, layout.exchange.structure):
                stepped -= known
        if found := sorted(stepped & (known | unproved)):
            raise selected.outer_step_refusal(ordinary, found)

    def warn_of_frozen(
        self, layout: Layout, readings: list[Reading], form: trees.Form
    ) -> None:
        """Warn of parameters that the first step with their names does not train.

        Args:
            layout: the layout.
            readings: of that step, and then with the other values of its flags.
            form: its ``(args, kwargs)``, without their arrays.
        """
        ordinary = layout.ordinary
        params = layout.params.indices
        names = ordinary.form.names()
        frozen = {k for k in params if names[k] not in self._judged}
        self._judged.update(layout.pick(names))
        frozen.intersection_update(*(reading.frozen for reading in readings))
        # A string may let networks take turns, too, but its values are not known.
        has_settings = any(x and x[1] is not bool for x in form.constants)
        if not frozen or has_settings or layout.workers.shape[0] == 1:
            return
        first = readings[0]
        spare = frozen - sources.read_by_others(first.made_of, first.frozen)
        types = [ordinary.types[k] for k in spare]
        if sum(t.size * t.dtype.itemsize for t in types) < _SPARE_BYTES:
            frozen -= spare
        selected.warn_of_frozen(ordinary, params, frozen)

    def _stepped(
        self, ordinary: Ordinary, params: Selection, averaged: frozenset[int]
    ) -> set[int] | None:
        """Return the arrays that get an outer step if these count as statistics."""
        types = params.structure.unflatten(ordinary.types[k] for k in params.indices)
        names = ordinary.form.names()
        key = tuple((k, names[k]) for k in params.indices), averaged
        if key not in self._probed:
            marks = [k in averaged for k in params.indices]
            with running_statistics.including(types, marks):
                flags = probes.outer_steps(self.algorithm, types, self.workers)
            found = flags and itertools.compress(params.indices, flags)
            self._probed[key] = None if found is None else set(found)
        return self._probed[key]
