"""Convert the workers' state to another number of workers."""

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec as P

from bagua_jax import resizing
from bagua_jax._internal import warning
from bagua_jax.training._local.arrays import placing, trees
from bagua_jax.training._local.state import exchange
from bagua_jax.training._local.state.layout import Arrays, Layout, LocalState, mean


def abstract(layout: Layout, n: int) -> LocalState:
    """Return the types of a state of n workers, with shardings on the present ones."""
    types = _types(layout, n)
    if layout.parts:  # a checkpoint may have a row for each node, or for each device
        pairs = zip(types.exchange, _has_rows(layout), strict=True)
        types = types._replace(
            exchange=[placing.AnyRows.like(t) if yes else t for t, yes in pairs]
        )
    return layout.wrap(types)


def _has_rows(layout: Layout) -> list[bool]:
    """Return for each array of the algorithm's state whether workers have their own."""
    return [x.spec[:1] == layout.exchange.peers.spec[:] for x in layout.exchange.slots]


def _types(layout: Layout, n: int) -> Arrays:
    workers = layout.workers
    if n == workers.shape[0]:
        return layout.types
    uneven = {workers.axes[0]} if n % workers.shape[0] else set()

    def place(t, mesh):
        axes = set(getattr(mesh, "axis_names", ())) - uneven
        spec = placing.only(placing.spec_of(t), axes)
        return placing.put(t, placing.named(mesh, spec))

    on = workers.mesh, layout.host, workers.mesh
    parts = zip(layout.for_number(n).types, on, strict=True)
    return Arrays._make([place(t, m) for t in part] for part, m in parts)


def resize(
    layout: Layout, saved: LocalState, like: LocalState, buffers: set[str]
) -> LocalState:
    """Convert a state of another number of workers; see ``LocalStep.resize``."""
    old, fresh = layout.arrays(saved), layout.unwrap(like)
    nodes, n = len(layout.pick(old.each)[0]), layout.workers.shape[0]
    algorithm, peers = layout.exchange, layout.exchange.peers
    has_rows = _has_rows(layout)
    specs = [peers.spec] * len(layout.params.indices)
    specs += [peers.spec if yes else P() for yes in has_rows]

    def exchanged(arrays):
        """Return the parameters and the state; a node has a row for each device."""
        exact = layout.exact(arrays.each, arrays.remainder)
        rows = [len(x) for x, yes in zip(arrays.exchange, has_rows, strict=True) if yes]
        params = [np.repeat(x, max(rows, default=len(x)) // len(x), 0) for x in exact]
        return layout.params.structure.unflatten(params), algorithm.state(
            arrays.exchange
        )

    old = jax.tree.map(placing.fetch, old)
    _warn_if_data_is_averaged(layout, old.each, buffers)
    with placing.context(None):
        pairs = zip(old.each, layout.stacked, strict=True)
        means = [mean(x) if yes else x for x, yes in pairs]
    if any(isinstance(x, jax.ShapeDtypeStruct) for x in fresh.each):
        fresh = layout.start(means)  # for the parts that are reset
    fresh = jax.tree.map(placing.fetch, fresh)
    with placing.context(None):
        old_part, new_part = exchanged(old), exchanged(fresh)
        rows = len(jax.tree.leaves(new_part[0])[0])
        params, state = resizing.resize(
            old_part, specs, new_part, workers=rows, nodes=nodes
        )
        each = [
            jnp.broadcast_to(x, (n, *x.shape)) if yes else x
            for x, yes in zip(means, layout.stacked, strict=True)
        ]
        exact = [x[:: rows // n] for x in jax.tree.leaves(params)]
        zeros = [np.zeros_like(x) for x in fresh.remainder]
        each, remainder = layout.with_exact(each, exact, zeros)
        new = Arrays(each, exchange.stored(state), remainder)
    return layout.wrap(layout.put(new))


def _warn_if_data_is_averaged(layout: Layout, each: list, buffers: set[str]) -> None:
    """Name the buffers and the arrays of integers that differ between workers."""
    names = []
    rows = zip(layout.ordinary.form.names(), each, layout.stacked, strict=True)
    for name, x, is_stacked in rows:
        if not is_stacked or x.ndim < 2 or trees.is_key(x) or x.dtype == jnp.uint32:
            continue  # a scalar is a counter, and keys are not averaged
        is_data = name in buffers or not trees.is_float(x)
        if is_data and np.any(np.asarray(x) != np.asarray(x)[:1]):
            names.append(name)
    if names:
        warning.warn(
            f"resize: the workers' values of {trees.listed(names)} become their mean, "
            "which no worker has seen. If these are environments or a replay buffer, "
            "start them again: step.replace(state, lambda s: s.replace(buffer=empty))."
        )
