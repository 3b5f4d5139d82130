"""Marks at which :mod:`bagua_jax.experimental.programs` may split a step."""

from typing import Any

import jax
from jax.ad_checkpoint import checkpoint_name

from bagua_jax._internal.jaxprs import forms

__all__ = ["group_of", "mark"]

_MARK_PREFIX = "bagua_jax.mark"


def mark(x: jax.Array, group: str = "") -> jax.Array:
    """Mark an array whose consumers, on CPU, are faster in a separate program.

    XLA fuses the computation of a vector into each of its consumers, and so repeats it.
    Only :func:`bagua_jax.experimental.programs.split` uses marks. Otherwise this
    function is the identity, and compiled programs do not contain it. If two marks
    without a group are separated by a single operation, the step is split only at the
    second mark.

    Args:
        x: any array.
        group: arrays of the same group that are needed together are computed by one
            program. Without a group, each array is computed by a separate program.
    """
    return checkpoint_name(x, _MARK_PREFIX + group)


def group_of(equation: Any) -> str | None:
    """Return the group of a jaxpr's equation; ``None`` if it is not a mark."""
    name = forms.label(equation) or ""
    return name[len(_MARK_PREFIX) :] if name.startswith(_MARK_PREFIX) else None
