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


def divide(
    types: list, form: Form, batch_axes: Any, workers: Workers, is_stacked: bool
) -> list[Input]:
    """Decide which inputs are divided among the workers, and along which dimension.

    Args:
        types: the arrays of ``(args, kwargs)``, as ``jax.ShapeDtypeStruct``.
        form: the rest of that tree.
        batch_axes: as in ``local_training``.
        workers: the workers; in a hierarchy, a node is one worker.
        is_stacked: whether that dimension counts the workers, as for ``jax.pmap``. A
            worker then gets its entry without that dimension.

    Raises:
        ValueError: if no input is divided, or if one cannot be.
    """
    axis, n = workers.axes[0], workers.shape[0]
    sizes = {} if workers.mesh is None else dict(workers.mesh.shape)
    specs = [placing.only(placing.spec_of(t), sizes) for t in types]
    dimensions = [placing.dimension_of(spec, axis) for spec in specs]
    if is_stacked and batch_axes is None:
        dimensions = [0 if t.ndim else None for t in types]
    elif batch_axes is not None:
        dimensions = _given_dimensions(batch_axes, types, form, dimensions)
        _require_positions(batch_axes, types, form, dimensions)
    elif types and n > 1 and all(d is None for d in dimensions):
        raise ValueError(
            f"local_training: no input is sharded over {axis!r}, so all workers would "
            "see the same rows. Shard the batch over that axis, or pass batch_axes: 0 "
            "divides all inputs along their first dimension, and (0, None) divides "
            "only the first of the inputs (batch, key). For the function of a pmap, "
            'pass written_for="pmap" instead.'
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
        if is_stacked and whole.shape[d] != n:
            raise ValueError(
                f'local_training: with written_for="pmap", dimension {d} of '
                f"{readable(name)} must have an entry for each of the {n} workers, got "
                f"the shape {whole.shape}. Reshape a batch to ({n}, -1, ...); for an "
                "input that all workers share, put None into batch_axes."
            )
        d, blocks = d % whole.ndim, 1
        if placing.dimension_of(spec, axis) == d:
            blocks = placing.blocks_before(spec[d], axis, sizes)
        elif workers.mesh is not None:
            is_even = whole.shape[d] % workers.num_workers == 0
            spec = P(*[None] * d, workers.axis_name if is_even else axis)
        shape = (*whole.shape[:d], whole.shape[d] // n, *whole.shape[d + 1 :])
        own = _without(whole, d) if is_stacked else whole.update(shape=shape)
        return Input(whole, own, (d, blocks), placing.named(workers.mesh, spec))

    return list(map(describe, form.names(), types, specs, dimensions))


def _given_dimensions(batch_axes: Any, types: list, form: Form, sharded: list) -> list:
    """Expand ``batch_axes`` to a dimension, or ``None``, for each array."""
    if isinstance(batch_axes, int):  # scalars and keys have no rows
        is_key = list(map(is_raw_key, types))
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


def _require_positions(batch_axes: Any, types: list, form: Form, found: list) -> None:
    """Refuse a batch that is passed by name, and so stays whole."""
    _, named = form.unflatten(types)
    arrays = filter(_is_type, jax.tree.leaves(named))
    has_batch = any(x.ndim and not is_raw_key(x) for x in arrays)
    if has_batch and all(d is None for d in found):
        raise ValueError(
            f"local_training: batch_axes={batch_axes} divides no input, so all workers "
            "would see the same rows. It does not apply to inputs that are passed by "
            f"name ({', '.join(named)}). Pass them by position."
        )


def require_one_length(batch_axes: Any, inputs: list[Input], form: Form) -> None:
    """Raise if one number divides inputs of different lengths, such as a table.

    It serves steps that run as written, and outputs that need not be lawful.
    """
    lengths: dict[int, str] = {}
    for name, x in zip(form.names(), inputs, strict=True):
        if x.cut:
            lengths.setdefault(x.whole.shape[x.cut[0]], readable(name))
    if isinstance(d := batch_axes, int) and len(lengths) > 1:
        listed = ", ".join(f"{name} has {rows}" for rows, name in lengths.items())
        raise ValueError(
            f"local_training: batch_axes={d} divides inputs of different lengths: "
            f"{listed}. A worker that gets a part of a table reads wrong entries. Pass "
            f"one entry for each input, such as batch_axes=({d}, None) for a batch and "
            f"a table, or batch_axes=({d}, {d}) for two batches."
        )


def may_have_device_axis(inputs: list[Input], workers: Workers) -> bool:
    """Return whether the divided inputs could be [devices, rows, ...], as for pmap."""
    divided = [x for x in inputs if x.cut]
    devices = {workers.shape[0], getattr(workers.mesh, "size", workers.num_workers)}
    batches = [x.whole.shape for x in divided if x.whole.dtype != "uint32"]
    batches = [shape for shape in batches if len(shape) > 1]
    return (
        all(x.cut and x.cut[0] == 0 and len(x.whole) in devices for x in divided)
        and len({shape[1] for shape in batches}) == 1
        and any(len(shape) > 2 for shape in batches)
    )


def without_first_axis(x: Input) -> jax.ShapeDtypeStruct:
    """Return the type of one entry of an input."""
    return _without(x.whole, 0)


def _without(x: jax.ShapeDtypeStruct, d: int) -> jax.ShapeDtypeStruct:
    sharding: Any = x.sharding
    if sharding is not None:
        spec = sharding.spec
        sharding = sharding.update(spec=P(*spec[:d], *spec[d + 1 :]))
    return x.update(shape=x.shape[:d] + x.shape[d + 1 :], sharding=sharding)


def with_more_rows(x: Input, times: int) -> jax.ShapeDtypeStruct:
    """Return the type of an input in a batch that is several times as large."""
    shape = list(x.whole.shape)
    if x.cut:
        shape[x.cut[0]] *= times
    return x.whole.update(shape=tuple(shape))


def is_raw_key(x: jax.ShapeDtypeStruct) -> bool:
    """Return whether a type is that of ``jax.random.PRNGKey``."""
    return (x.shape, x.dtype) == ((2,), "uint32")


def _is_type(x: Any) -> bool:
    return isinstance(x, jax.ShapeDtypeStruct)


def readable(name: str) -> str:
    """Rewrite a path in ``(args, kwargs)``."""
    return "inputs" + name[len("[0]") :]
