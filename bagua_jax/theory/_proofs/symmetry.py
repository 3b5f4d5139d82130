"""Reduce any number of workers that a step treats alike to two.

Such a step acts separately on the workers' mean and on their deviations from it. So two
*virtual* workers, (mean, deviations) and (mean, -deviations), follow a step of the same
form. What is assumed of losses and compressors holds for them, as an average over the
real workers. n remains in one place: independent errors have
E|mean e|^2 = mean E|e_i|^2 / n, so the two virtual errors have the correlation 2/n - 1.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from bagua_jax._internal.jaxprs import flow, forms, running
from bagua_jax.theory._by_name import AXIS
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs import program

_SAME_FOR_ALL = "all_gather", "all_gather_invariant", "psum", "pmax", "pmin"


class UnlikeWorkersError(NoPredictionError):
    """The workers cannot be reduced; the message is what was seen."""


def require_alike(make: Callable[[], Any], model: Any, n: int) -> None:
    """Prove that each of n workers applies one function to its own and to shared data.

    Its index may reach only the keys of compressions. Whether the function gives all
    rows of an ``all_gather`` one weight is left to :meth:`Workers.rows`.
    """

    def reasons(eqn, given):
        """Return the operation, if any, by which a result tells the workers apart."""
        if eqn.primitive is program.ORACLE:
            return given[2:]
        if eqn.primitive.name == "optimization_barrier":
            return given
        if forms.axes_of(eqn) and not _is_shared(eqn):
            given = [running.describe(eqn)()]
        return [_first(given)] * len(eqn.outvars)

    marks = _lasting_marks(make, model, n, reasons, of_gradients="")
    if reason := _first(marks[: len(jax.tree.leaves(model))]):
        raise UnlikeWorkersError(f"it uses {reason}")


def equal_leaves(make: Callable[[], Any], model: Any, n: int) -> list[bool]:
    """Return which leaves of ``(params, state)`` have the same bits on all workers.

    All workers compute those from the start and from the results of common sums.
    """

    def differs(eqn, given):
        if eqn.primitive.name == "optimization_barrier":
            return given
        if eqn.primitive is program.ORACLE:
            given = given[1:] if eqn.params["compressors"] else ["a gradient"]
        elif forms.axes_of(eqn):
            given = [] if _is_shared(eqn) else [eqn.primitive.name]
        return [_first(given)] * len(eqn.outvars)

    return [not x for x in _lasting_marks(make, model, n, differs, "a gradient")]


def _lasting_marks(
    make: Callable[[], Any],
    model: Any,
    n: int,
    rule: Callable[[Any, list[str]], list[str]],
    of_gradients: str,
) -> list[str]:
    """Return the marks that the leaves of ``(params, state)`` get in any step."""

    def trace(function):
        return jax.make_jaxpr(function, axis_env=[(AXIS, n)], return_shape=True)

    init, step, _ = program.traced(make, model, trace)
    count = len(init.in_avals)
    marks = []
    grown = flow.propagate(init, [""] * count, _first, rule)
    while grown != marks:
        marks = grown
        later = flow.propagate(step, marks + [of_gradients] * count, _first, rule)
        grown = list(map(max, marks, later))
    return marks


def _first(marks: Sequence[str]) -> str:
    return max(marks, default="")


def _is_shared(eqn: Any) -> bool:
    is_whole = not eqn.params.get("axis_index_groups")
    return eqn.primitive.name in _SAME_FOR_ALL and is_whole


@dataclasses.dataclass(frozen=True)
class Workers:
    """The n real workers, and those that the matrices have."""

    n: int
    is_reduced: bool

    @property
    def count(self) -> int:
        """The number of workers in the matrices."""
        return 2 if self.is_reduced else self.n

    @functools.cached_property
    def points(self) -> np.ndarray:
        """[n, count], the workers' values of a vector at which a step is read."""
        if not self.is_reduced:
            return np.eye(self.n)
        whole = np.random.default_rng(0).integers(2**30, size=self.n)
        deviations = (whole - np.roll(whole, 1)) / 2**30  # their sum is exactly 0
        return np.column_stack([np.ones(self.n), deviations])

    def rows(self, results: np.ndarray) -> np.ndarray:
        """Return a matrix [v * count, k] from v results [v, n, k] at the points."""
        if not self.is_reduced:
            return results.reshape(-1, results.shape[-1])
        largest = abs(self.points[:, 1]).argmax()
        points = np.tile(self.points, results.shape[-1] // 2)
        factors = results[:, largest] / points[largest]
        if not are_close(results, factors[:, None] * points):
            raise UnlikeWorkersError("it gives them different weights")
        mean = np.full((2, 2), 0.5)
        return np.kron(factors[:, ::2], mean) + np.kron(
            factors[:, 1::2], np.eye(2) - mean
        )

    def virtual(self, x: np.ndarray) -> np.ndarray:
        """Return [count, c, d] for real vectors [n, d]; products average over c."""
        return np.stack([x, 2 * x.mean(0) - x]) if self.is_reduced else x[:, None]


def are_close(a: np.ndarray, b: np.ndarray, tolerance: float = 1e-13) -> bool:
    """Compare matrices [rows, ..., columns] whose rows and columns have any units."""
    sizes = np.maximum(abs(a), abs(b))
    rows = sizes.max(tuple(range(1, a.ndim)), keepdims=True)
    columns = sizes.max(tuple(range(a.ndim - 1)), keepdims=True)
    slack = tolerance * np.minimum(rows, columns) + 1e-14 * np.maximum(rows, columns)
    return bool((abs(a - b) <= slack).all())
