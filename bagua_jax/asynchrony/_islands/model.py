"""The arrays of an island's model: their names, kinds and fragments."""

import itertools
import math
import operator
import re
import sys
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from bagua_jax._internal.selecting import select

# The names of running statistics in Flax, in PyTorch and Keras, and in Haiku.
_STATISTIC = re.compile(
    r"(?<![a-z])(batch_stats|(running|moving)_?(mean|var|variance|std)|(mean|var)_ema)"
    r"(?![a-z])",
    re.IGNORECASE,
)
_VARIANCE = re.compile(r"(?<![a-z])(?<!log_)(var|variance)s?(?![a-z])", re.IGNORECASE)


class Array(NamedTuple):
    """The description of one leaf of the parameters."""

    path: str  # as ``jax.tree_util.keystr`` writes it
    dtype: str
    shape: Sequence[int]
    is_statistic: bool = False

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @property
    def kind(self) -> str:
        """The dtype and the shape, as text."""
        return f"{self.dtype}{list(self.shape)}"


def arrays_of(params: Any, caller: str) -> list[Array]:
    """Describe the leaves of a tree.

    Raises:
        ValueError: if a leaf is not an array of floats.
    """
    found = []
    for path, leaf in jax.tree.leaves_with_path(params):
        name = jax.tree_util.keystr(path)
        if not (hasattr(leaf, "dtype") and jnp.issubdtype(leaf.dtype, jnp.inexact)):
            raise ValueError(
                f"{caller}: params must be arrays of floats, and params{name} is of "
                f"type {getattr(leaf, 'dtype', type(leaf).__name__)}. Pass the trained "
                "arrays and their statistics only, such as nnx.state(model, "
                "nnx.Any(nnx.Param, nnx.BatchStat)) or eqx.filter(model, "
                "eqx.is_inexact_array)."
            )
        found.append(Array(name, str(leaf.dtype), list(leaf.shape)))
    return found


def describe(
    params: Any,
    statistics: Callable[[Any], Any] | None,
    fragments: int,
    init: Callable[[Any], Any],
) -> list[Array]:
    """Describe the leaves of an island's parameters, and check them.

    ``init`` is the outer optimizer's. If it has a label for each leaf, statistics
    included, the optimizer handles them itself, and none is recognized by default.
    """
    arrays = arrays_of(params, "Island")
    chosen = _statistics_of(params, statistics)
    arrays = marked(arrays, chosen)
    first = [arrays[k] for k in divide(arrays, fragments)[0]]
    if chosen and statistics is None:
        try:
            jax.eval_shape(
                init, [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in first]
            )
        except ValueError:
            return marked(arrays, ())
    return arrays


def marked(arrays: Sequence[Array], statistics: Collection[int]) -> list[Array]:
    """Return the arrays with only those at some indices marked as statistics."""
    return [x._replace(is_statistic=k in statistics) for k, x in enumerate(arrays)]


def statistics_in(arrays: Sequence[Array]) -> list[int]:
    """Return the indices of the arrays that are marked as statistics."""
    return [k for k, x in enumerate(arrays) if x.is_statistic]


def possible_variance(params: Any) -> str | None:
    """Return the path of an array that may be a running variance, but is not declared.

    It has the name of a variance. Or it has no name, as in Keras' lists, and is a
    positive vector after one of its length, in a sequence that has only vectors.
    """

    def is_vectors(node: Any) -> bool:
        is_sequence = type(node) in (list, tuple)
        return is_sequence and all(getattr(x, "ndim", None) == 1 for x in node)

    declared = _statistics_of(params, None)
    follows_its_like = []
    for node in jax.tree.leaves(params, is_leaf=is_vectors):
        shapes = [x.shape for x in jax.tree.leaves(node)]
        follows_its_like += map(operator.eq, shapes, [None, *shapes])
    for k, (keys, x) in enumerate(jax.tree.leaves_with_path(params)):
        path = jax.tree_util.keystr(keys)
        names = [word for word in _words(path) if not word.isdigit()]
        is_named = bool(names and _VARIANCE.search(names[-1]))
        if k not in declared and (is_named or (follows_its_like[k] and (x > 0).all())):
            return path
    return None


def _statistics_of(params: Any, selector: Callable[[Any], Any] | None) -> set[int]:
    """Return the indices of the leaves that are statistics.

    Without a selector, these are the leaves that a library declares by type or by name.
    """
    if selector is not None:
        return _selected(params, selector)
    types = (
        getattr(sys.modules.get("flax.nnx"), "BatchStat", ()),
        getattr(sys.modules.get("equinox.nn"), "State", ()),
    )
    nodes = jax.tree.leaves_with_path(params, is_leaf=lambda x: isinstance(x, types))
    flags = [
        isinstance(node, types) or _STATISTIC.search(jax.tree_util.keystr(path))
        for path, node in nodes
        for _ in jax.tree.leaves(node)
    ]
    return {k for k, flag in enumerate(flags) if flag}


def _selected(params: Any, selector: Callable[[Any], Any]) -> set[int]:
    try:
        if not jax.tree.leaves(selector(params)):
            return set()
        return set(select(selector, params, "Island").indices)
    except (TypeError, ValueError) as error:
        raise ValueError(
            "Island: statistics must be a function that returns some arrays of params, "
            f"unchanged and each one once; got {selector!r:.100}. Pass, for example, "
            "statistics=lambda params: params['norm']."
        ) from error


def divide(arrays: Sequence[Array], fragments: int) -> list[list[int]]:
    """Return the indices of each fragment's leaves. Statistics make one more, the last.

    Raises:
        ValueError: if there are fewer trained arrays than fragments.
    """
    trained = [k for k, x in enumerate(arrays) if not x.is_statistic]
    if len(trained) < fragments:
        raise ValueError(
            f"Island: fragments must be at most the {len(trained)} arrays of params "
            f"that are not statistics, got {fragments}. An array is never split."
        )
    others = statistics_in(arrays)
    return [trained[p::fragments] for p in range(fragments)] + [others] * bool(others)


def first_difference(own: Sequence[Array], here: str, run: Sequence[Array]) -> str:
    """Describe the first array that differs from the run's; empty if none does."""
    for k, (one, other) in enumerate(itertools.zip_longest(own, run)):
        if one is None or other is None or _words(one.path) != _words(other.path):
            names = [
                "missing" if x is None else f"params{x.path}" for x in (one, other)
            ]
            what = f"array {k} of the model"
        elif one.kind != other.kind:
            names = [repr(x.kind) for x in (one, other)]
            what = f"params{one.path} of the model"
        elif one.is_statistic != other.is_statistic:
            names = [
                "a statistic" if x.is_statistic else "trained" for x in (one, other)
            ]
            what = f"params{one.path}"
        else:
            continue
        return f"{what} is {names[0]} in {here} and {names[1]} in the run"
    return ""


def _words(path: str) -> list[str]:
    """Split a path into keys, without the container types and Flax's ``.value``."""
    return re.findall(r"[^][.'\"]+", re.sub(r"\.(raw_)?value$", "", path))
