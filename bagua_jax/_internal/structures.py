"""Name the field in which a step has changed the form of its state."""

from typing import Any

import jax
import numpy as np


def change(old: Any, new: Any, name: str = "state") -> str:
    """Describe the first difference in structure or shapes; ``""`` if there is none.

    >>> change({"m": None}, {"m": np.zeros(3)})
    "state['m'] is None before the step, and an array of shape (3,) after it"
    """
    before = _children(old)
    after = _children(new)
    if before and type(old) is type(new) and before.keys() == after.keys():
        changes = (change(before[key], after[key], name + key) for key in before)
        return next(filter(None, changes), "")
    if describe(old) == describe(new):
        return ""
    return f"{name} is {describe(old)} before the step, and {describe(new)} after it"


def describe(node: Any) -> str:
    """Describe the outermost level of a tree."""
    if node is None:
        return "None"
    if jax.tree_util.all_leaves([node]):
        return f"an array of shape {np.shape(node)}"
    if type(node) in (tuple, list):
        return f"a {type(node).__name__} of length {len(node)}"
    fields = ", ".join(key.strip(".[]") for key in _children(node))
    return f"a {type(node).__name__} with {fields or 'no fields'}"


def _children(node: Any) -> dict[str, Any]:
    pairs = jax.tree.leaves_with_path(node, is_leaf=lambda x: x is not node)
    return {jax.tree_util.keystr(path): x for path, x in pairs if path}


def change_in_result(state: Any, result: Any) -> str:
    """Return a sentence on a step's result that was meant to be the state, or ``""``.

    The result is the state, or a tuple that begins with it. The reading that keeps more
    of the state's leaves is taken.
    """

    def leaves(tree):
        return {(path, np.shape(x)) for path, x in jax.tree.leaves_with_path(tree)}

    readings = [*result[:1], result] if type(result) is tuple else [result]
    alike = [x for x in readings if type(x) is type(state)]
    new = max(alike, key=lambda x: len(leaves(x) & leaves(state)), default=state)
    found = change(state, new)
    return found and f"Here {found}."
