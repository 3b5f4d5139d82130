"""Running statistics among a model's leaves, which must be averaged, not extrapolated.

An outer step with momentum would carry a falling variance below zero. Statistics are
known by their type, ``nnx.BatchStat``. ``local_training`` adds those that it finds in
the program of a step.
"""

import contextlib
import itertools
import sys
from collections.abc import Callable, Sequence
from typing import Any

import jax

from bagua_jax._internal.workarounds.contexts import TraceContext

_PATHS = TraceContext[frozenset[tuple]]()


def including(model: Any, marks: Sequence[bool]) -> contextlib.AbstractContextManager:
    """Let the marked leaves of a model count as statistics inside of a ``with``."""
    paths = dict(jax.tree.leaves_with_path(model))
    return _PATHS(frozenset(itertools.compress(paths, marks)) or None)


def _is_typed(node: Any) -> bool:
    return isinstance(node, getattr(sys.modules.get("flax.nnx"), "BatchStat", ()))


def flags(tree: Any) -> list[bool]:
    """Return for each leaf of a tree like the model whether it is a statistic."""
    nodes = jax.tree.leaves(tree, is_leaf=_is_typed)
    typed = [_is_typed(node) for node in nodes for _ in jax.tree.leaves(node)]
    if (paths := _PATHS.value) is None:
        return typed
    pairs = zip(typed, jax.tree.leaves_with_path(tree), strict=True)
    return [yes or path in paths for yes, (path, _) in pairs]


def replaced(
    tree: Any, source: Any, change: Callable[[list], Any] = lambda arrays: arrays
) -> Any:
    """Give a tree the statistics of another one; its other leaves stay.

    Args:
        tree: a tree like the model.
        source: another one.
        change: a function of the list of the source's statistics, if there are any.
    """
    places = [k for k, yes in enumerate(flags(source)) if yes]
    if not places:
        return tree
    leaves, structure = jax.tree.flatten(tree)
    given = jax.tree.leaves(source)
    for k, x in zip(places, change([given[k] for k in places]), strict=True):
        leaves[k] = x
    return structure.unflatten(leaves)
