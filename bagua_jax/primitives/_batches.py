"""Exchange buckets of equal shape together, on accelerators.

A bucket sets the range of a code, and has its own key. A *batch* of buckets runs under
``vmap``, so it shares kernels and messages, and each bucket gets the result that it
would get alone. The size of a program then follows the number of batches, which hardly
grows with the model. CPUs are faster with one bucket after the other.
"""

import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax import branches
from bagua_jax._internal import ties
from bagua_jax._internal.fusion import are_buckets_ordered
from bagua_jax._internal.replication import manual_axes, varying_axes
from bagua_jax._internal.tracing import traced_once
from bagua_jax.buckets import Layout
from bagua_jax.topologies import Topology

# A batch waits for the last of its gradients, and is in memory as a whole. So it has at
# most this share of the tree, and this many elements.
_MAX_SHARE = 1 / 8
_MAX_ELEMENTS = 2**29
# Fewer buckets of one shape are no repeated layers, and save few kernels. They may be
# the embedding and the head, whose gradients are a whole backward pass apart.
_MIN_ALIKE = 4
# XLA tries to decode each result again in each of its leaves. With more results, such
# as a mean and two errors, that takes very long, so they are stored first.
_MAX_FUSED_RESULTS = 2


Rotation = tuple[Topology, jax.Array | int]
"""A topology, and the step that selects one of its graphs; equal on all workers."""


def map_buckets(
    layout: Layout, fn: Callable[..., Any], *trees: Any, **options: Any
) -> tuple[Any, ...]:
    """Do :meth:`Layout.map` by :func:`each_bucket`, whose options it takes."""
    results = each_bucket(layout, fn, *trees, **options)
    return tuple(map(layout.unpack, zip(*results, strict=True)))


def each_bucket(
    layout: Layout,
    fn: Callable[..., Any],
    *trees: Any,
    keys: jax.Array | None = None,
    extras: Sequence[tuple[Any, ...]] | None = None,
    rotation: Rotation | None = None,
    is_exact: bool = False,
    is_bulky: bool = False,
) -> list[Any]:
    """Apply a pure function to each bucket, in batches on accelerators.

    Args:
        layout: the buckets of the trees.
        fn: takes one vector per tree and then the bucket's extras; returns arrays.
        *trees: as in :meth:`Layout.map`.
        keys: as in :meth:`Layout.map`.
        extras: further arguments for each bucket: trees of arrays, or of hashable
            values, which are equal within a batch.
        rotation: its topology is passed to ``fn`` as ``topology``. Accelerators branch
            once for all buckets, and pass a topology that has only this step's graph.
        is_exact: whether vectors are sent as they are. That takes few kernels, so they
            are only copied into batches if the topology rotates.
        is_bulky: whether the messages that arrive are larger than the vectors. Each
            batch then waits for the one before, which saves memory but ends overlap.

    Returns:
        The result for each bucket.
    """
    extras = extras or [()] * len(layout.buckets)

    def call(fn, bucket, *args):
        if keys is None:
            return fn(*args)
        return fn(*args, key=jax.random.fold_in(keys, bucket))

    def one_by_one(fn):
        return layout.each(lambda k, *xs: call(fn, k, *xs, *extras[k]), *trees)

    on_any_step = functools.partial(fn, topology=rotation[0]) if rotation else fn
    if rotation and rotation[0].period == 1:
        rotation = None
    # Simulations send nothing, and a step that is split orders its buckets itself.
    may_batch = manual_axes() and are_buckets_ordered() and len(layout.buckets) > 1
    if not may_batch or (is_exact and not rotation):
        return one_by_one(on_any_step)
    share = 1 if rotation else _MAX_SHARE  # a branch waits for all buckets anyway
    batches = group(_kinds(layout, trees, extras), layout.sizes, share)
    if len(batches) == len(layout.buckets) and not (rotation or is_bulky):
        return one_by_one(on_any_step)
    on_any_step = traced_once(on_any_step)

    def in_batches():
        vectors = zip(*map(layout.pack, trees), strict=True)
        args = [(*xs, *more) for xs, more in zip(vectors, extras, strict=True)]
        stacks = [_stack([args[k] for k in batch]) for batch in batches]

        def run(fn):
            outputs = []
            for batch, (x, *others) in zip(batches, stacks, strict=True):
                if is_bulky and outputs:
                    x = _after(outputs[-1], x)
                outputs.append(
                    _on_batch(functools.partial(call, fn), batch, (x, *others))
                )
            return outputs

        outputs = _on_this_graph(rotation, run, fn) if rotation else run(on_any_step)
        results = {}
        for batch, output in zip(batches, outputs, strict=True):
            results.update(zip(batch, _unstack(output, len(batch)), strict=True))
        return [results[k] for k in range(len(results))]

    return lax.platform_dependent(
        cpu=lambda: one_by_one(on_any_step), default=in_batches
    )


