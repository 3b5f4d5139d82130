"""Divide the inputs of a step among the workers."""

from typing import Any, NamedTuple

import jax
from jax.sharding import PartitionSpec as P

from bagua_jax.training._local.arrays import placing
from bagua_jax.training._local.arrays.trees import Form
from bagua_jax.training.workers import Workers


class Input(NamedTuple):
    """An array among the inputs of a step."""

    whole: jax.ShapeDtypeStruct  # as the caller passes it
    own: jax.ShapeDtypeStruct  # as one worker sees it
    cut: tuple[int, int] | None  # for `placing.split`; None if all workers get it whole
    sharding: Any  # on the workers' mesh


def divide(types: list, form: Form, batch_axes: Any, workers: Workers) -> list[Input]:
    """Decide which inputs are divided among the workers, and along which dimension.

    Args:
        types: the arrays of ``(args, kwargs)``, as ``jax.ShapeDtypeStruct``.
        form: the rest of that tree.
        batch_axes: as in ``local_training``.
        workers: the workers; in a hierarchy, a node is one worker.

    Raises:
        ValueError: if no input is divided, or if one cannot be.
    """
    axis, n = workers.axes[0], workers.shape[0]
    sizes = {} if workers.mesh is None else dict(workers.mesh.shape)
    specs = [placing.only(placing.spec_of(t), sizes) for t in types]
    dimensions = [placing.dimension_of(spec, axis) for spec in specs]
    if batch_axes is not None:
        dimensions = _given_dimensions(batch_axes, types, form, dimensions)
    elif types and n > 1 and all(d is None for d in dimensions):
        raise ValueError(
            f"local_training: no input is sharded over {axis!r}, so all workers would "
            "see the same rows. Shard the batch over that axis, or pass batch_axes: 0 "
            "divides all inputs along their first dimension, and (0, None) divides "
            "only the first of the inputs (batch, key)."
        )

    def describe(name, whole, spec, d):
        if d is None:
            spec = placing.only(spec, set(sizes) - {axis})
            return Input(whole, whole, None, placing.named(workers.mesh, spec))
        if not -whole.ndim <= d < whole.ndim or whole.shape[d] % n:
            raise ValueError(
                f"local_training: {n} workers cannot share dimension {d} of "
                f"{readable(name)}, which has the shape {whole.shape}. Use a batch "
                f"size that is a multiple of {n}; for an input that is not a batch, "
                "put None into batch_axes."
            )
        d, blocks = d % whole.ndim, 1
        if placing.dimension_of(spec, axis) == d:
            blocks = placing.blocks_before(spec[d], axis, sizes)
        elif workers.mesh is not None:
            is_even = whole.shape[d] % workers.num_workers == 0
            spec = P(*[None] * d, workers.axis_name if is_even else axis)
        shape = (*whole.shape[:d], whole.shape[d] // n, *whole.shape[d + 1 :])
        own = whole.update(shape=shape)
        return Input(whole, own, (d, blocks), placing.named(workers.mesh, spec))

    return list(map(describe, form.names(), types, specs, dimensions))


def _given_dimensions(batch_axes: Any, types: list, form: Form, sharded: list) -> list:
    """Expand ``batch_axes`` to a dimension, or ``None``, for each array."""
    if isinstance(batch_axes, int):  # scalars and keys have no rows
        is_key = list(map(_is_raw_key, types))
        if all(t.shape[:1] in ((), (2,)) for t in types):  # or it is a batch of 2 rows
            is_key = [False] * len(types)
        pairs = zip(types, is_key, strict=True)
        return [batch_axes if t.ndim and not key else None for t, key in pairs]
    args, _ = form.unflatten(types)
    is_sequence = isinstance(batch_axes, tuple | list)
    prefix = tuple(batch_axes) if is_sequence else (batch_axes,)
    leaves, structure = jax.tree.flatten(prefix, is_leaf=lambda d: d is None)
    try:
        parts = structure.flatten_up_to(args)
    except ValueError:
        parts = None
    if parts is None or not all(d is None or isinstance(d, int) for d in leaves):
        raise ValueError(
            "local_training: batch_axes must be a dimension, or a tuple with a "
            f"dimension, None or a tree of them for each of the {len(args)} positional "
            f"inputs after the state; got {batch_axes!r}."
        )
    pairs = zip(leaves, parts, strict=True)
    given = [d for d, part in pairs for x in jax.tree.leaves(part) if _is_type(x)]
    return given + sharded[len(given) :]  # keyword inputs go by their shardings


def doubt(batch_axes: Any, inputs: list[Input], form: Form) -> str | None:
    """Return a warning if a table seems to be divided, or a part of the batch not."""
    if batch_axes is None:
        return _doubt_of_whole(inputs, form)
    lengths: dict[int, str] = {}
    for name, x in zip(form.names(), inputs, strict=True):
        if x.cut:
            lengths.setdefault(x.whole.shape[x.cut[0]], readable(name))
    if isinstance(batch_axes, int) and len(lengths) > 1:
        listed = ", ".join(f"{name} has {rows}" for rows, name in lengths.items())
        return (
            f"local_training: batch_axes={batch_axes} divides inputs of different "
            f"lengths: {listed}. A worker that gets a part of a table reads wrong "
            "entries. Pass one entry for each input, with None for a table, such as "
            f"batch_axes=({batch_axes}, None)."
        )
    _, named = form.unflatten(x.whole for x in inputs)
    has_rows = any(_is_type(x) and x.ndim for x in jax.tree.leaves(named))
    if has_rows and not lengths:
        return (
            f"local_training: batch_axes={batch_axes} divides no input, so all workers "
            "see the same rows. It does not apply to inputs that are passed by name "
            f"({', '.join(named)}). Pass the batch by position."
        )
    return None


def _doubt_of_whole(inputs: list[Input], form: Form) -> str | None:
    """Return a warning if an input stays whole, and has the rows of a divided one."""
    named = list(zip(map(readable, form.names()), inputs, strict=True))
    for divided, x in named:
        if not x.cut:
            continue
        d = x.cut[0]
        rows = x.whole.shape[d]
        whole = [
            name
            for name, (t, _, cut, _) in named
            if not cut and not _is_raw_key(t) and rows in t.shape[:1] + t.shape[d:][:1]
        ]
        if whole:
            return (
                f"local_training: each worker gets a part of the {rows} rows of "
                f"{divided}, but all {rows} rows of {', '.join(whole)}, because only "
                "inputs that are sharded over the workers are divided. A sum over such "
                "an input is that of the whole batch, so a loss that divides by it is "
                "too small. If it belongs to the batch, shard it too, or pass "
                f"batch_axes={d}. If it is a table, give it None in batch_axes, such "
                f"as batch_axes=({d}, None) for the inputs (batch, table)."
            )
    return None


def _is_raw_key(x: jax.ShapeDtypeStruct) -> bool:
    return (x.shape, x.dtype) == ((2,), "uint32")


def _is_type(x: Any) -> bool:
    return isinstance(x, jax.ShapeDtypeStruct)


def readable(name: str) -> str:
    """Rewrite a path in ``(args, kwargs)``."""
    return "inputs" + name[len("[0]") :]
