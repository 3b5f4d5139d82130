"""Convert stored states to today's fields, by the table in :mod:`.states`."""

import functools
import importlib
from collections import namedtuple
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import jax
import numpy as np
import optax

from bagua_jax._internal import remainders
from bagua_jax._internal.old_versions import states
from bagua_jax._internal.old_versions.added_fields import Residual
from bagua_jax._internal.old_versions.model_copies import Surroundings
from bagua_jax._internal.old_versions.states import Layout

T = TypeVar("T", bound=type)
Convert = Callable[[dict[str, Any], Any], dict[str, Any]]

_WITHOUT_REMAINDERS = 0, 3
_LAST = {layout.until for layouts in states.LAYOUTS.values() for layout in layouts}
RELEASES = sorted({_WITHOUT_REMAINDERS, *(x for x in _LAST if x >= (0, 2))})
"""The releases after which a state changed; :func:`form_in` rebuilds their trees."""

_CURE = "Convert it with bagua_jax.saving.upgrade(stored, like), with a new state"


def older_fields(
    fields: str, convert: Convert = lambda old, like: {}
) -> Callable[[T], T]:
    """Let a state class read states that an earlier version stored.

    Use it for a ``NamedTuple`` whose fields changed after a release. Fields of the same
    name are kept. New fields come from ``convert``, or else from ``init``.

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
        >>> from typing import NamedTuple
        >>> @older_fields("count velocity")
        ... class State(NamedTuple):
        ...     count: jax.Array
        ...     velocity: jax.Array
        ...     seen: jax.Array  # new
    """

    def declare(cls: T) -> T:
        layout = Layout((), fields, convert)
        older = layouts_of(cls)
        for names in (cls._fields, *(x.names for x in older)):
            if len(layout.names) == len(names):
                raise ValueError(
                    f"older_fields: two versions of {cls.__name__} have {len(names)} "
                    "fields, but pickles are told apart by their number only. Keep the "
                    "old fields, and add new ones at the end."
                )
        cls.older_layouts = (*older, layout)
        _accept_old_fields(cls, [layout])
        return cls

    return declare


def layouts_of(cls: type) -> tuple[Layout, ...]:
    """Return the earlier layouts of a class of this library, or of a user's."""
    path = f"{cls.__module__}.{cls.__name__}".removeprefix("bagua_jax.")
    return states.LAYOUTS.get(path) or getattr(cls, "older_layouts", ())


# --- old states as objects ---


def let_pickles_load() -> None:
    """Let ``pickle.load`` return states of earlier versions, for ``saving.upgrade``.

    A pickle calls today's class with the old values, and nothing else can intervene.
    """
    for path, layouts in states.LAYOUTS.items():
        module, _, name = f"bagua_jax.{path}".rpartition(".")
        if path.startswith("algorithms."):  # the other classes have moved since
            _accept_old_fields(getattr(importlib.import_module(module), name), layouts)


def _accept_old_fields(cls: Any, layouts: Sequence[Layout]) -> None:
    old = {len(x.names): old_class(cls, x.fields) for x in layouts}
    make = cls.__new__

    @functools.wraps(make)
    def new(cls, *args, **kwargs):
        if kind := old.get(len(args) + len(kwargs)):
            return kind(*args, **kwargs)
        return make(cls, *args, **kwargs)

    cls.__new__ = staticmethod(new)


class _OldState:
    """The base of states with the fields of an earlier version."""

    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"{type(self).__name__} has no {name}: an earlier version saved this "
            f"state. {_CURE} as `like`."
        )


@functools.cache
def old_class(cls: type, fields: str) -> Any:
    """Return a named tuple with earlier fields of a class."""
    members = {
        "__slots__": (),
        "__module__": cls.__module__,
        # JAX prints it if two trees differ.
        "__qualname__": f"{cls.__name__} of an earlier version; see saving.upgrade",
        "__reduce__": lambda self: (cls, tuple(self)),
        "_today": cls,
    }
    return type(cls.__name__, (namedtuple(cls.__name__, fields), _OldState), members)


def refuse_old(tree: Any, caller: str) -> None:
    """Raise ``ValueError`` if an earlier version has pickled a state in a tree."""
    is_old = lambda x: isinstance(x, _OldState)  # noqa: E731
    for state in filter(is_old, jax.tree.leaves(tree, is_leaf=is_old)):
        raise ValueError(
            f"{caller}: an earlier version saved this {type(state).__name__}, with the "
            f"fields {', '.join(state._fields)}. {_CURE} as `like`."
        )


def forms(like: Any) -> list[Any]:
    """Return a tree, and then the trees that earlier releases had in its place."""
    return [like, *(form_in(release, like) for release in RELEASES[::-1])]


def form_in(release: tuple[int, ...], like: Any) -> Any:
    """Give a tree the structure that a release stored, such as (0, 7); from 0.2 on."""
    if release <= _WITHOUT_REMAINDERS:
        like = remainders.change(like, lambda _: None)

    def layout_of(x: Any) -> Layout | None:
        return next((y for y in layouts_of(type(x)) if y.until >= release), None)

    def old_form(state: Any) -> Any:
        if not (layout := layout_of(state)):
            return state
        fields = form_in(release, state._asdict())
        if layout.copy:
            old, new = layout.copy
            fields = {old: fields[new], "residual": fields[new]} | fields
        if "residual" in fields:
            fields["residual"] = Residual(fields["residual"])
        values = tuple(fields[name] for name in layout.names)
        kind = old_class(remainders.plain_class(state), layout.fields)
        return remainders.extend(kind, values, fields.get("remainder"))

    return jax.tree.map(old_form, like, is_leaf=lambda x: bool(layout_of(x)))


