"""Add fields for rounding errors to a state whose released class must keep its length.

The longer state is an instance of a subclass with the same name. The released class is
its *plain* form. :mod:`.remainders` and :mod:`.residuals` say what the fields hold.
"""

import functools
from collections import namedtuple
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import optax

from bagua_jax._internal.old_versions import layouts

WAY_BACK = "bagua_jax.saving.use_remainders(False)"
NAMES = ("residual", "remainder")
"""The fields that can be added, in their order."""

_GROWN: set[type] = set()  # plain classes that have a longer form


class Residual(NamedTuple):
    """The field ``residual``. Its type tells it from a remainder at the same place."""

    tree: optax.Params


def added(state: Any) -> dict[str, Any]:
    """Return the added fields of a state by name; none for any other object."""
    if not isinstance(type(state), _NamesTheWayBack):
        return {}
    return {name: getattr(state, name) for name in state._added}


def replaced(state: Any, **fields: Any) -> Any:
    """Add or replace fields of ``NAMES``; ``None`` removes one."""
    plain = plain_class(state)
    return make(plain, state[: len(plain._fields)], added(state) | fields)


def make(plain: Any, values: Any, fields: Mapping[str, Any]) -> Any:
    """Make a state with added fields. Pickles name this function, so it must stay."""
    names = tuple(name for name in NAMES if fields.get(name) is not None)
    return _form(plain, names)._make((*values, *(fields[name] for name in names)))


# --- trees with states of several forms ---


def find(tree: Any, name: str) -> list[Any]:
    """Return the leaves of an added field, of all states in a tree."""
    nodes = jax.tree.leaves(tree, is_leaf=lambda x: name in added(x))
    return jax.tree.leaves([added(node).get(name) for node in nodes])


def change(tree: Any, name: str, new: Callable[[Any], Any]) -> Any:
    """Replace an added field by ``new(field)`` everywhere; ``None`` removes it."""

    def one(state):
        fields = added(state)
        if name not in fields:
            return state
        values = change(tuple(state[: -len(fields)]), name, new)
        return make(state._without, values, fields | {name: new(fields[name])})

    return jax.tree.map(one, tree, is_leaf=lambda x: name in added(x))


def match(tree: Any, like: Any, fill: Callable[[Any], Any] | None = None) -> Any:
    """Give each state in a tree the form that it has in another tree.

    Args:
        tree: arrays or specs; it may be a prefix of ``like``. It is returned unchanged
            if it differs from ``like`` in other ways, for the caller to report.
        like: the other tree.
        fill: makes a leaf of a missing field from the leaf in ``like``. With ``None``,
            fields are only removed.
    """

    def one(state, other):
        plain = plain_class(state)
        if plain not in _GROWN or plain is not plain_class(other):
            return state
        size = len(plain._fields)
        values = match(state[:size], other[:size], fill)
        fields = {}
        for name, wanted in added(other).items():
            if name in added(state):
                fields[name] = getattr(state, name)
            elif fill and name == "residual":
                fields[name] = Residual(_like_last(values[-1], fill))
            elif fill:
                fields[name] = jax.tree.map(fill, wanted)
        return make(plain, values, fields)

    if not _GROWN:
        return tree
    parts, structure = jax.tree.flatten(tree, lambda x: plain_class(x) in _GROWN)
    try:
        others = structure.flatten_up_to(like)
    except ValueError:
        return tree
    return structure.unflatten(map(one, parts, others))


def _like_last(field: Any, fill: Callable[[Any], Any]) -> Any:
    """Make a missing residual. It belongs to the last field, and shares its specs."""
    return jax.tree.map(lambda x: x if isinstance(x, jax.P) else fill(x), field)


# --- the classes ---


class _NamesTheWayBack(type):
    """JAX prints the classes of two trees that differ, and both have the same name."""

    _added: tuple[str, ...]

    def __repr__(cls) -> str:
        return (
            f"<class '{cls.__module__}.{cls.__name__}' with the field "
            f"{' and '.join(cls._added)}; for the form of version 0.3, call {WAY_BACK} "
            "first>"
        )


def allow(plain: Any, name: str) -> None:
    """Let a class take added fields before a state has any, as specs need it."""
    _form(plain, (name,))


def plain_class(state: Any) -> Any:
    """Return the released class of a state."""
    return state._without if added(state) else type(state)


def _plain(state: Any) -> Any:
    return replaced(state, **dict.fromkeys(NAMES))


@functools.cache
def _form(plain: Any, names: tuple[str, ...]) -> Any:
    """Return the subclass of a state class that has these further fields."""
    if not names:
        return plain
    if plain not in _GROWN:
        _GROWN.add(plain)
        _accept_added_fields(plain)

    def reduce(self):
        return make, (plain, tuple(_plain(self)), added(self))

    def resized(self, like, params, workers):
        new = _plain(self).resized(_plain(like), params, workers)
        return replaced(new, **optax.tree.zeros_like(added(like)))

    def migrate(old, like):
        missing = {name: x for name, x in added(like).items() if name not in old}
        return optax.tree.zeros_like(missing)

    members = {"__slots__": (), "__module__": plain.__module__, "__reduce__": reduce}
    members |= {"_without": plain, "_added": names}
    if not hasattr(plain, "plain"):
        members["plain"] = _plain
    if hasattr(plain, "resized"):
        members["resized"] = resized
    fields = namedtuple(plain.__name__, (*plain._fields, *names))
    extended = _NamesTheWayBack(
        plain.__name__, (fields, _form(plain, names[:-1])), members
    )
    return layouts.grown_from(_form(plain, names[1:]), extended, migrate)


def _accept_added_fields(plain: Any) -> None:
    """Let ``State(*state)`` and ``State(**state._asdict())`` copy added fields, too."""
    construct = plain.__new__
    size = len(plain._fields)
    older = [len(layout.fields) for layout in getattr(plain, "older_layouts", ())]
    names = [name for name in NAMES if name not in plain._fields]

    @functools.wraps(construct)
    def new(cls, *args, **kwargs):
        if cls is not plain or len(args) > size and len(args) in older:
            return construct(cls, *args, **kwargs)
        fields = {name: kwargs.pop(name) for name in names if name in kwargs}
        values = list(args)
        if len(values) > size and isinstance(values[size], Residual):
            fields["residual"] = values.pop(size)
        if len(values) > size:
            fields["remainder"] = values.pop()
        state = construct(cls, *values, **kwargs)
        if not fields:
            return state
        return _form(plain, tuple(sorted(fields, key=NAMES.index)))(*state, **fields)

    plain.__new__ = staticmethod(new)
