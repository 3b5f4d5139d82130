"""Separate the arrays of a tree from its other leaves."""

import contextlib
import dataclasses
import itertools
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

_ARRAYS = jax.Array, np.ndarray, np.generic, jax.ShapeDtypeStruct


class Form(NamedTuple):
    """A tree without its arrays; it is hashable if the other leaves are."""

    structure: Any
    constants: tuple  # for each leaf: None for an array, else (value, type)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Form) and _are_equal(tuple(self), tuple(other))

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(tuple(self))

    def is_stripped(self, whole: "Form") -> bool:
        """Return whether this is ``whole``, perhaps with None for static fields."""
        return _are_equal(tuple(self), tuple(whole), allows_none=True)

    def unflatten(self, arrays: Iterable[Any]) -> Any:
        """Return the tree with these arrays."""
        if not any(self.constants):
            return self.structure.unflatten(
                itertools.islice(arrays, len(self.constants))
            )
        arrays = iter(arrays)
        leaves = [next(arrays) if c is None else c[0] for c in self.constants]
        return self.structure.unflatten(leaves)

    def pick(self, leaves: Iterable[Any]) -> list[Any]:
        """Of one item for each leaf of the tree, return those of the arrays."""
        return [x for x, c in zip(leaves, self.constants, strict=True) if c is None]

    def names(self) -> list[str]:
        """Return the path of each array, such as ``.params['kernel']``."""
        return self.pick(map(jax.tree_util.keystr, paths(self.structure)))


def _are_equal(a: object, b: object, allows_none: bool = False) -> bool:
    """Compare static data. It may hold arrays, for which JAX's comparison fails."""
    if a is b or (allows_none and a is None):
        return True
    with contextlib.suppress(ValueError):
        if (is_equal := bool(a == b)) or not allows_none:
            return is_equal
    if is_array(a) and is_array(b):
        return np.array_equal(np.asarray(a), np.asarray(b))
    ours = _parts(a)
    theirs = _parts(b)
    if type(a) is not type(b) or not ours or len(ours) != len(theirs):
        return False
    pairs = zip(ours, theirs, strict=True)
    return all(_are_equal(x, y, allows_none) for x, y in pairs)


def _parts(static: Any) -> Sequence[object]:
    if isinstance(static, jax.tree_util.PyTreeDef):
        return static.node_data() or (), static.children()
    if dataclasses.is_dataclass(static) and not isinstance(static, type):
        return [getattr(static, field.name) for field in dataclasses.fields(static)]
    if isinstance(static, Mapping):
        return list(static.items())
    return static if isinstance(static, list | tuple) else ()


def paths(structure: Any) -> list[jax.tree_util.KeyPath]:
    """Return the path of each leaf of a tree structure."""
    numbered = structure.unflatten(range(structure.num_leaves))
    return [path for path, _ in jax.tree.leaves_with_path(numbered)]


def flatten(tree: Any, constant: type | tuple[type, ...] = ()) -> tuple[list, Form]:
    """Return the arrays of a tree, and the rest of it.

    Python numbers count as arrays, as in ``jax.jit``. Exceptions are those of the types
    ``constant``, and those in modules of Equinox, which are settings.
    """
    leaves, structure = jax.tree.flatten(tree)
    if all(issubclass(kind, _ARRAYS) for kind in set(map(type, leaves))):
        return leaves, Form(structure, (None,) * len(leaves))
    counts = [isinstance(x, _ARRAYS) for x in leaves]
    if not all(counts):
        counts = [
            yes or (isinstance(x, int | float) and not isinstance(x, constant) and free)
            for x, yes, free in zip(leaves, counts, _outside_modules(tree), strict=True)
        ]
    pairs = zip(leaves, counts, strict=True)
    form = Form(structure, tuple(None if yes else (x, type(x)) for x, yes in pairs))
    return form.pick(leaves), form


def flatten_like(tree: Any, like: Form) -> tuple[list, Form]:
    """Flatten a tree; any number counts as an array where ``like`` has an array."""
    arrays, form = flatten(tree)
    if not _are_equal(form.structure, like.structure):
        return arrays, form
    pairs = zip(form.constants, like.constants, strict=True)
    form = form._replace(constants=tuple(old and new for new, old in pairs))
    return form.pick(jax.tree.leaves(tree)), form


def is_array(x: Any) -> bool:
    """Return whether a leaf is an array, or the type of one."""
    return isinstance(x, _ARRAYS)


def _outside_modules(tree: Any) -> list[bool]:
    """Return for each leaf whether it is outside of all modules of Equinox."""
    module = getattr(sys.modules.get("equinox"), "Module", ())
    parts = jax.tree.leaves(tree, is_leaf=lambda x: isinstance(x, module))
    return [not isinstance(p, module) for p in parts for _ in jax.tree.leaves(p)]


def type_of(x: Any) -> jax.ShapeDtypeStruct:
    """Return shape and dtype of an array, and its sharding if that is on a mesh."""
    sharding = getattr(x, "sharding", None)
    is_traced = isinstance(x, Tracer)
    if is_traced or not isinstance(sharding, jax.sharding.NamedSharding):
        sharding = None
    aval = x if isinstance(x, jax.ShapeDtypeStruct) else jax.typeof(x)
    return jax.ShapeDtypeStruct(
        aval.shape, aval.dtype, weak_type=aval.weak_type, sharding=sharding
    )


def is_key(x: Any) -> bool:
    """Return whether an array holds typed random keys."""
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def is_float(x: Any) -> bool:
    """Return whether an array holds real or complex floating-point numbers."""
    return jnp.issubdtype(x.dtype, jnp.inexact)


def listed(names: list[str]) -> str:
    """Name some arrays of a state in a message: the first two, and the last two."""
    named = [f"state{name}" for name in names]
    if len(named) > 5:
        named[2:-2] = [f"{len(named) - 4} more"]
    return ", ".join(named)
