"""Notes on collectives, for the count of uplink and downlink in ``wire._links``.

A note is a name scope or the name of a value, so it changes no operation of a program.
"""

import re
from contextlib import AbstractContextManager
from typing import Any

import jax
from jax.ad_checkpoint import checkpoint_name


def of_a_mean(dense_bytes: int) -> AbstractContextManager:
    """Note that gathered payloads only make a mean, which a server could send back."""
    return jax.named_scope(f"link(dense:{dense_bytes})")


def in_a_ring() -> AbstractContextManager:
    """Note that a permute is one of the n - 1 hops that add up n parts."""
    return jax.named_scope("link(kind:ring)")


def stands_for(kind: str, times: int = 1) -> AbstractContextManager:
    """Note that a collective replaces one of another kind, ``times`` as large."""
    return jax.named_scope(f"link(kind:{kind})/link(times:{times})")


def on_value(x: Any, **notes: int | str) -> jax.Array:
    """Return an array with notes in its name, which a count can follow."""
    return checkpoint_name(x, "/".join(f"link({k}:{v})" for k, v in notes.items()))


def read(path: str) -> dict[str, str]:
    """Return the notes in the name stack of an operation; the outermost one counts.

    Example:
        >>> read("jit(step)/link(dense:120)/link(kind:gather)")
        {'kind': 'gather', 'dense': '120'}
    """
    return dict(reversed(re.findall(r"link\((\w+):(\w+)\)", path)))
