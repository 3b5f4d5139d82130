"""Find the directions of z that a run can move, and that its parameters show."""

import numpy as np

from bagua_jax.theory._derived.minibatches import RoundNoise
from bagua_jax.theory._derived.stability import sandwich

_FAINT = 2e-6  # a direction with a smaller share of a vector is a rounding error
_FEW = 64  # entries that are not worth a search for copies


def that_matter(
    matrices: np.ndarray,
    reach: np.ndarray,
    starts: np.ndarray,
    params: int,
    batches: RoundNoise | None,
) -> tuple[np.ndarray, np.ndarray]:
    """Return the map [r, m] to the weights of these directions, and their basis [m, r].

    Args:
        matrices: [1 + K, m, m], a round's mean matrix and its random parts.
        reach: [m, m], the covariance that noise in the gradients adds.
        starts: [m, k], states from which runs begin.
        params: number of parameters, which are the first entries.
        batches: the noise of sampled rows. Through it, the parameters within a round
            show at its end, also if their mean effect cancels.
    """
    kept, labels = np.unique(_originals(matrices, reach, starts), return_inverse=True)
    copies = np.eye(len(kept))[labels]
    matrices = matrices[:, kept] @ copies
    scale, basis = _reached(matrices, reach[np.ix_(kept, kept)], starts[kept])
    right = scale[:, None] * basis
    shown = right[kept < params] / scale[kept < params].max()
    source = shown.T @ shown
    for view in batches.views(right[labels])[1:] if batches and right.size else ():
        shown = np.vstack([*view]) / max(abs(view).max(), scale[kept < params].max())
        source += np.nan_to_num(shown.T @ shown)
    inner = basis.T / scale @ matrices @ right
    basis = basis @ _span(inner.swapaxes(1, 2), source, rescale=False)[1]
    left = basis.T / scale @ (copies / copies.sum(0)).T
    return left, (scale[:, None] * basis)[labels]


def reaches(matrices: np.ndarray, reach: np.ndarray, params: int) -> bool:
    """Return whether gradients ever move a parameter; see :func:`that_matter`."""
    if not (np.isfinite(matrices).all() and np.isfinite(reach).all()):
        return False
    _, basis = _span(matrices, reach)
    return bool((abs(basis[:params]) > _FAINT).any())


def _originals(
    matrices: np.ndarray, reach: np.ndarray, starts: np.ndarray
) -> np.ndarray:
    """Return for each entry the first one that equals it after every round.

    Each worker has a copy of a server's state, so most entries may be copies.
    """
    m = len(reach)
    if m <= _FEW:
        return np.arange(m)
    rng = np.random.default_rng(0)

    def equal(matrix: np.ndarray, vector: np.ndarray) -> np.ndarray:
        values = matrix @ vector
        return abs(values[:, None] - values) <= 1e-14 * (abs(matrix) @ abs(vector))

    is_same = equal(reach, rng.standard_normal(m))
    is_same &= equal(starts, rng.standard_normal(starts.shape[1]))
    sample = np.tensordot(rng.standard_normal(len(matrices)), matrices, 1)
    while True:
        originals = is_same.argmax(1)
        is_same &= equal(sample, rng.standard_normal(m)[originals])
        if (is_same.argmax(1) == originals).all():
            return originals


def _reached(
    matrices: np.ndarray, reach: np.ndarray, starts: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    scale, basis = _span(matrices, reach)
    # Most starts move only in directions that gradients reach too.
    moved = np.hstack([*moves(matrices, starts)])
    sizes = np.hstack([*abs(matrices) @ abs(starts) + abs(starts)])
    fitted = scale[:, None] * (basis @ (basis.T @ (moved / scale[:, None])))
    if (abs(moved - fitted) > _FAINT * sizes.max(0)).any():
        weight = np.trace(reach) or 1.0
        scale, basis = _span(
            matrices, reach / weight + moved @ moved.T / np.sum(moved**2)
        )
    return scale, basis


def moves(matrices: np.ndarray, columns: np.ndarray) -> np.ndarray:
    """Return the mean change of columns of z in a round, and its random parts."""
    changes = matrices @ columns
    changes[0] -= columns
    return changes


def _span(
    matrices: np.ndarray, source: np.ndarray, rescale: bool = True
) -> tuple[np.ndarray, np.ndarray]:
    """Return the directions that products of the matrices reach from a covariance.

    Returns:
        The typical size [m] of each entry, and an orthonormal basis [m, r] for entries
        that are divided by it. A small learning rate thus hides no direction.
    """
    total, rank, quiet = source, -1, 0
    scale, basis = np.ones(len(source)), np.zeros((len(source), 0))
    rng = np.random.default_rng(0)
    patience = 2 if len(matrices) == 1 else 8
    while total.any() and quiet < patience and rank < len(source):
        for _ in range(2):
            later = sandwich(_sketch(matrices, rng), total)
            # In an unstable round, growth must not drown the first directions.
            growth = _growth(later, total)
            total = total + later / max(growth, 1.0)
        sizes = np.sqrt(total.diagonal().clip(0))
        is_reached = sizes > 1e-13 * sizes.max()
        if rescale:
            scale = np.where(is_reached, sizes, sizes.max())
        values, axes = np.linalg.eigh(total / np.outer(scale, scale))
        # Drop rounding errors: in a conserved direction they outgrow all that decays.
        kept = values > 1e-13 * values[-1]
        root = (scale * is_reached)[:, None] * axes[:, kept] * np.sqrt(values[kept])
        total = root @ root.T
        basis = axes[:, values > _FAINT**2 * values[-1]]
        quiet = quiet + 1 if basis.shape[1] <= rank else 0
        rank = max(rank, basis.shape[1])
    return scale, basis


def _sketch(matrices: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Replace many random parts by four sums; over some passes they reach as far."""
    if len(matrices) <= 32:
        return matrices
    weights = rng.standard_normal((4, len(matrices) - 1)) / 2
    return np.concatenate([matrices[:1], np.tensordot(weights, matrices[1:], 1)])


def _growth(later: np.ndarray, earlier: np.ndarray) -> float:
    """Return by how much the entries that were reached have grown, in the median."""
    is_reached = earlier.diagonal() > 1e-26 * earlier.max()
    return float(
        np.median(later.diagonal()[is_reached] / earlier.diagonal()[is_reached])
    )
