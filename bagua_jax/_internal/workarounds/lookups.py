"""Run gathers and scatters inside a worker that has several mesh axes.

If a ``shard_map`` leaves two axes to XLA, its partitioner aborts the process on many
shardings of these operations; see ``tests/test_jax_faults.py``. So each device runs
them on a part that needs no other device: some columns of an embedding, or the logits
of some tokens. XLA only has to move the arrays there and back, inside the worker.
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import jaxprs, replication
from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.workarounds import propagation


class _Parallel(NamedTuple):
    """A dimension along which the parts of an operation are independent.

    Each field is its place in one array, or ``None`` if that array does not have it.
    """

    table: int | None
    indices: int | None
    values: int  # the result of a gather, or the updates of a scatter


def may_abort(eqn: Any) -> bool:
    """Return whether XLA must not partition an equation here."""
    is_lookup = eqn.primitive.name.partition("-")[0] in ("gather", "scatter")
    return is_lookup and _is_at_risk()


def in_function(fn: Callable[..., Any]) -> Callable[..., Any]:
    """Let a function, whose results are arrays, use :func:`run` where XLA may abort."""

    def evaluate(body, args):
        return jaxprs.evaluate(body.jaxpr, body.consts, args, equation)

    def equation(eqn, xs):
        form = forms.nested(eqn)
        if not any(map(may_abort, (eqn, *forms.equations_in(eqn)))):
            return jaxprs.apply(eqn, *xs)
        with jax.named_scope(str(eqn.source_info.name_stack)), eqn.ctx.manager:
            if may_abort(eqn):
                return [run(eqn, xs, eqn.primitive.get_bind_params(eqn.params))]
            if isinstance(form, forms.Known) and not isinstance(form, forms.ShardMap):
                return jaxprs.rebuild(form, evaluate, xs)
        return jaxprs.apply(eqn, *xs)

    @functools.wraps(fn)
    def call(*args, **kwargs):
        if not _is_at_risk():
            return fn(*args, **kwargs)
        bound = lambda: fn(*args, **kwargs)  # noqa: E731
        closed, shapes = jax.make_jaxpr(bound, return_shape=True)()
        return jax.tree.structure(shapes).unflatten(evaluate(forms.Body.of(closed), []))

    return call


def _is_at_risk() -> bool:
    return bool(replication.manual_axes()) and len(propagation.open_axes()) > 1


def run(eqn: Any, xs: Sequence[Any], params: Mapping[str, Any]) -> jax.Array:
    """Run a gather or a scatter with these parameters of its primitive."""
    table, indices, *updates = map(jnp.asarray, xs)
    shape = updates[0].shape if updates else eqn.outvars[0].aval.shape
    numbers = params["dimension_numbers"]
    dimensions = _parallel(numbers, table.shape, shape, is_gather=not updates)
    axes = _divided(dimensions, shape)

    def spec(field: str, ndim: int) -> P:
        own = {getattr(dim, field): names for dim, names in axes.items()}
        return P(*map(own.get, range(ndim)))

    def on_device(part, *others):
        own = dict(params)
        if not updates:
            sizes = zip(params["slice_sizes"], part.shape, strict=True)
            own["slice_sizes"] = tuple(map(min, sizes))
        arrays = part, *others
        differing = frozenset().union(*map(replication.varying_axes, arrays))
        arrays = replication.worker_local(arrays, tuple(sorted(differing)))
        return eqn.primitive.bind(*arrays, **own)

    of_table = spec("table", table.ndim)
    of_values = spec("values", len(shape))
    result = jax.shard_map(
        on_device,
        in_specs=(of_table, spec("indices", indices.ndim), *[of_values] * len(updates)),
        out_specs=of_table if updates else of_values,
        axis_names=set(jax.sharding.get_abstract_mesh().auto_axes),
        check_vma=replication.is_typed(replication.manual_axes()),
    )(*map(propagation.entering, (table, indices, *updates)))
    if updates:
        return propagation.leaving(result, table)
    rows = [d for d in range(len(shape)) if d not in numbers.offset_dims]
    return propagation.leaving(
        result, lax.broadcast_in_dim(indices.sum(-1), shape, rows)
    )


def _parallel(
    numbers: Any, table: tuple[int, ...], values: tuple[int, ...], is_gather: bool
) -> list[_Parallel]:
    """List the independent dimensions; those that divide the table come first."""
    windows, collapsed, indexed, batches, batches_of_indices = numbers
    rows = [d for d in range(len(values)) if d not in windows]
    found = [
        _Parallel(dim, row, rows[row])
        for dim, row in zip(batches, batches_of_indices, strict=True)
    ]
    kept = [d for d in range(len(table)) if d not in (*collapsed, *batches)]
    found += [
        _Parallel(dim, None, window)
        for dim, window in zip(kept, windows, strict=True)
        if dim not in indexed and table[dim] == values[window]
    ]
    if is_gather:  # several rows of a scatter may write to one place
        found += [
            _Parallel(None, row, place)
            for row, place in enumerate(rows)
            if row not in batches_of_indices
        ]
    return found


def _divided(
    dimensions: Sequence[_Parallel], values: tuple[int, ...]
) -> dict[_Parallel, tuple[str, ...]]:
    """Give each axis of the worker the first dimension that it divides, if any."""
    sizes = jax.sharding.get_abstract_mesh().shape
    found: dict[_Parallel, tuple[str, ...]] = {}
    for axis in propagation.open_axes():
        for dim in dimensions:
            axes = *found.get(dim, ()), axis
            if values[dim.values] % math.prod(sizes[a] for a in axes) == 0:
                found[dim] = axes
                break
    return found
