"""Read and replace the fields of an algorithm's state, and know their roles.

A state with fields is a named tuple, a mapping or a dataclass. Other trees have none.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import jax
import optax
from jax.tree_util import DictKey, GetAttrKey


class SharedCopy(str):
    """The name of a ``model_copy`` that must start equal on all workers.

    If the copies differ in the first update, all workers get their mean.
    """


@dataclasses.dataclass(frozen=True)
class Roles:
    """The names of the fields that the library uses; a state may lack them.

    Attributes:
        counter: counts the steps.
        model_copy: a tree like the parameters, or a tuple of such trees.
        outer_model: a copy whose rounding errors are added to narrow parameters, if the
            state has no remainders.
    """

    counter: str = "count"
    model_copy: str = "anchor"
    outer_model: str | None = "anchor"

    def count(self, state: optax.OptState, keyword: str, caller: str) -> jax.Array:
        """Return the counter, which a keyword of an algorithm needs.

        Raises:
            ValueError: if the state has none.
        """
        fields = read(state)
        if self.counter not in fields:
            raise ValueError(
                f"{caller}: {keyword} needs a field count that counts the steps from "
                f"0, got the fields {[*fields]}. Add it, name another one with "
                "counter=, or let the step ask for client."
            )
        return fields[self.counter]


DEFAULT_ROLES = Roles()


def roles_of(
    state: optax.OptState,
    counter: str | None,
    model_copy: str | None,
    *,
    sees_params: bool,
) -> Roles:
    """Resolve the keywords of ``weights.transform``.

    Args:
        state: a result of the algorithm's ``init``.
        counter: the keyword of that name.
        model_copy: the keyword of that name.
        sees_params: whether the step gets the parameters themselves. Rounding errors
            would widen their dtype, which only steps on a named tuple expect.
    """
    if counter is None or counter not in read(state):
        counter = DEFAULT_ROLES.counter
    model_copy = model_copy or DEFAULT_ROLES.model_copy
    if not sees_params:
        return Roles(counter, model_copy, model_copy)
    outer_model = DEFAULT_ROLES.outer_model if is_named_tuple(state) else None
    return Roles(counter, model_copy, outer_model)


def is_named_tuple(state: optax.OptState) -> bool:
    """Return whether a state is a named tuple, to which fields can be added."""
    return hasattr(state, "_fields")


def read(state: optax.OptState) -> dict[Any, Any]:
    """Return the fields by name."""
    if isinstance(state, Mapping):
        return dict(state)
    if dataclasses.is_dataclass(state):
        return {x.name: getattr(state, x.name) for x in dataclasses.fields(state)}
    return {name: getattr(state, name) for name in getattr(state, "_fields", ())}


def required(state: optax.OptState, name: str, keyword: str, caller: str) -> Any:
    """Return the field that a keyword of an algorithm names.

    Raises:
        ValueError: if the state lacks it.
    """
    fields = read(state)
    if name not in fields:
        raise ValueError(
            f"{caller}: {keyword} must name a field of the state, which has "
            f"{[*fields]}; got {name!r}. Let init return a dict with that key."
        )
    return fields[name]


def changed(state: Any, name: str, change: Callable[[Any], Any]) -> Any:
    """Apply a function to a field, if the state has it; the state keeps its type."""
    fields = read(state)
    if name not in fields:
        return state
    new = {str(name): change(fields[name])}
    if isinstance(state, dict):
        return state | new
    if hasattr(state, "_replace"):
        return state._replace(**new)
    if dataclasses.is_dataclass(type(state)):
        return dataclasses.replace(state, **new)
    return type(state)(fields | new)


def nearest(state: Any, name: str, unwrap: Callable[[Any], Any]) -> list[Any]:
    """Return the fields of a name that are nearest to the top of nested states.

    Deeper ones may be parameters of the same name. ``unwrap`` is applied to each node,
    to skip wrappers whose own fields do not count.
    """
    level = [state]
    while level:
        children = [
            (path[0], child)
            for node in map(unwrap, level)
            for path, child in jax.tree.leaves_with_path(
                node, is_leaf=lambda x, node=node: x is not node
            )
            if path
        ]
        keys = GetAttrKey(name), DictKey(name)
        if named := [child for key, child in children if key in keys]:
            return named
        level = [child for _, child in children]
    return []
