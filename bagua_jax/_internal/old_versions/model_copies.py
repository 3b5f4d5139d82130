"""Subtract the model from the copies of it that earlier states held.

The model is not in the algorithm's state, so it is looked for in the rest of the stored
tree. Arrays are named as in ``layouts.by_name``.
"""

import functools
import itertools
import math
from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal import param_paths, remainders

Arrays = Mapping[str, Any]


class Surroundings:
    """The stored arrays among which the model is."""

    def __init__(self, arrays: Arrays, in_states: Collection[str]):
        """Take arrays in the order of their tree; some are in optimizers' states."""
        is_float = lambda x: jnp.issubdtype(x.dtype, jnp.inexact)  # noqa: E731
        self._floats = {name: x for name, x in arrays.items() if is_float(x)}
        self._outside = {k: x for k, x in self._floats.items() if k not in in_states}

    def subtracted(self, copy: Arrays, like: Any, own: Arrays, place: str) -> Arrays:
        """Return one copy minus the model.

        Args:
            copy: its leaves, in the order of the model's.
            like: today's tree in its place.
            own: all stored arrays of the algorithm's state.
            place: the name of that state.

        Raises:
            ValueError: unless exactly one stored array can be each parameter.
        """
        is_cut = hasattr(like, "from_whole") and "buckets/0" in copy
        shapes = _uncut(like) if is_cut else {k: x.shape for k, x in copy.items()}
        owners = _owners(self._outside, shapes)
        sources = {k: self._source(k, s, owners, place) for k, s in shapes.items()}
        if None in sources.values():
            model = self._packed(shapes, place)
        else:
            exact = self._exact(sources, own, place)
            model = {name: _fitted(exact[name], s) for name, s in shapes.items()}
        if is_cut:
            pieces = like.from_whole(model).buckets
            model = {f"buckets/{k}": x for k, x in enumerate(pieces)}
        return {name: x - model[name].astype(x.dtype) for name, x in copy.items()}

    def _source(
        self, name: str, shape: tuple[int, ...], owners: Mapping[str, str], place: str
    ) -> Any:
        """Return the name of the parameter that a leaf is a copy of, if it has one."""
        ends = {
            source: _common_end(source, name)
            for source, x in self._outside.items()
            if _fits(x.shape, shape) and not _is_local_remainder(source, place)
        }
        longest = max(ends.values(), default=0)
        closest = [k for k, end in ends.items() if end == longest]
        own = [k for k in closest if owners.get(k) == name]
        return self._one(own or closest, place)

    def _one(self, names: list[str], place: str) -> str | None:
        """Choose among parameters and their like, such as a moving average."""
        names = [name for name in names if "params" in name.split("/")] or names
        arrays = [self._outside[name] for name in names]
        if not all(np.array_equal(x, arrays[0]) for x in arrays[1:]):
            raise _refusal(place, f"each of {', '.join(names[:4])} may be that model")
        return names[0] if names else None

    def _exact(self, sources: Mapping[str, str], own: Arrays, place: str) -> Arrays:
        """Return the parameters as the algorithm saw them: without rounding."""
        narrow = [k for k in sources if remainders.is_narrow(self._floats[sources[k]])]
        model = {name: self._floats[source] for name, source in sources.items()}
        for index, name in enumerate(narrow):
            wide = model[name].astype(jnp.float32)
            kept = own.get(f"remainder/{name}".rstrip("/"))
            beside = self._floats.get(_local_remainder(place, index))
            if kept is not None:
                model[name] = _fitted(wide, kept.shape) + kept
            elif (master := self._master(model[name], place)) is not None:
                model[name] = master
            elif beside is not None:
                model[name] = wide + beside
        return model

    def _master(self, x: Any, place: str) -> Any:
        """Return the master weights of a narrow parameter, which round to it."""
        for name, other in self._floats.items():
            is_own = f"{name}/".startswith(f"{place}/")
            is_alike = other.shape == x.shape and not remainders.is_narrow(other)
            if is_alike and not is_own and np.array_equal(other.astype(x.dtype), x):
                return other
        return None

    def _packed(self, shapes: Mapping[str, tuple[int, ...]], place: str) -> Arrays:
        """Pack the model as ``flattened`` does: each vector has its last leaf first."""
        leaves = {k: x for k, x in self._outside.items() if "params" in k.split("/")}
        left = list((leaves or self._outside).values())
        vectors = {}
        for name, shape in shapes.items():
            parts, size = [], math.prod(shape)
            while left and size > 0 and left[0].shape[: len(shape) - 1] == shape[:-1]:
                parts.insert(0, np.reshape(left.pop(0), (*shape[:-1], -1)))
                size -= parts[0].size
            if size or not name.isdigit() or any(map(remainders.is_narrow, parts)):
                raise _refusal(place, "that model is not among the arrays")
            vectors[name] = np.concatenate(parts, -1)
        if left:
            raise _refusal(place, "that model is not among the arrays")
        return vectors


