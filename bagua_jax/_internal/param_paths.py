"""Find the parameter that a leaf of a state belongs to, as Adam's moments do.

The path of such a leaf ends with the parameter's path. But ``mu/out/kernel`` ends with
both ``out/kernel`` and ``kernel``, so the first match may be another parameter.
"""

import collections
from collections.abc import Hashable, Iterable

Path = tuple[Hashable, ...]


def endings(paths: Iterable[Path], params: Iterable[Path]) -> list[list[int]]:
    """Return for each leaf the parameters whose paths end its own, its owner first.

    The owner's path starts at the root of a tree like the parameters. That is the node
    under which most leaves have the path of a parameter.

    Args:
        paths: of all leaves of the state.
        params: the paths of the parameters.
    """
    index = {path: k for k, path in enumerate(params)}
    matches = [
        {
            path[:at]: index[path[at:]]
            for at in range(len(path) + 1)
            if path[at:] in index
        }
        for path in paths
    ]
    votes = collections.Counter(root for own in matches for root in own)
    return [
        [own[root] for root in sorted(own, key=lambda root: -votes[root])]
        for own in matches
    ]


def owners(paths: Iterable[Path], params: Iterable[Path]) -> list[int | None]:
    """Return the index of each leaf's parameter, or ``None``; see :func:`endings`.

    Example:
        >>> params = [("w",), ("mu", "w")]
        >>> owners([("count",), ("mu", "w"), ("mu", "mu", "w")], params)
        [None, 0, 1]
    """
    return [found[0] if found else None for found in endings(paths, params)]
