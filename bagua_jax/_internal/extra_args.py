"""The keyword arguments that an algorithm's ``update`` gets wherever we run it."""

from collections.abc import Callable, Mapping
from typing import Any

GradientFn = Callable[[Any], Any]
"""``params -> gradient`` of one worker, a tree like ``params``."""

NAMES = ("gradient_fn", "full_gradient_fn")


def extra_args(
    gradient_fn: GradientFn, full_gradient_fn: GradientFn | None = None
) -> dict[str, Any]:
    """Returns the keywords for ``tx.update(grads, state, params, **keywords)``.

    Args:
      gradient_fn: This worker's gradient at any parameters, with the batch and the
        noise of ``grads``.
      full_gradient_fn: Its gradient on all of its data, without noise. By default
        ``gradient_fn``, which is right where there is no noise.
    """
    return dict(zip(NAMES, (gradient_fn, full_gradient_fn or gradient_fn), strict=True))


def wrapped(
    extra: Mapping[str, Any], wrap: Callable[[GradientFn], GradientFn]
) -> dict[str, Any]:
    """Returns ``extra`` with ``wrap`` around each gradient function that it holds.

    This is for a wrapper that changes the gradients, or the form of the parameters.
    """
    return {
        name: wrap(value) if name in NAMES and value is not None else value
        for name, value in extra.items()
    }
