"""Find the leaves of a state that hold no information, and that our files leave out.

They are empty arrays, and zeros that only fill a place in a tree, because Orbax refuses
empty arrays. A state with such zeros has a method ``_placeholders``. It returns a tree
like the state, with ``True`` for each of them.
"""

from typing import Any

import jax
import numpy as np


def marks(tree: Any) -> list[bool]:
    """Return for each leaf of a tree of arrays or shapes whether it holds nothing."""
    is_state = lambda x: hasattr(type(x), "_placeholders")  # noqa: E731
    nodes = jax.tree.leaves(tree, is_leaf=is_state)
    declared = jax.tree.leaves([is_state(x) and x._placeholders() for x in nodes])
    pairs = zip(jax.tree.leaves(tree), declared, strict=True)
    return [is_declared or not np.size(x) for x, is_declared in pairs]
