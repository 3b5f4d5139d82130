"""Convert the workers' state to another number of workers."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec as P

from bagua_jax import resizing
from bagua_jax.training._local.arrays import placing, trees
from bagua_jax.training._local.state import exchange
from bagua_jax.training._local.state.layout import Arrays, Layout, LocalState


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
    old = layout.arrays(saved)
    fresh = layout.unwrap(_with_all_rows(layout, like))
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
    with placing.context(None):
        means = layout.combined(old.each)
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
        for k in _inherited(layout, old.each, buffers):
            each[k] = old.each[k][np.arange(n) % nodes]
        exact = [x[:: rows // n] for x in jax.tree.leaves(params)]
        zeros = [np.zeros_like(x) for x in fresh.remainder]
        each, remainder = layout.with_exact(each, exact, zeros)
        new = Arrays(each, exchange.stored(state), remainder)
    return layout.wrap(layout.put(new))


def _with_all_rows(layout: Layout, state: LocalState) -> LocalState:
    """Repeat the arrays that a state holds once, and the layout for each worker.

    A checkpoint has further rows if later calls have trained more than the first one.
    """
    arrays = layout.arrays(state)
    for k, t in enumerate(layout.ordinary.types):
        if layout.stacked[k] and np.shape(arrays.each[k]) == t.shape:
            x = placing.put(arrays.each[k], layout.inner[k])
            shape = layout.types.each[k].shape
            sharding = layout.shardings.each[k]
            with placing.context(layout.workers.mesh):
                arrays.each[k] = placing.filled(x, shape, x.dtype, sharding)
    return layout.as_state(arrays)


def _inherited(layout: Layout, each: list, buffers: set[str]) -> set[int]:
    """Return the arrays that a new worker takes from one old worker.

    The mean of buffers or of arrays of integers is data that no worker has seen. If the
    workers differ in one of those, all arrays next to the model stay with it, such as
    the place in a buffer, or the rest of an environment.
    """
    ties = layout.ties
    tied = itertools.chain(
        layout.params.indices, *ties.copies, *ties.moments, *ties.followers
    )
    beside = {*np.flatnonzero(layout.stacked).tolist()} - {*tied} - ties.totals
    names = layout.ordinary.form.names()

    def is_data(k: int) -> bool:
        x = each[k]
        if x.ndim < 2 or trees.is_key(x) or x.dtype == jnp.uint32:
            return False  # a scalar is a count, and keys are not averaged
        has_no_mean = names[k] in buffers or not trees.is_float(x)
        return has_no_mean and bool(np.any(np.asarray(x) != np.asarray(x)[:1]))

    return beside if any(map(is_data, beside)) else set()
