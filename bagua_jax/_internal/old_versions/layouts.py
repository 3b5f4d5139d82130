"""Convert stored states of algorithms from earlier versions."""

import functools
from collections import namedtuple
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, TypeVar

import jax
import numpy as np

from bagua_jax._internal import warning

__all__ = ["by_name", "hidden_fields", "older_fields", "to_current"]

T = TypeVar("T", bound=type)
Convert = Callable[[dict[str, Any], Any], dict[str, Any]]


class _OldLayout(NamedTuple):
    fields: tuple[str, ...]
    convert: Convert


def older_fields(
    fields: str, convert: Convert = lambda old, like: {}
) -> Callable[[T], T]:
    """Let a state class read states that an earlier version stored.

    Use it for a ``NamedTuple`` whose fields changed after a release. Fields of the same
    name are kept. New fields come from ``convert``, or else from ``init``. If the class
    has properties with the names of earlier fields, ``optax.tree.get`` finds them.

    Args:
        fields: names of all fields of the earlier version, in order. Pickles store
            fields by position, so the number of fields must differ from that of the
            current class.
        convert: ``(old, like) -> new``, needed if fields were replaced. ``old`` maps
            each earlier field to its stored arrays, in dictionaries by name; ``like``
            is a state from ``init``. Returns the new fields, as trees of dictionaries,
            lists or tuples. They may have more leaves than ``like``, if each one is
            used somewhere.

    Returns:
        A decorator of the class. It can be used several times, once per version.

    Example:
        >>> @older_fields("count velocity")
        ... class State(NamedTuple):
        ...     count: jax.Array
        ...     velocity: jax.Array
        ...     seen: jax.Array  # new
    """

    def declare(cls: T) -> T:
        layout = _OldLayout(tuple(fields.split()), convert)
        older = getattr(cls, "older_layouts", ())
        for names in (cls._fields, *(x.fields for x in older)):
            if len(layout.fields) == len(names):
                raise ValueError(
                    f"older_fields: two versions of {cls.__name__} have {len(names)} "
                    "fields, but pickles are told apart by their number only. Keep the "
                    "old fields, and add new ones at the end."
                )
        cls.older_layouts = (*older, layout)
        _accept_old_fields(cls, layout.fields)
        earlier = {name for name in layout.fields if hasattr(cls, name)}
        cls._fields = _FieldNames(cls._fields, earlier=earlier - {*cls._fields})
        return cls

    return declare


def grown_from(earlier: Any, cls: T, convert: Convert) -> T:
    """Let a state class read the states of a class that has only some of its fields."""
    layout = _OldLayout(tuple(earlier._fields), convert)
    cls.older_layouts = (*getattr(earlier, "older_layouts", ()), layout)
    special = {key: getattr(earlier._fields, key, ()) for key in ("earlier", "hidden")}
    cls._fields = _FieldNames(cls._fields, **special)
    return cls


def hidden_fields(*names: str) -> Callable[[T], T]:
    """Return a class decorator that hides fields from ``optax.tree.get``.

    Use it for a nested state if the enclosing state offers a merged field of that name.
    """

    def declare(cls: T) -> T:
        cls._fields = _FieldNames(cls._fields, hidden=names)
        return cls

    return declare


def _accept_old_fields(cls: Any, fields: tuple[str, ...]) -> None:
    """Let the constructor accept the earlier fields, for old pickles and old code."""
    old: Any = namedtuple(cls.__name__, fields)
    old.__module__ = cls.__module__
    old.__reduce__ = lambda self: (cls, tuple(self))

    def raise_missing(self, name):
        raise AttributeError(
            f"{cls.__name__} has no {name}: an earlier version saved this state. Use "
            "bagua_jax.saving.upgrade(state, like), with a new state as `like`."
        )

    old.__getattr__ = raise_missing
    make = cls.__new__

    @functools.wraps(make)
    def new(cls, *args, **kwargs):
        if len(args) + len(kwargs) == len(fields):
            return old(*args, **kwargs)
        return make(cls, *args, **kwargs)

    cls.__new__ = staticmethod(new)


class _FieldNames(tuple):
    """Field names with a custom ``in`` operator, which ``optax.tree.get`` uses.

    The operator also finds field names of earlier versions, and ignores hidden names.
    """

    earlier: set[str]
    hidden: set[str]

    def __new__(cls, fields, earlier=(), hidden=()):
        self = super().__new__(cls, fields)
        self.earlier = {*earlier, *getattr(fields, "earlier", ())}
        self.hidden = {*hidden, *getattr(fields, "hidden", ())}
        return self

    def __contains__(self, name):
        if name in self.hidden:
            return False
        if name in self.earlier:
            warning.warn(
                f"{name} is a field of an earlier version. It can be read, but "
                f"optax.tree.set does not change it. Fields to set: {', '.join(self)}."
            )
        return name in self.earlier or super().__contains__(name)


