"""Compress the activations that move between the stages or experts of a model.

The functions take the arguments of their namesakes in ``jax.lax``. Each vector along an
array's last axis, such as the features of a token, is compressed by itself, so samples
do not affect one another. The gradient travels back compressed, too. See
docs/activations.md.
"""

import math
import operator
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P
from numpy.lib.array_utils import normalize_axis_index

from bagua_jax._internal import replication
from bagua_jax._internal.arguments import require
from bagua_jax._internal.replication import AxisName
from bagua_jax._internal.warning import warn
from bagua_jax.compressors import Compressor, blockwise
from bagua_jax.primitives import _moves

__all__ = ["all_to_all", "ppermute"]
__dir__ = __all__.copy  # tab completion shows public names only

_EIGHT_BITS = blockwise(8, 128)
_LARGE = 4096  # elements of an array whose lost saving is worth a warning


def ppermute(
    x: Any,
    axis_name: AxisName,
    perm: Sequence[tuple[int, int]],
    *,
    compressor: Compressor = _EIGHT_BITS,
    backward: Compressor | None = None,
    key: jax.Array | None = None,
) -> Any:
    """Send compressed activations along pairs of devices, as ``jax.lax.ppermute``.

    Args:
        x: a tree of arrays [..., d]. Real floats are compressed. Other arrays, and
            those whose payload would not be smaller, are moved exactly.
        axis_name: an axis of ``shard_map`` or ``pmap``, or several. An axis of ``vmap``
            simulates the devices: it gives the same numbers, and saves no bytes.
        perm: pairs (source, target) of indices on that axis. If every device sends to
            itself, nothing travels, and the result is what a receiver would decode.
        compressor: one without a state; by default
            ``blockwise(8, 128)``.
        backward: the compressor of the gradient; by default ``compressor``.
        key: for compressors that draw random numbers. Pass a new one to each call; it
            may be the same on all devices.

    Returns:
        A tree like x, with zeros on devices that receive nothing. Its gradient ignores
        the rounding. Forward-mode derivatives (``jax.jvp``) are not defined.

    Communication:
        One collective-permute of payloads for each array, and one back for its
        gradient.

    Raises:
        NameError: if the axis is not mapped here.
        ValueError: if a source or target occurs twice or does not exist, or a
            compressor has a state or lacks its key.

    Example:
        >>> x = jnp.linspace(-1, 1, 3 * 256).reshape(3, 256)
        >>> shift = lambda h: ppermute(h, "stage", [(0, 1), (1, 2)])
        >>> y = jax.vmap(shift, axis_name="stage")(x)
        >>> bool(y[0].any()), bool(jnp.allclose(y[1:], x[:2], atol=1e-3))
        (False, True)
    """
    caller = "activations.ppermute"
    n, axes = _axis(caller, axis_name)
    pairs = [(operator.index(a), operator.index(b)) for a, b in perm]
    rule = f"{caller}: perm must name indices below {n}, the size of the axis"
    require(all(-n <= i < n for pair in pairs for i in pair), rule, pairs)
    pairs = [(a % n, b % n) for a, b in pairs]
    is_unique = all(len({*end}) == len(pairs) for end in zip(*pairs, strict=True))
    rule = f"{caller}: perm must name each source and each target at most once"
    require(is_unique, rule, perm)
    back = [(target, source) for source, target in pairs]
    moves = _moves.permute(axes, pairs), _moves.permute(axes, back)
    return _moved(caller, x, axes, moves, compressor, backward, key)


