"""States for ``optax.tree.map_params``, which finds the trees that are like parameters.

It calls ``init`` with a placeholder, and expects the structure of the real state. A
placeholder has no leaves, so ``init`` cannot know two things: that narrow parameters
add the field ``remainder``, and that some trees have ``None`` for some leaves.
"""

from typing import Any

import jax

from bagua_jax._internal import remainders, warning
from bagua_jax._internal.old_versions import layouts
from bagua_jax._internal.patches.optax_frames import MapParams, callers


def is_placeholder(x: Any) -> bool:
    """Return whether ``map_params`` passed this for the parameters."""
    return type(x).__name__ == "_ParamsPlaceholder"


def for_map_params(template: Any, placeholder: Any, caller: str) -> Any:
    """Fit a state that was made from a placeholder to the state that is being mapped.

    Raises:
        ValueError: if ``map_params`` cannot pair a tree of the state with its further
            arguments, and no ``transform_non_params`` gets that tree's leaves.

    Warns:
        UserWarning: if that function gets them. As a sharding, its result costs memory.
    """
    kind = remainders.plain_class(template)
    call = next(filter(None, (x.as_map_params() for x in callers())), MapParams())
    nodes = jax.tree.leaves(call.state, is_leaf=lambda x: isinstance(x, kind))
    states = [x for x in nodes if isinstance(x, kind)]
    if not hasattr(template, "_fields") or len({*map(jax.tree.structure, states)}) != 1:
        return template
    real, left_out = states[0], []
    if remainders.of(real) is not None:
        template = remainders.replaced(template, placeholder)

    def choose(path, node, tree):
        if layouts.is_own_part(tree):
            return tree
        if not is_placeholder(node) or _can_pair(tree, call.rest, call.is_leaf):
            return node
        if jax.tree.leaves(tree):
            left_out.append(path[0].name)
        return tree

    template = jax.tree.map_with_path(choose, template, real, is_leaf=is_placeholder)
    if left_out:
        problem = (
            f"{caller}: optax.tree.map_params does not apply your function to "
            f"{', '.join(dict.fromkeys(left_out))} of the state, which is None for "
            "some parameters. To include it, pass is_leaf=lambda x: x is None, and "
            "a function that returns None for None."
        )
        if call.transform_non_params is None:
            raise ValueError(problem)
        warning.warn(problem)
    return template


def _can_pair(tree: Any, rest: Any, is_leaf: Any) -> bool:
    """Return false if only the ``None`` in a tree keep it from matching the others."""

    def matches(is_leaf):
        try:
            jax.tree.map(lambda *_: None, tree, *rest, is_leaf=is_leaf)
        except ValueError:
            return False
        return True

    return matches(is_leaf) or not matches(
        lambda x: x is None or (is_leaf is not None and is_leaf(x))
    )
