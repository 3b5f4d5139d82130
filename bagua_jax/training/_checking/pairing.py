"""Pair the leaves of two trees by their names and shapes."""

import functools
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from jax.tree_util import SequenceKey

from bagua_jax.training._checking.arrays import Containers, Path
from bagua_jax.training._checking.steps import IN_PLACE

Shapes = Mapping[Path, tuple[int, ...]]


def pair_up(plain: Shapes, new: Shapes) -> dict[Path, Path]:
    """Map paths of the plain arrays to those of the new ones.

    The new step may nest its results differently: Adam's moments move when an algorithm
    is chained before it. So arrays are paired in order by the names in their paths, if
    both steps have equally many of them; the others by their whole path, or else by as
    many of its last names as possible. A new array may have a worker axis.
    """
    pairs: dict[Path, Path] = {}
    longest = max(map(len, plain), default=0)
    ends = [functools.partial(_last_names, count=n) for n in range(longest, 0, -1)]
    for label in (names, lambda k: k, *ends):
        for left, right in _groups(plain, new, pairs, label):
            fit = all(map(_fits, map(plain.get, left), map(new.get, right)))
            if fit and len(left) == len(right):
                pairs.update(zip(left, right, strict=True))
                continue
            for axes in (0, 1):
                for shape in dict.fromkeys(plain[k] for k in left):
                    taken = set(pairs.values())
                    ours = [k for k in left if plain[k] == shape and k not in pairs]
                    theirs = [
                        k for k in right if new[k][axes:] == shape and k not in taken
                    ]
                    if len(ours) == len(theirs):
                        pairs.update(zip(ours, theirs, strict=True))
    return {path: pairs[path] for path in plain if path in pairs}


def pair_discrete(
    plain: Shapes, new: Shapes, containers: Sequence[Mapping[Path, Containers]]
) -> dict[Path, Path]:
    """Pair integers and keys, given the containers of both steps' leaves.

    The counter of an algorithm is not that of Adam, although it has the same name. So
    the fields of our states are paired only with each other.
    """

    def chosen(side: int, are_ours: bool) -> Shapes:
        shapes = (plain, new)[side].items()
        return {k: x for k, x in shapes if is_ours(containers[side][k]) == are_ours}

    others, ours = (pair_up(chosen(0, x), chosen(1, x)) for x in (False, True))
    return others | ours


def is_ours(containers: Containers) -> bool:
    """Return whether the innermost named tuple around a leaf is one of our states."""
    states = [x for x in containers if hasattr(x, "_fields")]
    return bool(states) and is_of("bagua_jax", states[-1])


def is_of(package: str, kind: type) -> bool:
    return kind.__module__.partition(".")[0] == package


def _groups(
    plain: Shapes, new: Shapes, pairs: dict[Path, Path], label: Callable[[Path], Any]
) -> Iterator[tuple[list[Path], list[Path]]]:
    """Group the paths that are not paired yet."""
    groups = defaultdict(lambda: ([], []))
    for side, done in enumerate((set(pairs), set(pairs.values()))):
        for path in (plain, new)[side]:
            if path not in done:
                groups[label(path)][side].append(path)
    return iter(groups.values())


def names(path: Path) -> Path:
    """Return a path without its positions in sequences."""
    path = path[1:] if path[:1] == (IN_PLACE,) else path
    return tuple(k for k in path if not _is_position(k))


def _last_names(path: Path, count: int) -> Path:
    return names(path)[-count:]


def _is_position(k: Any) -> bool:
    """Return whether a key is an index; in the state of NNX, lists are dicts."""
    return isinstance(k, SequenceKey) or type(getattr(k, "key", None)) is int


def _fits(plain: Any, new: Any) -> bool:
    return plain in (new, new[1:])
