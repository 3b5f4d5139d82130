"""The law of a local step.

    A worker computes what the plain step would compute if all workers had its rows.

So each all-reduce that XLA would put into the plain step becomes n times the worker's
own term, and the step keeps the constants that it has for the whole batch.
"""

from collections.abc import Callable, Collection
from typing import Any

from jax.extend.core import ClosedJaxpr  # pyright: ignore[reportPrivateImportUsage]

from bagua_jax._internal.jaxprs import forms
from bagua_jax.training._rows import reading, shrinking
from bagua_jax.training._rows.pairs import Unpaired
from bagua_jax.training._rows.scaling import Scaler


class Lawful:
    """A worker's step that keeps the law.

    Attributes:
        jaxpr: the closed jaxpr. It can be read and run with :mod:`.jaxprs`, and need
            not be one that JAX itself can run.
    """

    def __init__(self, own: Any, whole: Any, trace_double: Callable[[], Any], n: int):
        """Rewrite a step.

        Args:
            own: its closed jaxpr for one worker's rows.
            whole: that for the rows of all n workers.
            trace_double: returns that for twice as many, or ``None`` if there is none.
                It is called only if JAX traces a worker's few rows in another way.
            n: the number of workers.

        Raises:
            RowsMeet: if rows meet in another way than in a sum or an extreme.
        """
        try:
            self._reading = reading.read(own, whole, n)
        except Unpaired:
            if (double := trace_double()) is None:
                raise
            reading.read(whole, double, 2).require_lawful()
            derived = ClosedJaxpr(*shrinking.shrunk(whole, double, n, own))
            self._reading = reading.read(derived, whole, n)
            own = derived
        self._reading.require_lawful()
        self._scaler = Scaler(n)
        exact = [1] * len(own.out_avals)
        body = self._scaler.body(self._reading, [1] * len(own.in_avals), exact).body
        self._is_changed = body is not self._reading.few
        self.jaxpr = ClosedJaxpr(*body) if self._is_changed else own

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
