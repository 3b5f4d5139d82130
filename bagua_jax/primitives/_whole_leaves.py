"""Let parts of an algorithm see whole leaves, where a device has only shards of them.

``local_training`` runs an algorithm on each device's shard of a worker's parameters.
That is right for all that works element by element, but not for norms or matrix
products. These communicate here, inside the worker. Outside of :func:`sharded_as`
nothing changes.
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import param_paths
from bagua_jax._internal.jaxprs.elementwise import is_elementwise
from bagua_jax._internal.replication import (
    AxisName,
    axis_names,
    axis_size,
    peer_axis,
    vary_like,
    varying_axes,
)
from bagua_jax._internal.workarounds.contexts import TraceContext

_SPECS = TraceContext[Mapping[tuple, P]]()
_USED = TraceContext[set[str]]()


@contextlib.contextmanager
def sharded_as(specs: Mapping[tuple, P]) -> Iterator[set[str]]:
    """Say how the parameters are sharded inside a worker, by their paths.

    Yields:
        A set that collects the axes over which this module communicates.
    """
    used: set[str] = set()
    with _SPECS(specs if any(map(any, specs.values())) else None), _USED(used):
        yield used


def _note_use(axes: Iterable[str]) -> None:
    if (used := _USED.value) is not None:
        used.update(axes)


def num_workers(axis_name: AxisName, caller: str) -> int:
    """Count the workers; within :func:`sharded_as`, the devices of a node are one."""
    is_inside = _USED.value is not None
    return axis_size(peer_axis(axis_name) if is_inside else axis_name, caller)


def norms(of_shards: Any) -> Any:
    """Turn the Euclidean norms of the parameters' shards into those of the leaves."""
    if (specs := _SPECS.value) is None:
        return of_shards

    def whole(path, norm):
        axes = tuple(axis for _, names in _cuts(specs.get(path, P())) for axis in names)
        _note_use(axes)
        return vary_like(jnp.sqrt(lax.psum(norm**2, axes)), norm) if axes else norm

    return jax.tree.map_with_path(whole, of_shards)


def optimizer(
    tx: optax.GradientTransformationExtraArgs, caller: str
) -> optax.GradientTransformationExtraArgs:
    """Run an optimizer on gathered leaves, unless it works element by element.

    Its state stays sharded.

    Raises:
        ValueError: if the state has statistics of shards, which cannot be gathered.
    """
    # Not a closure: cloudpickle would copy its globals, and cannot copy a context.
    return optax.GradientTransformationExtraArgs(tx.init, partial(_update, tx, caller))


def _update(
    tx: optax.GradientTransformationExtraArgs,
    caller: str,
    /,
    updates: Any,
    state: Any,
    params: Any = None,
    **extra_args: Any,
) -> Any:
    def update(args):
        return tx.update(*args, **extra_args)

    args, specs = (updates, state, params), _SPECS.value
    if specs is None:
        return update(args)
    traced, (_, after) = jax.make_jaxpr(lambda: update(args), return_shape=True)()
    if is_elementwise(traced.jaxpr):
        return update(args)
    inside = {a for s in specs.values() for _, names in _cuts(s) for a in names}
    leaves = jax.tree.leaves_with_path((updates, after))
    for (path, x), cuts in zip(leaves, _cuts_in((updates, after), specs), strict=True):
        if cuts is None and varying_axes(x) & inside:
            raise _statistics_of_shards(caller, jax.tree_util.keystr(path[1:]))
    _note_use(inside)
    shards, structure = jax.tree.flatten(args)
    whole = structure.unflatten(map(_gather, shards, _cuts_in(args, specs)))
    results, structure = jax.tree.flatten(update(whole))
    return structure.unflatten(map(_own_part, results, _cuts_in(args[:2], specs)))


def _cuts_in(trees: tuple, specs: Mapping[tuple, P]) -> list[list | None]:
    """Return for each leaf the cuts of the parameter that it is like; None if unknown.

    The first of the trees is like the parameters.
    """
    params = jax.tree.leaves_with_path(trees[0])
    leaves = dict(jax.tree.leaves_with_path(trees))

    def cuts(x, owner):
        if owner is None:
            return None
        path, param = params[owner]
        return _cuts(specs[path]) if path in specs and x.shape == param.shape else None

    return list(map(cuts, leaves.values(), param_paths.owners(leaves, dict(params))))


def _cuts(spec: P) -> list[tuple[int, tuple[str, ...]]]:
    """Return the sharded dimensions, each with its mesh axes."""
    return [(d, axis_names(entry)) for d, entry in enumerate(spec) if entry]


def _gather(x: jax.Array, cuts: list | None) -> jax.Array:
    for d, axes in cuts or ():
        x = lax.all_gather(x, axes, axis=d, tiled=True, to="invarying")
    return x


def _own_part(x: jax.Array, cuts: list | None) -> jax.Array:
    for d, axes in cuts or ():
        size = x.shape[d] // lax.axis_size(axes)
        x = lax.dynamic_slice_in_dim(x, lax.axis_index(axes) * size, size, d)
    return x


def _statistics_of_shards(caller: str, leaf: str) -> ValueError:
    return ValueError(
        f"{caller}: the outer optimizer sees one shard of each parameter, so its "
        f"statistics, such as {leaf}, and its steps would depend on the sharding. "
        "Replicate the parameters inside a worker, or use an outer optimizer whose "
        "arrays have the parameters' shapes, such as optax.sgd, adam, lamb or "
        "contrib.muon."
    )
