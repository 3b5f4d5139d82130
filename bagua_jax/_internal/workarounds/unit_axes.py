"""Hide explicit mesh axes of size 1 from an algorithm.

Such an axis divides nothing. But it is part of an array's type, so JAX refuses to
flatten or join arrays that name it. Removing it and adding it again moves no data.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import extra_args


def hidden(update: Callable[..., Any]) -> Callable[..., Any]:
    """Let an ``update`` of optax run without these axes; its results get them back."""

    def without(updates, state, *args, **kwargs):
        def for_algorithm(gradient_fn):
            return lambda params: removed(gradient_fn(_restored(params, updates)))

        kwargs = extra_args.wrapped(removed(kwargs), for_algorithm)
        results = update(*removed((updates, state, *args)), **kwargs)
        return _restored(tuple(results), (updates, state))

    @functools.wraps(update)
    def call(*args, **kwargs):
        arrays = jax.tree.leaves((args, kwargs.get("updates"), kwargs.get("params")))
        has_any = any(_spec_without(x) is not None for x in arrays)
        return (without if has_any else update)(*args, **kwargs)

    return call


def removed(tree: Any) -> Any:
    """Remove the axes of size 1 from the types of all arrays."""

    def remove(x):
        spec = _spec_without(x)
        if spec is None:
            return x
        return jax.reshard(x, jax.typeof(x).sharding.update(spec=spec))

    return jax.tree.map(remove, tree)


def _restored(tree: Any, like: Any) -> Any:
    """Give arrays the axes of size 1 that ``like`` has at the same paths."""
    before = dict(jax.tree.leaves_with_path(like))

    def restore(path, x):
        old = before.get(path)
        if _spec_without(old) is None:
            return x
        return jax.reshard(x, jax.typeof(old).sharding)

    return jax.tree.map_with_path(restore, tree)


def _spec_without(x: Any) -> P | None:
    """Return an array's spec without its axes of size 1; ``None`` if it has none."""
    if not isinstance(x, jax.Array):
        return None
    sharding = jax.typeof(x).sharding
    entries = [jax.tree.leaves(entry) for entry in sharding.spec.partitions]
    kept = [[a for a in axes if sharding.mesh.shape[a] > 1] for axes in entries]
    if kept == entries:
        return None
    return sharding.spec.update(partitions=[tuple(axes) or None for axes in kept])
