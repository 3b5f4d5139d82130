"""Separate the arrays of a tree from its other leaves."""

import sys
from collections.abc import Iterable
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

    def unflatten(self, arrays: Iterable[Any]) -> Any:
        """Return the tree with these arrays."""
        arrays = iter(arrays)
        leaves = [next(arrays) if c is None else c[0] for c in self.constants]
        return self.structure.unflatten(leaves)

    def pick(self, leaves: Iterable[Any]) -> list[Any]:
        """Of one item for each leaf of the tree, return those of the arrays."""
        return [x for x, c in zip(leaves, self.constants, strict=True) if c is None]

    def names(self) -> list[str]:
        """Return the path of each array, such as ``.params['kernel']``."""
        return self.pick(map(jax.tree_util.keystr, paths(self.structure)))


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
    if form.structure != like.structure:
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
