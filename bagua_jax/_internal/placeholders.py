"""Find the leaves of a state that hold no information, and that our files leave out.

They are empty arrays, and zeros that only fill a place in a tree, because Orbax refuses
empty arrays. Only the ``basis`` of ``powersgd`` has such zeros.
"""

from typing import Any

import jax
import numpy as np

from bagua_jax._internal.old_versions import factors


def emptied(tree: Any, width: int = 2) -> Any:
    """Give the placeholders in a tree of arrays or shapes their empty shapes.

    These are [0, ``width``], unless the other leaves of a state show another width.
    """

    def is_state(x: Any) -> bool:
        return type(x).__name__ == "PowerSGDState" and hasattr(x, "basis")

    return jax.tree.map(
        lambda x: factors.as_released(x, width) if is_state(x) else x,
        tree,
        is_leaf=is_state,
    )


def marks(tree: Any) -> list[bool]:
    """Return for each leaf of a tree of arrays or shapes whether it holds nothing."""
    return [not np.size(x) for x in jax.tree.leaves(emptied(tree))]
