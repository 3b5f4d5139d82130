"""Refuse inputs of which only the user knows whether they belong to the batch.

A sum over an input that stays whole is that of the global batch. And a worker that gets
a part of a table reads wrong entries. ``batch_axes`` with an entry for each input
settles both.
"""

from collections.abc import Callable, Collection
from typing import Any

import jax

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import kinds
from bagua_jax.training._local.analysis import batches
from bagua_jax.training._local.analysis.batches import Input
from bagua_jax.training._local.arrays.trees import Form

_ROWS = -1  # the mark of all that is computed from a worker's own rows


def require_settled(
    batch_axes: Any,
    inputs: list[Input],
    form: Form,
    jaxpr: Any,
    accepts: Callable[[list[Input]], bool],
) -> None:
    """Raise if a table may be divided, or a part of the batch may stay whole.

    Args:
        batch_axes: as in ``local_training``.
        inputs: the step's inputs.
        form: ``(args, kwargs)`` without their arrays.
        jaxpr: the step, traced with these inputs.
        accepts: returns whether the step can be traced with other inputs.
    """
    names = list(map(batches.readable, form.names()))
    if isinstance(batch_axes, int):
        _require_one_length(batch_axes, inputs, names)
        return
    _, named = form.unflatten(range(len(inputs)))
    # `batch_axes` has no entries for inputs that are passed by name.
    indices = range(len(inputs)) if batch_axes is None else jax.tree.leaves(named)
    whole = [
        k
        for k, x in enumerate(inputs)
        if k in indices
        and not x.cut
        and x.whole.ndim
        and not batches.is_raw_key(x.whole)
    ]
    if whole and not any(x.cut for x in inputs):
        raise ValueError(
            f"local_training: batch_axes={batch_axes} divides no input, so all workers "
            "would see the same rows. It does not apply to inputs that are passed by "
            f"name ({', '.join(named)}). Pass them by position."
        )
    for name, divided in zip(names, inputs, strict=True):
        if not divided.cut:
            continue
        d = divided.cut[0]
        rows = divided.whole.shape[d]
        parts = {k: x for k in whole if (x := _divided_like(inputs[k], divided, d))}
        whole = [k for k in whole if k not in parts]
        if found := _may_be_rows(parts, inputs, jaxpr, accepts):
            raise ValueError(
                f"local_training: each worker gets a part of the {rows} rows of "
                f"{name}, but all {rows} rows of {', '.join(names[k] for k in found)}, "
                "because only inputs that are sharded over the workers are divided. If "
                f"it belongs to the batch, shard it too, or pass batch_axes={d}. If it "
                "is a table, pass it by position, and give it None in batch_axes, such "
                f"as batch_axes=({d}, None) for the inputs (batch, table)."
            )


def _require_one_length(d: int, inputs: list[Input], names: list[str]) -> None:
    lengths: dict[int, str] = {}
    for name, x in zip(names, inputs, strict=True):
        if x.cut:
            lengths.setdefault(x.whole.shape[x.cut[0]], name)
    if len(lengths) > 1:
        listed = ", ".join(f"{name} has {rows}" for rows, name in lengths.items())
        raise ValueError(
            f"local_training: batch_axes={d} divides inputs of different lengths: "
            f"{listed}. A worker that gets a part of a table reads wrong entries. Pass "
            f"one entry for each input, such as batch_axes=({d}, None) for a batch and "
            f"a table, or batch_axes=({d}, {d}) for two batches."
        )


def _divided_like(x: Input, divided: Input, d: int) -> Input | None:
    """Return a worker's part of an input, if it has the rows of a divided one."""
    shape = list(x.whole.shape)
    for dim in d, 0:
        if shape[dim : dim + 1] == [divided.whole.shape[d]]:
            shape[dim] = divided.own.shape[d]
            return x._replace(own=x.whole.update(shape=tuple(shape)))
    return None


def _may_be_rows(
    parts: dict[int, Input],
    inputs: list[Input],
    jaxpr: Any,
    accepts: Callable[[list[Input]], bool],
) -> list[int]:
    """Return the inputs that the step reads, and of which it would take a part too."""
    if not parts:
        return []
    suspects = sorted(_read_as_whole(jaxpr, inputs, parts))

    def may_divide(chosen: Collection[int]) -> bool:
        return accepts([parts[k] if k in chosen else x for k, x in enumerate(inputs)])

    if len(suspects) > 1 and may_divide(suspects):
        return suspects
    return [k for k in suspects if may_divide([k])]


def _read_as_whole(jaxpr: Any, inputs: list[Input], asked: Collection[int]) -> set[int]:
    """Leave out unused inputs, and tables in which the rows look up their entries."""
    nothing = frozenset[int]()
    read, tables = set(), set()

    def rule(eqn, marks):
        name = eqn.primitive.name
        if kinds.is_copy(eqn):
            return marks
        if name in kinds.RESHAPES:
            return marks[:1]
        read.update(*marks)
        if name in kinds.LOOKUPS and any(_ROWS in mark for mark in marks[1:]):
            tables.update(marks[0])
        return [nothing.union(*marks) & {_ROWS}] * len(eqn.outvars)

    given = [frozenset([_ROWS if x.cut else k]) for k, x in enumerate(inputs)]
    state = [nothing] * (len(jaxpr.in_avals) - len(inputs))
    read.update(
        *jaxprs.propagate(jaxpr, state + given, lambda x: nothing.union(*x), rule)
    )
    return (read - tables) & {*asked}
