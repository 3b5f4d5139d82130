"""Any mixing matrix, or a sequence of them, as a topology."""

from typing import Any

import numpy as np

from bagua_jax.topologies.base import TOLERANCE, Topology, mixing_step

__all__ = ["from_matrix"]

_SUM_AXES = {  # axes along which weights sum to 1
    "double": (1, 0),
    "row": (1,),
    "column": (0,),
}


def from_matrix(
    w: Any, *, stochastic: str = "double", name: str = "from_matrix"
) -> Topology:
    r"""Mix with given weights: :math:`x_i' = \sum_j W_{ij} x_j`.

    The messages are split into the fewest possible partial permutations, as many as the
    largest in- or out-degree: see :func:`~bagua_jax.topologies.base.weighted_step`.

    Args:
        w: [n, n], or [period, n, n], or a sequence of [n, n]: W_ij is the weight that
            worker i gives to the message of j. Dense or ``scipy.sparse``; weights are
            not negative. Rounding errors of float32, the default of ``jax.numpy``, are
            corrected: weights are rescaled until sums are exact.
        stochastic: ``"double"``: rows and columns sum to 1, as plain mixing needs.
            ``"column"``: only columns do, for push-sum on directed graphs, where each
            worker divides its mass between others. ``"row"``: only rows do; workers
            converge to a common value that is not the mean.
        name: name of the topology, also used in errors.

    Returns:
        A topology with one step per matrix. A worker sends one message to each worker
        that gives it a weight; the matrices may be disconnected (``connected``).

    Raises:
        ValueError: if W is not a square matrix of finite numbers >= 0, or sums are off
            by more than 1e-12 (float32: 1e-7 n); the error names step and row or
            column.

    Example:
        Worker 0 sends to both others, which only send to it:

        >>> push = [[1/3, 1/2, 1/2], [1/3, 1/2, 0], [1/3, 0, 1/2]]
        >>> topology = from_matrix(push, stochastic="column")
        >>> topology.doubly_stochastic, topology.max_degree, round(topology.messages, 2)
        (False, 2, 1.33)
    """
    if stochastic not in _SUM_AXES:
        raise ValueError(
            f"{name}: stochastic must be one of {', '.join(map(repr, _SUM_AXES))}; got "
            f"{stochastic!r}."
        )
    matrices, tolerance = _parse_matrices(w, name)
    for step, matrix in enumerate(matrices):
        _require_weights(matrix, step, stochastic, name, tolerance)
        if tolerance > TOLERANCE:
            matrices[step] = _renormalize(matrix, stochastic)
    steps = tuple(mixing_step(w, name) for w in matrices)
    return Topology(name, matrices.shape[1], steps)


def _parse_matrices(w: Any, name: str) -> tuple[np.ndarray, float]:
    """Return matrices [period, n, n] in float64, and the tolerance for their sums."""
    if hasattr(w, "is_directed"):
        raise ValueError(
            f"{name}: W must be a matrix, got a graph, {w}. Use "
            "topologies.from_networkx(graph), which computes weights."
        )
    try:
        found = np.asarray(w.toarray() if hasattr(w, "toarray") else w)
        if np.iscomplexobj(found):
            raise TypeError("they are complex")
        is_float32 = found.dtype == np.float32
        found = found.astype(np.float64)
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"{name}: W must be an array of real numbers: {error}."
        ) from None
    found = found[None] if found.ndim == 2 else found
    if found.ndim != 3 or found.shape[1] != found.shape[2] or not found.size:
        raise ValueError(
            f"{name}: W must be one matrix [n, n], or several of one size "
            f"[period, n, n]; got the shape {np.shape(w)}."
        )
    return found, found.shape[1] * 2.0**-23 if is_float32 else TOLERANCE


def _renormalize(w: np.ndarray, stochastic: str) -> np.ndarray:
    r"""Rescale weights so that rows, columns or both sum to 1 despite rounding errors.

    For ``"row"`` or ``"column"``, each row or column is divided by its sum. For
    ``"double"``, the new weights are :math:`W_{ij} (1 + u_i + v_j)`, where u and v are
    the smallest solution of the linear equations for the sums. Zeros and symmetry are
    preserved.
    """
    rows, columns = w.sum(1), w.sum(0)
    if stochastic == "row":
        return w / rows[:, None]
    if stochastic == "column":
        return w / columns[None]
    sums = np.block([[np.diag(rows), w], [w.T, np.diag(columns)]])
    u, v = np.split(np.linalg.lstsq(sums, 1 - np.diag(sums), rcond=None)[0], 2)
    return w * (1 + u[:, None] + v[None])


def _require_weights(
    w: np.ndarray, step: int, stochastic: str, name: str, tolerance: float
) -> None:
    if not (w >= 0).all():  # also rejects NaN
        i, j = np.argwhere(~(w >= 0))[0]
        raise ValueError(
            f"{name}: weights must be numbers >= 0, and W[{i}, {j}] of step {step} is "
            f"{w[i, j]}. If W = I - a L, a smaller `a` keeps the diagonal from being "
            "negative."
        )
    sums = [w.sum(0), w.sum(1)]
    for axis in _SUM_AXES[stochastic]:
        off = int(np.argmax(np.abs(sums[axis] - 1)))
        if not abs(sums[axis][off] - 1) <= tolerance:
            word = ("column", "row")[axis]
            cure = (
                "Normalize in float64. If only columns sum to 1, as push-sum needs, "
                "pass stochastic='column'; if only rows do, stochastic='row'."
            )
            if np.isin(w, (0, 1)).all():
                cure = (
                    "It looks like an adjacency matrix, without weights: use "
                    "topologies.from_networkx(graph), or from_edges(n, edges)."
                )
            raise ValueError(
                f"{name}: every {word} must sum to 1 within {tolerance:.1g}, and "
                f"{word} {off} of step {step} sums to {sums[axis][off]:.15g}. {cure}"
            )
