"""Turn "this expression is never negative" into conditions of a semidefinite program.

Every vector of a few steps is a combination of N *variables*: the coordinates of the
first state, then the inputs, which are gradients of phi and errors of compressors. So a
vector is a row [N], and an expression is ``w' Q w + q . values``, for the variables w
and the values of phi. Q and q are linear in the unknowns of the program.

Each assumption on losses and compressors is such an expression too, and is known to be
positive or zero. Subtract each, times an unknown multiplier, which must be positive
unless the assumption is an equation. If the Q that remains is positive definite and the
q is positive, the expression is never negative, because phi is not (the S-procedure).

Workers that are alike are reduced to two virtual ones: see ``_proofs.symmetry``.
Swapping them is a reflection S of the variables, which leaves our expressions as they
are. Averaging a certificate with its mirror image gives another one. Therefore:

- the second worker's assumptions get the multipliers of the first, and are not listed;
- Q becomes (Q + S Q S) / 2. That has two *blocks*, which equal those of Q: one for the
  workers' means (S w = w), and one for their deviations (S w = -w);
- the two workers' values of phi get one coefficient, of which only the sign matters.
"""

from typing import NamedTuple

import numpy as np

from bagua_jax.theory._nonconvex.semidefinite import Conditions, Terms
from bagua_jax.theory._proofs import certificate
from bagua_jax.theory._proofs.period import Input, Point


class Lyapunov(NamedTuple):
    """The unknowns of V: a quadratic form of a point's s rows, plus values of phi.

    Attributes:
        blocks: see :func:`symmetry_blocks`; each is [b, s].
        coefficients: for each block, the unknowns that multiply the products of its
            rows i <= j, in the order of ``np.triu_indices(b)``.
        loss_weights: for each worker, the unknown that multiplies phi at its model.
    """

    blocks: list[np.ndarray]
    coefficients: list[np.ndarray]
    loss_weights: np.ndarray


class Inequality:
    """An expression that is built term by term, and must then never be negative.

    Args:
        inputs: those of the steps, which are the last variables.
        swap: [r, r], the reflection S of the first r variables.

    Attributes:
        variables: [N, N], the row of each variable.
    """

    def __init__(self, inputs: list[Input], swap: np.ndarray):
        self.inputs = inputs
        self.variables = np.eye(len(swap) + len(inputs))
        self._blocks = symmetry_blocks(swap, [each.is_twin for each in inputs])
        self._terms_by_block: list[list[Terms]] = [[] for _ in self._blocks]
        self._loss_unknowns: list[np.ndarray] = []  # each [k]
        self._loss_rows: list[np.ndarray] = []  # each [k, N], their parts of q

    def add_squares(self, unknown: int, rows: np.ndarray, factor: float) -> None:
        """Add factor * unknown * the sum of the squared norms of rows [k, N]."""
        self._add_products(np.full(len(rows), unknown), rows, rows, factor)

    def add_losses(self, unknowns: np.ndarray, point: Point, factor: float) -> None:
        """Add factor * unknowns[i] * phi(model of worker i), for all workers."""
        self._loss_unknowns.append(unknowns)
        self._loss_rows.append(factor * self.variables[point.losses])

    def add_function(self, function: Lyapunov, point: Point, factor: float) -> None:
        """Add factor * V(point) * the probability of that point."""
        factor *= point.probability
        for block, unknowns in zip(function.blocks, function.coefficients, strict=True):
            i, j = np.triu_indices(len(block))
            left = block[i] @ point.rows
            right = block[j] @ point.rows
            self._add_products(unknowns, left, right, factor)
        self.add_losses(function.loss_weights, point, factor)

    def require_nonnegative(self, conditions: Conditions) -> None:
        """Add the multipliers of the assumptions, and the conditions on Q and q."""
        forms, loss_rows, is_inequality = certificate.assumptions(
            self.inputs, len(self.variables), of_twins=False
        )
        multipliers = conditions.unknowns(len(forms))
        for multiplier in multipliers[is_inequality]:
            conditions.require_positive([multiplier], [1.0])

        for terms, block in zip(self._terms_by_block, self._blocks, strict=True):
            sizes = abs(block) @ abs(forms) @ abs(block.T)
            subtracted = Terms(multipliers, -block @ forms @ block.T, sizes)
            conditions.require([*terms, subtracted])

        unknowns = np.concatenate([*self._loss_unknowns, multipliers])
        rows = np.concatenate([*self._loss_rows, -loss_rows])
        for columns in self._columns_of_losses():
            conditions.require_positive(unknowns.repeat(len(columns)), rows[:, columns])

    def _columns_of_losses(self) -> list[list[int]]:
        """Return the places of phi's values in q; twins, which are added, together."""
        gradients = {each.variable for each in self.inputs if each.worker >= 0}
        twins = {each.variable for each in self.inputs if each.is_twin}
        return [
            [k, k + 1] if k + 1 in twins else [k] for k in sorted(gradients - twins)
        ]

    def _add_products(
        self, unknowns: np.ndarray, left: np.ndarray, right: np.ndarray, factor: float
    ) -> None:
        """Add factor * unknowns[k] * <left[k], right[k]> for each k."""
        for terms, block in zip(self._terms_by_block, self._blocks, strict=True):
            products = _outer(left @ block.T, right @ block.T)
            sizes = _outer(abs(left) @ abs(block.T), abs(right) @ abs(block.T))
            terms.append(Terms(unknowns, factor * products, abs(factor) * sizes))


def symmetry_blocks(swap: np.ndarray, is_twin: list[bool]) -> list[np.ndarray]:
    """Return orthonormal rows for the workers' means, and for their deviations.

    Without virtual workers there is one block, the identity.

    Args:
        swap: [r, r], the reflection S of the state's coordinates.
        is_twin: for each input, whether S exchanges it with the one before it.
    """
    r = len(swap)
    reflection = np.eye(r + len(is_twin))
    if not any(is_twin):
        return [reflection]
    reflection[:r, :r] = swap
    for k in r + np.flatnonzero(is_twin):
        reflection[[k - 1, k]] = reflection[[k, k - 1]]
    signs, vectors = np.linalg.eigh(reflection)
    return [vectors.T[signs > 0], vectors.T[signs < 0]]


def _outer(left: np.ndarray, right: np.ndarray) -> np.ndarray:
    """Return the outer products [k, b, b] of two sets of rows [k, b]."""
    return left[:, :, None] * right[:, None, :]