def group(
    kinds: Sequence[Hashable], sizes: Sequence[int], share: float
) -> list[list[int]]:
    """Divide buckets into batches of one kind; those of a kind have equal sizes.

    Example:
        >>> group("abababab", [10, 1] * 4, share=0.5)
        [[0, 2], [4, 6], [1, 3, 5, 7]]
    """
    limit = min(int(share * sum(sizes)), _MAX_ELEMENTS)
    alike: dict[Hashable, list[int]] = {}
    for bucket, kind in enumerate(kinds):
        alike.setdefault(kind, []).append(bucket)
    batches = []
    for buckets in alike.values():
        size = sizes[buckets[0]]
        most = max(1, limit // size) if size and len(buckets) >= _MIN_ALIKE else 1
        parts = np.array_split(buckets, -(-len(buckets) // most))
        batches += [part.tolist() for part in parts]
    return sorted(batches, key=max)


def _kinds(
    layout: Layout, trees: Sequence[Any], extras: Sequence[Any]
) -> list[Hashable]:
    """Label the buckets; those with equal labels have arguments of equal types."""
    given = [leaves for leaves in map(layout._checked_leaves, trees) if leaves]
    kinds = []
    for size, bucket, more in zip(layout.sizes, layout.buckets, extras, strict=True):
        vectors = [frozenset(_type(leaves[k]) for k in bucket) for leaves in given]
        values, structure = jax.tree.flatten(more)
        others = [(x.shape, _type(x)) if _is_array(x) else x for x in values]
        kinds.append((size, *vectors, structure, *others))
    return kinds


def _type(x: jax.Array) -> Hashable:
    return jax.typeof(x).dtype, varying_axes(x)


def _is_array(x: Any) -> bool:
    return isinstance(x, jax.Array | np.ndarray)


def _stack(trees: Sequence[Any]) -> Any:
    if len(trees) == 1:
        return trees[0]
    stack = lambda *xs: jnp.stack(xs) if _is_array(xs[0]) else xs[0]  # noqa: E731
    return jax.tree.map(stack, *trees)


def _unstack(tree: Any, count: int) -> list[Any]:
    if count == 1:
        return [tree]
    if len(jax.tree.leaves(tree)) > _MAX_FUSED_RESULTS:
        tree = jax.tree.map(lax.optimization_barrier, tree)
    return [jax.tree.map(lambda x, k=k: x[k], tree) for k in range(count)]


def _after(earlier: Any, x: jax.Array) -> jax.Array:
    """Let x wait for those floats of a tree that would not change its type."""
    floats = [
        y for y in jax.tree.leaves(earlier) if jnp.issubdtype(y.dtype, jnp.floating)
    ]
    awaited = [y for y in floats if varying_axes(y) <= varying_axes(x)]
    return ties.held(ties.token_of(awaited), x)


def _on_batch(fn: Callable[..., Any], batch: Sequence[int], args: Any) -> Any:
    """Call ``fn(bucket, *args)`` for all buckets of a batch at once."""
    if len(batch) == 1:
        return fn(batch[0], *args)
    leaves, structure = jax.tree.flatten(args)
    axes = [0 if _is_array(x) else None for x in leaves]

    def on_bucket(bucket, leaves):
        return fn(bucket, *structure.unflatten(leaves))

    return jax.vmap(on_bucket, (0, axes))(np.array(batch, np.uint32), leaves)


def _on_this_graph(
    rotation: Rotation, run: Callable[..., Any], fn: Callable[..., Any]
) -> Any:
    """Branch to ``run(fn)``, where ``fn`` has only the graph of this step."""
    topology, step = rotation

    def on_graph(mixing):
        graph = topology._replace(steps=(mixing,))
        return run(traced_once(functools.partial(fn, topology=graph)))

    choices = [functools.partial(on_graph, mixing) for mixing in topology.steps]
    index = jnp.asarray(step, jnp.int32) % topology.period
    return branches.switch(index, choices, shares=[1 / len(choices)] * len(choices))
