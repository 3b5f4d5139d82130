"""Refuse an output with a worker axis that the loop passes in again."""

from typing import Any

from bagua_jax.training._local.analysis import batches
from bagua_jax.training._local.arrays.trees import Form


def require_none(
    form: Form, before: tuple, now: tuple, outputs: list[tuple[int, ...]]
) -> None:
    """Raise if an input has gained the axis of an output, as it would in every call.

    Args:
        form: the ``(args, kwargs)`` of the last call and of this one.
        before: the types of the last call's inputs.
        now: those of this call's.
        outputs: the shapes of the last call's outputs that have a worker axis.
    """
    for name, old, new in zip(form.names(), before, now, strict=True):
        if new.ndim == old.ndim + 1 and new.shape in outputs:
            raise _refusal(batches.readable(name), old, new)


def _refusal(name: str, old: Any, new: Any) -> ValueError:
    return ValueError(
        f"local_training: {name} had the shape {old.shape}, and now has {new.shape}, "
        "like an output of the last call, which has an entry for each worker. To pass "
        'an output in again, use metrics="mean", which gives it the shape that it has '
        "in your own step. Or keep a running total in the state."
    )
