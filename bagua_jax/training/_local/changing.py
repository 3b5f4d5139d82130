"""Change the workers' state between steps: its values, or the number of workers."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.sharding import PartitionSpec as P

from bagua_jax import resizing
from bagua_jax.training._local import exchange, placing
from bagua_jax.training._local.layout import Arrays, Layout, LocalState, mean


def replace(
    layout: Layout, state: LocalState, change: Callable[[Any], Any]
) -> LocalState:
    """Apply a function to each worker's ordinary state; see ``LocalStep.replace``."""
    arrays = layout.unwrap(state)
    with placing.context(layout.workers.mesh):
        own, shared = _changes(layout, arrays.each, change)
    groups = [
        [p, *c] for p, c in zip(layout.params.indices, layout.ties.copies, strict=True)
    ]
    for group in groups:  # a parameter and its copies stay equal
        for changed in (own, shared):
            for k in [k for k in group if k in changed][:1]:
                changed |= {j: changed[k] for j in group if j not in own | shared}
    each = list(arrays.each)
    for k, x in (own | shared).items():
        like = layout.types.each[k]
        if k in shared:
            x = placing.put(x, layout.inner[k])
        with placing.context(layout.workers.mesh):
            each[k] = placing.filled(x, like.shape, like.dtype, like.sharding)
    new = arrays._replace(each=each)
    if set(shared) & set(layout.params.indices):  # the algorithm's copies are outdated
        pairs = zip(layout.narrow, new.remainder, strict=True)
        with placing.context(layout.workers.mesh):
            new = new._replace(
                remainder=[0 * r if k in shared else r for k, r in pairs]
            )
        means = layout.average(new)
        tied = {k for group in groups for k in group}
        for k in set(shared) & tied:
            means[k] = shared[k]  # exactly, without the rounding of a mean
        fresh = layout.start(means)
        new = fresh._replace(
            each=[fresh.each[k] if k in tied else x for k, x in enumerate(each)]
        )
    return layout.wrap(new)


def _changes(
    layout: Layout, each: list, change: Callable[[Any], Any]
) -> tuple[dict, dict]:
    """Return the changed arrays by index: those [n, ...], and those for all workers."""
    ordinary, shared = layout.ordinary, {}

    def on_worker(old):
        state = ordinary.unflatten(old)
        result = change(state)
        result = state if result is None else result
        _require_same_shapes(layout, ordinary.view.tree(result))
        own = {}
        for k, x in enumerate(ordinary.flatten(result)):
            if x is not old[k]:
                (own if isinstance(x, Tracer) else shared)[k] = x
        return own

    own = jax.vmap(on_worker, ([0 if yes else None for yes in layout.stacked],))(each)
    for k in [k for k in own if not layout.stacked[k]]:
        raise ValueError(
            f"replace: state{ordinary.form.names()[k]} is stored once for all workers, "
            "so its new value must not depend on leaves that differ between them. "
            "Compute it from step.average(state)."
        )
    return own, shared


def _require_same_shapes(layout: Layout, tree: Any) -> None:
    form = layout.ordinary.form
    if jax.tree.structure(tree) != form.structure:
        raise ValueError(
            "replace: the function must return the whole state in its structure, as in "
            f"lambda s: s.replace(params=restored); got {type(tree).__name__}."
        )
    for k, x in enumerate(form.pick(jax.tree.leaves(tree))):
        if np.shape(x) != (shape := layout.ordinary.types[k].shape):
            raise ValueError(
                f"replace: state{form.names()[k]} must keep the shape {shape} that it "
                f"has on one worker, got {np.shape(x)}."
            )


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


def resize(layout: Layout, saved: LocalState, like: LocalState) -> LocalState:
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
