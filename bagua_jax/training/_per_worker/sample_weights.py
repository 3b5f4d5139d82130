"""Carry the weight of a gradient from ``value_and_grad`` to ``accumulate``.

The gradient of a micro-batch is a tree like the parameters, without its number of
samples. While a step is traced, :func:`bagua_jax.value_and_grad` records that number
here, and :func:`bagua_jax.accumulate` looks it up within the same traced function.
"""

import weakref
from collections import Counter
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import get_opaque_trace_state

from bagua_jax._internal.jaxprs import outlives

# Gradients with fewer elements are not refused, because they likely belong to another
# model.
_MIN_SIZE = 64


@dataclass
class _WeightRecord:
    weight: Callable[[], Any]  # returns the weight, or None if there was none
    leaves: list[weakref.ref]
    shapes: Counter
    place: Any  # the function that was being traced
    is_missed: bool  # whether it is an error if `find` does not return this weight


_RECORDS: ContextVar[tuple[_WeightRecord, ...]] = ContextVar("noted", default=())


def note(gradients: Any, weight: jax.Array | None, is_derived: bool = False) -> None:
    """Record the weight of gradients that were just computed.

    Args:
        gradients: a tree of arrays.
        weight: [] samples or tokens of all workers together; ``None``: no weights.
        is_derived: whether they were computed from gradients with a weight.
    """
    leaves = jax.tree.leaves(gradients)
    new = _WeightRecord(
        # Hold a tracer by a weak reference, because JAX's leak check rejects references
        # that outlive the trace.
        weakref.ref(weight) if outlives(weight) else lambda: weight,
        [weakref.ref(x) for x in leaves],
        Counter(map(jnp.shape, leaves)),
        get_opaque_trace_state(),
        weight is not None and not is_derived,
    )
    alive = [old for old in _RECORDS.get() if any(x() is not None for x in old.leaves)]
    _RECORDS.set((*alive, new))


def find(gradients: Any, caller: str) -> jax.Array | None:
    """Find the weight of gradients, also after other transforms changed them.

    Args:
        gradients: a tree of arrays.
        caller: named in the error.

    Returns:
        The last weight recorded for one of these arrays; otherwise the last one for
        arrays of these shapes in the function being traced; otherwise ``None``.

    Raises:
        ValueError: if the last gradients of these shapes got a weight in another
            function.
    """
    leaves = jax.tree.leaves(gradients)
    shapes, here = Counter(map(jnp.shape, leaves)), get_opaque_trace_state()
    matching = [old for old in reversed(_RECORDS.get()) if shapes <= old.shapes]
    identical = [
        old for old in matching if any(x() is y for x in old.leaves for y in leaves)
    ]
    local = [old for old in matching if old.place == here]
    for old in (*identical, *local):
        old.is_missed = False
        return old.weight()
    if matching and matching[0].is_missed and sum(map(jnp.size, leaves)) >= _MIN_SIZE:
        raise ValueError(
            f"{caller}: gradients of these shapes were computed with weight=... in "
            "another function under jax.jit, and their weight is lost here. Call "
            "`update` in the function that computes them, or pass the number of "
            "samples summed over all workers: tx.update(grads, state, params, "
            "weight=jax.lax.psum(count, 'workers')). If all micro-batches should count "
            "the same, pass weight=1."
        )
    return None
