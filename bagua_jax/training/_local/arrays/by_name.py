"""Match the parts of two trees by their names, and not by their order.

A checkpoint that is read without a target has dicts and lists in the place of all other
containers, and JAX sorts the keys of a dict.
"""

from collections.abc import Mapping
from typing import Any

import jax

from bagua_jax.training._local.arrays import trees


def arranged(tree: Any, like: Any) -> Any:
    """Put the leaves of a tree into the containers of ``like``, where names match.

    Only dicts, lists and tuples are replaced. Other nodes keep their static fields.

    Example:
        >>> import optax
        >>> arranged({"0": {"trace": 2}}, (optax.TraceState(0), optax.EmptyState()))
        (TraceState(trace=2), EmptyState())
    """
    parts, node = _children(tree)
    wanted, like_node = _children(like)
    if node.node_data() is None:  # a leaf; the pure dicts of NNX leave out its variable
        is_variable = list(wanted) in (["value"], ["raw_value"])
        return like_node.unflatten([tree]) if is_variable else tree
    is_bare = tree is None or type(tree) in (dict, list, tuple)
    if like_node.node_data() is None:  # formats leave out functions and settings
        return like if is_bare and not parts and not _has_arrays(like) else tree
    if type(tree) in (list, tuple) and len(parts) == len(wanted):
        parts = dict(zip(wanted, parts.values(), strict=True))
    is_other_mapping = isinstance(tree, Mapping) and type(tree) is not type(like)
    is_container = is_bare or is_other_mapping or isinstance(tree, dict | tuple)
    missing = [x for name, x in wanted.items() if name not in parts]
    if is_container and parts.keys() <= wanted.keys() and not _has_arrays(missing):
        return like_node.unflatten(
            arranged(parts[name], x) if name in parts else x
            for name, x in wanted.items()
        )
    return node.unflatten(
        arranged(x, wanted[name]) if name in wanted else x for name, x in parts.items()
    )


def _children(tree: Any) -> tuple[dict[str, Any], Any]:
    """Return the direct parts of a tree by name, and the node that holds them."""
    pairs, node = jax.tree.flatten_with_path(tree, is_leaf=lambda x: x is not tree)
    return {jax.tree_util.keystr(path, simple=True): x for path, x in pairs}, node


def _has_arrays(tree: Any) -> bool:
    return any(map(trees.is_array, jax.tree.leaves(tree)))
