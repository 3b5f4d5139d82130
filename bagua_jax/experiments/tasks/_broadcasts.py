"""Refuse a loss that compares each output with every target of its batch."""

import math
from collections.abc import Callable
from typing import Any

import jax

from bagua_jax._internal import jaxprs
from bagua_jax.experiments.tasks._supervised import Loss

_BATCH = 43  # a size that other axes seldom have
_PAIRS = frozenset({"pairs"})


def refuse(loss: Loss, output_types: Callable[[Any], Any], samples: Any) -> None:
    """Raise ``ValueError`` if a loss broadcasts a column [B, 1] against a vector [B].

    A loss of pairs is allowed, if it makes their axes itself.

    Args:
        loss: ``(outputs, y) -> loss``.
        output_types: returns the shapes of the model's outputs for those of its inputs.
        samples: the inputs ``x`` and the targets ``y``.
    """
    batch = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct((_BATCH, *x.shape[1:]), x.dtype), samples
    )

    def trace(outputs: Any, promotion: str) -> Any:
        with jax.numpy_rank_promotion(promotion):
            return jax.make_jaxpr(lambda *args: loss(*args))(outputs, batch["y"])

    try:
        outputs = output_types(batch["x"])
        traced = trace(outputs, "allow")
    except Exception:  # the run reports it
        return
    sources = [frozenset({"outputs"})] * len(jax.tree.leaves(outputs))
    sources += [frozenset({"y"})] * len(jax.tree.leaves(batch["y"]))
    makes_pairs, is_implicit = _follow(traced, sources)
    if not makes_pairs:
        return
    try:
        trace(outputs, "raise")
    except ValueError:
        is_implicit = True
    if is_implicit:
        raise ValueError(
            "from_model: your loss broadcasts the shapes [B, 1] and [B] to [B, B], so "
            "it compares each output with every target of the batch. Give both one "
            "shape, as in loss=lambda outputs, y: your_loss(outputs.reshape(y.shape), "
            "y). If you mean all pairs, give both two axes, as in y[None, :]."
        )


def _follow(traced: Any, sources: list[frozenset[str]]) -> tuple[bool, bool]:
    """Follow outputs and targets through a loss.

    Returns:
        Whether an array [B, B] is made from vectors with different sources; and whether
        a vector gets its second axis as in ``jnp.where``, which JAX never refuses.
    """
    found = []
    widened = []

    def join(marks):
        return frozenset().union(*marks)

    def rule(eqn, marks):
        mark = join(marks)
        shape = getattr(eqn.outvars[0].aval, "shape", ()) if eqn.outvars else ()
        is_square = shape.count(_BATCH) == 2 and math.prod(shape) == _BATCH**2
        if is_square and eqn.primitive.name == "broadcast_in_dim":
            widened.append(eqn.invars[0].aval.ndim == 1)
        if is_square and sum(map(bool, marks)) > 1 and not mark & _PAIRS:
            is_product = eqn.primitive.name == "dot_general"
            found.append(not is_product and len({*filter(None, marks)}) > 1)
            mark |= _PAIRS
        return [mark] * len(eqn.outvars)

    jaxprs.propagate(traced, sources, join, rule)
    return any(found), any(widened)
