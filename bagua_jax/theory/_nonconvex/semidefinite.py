"""Minimize a linear cost while matrices stay positive definite, and check the result.

A certificate spans more digits than the solver has, so one call often stops early.
Each *round* therefore solves only roughly, in the units of the last round's answer:
there, that answer is zero and each of its matrices is the identity.
"""

import functools
import importlib
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from bagua_jax._internal.text.slow_loops import counted
from bagua_jax.theory._proofs.certificate import is_definite, worst_error

ONE = 0
"""The index of the unknown that is always 1."""

_ROUNDS = 12
_PRECISION = 1e-5  # of the cost, relative
_ROUNDING = 1e-13  # of each term of a matrix, relative
_PROGRESS = 1e-3  # the factor by which a round shrinks the duality gap
_SETTINGS = {
    "verbose": False,
    "max_threads": 1,
    "direct_solve_method": "faer",
    "equilibrate_enable": False,
    "chordal_decomposition_enable": False,
    "static_regularization_constant": 1e-13,  # more stalls at small learning rates
    "max_iter": 40,
    "tol_gap_rel": _PROGRESS,
    "tol_feas": 1e-7,
}


class Terms(NamedTuple):
    """A sum of matrices [k, N, N], each multiplied by one of the unknowns [k].

    ``sizes`` are the matrices without any cancellation, which bound their rounding.
    """

    unknowns: np.ndarray
    matrices: np.ndarray
    sizes: np.ndarray

    def at(self, values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the sum, and the largest rounding error of each entry."""
        factors = values[self.unknowns]
        return self.matrices.T @ factors, self.sizes.T @ abs(_ROUNDING * factors)


class Conditions:
    """Symmetric matrices that are linear in the unknowns, and must be definite."""

    def __init__(self) -> None:
        self.count = 1
        self.sums: list[Terms] = []

    def unknowns(self, count: int) -> np.ndarray:
        """Return the indices of new unknowns."""
        self.count += count
        return np.arange(self.count - count, self.count)

    def unknown(self) -> int:
        """Return the index of a new unknown."""
        return self.unknowns(1).item()

    def require(self, parts: list[Terms]) -> None:
        """Require that the sum of all parts is a positive definite form."""
        unknowns, matrices, sizes = map(np.concatenate, zip(*parts, strict=True))
        is_used = sizes.any((1, 2))
        matrices, sizes = ((x + x.mT)[is_used] / 2 for x in (matrices, sizes))
        self.sums.append(Terms(unknowns[is_used], matrices, sizes))

    def require_positive(self, unknowns: ArrayLike, factors: ArrayLike) -> None:
        """Require that a weighted sum of unknowns is positive."""
        matrices = np.reshape(factors, (-1, 1, 1))
        self.require([Terms(np.asarray(unknowns), matrices, abs(matrices))])

    def hold(self, values: np.ndarray) -> bool:
        """Return whether all are definite by more than rounding can explain."""
        if values[ONE] != 1 or not np.isfinite(values).all():
            return False
        return all(is_definite(*terms.at(values)) for terms in self.sums)


class _Answer(NamedTuple):
    """The unknowns, matrices W with W' S W = 1 for each sum S, and the duality gap."""

    values: np.ndarray
    units: list[np.ndarray]
    gap: float


def minimize(
    costs: np.ndarray,
    conditions: Conditions,
    precision: float = _PRECISION,
    caller: str = "nonconvex_bound",
) -> np.ndarray | None:
    """Return the cheapest unknowns that were found to meet the conditions, if any.

    ``precision`` is that of the cost, relative. ``caller`` is named in the progress.
    """
    units = [np.eye(terms.matrices.shape[1]) for terms in conditions.sums]
    answer = _Answer(np.eye(1, conditions.count, ONE)[0], units, abs(costs).max())
    best = None
    for k in counted(range(_ROUNDS), caller + ": round {} of at most {}"):
        answer = _improved(answer, costs, conditions, is_first=k == 0)
        if answer is None:
            break
        if conditions.hold(answer.values):
            cost = costs @ answer.values
            if best is None or cost < costs @ best:
                best = answer.values
            if answer.gap < precision * cost:
                break
    return best


def _improved(
    last: _Answer, costs: np.ndarray, conditions: Conditions, *, is_first: bool
) -> _Answer | None:
    """Run a round. Return ``None`` if the solver finds the conditions impossible."""
    slopes, offsets = _in_units(last, conditions)
    norms = np.sqrt(slopes.power(2).sum(0))
    scales = 1 / np.where(norms > (1 if is_first else 0), norms, 1)
    slopes = (slopes * scales).tocsc()
    rows = [len(unit) for unit in last.units]
    identities = [_packed(np.eye(count)) for count in rows]
    # The matrices and their duals keep a margin. The first makes up for the solver's
    # errors, and the second keeps unknowns without a cost from growing.
    margin = np.concatenate(identities) * (0 if is_first else _PROGRESS)
    scaled_gap = 1 if is_first else sum(rows)
    cost_unit = last.gap / scaled_gap
    solution = _solve(
        costs[1:] * scales / cost_unit + margin @ slopes,
        slopes,
        offsets - margin,
        rows,
        _PROGRESS * scaled_gap,
    )
    if solution is None:
        return None
    change, matrices, duals = solution
    ends = np.cumsum([len(each) for each in identities])
    units = [
        unit @ _inverse_root(_unpacked(entries, len(unit)))
        for unit, entries in zip(
            last.units, np.split(matrices + margin, ends[:-1]), strict=True
        )
    ]
    gap = cost_unit * float((matrices + margin) @ (duals + margin))
    return _Answer(last.values + np.append(0, scales * change), units, gap)


def _in_units(last: _Answer, conditions: Conditions) -> tuple[Any, np.ndarray]:
    """Return all matrices as ``slopes @ change + offsets``, with room for rounding."""
    from scipy import sparse

    slopes = []
    offsets = []
    for terms, unit in zip(conditions.sums, last.units, strict=True):
        matrix, error = terms.at(last.values)
        if np.diag(error).all():
            matrix = matrix - 4 * worst_error(error)
        offsets.append(_packed(unit.T @ matrix @ unit))
        entries = _packed(unit.T @ terms.matrices @ unit)
        term, entry = np.nonzero(entries)
        places = entry, terms.unknowns[term]
        shape = entries.shape[1], conditions.count
        slopes.append(sparse.csr_array((entries[term, entry], places), shape))
    return sparse.csc_array(sparse.vstack(slopes))[:, 1:], np.concatenate(offsets)


def _solve(
    costs: np.ndarray, slopes: Any, offsets: np.ndarray, rows: list[int], gap: float
) -> list[np.ndarray] | None:
    """Return the solver's unknowns, and its packed matrices and their duals."""
    from scipy import sparse

    clarabel = importlib.import_module("clarabel")  # it has no types
    settings = clarabel.DefaultSettings()
    for name, value in {**_SETTINGS, "tol_gap_abs": gap}.items():
        setattr(settings, name, value)
    no_squares = sparse.csc_array((len(costs), len(costs)))
    cones = [clarabel.PSDTriangleConeT(count) for count in rows]
    solver = clarabel.DefaultSolver(
        no_squares, costs, -slopes, offsets, cones, settings
    )
    solution = solver.solve()
    results = [np.array(each) for each in (solution.x, solution.s, solution.z)]
    is_finite = all(np.isfinite(each).all() for each in results)
    return results if is_finite and "Infeasible" not in str(solution.status) else None


def _inverse_root(matrix: np.ndarray) -> np.ndarray:
    values, vectors = np.linalg.eigh(matrix)
    return vectors / np.sqrt(np.maximum(values, 1e-12))


def _packed(matrices: np.ndarray) -> np.ndarray:
    """Return the triangles of symmetric matrices, as the solver stores them."""
    rows, columns, weights = _triangle(matrices.shape[-1])
    return matrices[..., rows, columns] * weights


@functools.cache
def _triangle(size: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    rows, columns = np.nonzero(np.tri(size))
    return rows, columns, np.where(rows == columns, 1, 2**0.5)


def _unpacked(entries: np.ndarray, size: int) -> np.ndarray:
    lower = np.tri(size)
    lower[lower > 0] = entries / _packed(lower)
    return lower + np.tril(lower, -1).T
