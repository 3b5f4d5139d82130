"""Users' copies of the algorithms of 0.8 import these; see ``Layout.collect``."""

from collections.abc import Callable
from typing import Any

from bagua_jax.buckets import Layout


def each_bucket(
    layout: Layout,
    fn: Callable[..., Any],
    *trees: Any,
    is_exact: bool = False,
    **options: Any,
) -> list[Any]:
    """Return the result of each bucket."""
    rotation = options.get("rotation")
    rotates = rotation is not None and rotation[0].period > 1
    return layout.collect(fn, *trees, batched=rotates or not is_exact, **options)


def map_buckets(
    layout: Layout, fn: Callable[..., Any], *trees: Any, **options: Any
) -> tuple[Any, ...]:
    """Return a tree for each result."""
    results = each_bucket(layout, fn, *trees, **options)
    return tuple(map(layout.unpack, zip(*results, strict=True)))
