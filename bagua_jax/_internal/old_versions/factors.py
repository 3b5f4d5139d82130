"""Draw the factors Q of PowerSGD again, where 0.17 and earlier had other matrices.

The algorithm cut each leaf before its last axis, and the compressor reshaped a whole
bucket. A factor is only the start of a power iteration. The errors are trees like the
parameters, so they stay as they are.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np

_NO_BASIS = (1, 1)
_OF_A_BUCKET = re.compile(r".*\bcodec\W\d+\W*")


def outdated(arrays: Mapping[str, Any], likes: Mapping[str, Any]) -> list[str]:
    """Name the factors that are stored for other matrices, or not at all.

    Args:
        arrays: the stored arrays or their shapes, by path; or by the names of
            ``exchange_state``.
        likes: today's shapes, by the same names.
    """
    return [
        name
        for name, like in likes.items()
        if _had_another_cut(name, arrays, likes)
        or (_OF_A_BUCKET.fullmatch(name) and _has_other_rows(arrays.get(name), like))
    ]


def recut(arrays: Mapping[str, Any], likes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stored arrays with new factors for those that are :func:`outdated`."""
    return {**arrays, **{name: _drawn(likes[name]) for name in outdated(arrays, likes)}}


def _has_other_rows(stored: Any, like: Any) -> bool:
    if like.dtype != np.float32 or len(like.shape) < 2:
        return False
    if len(getattr(stored, "shape", ())) != len(like.shape):
        return False
    rows, rank = like.shape[-2:]
    # A factor is tall, unlike another compressor's vectors with a row for each worker.
    is_tall = min(rows, stored.shape[-2]) > rank
    return is_tall and stored.shape[-1] == rank and stored.shape[-2] != rows


def _had_another_cut(
    name: str, arrays: Mapping[str, Any], likes: Mapping[str, Any]
) -> bool:
    """Return whether a leaf has no factor, or one for its last axis, unlike today."""
    for error in _errors_of(name):
        if error in likes and len(likes[name].shape) > 1:
            columns, rank = likes[name].shape[-2:]
            last = likes[error].shape[-1:]
            stored = arrays[name].shape[-2:] if name in arrays else _NO_BASIS
            is_old = stored in (_NO_BASIS, (0, rank), (*last, rank))
            return is_old and (columns,) != last
    return False


def _errors_of(name: str) -> Iterator[str]:
    """Yield the names that a factor's error may have; parameters have any names."""
    for found in re.finditer(r"\bbasis\b", name):
        yield f"{name[: found.start()]}error{name[found.end() :]}"


def _drawn(like: Any) -> np.ndarray:
    """Draw a factor that is equal in all processes, and for all workers."""
    q = np.random.default_rng(0).standard_normal(like.shape[-2:])
    return np.broadcast_to(q, like.shape).astype(like.dtype)


def as_released(state: Any, width: int) -> Any:
    """Give the factors of a ``PowerSGDState`` the shapes by which runs are known.

    Placeholders were empty, with the shape [0, rank]; ``width`` is the default rank.
    """
    shapes = {q.shape[-2:] for q in jax.tree.leaves(state.basis)} - {_NO_BASIS}
    rank = shapes.pop()[-1] if shapes else width

    def empty(q):
        if q.shape[-2:] != _NO_BASIS:
            return q
        return jax.ShapeDtypeStruct((*q.shape[:-2], 0, rank), q.dtype)

    return state._replace(basis=jax.tree.map(empty, state.basis))
