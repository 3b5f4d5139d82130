"""Decide whether arrays that are sent or stored in vain deserve a warning."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp

_SHARE = 0.25  # of the used gradients; 8 bits then still send under 0.35 of the bytes
_FEW_BYTES = 1024


class Leaf(NamedTuple):
    """The name and the bytes of an array."""

    name: str
    size: int

    @classmethod
    def of(cls, name: str, x: Any) -> "Leaf":
        """Describe an array."""
        return cls(name, jnp.size(x) * jnp.result_type(x).itemsize)


def describe(
    unused: Sequence[Leaf], used: Sequence[Leaf], where: str = "before compression"
) -> str:
    """List the largest unused arrays; return "" if they cost little.

    >>> describe([Leaf("w", 8000)], [Leaf("a", 500)])
    'w; 8,000 of 8,500 bytes before compression'
    """
    wasted = sum(leaf.size for leaf in unused)
    needed = sum(leaf.size for leaf in used)
    if wasted <= max(_SHARE * needed, _FEW_BYTES):
        return ""
    names = [leaf.name for leaf in sorted(unused, key=lambda leaf: -leaf.size)[:3]]
    names += [f"{len(unused) - 3} more"] * (len(unused) > 3)
    total = wasted + needed
    return f"{', '.join(names)}; {wasted:,} of {total:,} bytes {where}"