def all_to_all(
    x: Any,
    axis_name: AxisName,
    split_axis: int,
    concat_axis: int,
    *,
    axis_index_groups: Sequence[Sequence[int]] | None = None,
    tiled: bool = False,
    compressor: Compressor = _EIGHT_BITS,
    backward: Compressor | None = None,
    key: jax.Array | None = None,
) -> Any:
    """Exchange compressed parts between all devices, as ``jax.lax.all_to_all``.

    Args:
        x: as in :func:`ppermute`. If the last axis is split, each of its parts is a
            vector. A device's own part is rounded like the others.
        axis_name: as in :func:`ppermute`, with n devices.
        split_axis: the axis that is divided into n parts, one for each device.
        concat_axis: the axis along which the received parts are joined.
        axis_index_groups: groups of n indices that exchange only among themselves.
        tiled: if false, ``split_axis`` has length n and is removed, and ``concat_axis``
            is a new axis. If true, both stay, and change their lengths.
        compressor: as in :func:`ppermute`.
        backward: as in :func:`ppermute`.
        key: as in :func:`ppermute`.

    Returns:
        A tree of the received parts, with gradients as in :func:`ppermute`.

    Communication:
        One all-to-all of payloads for each array, and one for its gradient.

    Raises:
        NameError: if the axis is not mapped here.
        ValueError: if an array cannot be split, or as in :func:`ppermute`.

    Example:
        >>> tokens = jnp.ones((2, 8, 256))  # 8 on each device; 4 go to each expert
        >>> send = lambda h: all_to_all(h, "experts", 0, 0, tiled=True)
        >>> jax.vmap(send, axis_name="experts")(tokens).shape
        (2, 8, 256)
    """
    caller = "activations.all_to_all"
    n, axes = _axis(caller, axis_name)
    if axis_index_groups is not None:
        n = len(axis_index_groups[0])

    def split(x):
        x = jnp.asarray(x)
        at = normalize_axis_index(split_axis, x.ndim, f"{caller}: split_axis")
        rule = f"{caller}: with tiled={tiled}, split_axis must have "
        rule += f"{'a multiple of ' * tiled}{n} elements"
        require(x.shape[at] % n == 0 if tiled else x.shape[at] == n, rule, x.shape)
        shape = *x.shape[:at], n, x.shape[at] // n, *x.shape[at + 1 :]
        if (spec := _explicit(x)) is not None:  # each device holds a shard of each part
            sizes = jax.typeof(x).sharding.mesh.shape
            shards = math.prod(sizes[axis] for axis in jax.tree.leaves(spec[at]))
            inner = None if shape[at + 1] % shards else spec[at]
            spec = P(*spec[:at], None, inner, *spec[at + 1 :])
        return jnp.moveaxis(jnp.reshape(x, shape, out_sharding=spec), at, 0)

    def join(parts, x):
        shape = [*parts.shape[1:]]
        at = normalize_axis_index(concat_axis, len(shape), f"{caller}: concat_axis")
        if not tiled:
            return jnp.moveaxis(parts.squeeze(1 + split_axis % len(shape)), 0, at)
        shape[at] *= n
        return jnp.reshape(jnp.moveaxis(parts, 0, at), shape, out_sharding=_explicit(x))

    move, parts = _moves.swap(axes, axis_index_groups), jax.tree.map(split, x)
    parts = _moved(caller, parts, axes, (move, move), compressor, backward, key)
    return jax.tree.map(join, parts, x)


def _explicit(x: Any) -> P | None:
    """Return how Explicit axes of a mesh divide an array, if any does."""
    spec = jax.typeof(x).sharding.spec
    return spec if any(spec) else None


def _axis(caller: str, axis_name: AxisName) -> tuple[int, tuple[str, ...]]:
    """Return the size and the names of a mapped axis."""
    try:
        return replication.axis_size(axis_name), replication.axis_names(axis_name)
    except NameError:
        raise NameError(
            f"{caller}: no mapped axis is named {axis_name!r} here. Call it inside "
            "jax.shard_map, pmap or vmap, with the name of their axis."
        ) from None


def _moved(
    caller: str,
    tree: Any,
    axes: tuple[str, ...],
    moves: tuple[_moves.Move, _moves.Move],
    forward: Compressor,
    backward: Compressor | None,
    key: jax.Array | None,
) -> Any:
    """Move each array of a tree, compressed in each direction if that saves bytes."""
    both = forward, forward if backward is None else backward
    for name, own in zip(("compressor", "backward"), both, strict=True):
        rule = f"{caller}: {name} must be a compressor, such as blockwise(8, 128)"
        require(isinstance(own, Compressor), rule, own)
    leaves, structure = jax.tree.flatten(tree)
    moved = []
    for i, x in enumerate(map(jnp.asarray, leaves)):
        there, back = (_if_smaller(caller, own, x, key) for own in both)
        if there is None and back is None:
            moved.append(moves[0].send(x))
            continue
        keys = None, None
        if key is not None:
            own = replication.worker_key(jax.random.fold_in(key, i), axes)
            keys = jax.random.fold_in(own, 0), jax.random.fold_in(own, 1)
            x = replication.vary_like(x, own)
        x = replication.worker_local(x, axes)  # the gradient has the result's type
        moved.append(_moves.compressed(x, axes, moves, (there, back), keys))
    return structure.unflatten(moved)


def _if_smaller(
    caller: str, compressor: Compressor, x: jax.Array, key: jax.Array | None
) -> Compressor | None:
    """Check a compressor, and return it if it makes the vectors of x smaller."""
    if not (x.ndim and x.size and jnp.issubdtype(x.dtype, jnp.floating)):
        return None
    name = compressor.facts.name
    row, long = (jax.ShapeDtypeStruct((d,), x.dtype) for d in (x.shape[-1], _LARGE))
    if jax.tree.leaves(jax.eval_shape(compressor.init, long)):
        raise ValueError(
            f"{caller}: the compressor must have no state, because each call sends "
            f"other samples; got {name}. Use blockwise(8, 128)."
        )

    def saves(like: jax.ShapeDtypeStruct) -> bool:
        return compressor.facts.payload_bytes(like) < like.size * like.dtype.itemsize

    if not saves(row):
        if x.size >= _LARGE and saves(long):
            warn(
                f"{caller}: an array is sent uncompressed, because {name} does not "
                f"shorten vectors of {row.size} elements. Reshape it so that the last "
                "axis has all features of a token or a sample."
            )
        return None
    if key is None:
        try:
            jax.eval_shape(lambda row: compressor.compress(None, row, ()), row)
        except ValueError as error:
            # An error that a key does not cure is raised as it is.
            jax.eval_shape(lambda x: compressor.compress(jax.random.key(0), x, ()), row)
            raise ValueError(
                f"{caller}: {name} draws random numbers, and fails without key=. Pass "
                "a new key in each call."
            ) from error
    return compressor
