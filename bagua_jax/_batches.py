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
from bagua_jax._internal.replication import manual_axes, varying_axes
from bagua_jax._internal.warning import warn
from bagua_jax._internal.workarounds import ties
from bagua_jax._internal.workarounds.fusion import are_buckets_ordered
from bagua_jax._internal.workarounds.tracing import traced_once
from bagua_jax.topologies import Topology

# A batch waits for the last of its gradients, and is in memory as a whole. So it has at
# most this share of the tree, and this many elements.
_MAX_SHARE = 1 / 8
_MAX_ELEMENTS = 2**29
# Fewer buckets of one shape are no repeated layers, and save few kernels. They may be
# the embedding and the head, whose gradients are a whole backward pass apart.
_MIN_ALIKE = 4
# XLA tries to decode each result again in each of its leaves. With more whole results,
# such as a mean and two errors, that takes very long, so they are stored first.
_MAX_FUSED_RESULTS = 2


Rotation = tuple[Topology, jax.Array | int]
"""A topology, and the step that selects one of its graphs; equal on all workers."""


def choose(
    kinds: Sequence[Hashable], sizes: Sequence[int], rotates: bool, is_bulky: bool
) -> list[list[int]]:
    """Return the buckets of each batch; no batches if they would gain nothing."""
    # Simulations send nothing, and a step that is split orders its buckets itself.
    if not manual_axes() or not are_buckets_ordered() or len(sizes) < 2:
        return []
    share = 1 if rotates else _MAX_SHARE  # a branch waits for all buckets anyway
    batches = group(kinds, sizes, share)
    return batches if len(batches) < len(sizes) or rotates or is_bulky else []


def run(
    fn: Callable[..., Any],
    batches: Sequence[Sequence[int]],
    args: Sequence[tuple[Any, ...]],
    *,
    keys: jax.Array | None,
    rotation: Rotation | None,
    is_bulky: bool,
) -> list[Any]:
    """Return ``fn(*args[k])`` for each bucket k; see ``Layout.collect``."""
    stacks = [_stack([args[k] for k in batch]) for batch in batches]

    def on_batches(fn):
        outputs = []
        for batch, stack in zip(batches, stacks, strict=True):
            if is_bulky and outputs:
                stack = _after(outputs[-1], stack[0]), *stack[1:]
            outputs.append(_on_batch(fn, batch, stack, keys))
        return outputs

    outputs = _on_this_graph(rotation, on_batches, fn) if rotation else on_batches(fn)
    results = {}
    for batch, output in zip(batches, outputs, strict=True):
        results.update(zip(batch, _unstack(output, len(batch)), strict=True))
    return [results[k] for k in range(len(results))]


def key_of(keys: jax.Array | None, bucket: jax.Array | int) -> dict[str, jax.Array]:
    """Return the keyword ``key`` of a bucket, if there are keys."""
    return {} if keys is None else {"key": jax.random.fold_in(keys, bucket)}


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


def kind_of(size: int, leaves: Sequence[Sequence[Any]], extras: Any) -> Hashable:
    """Label a bucket; those with equal labels have arguments of equal types.

    Args:
        size: its elements.
        leaves: its leaves in each tree.
        extras: its further arguments.
    """
    vectors = [frozenset(map(_type, of_tree)) for of_tree in leaves]
    values, structure = jax.tree.flatten(extras)
    others = [(x.shape, _type(x)) if _is_array(x) else x for x in values]
    return size, *vectors, structure, *others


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
    sizes = [x.size for x in jax.tree.leaves(tree)]
    if sizes.count(max(sizes, default=0)) > _MAX_FUSED_RESULTS:
        tree = jax.tree.map(lax.optimization_barrier, tree)
    return [jax.tree.map(lambda x, k=k: x[k], tree) for k in range(count)]


def _after(earlier: Any, x: jax.Array) -> jax.Array:
    """Let x wait for those floats of a tree that would not change its type."""
    floats = [
        y for y in jax.tree.leaves(earlier) if jnp.issubdtype(y.dtype, jnp.floating)
    ]
    awaited = [y for y in floats if varying_axes(y) <= varying_axes(x)]
    return ties.held(ties.token_of(awaited), x)


def _on_batch(
    fn: Callable[..., Any], batch: Sequence[int], args: Any, keys: jax.Array | None
) -> Any:
    """Call a function for all buckets of a batch at once, if ``vmap`` can."""
    if len(batch) == 1:
        return fn(*args, **key_of(keys, batch[0]))
    leaves, structure = jax.tree.flatten(args)
    axes = [0 if _is_array(x) else None for x in leaves]

    def on_bucket(bucket, leaves):
        return fn(*structure.unflatten(leaves), **key_of(keys, bucket))

    try:
        return jax.vmap(on_bucket, (0, axes))(np.array(batch, np.uint32), leaves)
    except (NotImplementedError, ValueError) as error:  # a callback, or a custom kernel
        reason = str(error).partition("\n")[0]
    results = [
        on_bucket(bucket, [x[row] if _is_array(x) else x for x in leaves])
        for row, bucket in enumerate(batch)
    ]
    warn(
        "On accelerators each bucket gets its own kernels and messages, because "
        f"jax.vmap refuses the code of the algorithm or its compressor: {reason}"
    )
    return _stack(results)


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