# --- old states as arrays by name ---


def to_current(
    found: Mapping[str, Any], like: Any, leaf: Callable[[Any], Any], params: Any = None
) -> dict[str, Any]:
    """Convert the arrays of stored states to the layout of ``like``.

    Args:
        found: arrays by name, such as ``0/mu/kernel``.
        like: tree with states from ``init``.
        leaf: converts a leaf of ``like`` to an array as stored.
        params: the stored model, if it is not to be looked for in ``found``.

    Returns:
        The arrays by their names in ``like``. Arrays that need no conversion keep their
        names.
    """
    found = dict(found)
    for place, state in _find_states(like):
        start = f"{place}/" if place else ""
        own = {name for name in found if name.startswith(start)}
        old = {name.removeprefix(start): found[name] for name in own}
        layout = _layout_of(old, state)
        if layout and layout.copy:
            around = _surroundings(found, like, params)
            old |= _minus_model(old, state, layout.copy, around, place)
        new = _converted(old, state, layout, leaf) if layout else old
        if not any(map(_is_remainder, old)):  # 0.3 had none
            new |= by_name({"remainder": optax.tree.zeros_like(remainders.of(state))})
        found = {name: x for name, x in found.items() if name not in own}
        found |= {start + name: x for name, x in new.items()}
    return to_own_parts(found, like)


def _is_remainder(name: str) -> bool:
    return name.partition("/")[0] == "remainder"


def _surroundings(found: Mapping[str, Any], like: Any, params: Any) -> Surroundings:
    if params is not None:
        return Surroundings(by_name({"params": jax.tree.map(np.asarray, params)}), ())

    def is_state(x: Any) -> bool:
        return type(x).__module__.startswith(("optax.", "bagua_jax.algorithms."))

    outside = {name for name, x in by_name(like, is_state).items() if not is_state(x)}
    known = {name: found[name] for name in by_name(like) if name in found}
    return Surroundings(known, known.keys() - outside)


def _minus_model(
    old: dict[str, Any],
    like: Any,
    fields: tuple[str, str],
    around: Surroundings,
    place: str,
) -> dict[str, Any]:
    """Subtract the model from a field with one copy, or with a tuple of copies."""
    field, today = fields[0], getattr(like, fields[1])
    copies = {field: today}
    if fields[1] == "offsets":  # one for each neighbour
        copies = {f"{field}/{k}": x for k, x in enumerate(today)}
    differences = {}
    for start, tree in copies.items():
        names = {k[len(start) + 1 :]: k for k in old if f"{k}/".startswith(f"{start}/")}
        in_order = dict.fromkeys([*by_name(tree), *sorted(names)])
        copy = {name: old[names[name]] for name in in_order if name in names}
        found = around.subtracted(copy, tree, old, place)
        differences |= {names[name]: x for name, x in found.items()}
    return differences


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


def by_name(tree: Any, is_leaf: Any = None) -> dict[str, Any]:
    """Return a tree's leaves by names such as ``0/mu/kernel``, for any containers."""
    return {
        jax.tree_util.keystr(path, simple=True, separator="/"): x
        for path, x in jax.tree_util.tree_leaves_with_path(tree, is_leaf)
    }


def _find_states(tree: Any, place: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (name, state) for each state that may have changed, outer ones first."""

    def has_changed(x: Any) -> bool:
        return bool(layouts_of(type(x))) or remainders.of(x) is not None

    for path, x in by_name(tree, has_changed).items():
        if has_changed(x):
            here = "/".join(part for part in (place, path) if part)
            yield here, x
            for field, child in zip(x._fields, x, strict=True):
                yield from _find_states(child, f"{here}/{field}" if here else field)


def _layout_of(old: Mapping[str, Any], like: Any) -> Layout | None:
    """Return the layout of a state's arrays, if an earlier version stored them."""
    names = {name for name in old if not _is_remainder(name)}
    leaves = by_name(remainders.replaced(like, None))
    wanted = {name for name, x in leaves.items() if np.size(x)}
    have = {name.partition("/")[0] for name in names}
    layouts = [x for x in layouts_of(type(like)) if have <= set(x.names)]
    layout = min(layouts, key=lambda x: len(x.names), default=None)
    if layout is None or (layout.fields and not have) or names == wanted:
        return None
    return layout


def _converted(
    old: dict[str, Any], like: Any, layout: Layout, leaf: Callable
) -> dict[str, Any]:
    wanted = {name for name, x in by_name(like).items() if np.size(x)}
    stored = {field: {} for field in layout.names} | _nest_by_path(old)
    new = layout.convert(stored, like)
    new = {
        field: stored[field] if field in stored else jax.tree.map(leaf, fresh)
        for field, fresh in remainders.replaced(like, None)._asdict().items()
        if field not in new
    } | new
    named = by_name(new) | {k: x for k, x in old.items() if _is_remainder(k)}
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