def _refusal(place: str, reason: str) -> ValueError:
    return ValueError(
        f"saving.upgrade: an earlier version stored the state {place or 'here'!r} with "
        f"a copy of the model, whose difference from the model is needed, and "
        f"{reason}. Pass the stored parameters of the same step, as the algorithm's "
        "update got them: upgrade(stored, like, params=...)."
    )


def _owners(stored: Collection[str], leaves: Collection[str]) -> dict[str, str]:
    """Pair stored arrays with a copy's leaves; ``out/kernel`` is not ``kernel``."""
    names = list(leaves)
    paths = [tuple(name.split("/")) for name in stored]
    found = param_paths.owners(paths, [tuple(name.split("/")) for name in names])
    pairs = zip(stored, found, strict=True)
    return {source: names[k] for source, k in pairs if k is not None}


def _common_end(a: str, b: str) -> int:
    """Count the last keys that two names share."""
    pairs = zip(a.split("/")[::-1], b.split("/")[::-1], strict=False)
    return sum(itertools.takewhile(bool, (x == y for x, y in pairs)))


def _local_remainder(place: str, index: int) -> str:
    """Name a rounding error that ``local_training`` keeps next to the algorithm."""
    above, found, _ = f"/{place}".rpartition("/exchange")
    return f"{above}/remainder/{index}"[1:] if found else "/"


def _is_local_remainder(name: str, place: str) -> bool:
    return name.startswith(_local_remainder(place, 0)[:-1] or "/")


def _uncut(like: Any) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the leaves of which each device holds a piece."""
    rows = like.buckets[0].shape[:-1]
    buckets = like.cut.buckets[::-1]
    return {name: rows + shape for bucket in buckets for name, shape in bucket[::-1]}


@functools.cache
def _fits(found: tuple[int, ...], shape: tuple[int, ...]) -> bool:
    return jax.eval_shape(lambda: _fitted(jnp.zeros(found), shape)) is not None


def _fitted(x: Any, shape: tuple[int, ...]) -> Any:
    """Give a parameter the shape of its copy; return ``None`` if it has none such.

    The copy may have a row for each device of a node, or the blocks of ``sharded``.
    """
    if x.shape == shape:
        return x
    if x.ndim == len(shape) > 0 and x.shape[1:] == shape[1:] and x.size:
        return None if shape[0] % len(x) else x.repeat(shape[0] // len(x), 0)
    for rows in range(min(x.ndim, 2) if x.ndim + 1 == len(shape) else 0):
        blocks, block = shape[rows], shape[:rows] + shape[rows + 1 :]
        for axis in range(rows, x.ndim):
            before, after = block[:axis], block[axis + 1 :]
            if x.shape == (*before, blocks * block[axis], *after):
                x = x.reshape(*before, blocks, block[axis], *after)
                return jnp.moveaxis(x, axis, rows)
    return None
