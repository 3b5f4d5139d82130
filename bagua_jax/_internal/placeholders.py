"""Find the leaves of a state that hold no information, and that our files leave out.

They are empty arrays, and zeros that only fill a place in a tree, because Orbax refuses
empty arrays. A state with such zeros has a method ``_emptied``, which replaces each of
them by the shape of an empty array.
"""

from typing import Any

import jax
import numpy as np


def emptied(tree: Any, width: int = 2) -> Any:
    """Give the placeholders in a tree of arrays or shapes their empty shapes.

    These are [0, ``width``], unless the other leaves of a state show another width.
    """
    is_state = lambda x: hasattr(type(x), "_emptied")  # noqa: E731
    return jax.tree.map(
        lambda x: x._emptied(width) if is_state(x) else x, tree, is_leaf=is_state
    )


def marks(tree: Any) -> list[bool]:
    """Return for each leaf of a tree of arrays or shapes whether it holds nothing."""
    return [not np.size(x) for x in jax.tree.leaves(emptied(tree))]