def to_current(
    found: Mapping[str, Any], like: Any, leaf: Callable[[Any], Any]
) -> dict[str, Any]:
    """Convert the arrays of stored states to the layout of ``like``.

    Args:
        found: arrays by name, such as ``0/mu/kernel``.
        like: tree with states from ``init``.
        leaf: converts a leaf of ``like`` to an array as stored.

    Returns:
        The arrays by their names in ``like``. Arrays that need no conversion keep their
        names.
    """
    found = dict(found)
    for place, state in _find_states(like):
        start = f"{place}/" if place else ""
        own = {name for name in found if name.startswith(start)}
        old = {name.removeprefix(start): found[name] for name in own}
        new = _convert_state(old, state, leaf)
        found = {name: x for name, x in found.items() if name not in own}
        found |= {start + name: x for name, x in new.items()}
    return to_own_parts(found, like)


def is_own_part(x: Any) -> bool:
    """Return whether a tree holds only a device's part; see ``primitives._owned``."""
    return isinstance(x, tuple) and hasattr(x, "from_whole")


def has_own_parts(state: Any) -> bool:
    """Return whether a state was made with ``Memory(owners=shape)``."""
    return any(map(is_own_part, jax.tree.leaves(state, is_leaf=is_own_part)))


def to_own_parts(found: dict[str, Any], like: Any) -> dict[str, Any]:
    """Cut whole trees where ``like`` was made with ``Memory(owners=shape)``."""
    for path, small in jax.tree.leaves_with_path(like, is_leaf=is_own_part):
        if not is_own_part(small):
            continue
        start = jax.tree_util.keystr(path, simple=True, separator="/") + "/"
        own = {name for name in found if f"{name}/".startswith(start)}
        if cut := small.from_whole({name[len(start) :]: found[name] for name in own}):
            found = {name: x for name, x in found.items() if name not in own}
            found |= {start + name: x for name, x in by_name(cut).items() if x.size}
    return found


def by_name(tree: Any) -> dict[str, Any]:
    """Return a tree's leaves by names such as ``0/mu/kernel``, for any containers."""
    return {
        jax.tree_util.keystr(path, simple=True, separator="/"): x
        for path, x in jax.tree_util.tree_leaves_with_path(tree)
    }


def _find_states(tree: Any, place: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (path, state) for each state with older layouts, outer ones first."""
    leaves = jax.tree_util.tree_leaves_with_path(
        tree, is_leaf=lambda x: hasattr(x, "older_layouts")
    )
    for path, x in leaves:
        if hasattr(x, "older_layouts"):
            path = jax.tree_util.keystr(path, simple=True, separator="/")
            here = "/".join(part for part in (place, path) if part)
            yield here, x
            for field, child in zip(x._fields, x, strict=True):
                yield from _find_states(child, f"{here}/{field}" if here else field)


def _convert_state(old: dict[str, Any], like: Any, leaf: Callable) -> dict[str, Any]:
    """Convert the arrays of one state, if an earlier version stored them."""
    wanted = {name for name, x in by_name(like).items() if np.size(x)}
    have = {name.partition("/")[0] for name in old}
    layouts = [x for x in like.older_layouts if have <= set(x.fields)]
    layout = min(layouts, key=lambda x: len(x.fields), default=None)
    if layout is None or (layout.fields and not have) or set(old) == wanted:
        return old
    stored = {field: {} for field in layout.fields} | _nest_by_path(old)
    new = layout.convert(stored, like)
    new = {
        field: stored[field] if field in stored else jax.tree.map(leaf, fresh)
        for field, fresh in zip(like._fields, like, strict=True)
        if field not in new
    } | new
    named = by_name(new)
    used = {id(x) for name, x in named.items() if name in wanted}
    return {n: x for n, x in named.items() if n in wanted or id(x) not in used}


def _nest_by_path(arrays: Mapping[str, Any]) -> dict[str, Any]:
    tree: dict[str, Any] = {}
    for name, x in arrays.items():
        *above, last = name.split("/")
        node = tree
        for key in above:
            node = node.setdefault(key, {})
        node[last] = x
    return tree
