"""List the arrays that suffer most from compression."""

from collections.abc import Mapping

import numpy as np

from bagua_jax._internal.text.columns import columns

_BY_ERROR = 5  # rows with the largest errors
_BY_ZEROS = 3  # rows with the most zeros; a small error can hide many of them


def table(changes: Mapping[str, tuple[np.ndarray, np.ndarray]]) -> str:
    """Describe the worst arrays, given each one's change in the plain and the new step.

    Example:
        >>> plain, new = np.array([4.0, 3.0, 0.0]), np.array([4.0, 0.0, 0.0])
        >>> print(table({"w": (plain, new)}))  # doctest: +ELLIPSIS
        arrays whose change in this step differs most (1 of 1 that differ):
          array  relative error  became zero
          w              60.00%        50.0%
        ...
    """
    if not changes:
        return ""
    errors = {name: _relative_error(*pair) for name, pair in changes.items()}
    zeros = {name: _share_of_zeros(*pair) for name, pair in changes.items()}
    by_error = sorted(changes, key=lambda name: -errors[name])
    by_zeros = sorted(by_error, key=lambda name: -zeros[name])
    chosen = {*by_error[:_BY_ERROR], *by_zeros[:_BY_ZEROS]}
    rows = [("array", "relative error", "became zero")]
    for name in filter(chosen.__contains__, by_error):
        error = f"{errors[name]:.2%}" if errors[name] < np.inf else "only here"
        rows.append((name, error, f"{zeros[name]:.1%}"))
    count = f"{len(chosen)} of {len(changes)} that differ"
    lines = [
        f"arrays whose change in this step differs most ({count}):",
        *columns(rows, "<>>").splitlines(),
        "Momentum and weight decay hide zeros; return the gradients to see all.",
    ]
    return "\n  ".join(lines)


def _relative_error(plain: np.ndarray, new: np.ndarray) -> float:
    length = np.linalg.norm(plain)
    return float(np.linalg.norm(new - plain) / length) if length else np.inf


def _share_of_zeros(plain: np.ndarray, new: np.ndarray) -> float:
    """Return the share of the nonzero entries that are zero in the new step."""
    return float(np.mean(new[plain != 0] == 0)) if plain.any() else 0.0
