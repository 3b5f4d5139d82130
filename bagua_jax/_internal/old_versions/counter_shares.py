"""Convert the counters that ``local_training`` stored as each worker's share.

Up to 0.17.0, a worker added only its own rows to a counter of rows or tokens. It now
adds them n times. A state with such counters names them in its entry ``"totals"``,
which those versions lack. Each name has n numbers: zeros in the result of ``init``, and
ones
later.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
from jax.tree_util import keystr


def converted(arrays: Mapping[str, Any], like: Any) -> dict[str, Any]:
    """Convert stored arrays, which are given by their paths in ``like``."""
    arrays = dict(arrays)
    for place, node in jax.tree.leaves_with_path(like, is_leaf=_has_totals):
        if not _has_totals(node):
            continue
        leaves = jax.tree.leaves_with_path({k: node[k] for k in ("each", "totals")})
        each = {
            _name(path[1:]): (path, x) for path, x in leaves if path[0].key == "each"
        }
        for path, mark in [x for x in leaves if x[0][0].key == "totals"]:
            (n,) = mark.shape
            counter, wanted = each[path[-1].key]
            key = keystr((*place, *counter))
            if keystr((*place, *path)) not in arrays and key in arrays:
                arrays[key] = _total(arrays[key], n, np.ndim(wanted))
            arrays[keystr((*place, *path))] = np.ones(n, np.int32)
    return arrays


def from_leaves(leaves: list, like: Any) -> Any:
    """Return a state like ``like``, of any number of workers, from its stored leaves.

    The first array of ``like["each"]`` must be a parameter, as in a model of Keras.
    """
    old = jax.tree.structure(without_names(like))
    if not _has_totals(like) or len(leaves) != old.num_leaves:
        return jax.tree.structure(like).unflatten(leaves)
    marks = jax.tree.map(lambda _: np.ones(len(leaves[0])), like["totals"])
    paths = [keystr(path) for path, _ in jax.tree.leaves_with_path(like)]
    arrays = converted(dict(zip(paths, leaves, strict=False)), like | {"totals": marks})
    return jax.tree.structure(like).unflatten([arrays[path] for path in paths])


def _total(shares: Any, n: int, ndim: int) -> Any:
    """Convert shares. An uneven start has given some of them a worker axis."""
    if np.ndim(shares) > ndim:
        return shares.sum(0, dtype=shares.dtype)
    return shares * np.array(n, shares.dtype)


def refuse_old(state: Mapping[str, Any], names: Mapping[str, Any]) -> None:
    """Raise ``ValueError`` if a state does not say that these counters hold totals."""
    marks = jax.tree.leaves(state.get("totals"))
    is_abstract = isinstance(jax.tree.leaves(state["each"])[0], jax.ShapeDtypeStruct)
    marks = [x for x in marks if is_abstract or not isinstance(x, jax.ShapeDtypeStruct)]
    if names and not marks:
        raise _refusal(names)


def refuse_mixed(
    state: Mapping[str, Any],
    first: Mapping[str, tuple[Any, Any]],
    fetch: Callable[[Any], np.ndarray],
) -> None:
    """Refuse old counters that a lenient restore has put into the result of ``init``.

    Args:
        state: of ``local_training``.
        first: for the name of each counter, its array, and its value after ``init``.
        fetch: copies an array to the host.
    """
    if any(fetch(x).any() for x in jax.tree.leaves(state["totals"])):
        return
    if any((fetch(now) != value).any() for now, value in first.values()):
        raise _refusal(first)


def without_names(like: Any) -> Any:
    """Return a tree as those versions stored it, without the entry ``"totals"``."""

    def without(node):
        return node | {"totals": None} if _has_totals(node) else node

    return jax.tree.map(without, like, is_leaf=_has_totals)


def _refusal(names: Mapping[str, Any]) -> ValueError:
    return ValueError(
        f"local_training: this state does not say that its counter {next(iter(names))} "
        "holds the total of all workers. Up to version 0.17 it held one worker's "
        "share. Read such a checkpoint without a target, and convert it: state = "
        "bagua_jax.saving.upgrade(stored, step.init(first, batch)). To set a counter "
        "yourself, use step.replace."
    )


def _has_totals(node: Any) -> bool:
    return isinstance(node, dict) and {"each", "exchange", "totals"} <= node.keys()


def _name(path: tuple) -> str:
    return keystr(path, simple=True, separator="/")
