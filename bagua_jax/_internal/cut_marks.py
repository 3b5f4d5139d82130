"""Marks at which :mod:`bagua_jax.experimental.programs` may split a step."""

from typing import Any

import jax
from jax.ad_checkpoint import checkpoint_name

__all__ = ["group_of", "mark"]

_MARK_PREFIX = "bagua_jax.mark"


def mark(x: jax.Array, group: str = "") -> jax.Array:
    """Mark an array: on CPU it is faster to compute its readers in another program.

    XLA fuses the computation of a vector into each of its readers, and so repeats it.
    Only :func:`bagua_jax.experimental.programs.split` uses marks; otherwise this is the
    identity, and compiled programs do not contain it. If two ungrouped marks are
    separated by a single operation, only the second one splits.

    Args:
        x: any array.
        group: arrays of the same group that are needed together are computed by one
            program; without a group, each by its own.
    """
    return checkpoint_name(x, _MARK_PREFIX + group)


def group_of(equation: Any) -> str | None:
    """Return the group of a jaxpr's equation; ``None`` if it is not a mark."""
    if equation.primitive.name != "name":
        return None
    name = equation.params["name"]
    return name[len(_MARK_PREFIX) :] if name.startswith(_MARK_PREFIX) else None
