"""The law of a local step.

    A worker computes what the plain step would compute if all workers had its rows.

So each all-reduce that XLA would put into the plain step becomes n times the worker's
own term, and the step keeps the constants that it has for the whole batch.

Only the trace with the whole batch must exist. Traces with other numbers of rows are
evidence: the first one that can be paired with it shows where the rows are.
"""

import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from bagua_jax._internal.jaxprs import forms
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._rows import doubling, inferring, pairs, reading, shrinking
from bagua_jax.training._rows.operations import DEPEND_ON_SIZES
from bagua_jax.training._rows.pairs import RowsMeet, Unpaired
from bagua_jax.training._rows.reading import Reading
from bagua_jax.training._rows.scaling import Scaler
from bagua_jax.training._rows.shards import Team


class Traces(NamedTuple):
    """The closed jaxprs of a step. A function returns ``None`` if JAX has none.

    Attributes:
        whole: for the rows of all workers.
        own: returns that for one worker's rows.
        double: returns that for twice the batch.
        divided: for each input, its dimension of rows, or ``None``.
    """

    whole: Any
    own: Callable[[], Any]
    double: Callable[[], Any]
    divided: Sequence[int | None]


class Lawful:
    """A worker's step that keeps the law.

    Attributes:
        jaxpr: the closed jaxpr. It can be read and run with :mod:`.jaxprs`, and need
            not be one that JAX itself can run.
        own_outputs: the outputs in which rows have met. Each is the worker's own, and
            says nothing of the plain step's.
        repeated: the loops and products whose length the workers cannot divide, so that
            each worker runs them on n copies of its rows.
    """

    def __init__(self, traces: Traces, team: Team, carried: int):
        """Rewrite a step, whose first ``carried`` outputs are its state.

        Raises:
            RowsMeet: if rows meet on the way to the state, in another way than in a sum
                or an extreme.
        """
        self._traces = traces
        self._team = team
        self._carried = carried
        self._reading, self.own_outputs, self.repeated = self._first_lawful()
        few = self._reading.few
        self._scaler = Scaler(team.n)
        exact = [1] * len(few.jaxpr.outvars)
        body = self._scaler.body(self._reading, [1] * len(few.jaxpr.invars), exact).body
        self._is_changed = body is not few
        self.jaxpr = pairs.closed(body)

    def totals(self, asked: Collection[int]) -> set[int]:
        """Return those of some inputs whose change the law makes n times as large.

        Output k must be the new value of input k. A counter of tokens is such an input.
        """
        if not self._is_changed or not asked:
            return set()
        count = len(forms.Body.of(self.jaxpr).jaxpr.invars)
        given = [None if k in asked else 1 for k in range(count)]
        factors = self._scaler.body(self._reading, given).factors
        return {k for k in asked if factors[k] == self._scaler.n}

    def _first_lawful(self) -> tuple[Reading, set[int], list[Any]]:
        """Try the sources of evidence, until one shows the law or a real meeting."""
        traces = self._traces
        inferred = functools.partial(_inferred, traces, self._team)
        by_jax = [self._paired, lambda: self._derived(_required(traces.double()))]
        by_us = [lambda: self._derived(inferred(None))]
        # In JAX's other traces, a shard does not have a worker's rows.
        has_maps = self._team.is_mapped_in(traces.whole)
        if has_maps:
            by_us.append(lambda: self._derived(inferred(_required(traces.double()))))
        # A single row broadcasts, and so fits arrays that have the batch's size.
        inputs = zip(traces.whole.jaxpr.invars, traces.divided, strict=True)
        rows = [shape_of(x)[d] for x, d in inputs if d is not None]
        tries_all = has_maps or self._team.n in rows
        errors = []
        for way in by_us + by_jax if has_maps else by_jax + by_us:
            try:
                return way()
            except Unpaired as error:
                if error.problem.equations or not errors:
                    errors.append(error)
            except RowsMeet as error:
                if not tries_all and error.problem.reason not in DEPEND_ON_SIZES:
                    raise
                errors.append(error)
        raise next((x for x in errors if not isinstance(x, Unpaired)), errors[-1])

    def _paired(self) -> tuple[Reading, set[int], list[Any]]:
        found = reading.read(
            _required(self._traces.own()), self._traces.whole, self._team.n
        )
        found.require_lawful(self._carried)
        return found, found.unlawful_outputs(), []

    def _derived(self, double: Any) -> tuple[Reading, set[int], list[Any]]:
        whole = self._traces.whole
        larger = reading.read(whole, double, 2)
        larger.require_lawful(self._carried)
        body, repeated = shrinking.shrunk(larger, self._team.n, self._traces.own)
        found = reading.read(body, whole, self._team.n)
        found.require_lawful(self._carried)
        return found, larger.unlawful_outputs() | found.unlawful_outputs(), repeated


def as_written(traces: Traces, team: Team) -> Any:
    """Derive the trace for a worker's rows that a map over the workers keeps from JAX.

    Returns:
        A closed jaxpr as in :class:`Lawful`, but without the law; or ``None``.
    """
    if not team.is_mapped_in(traces.whole):
        return None
    try:
        double = _required(traces.double())
        found = inferring.infer(traces.whole, traces.divided, team, double)
        larger = reading.read(traces.whole, doubling.doubled(found, as_written=True), 2)
        return pairs.closed(shrinking.as_written(larger, team.n))
    except RowsMeet:
        return None


def _inferred(traces: Traces, team: Team, double: Any) -> forms.Body:
    return doubling.doubled(inferring.infer(traces.whole, traces.divided, team, double))


def _required(trace: Any) -> Any:
    if trace is None:
        raise pairs.unpaired()
    return trace
