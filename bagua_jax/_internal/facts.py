"""The record of what an algorithm knows about its own transform.

It is a bound argument of one ``update``, and no attribute, because ``functools.wraps``
would copy an attribute to a wrapper that behaves differently. So a chain has no facts.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

LARGEST = 2.0**50
"""Sums, and sums of squares, of many such numbers are still finite in float32."""


class Facts(NamedTuple):
    """What an algorithm guarantees. The defaults claim nothing, and are always safe.

    ``exchange=`` reads the first five, to spare passes over the gradients, and bytes.

    Attributes:
        is_linear: whether a factor of the gradients is the same factor of the result.
        hides_nothing: whether its result is only finite if all workers' gradients are.
        stays_finite: whether its result and state are finite if no gradient exceeds
            2^50.
        share: the bytes that it sends, relative to float32's, if it only estimates the
            mean gradient. ``exchange=`` may then average an array exactly if that is
            cheaper. That would change a method with a momentum or a delay.
        shared_range: arrays of fewer bytes are rounded in one range with their
            neighbours, and the error is lost.
        is_guarded: whether no NaN can stay in its state, so that it needs no guard.
        if_undone: the advice of an error, for an optimizer that computes the model from
            its own state. A later transform in its chain, such as weight decay, would
            be undone by the next step, and is refused.
        model_copy: the field of its state that is a copy of the model. The builders of
            ``weights`` fill it in from their argument of this name.

    Example:
        >>> Facts(hides_nothing=True).share is None
        True
    """

    is_linear: bool = False
    hides_nothing: bool = False
    stays_finite: bool = False
    share: float | None = None
    shared_range: int = 0
    is_guarded: bool = False
    if_undone: str = ""
    model_copy: str = ""


def of(transform: Any) -> Facts:
    """Return the facts of any transform."""
    bound = getattr(getattr(transform, "update", None), "args", ())
    return next((x for x in bound if isinstance(x, Facts)), Facts())


def of_parts(transform: Any) -> Facts:
    """Return the facts that remain if a transform runs on each part of a model."""
    own = of(transform)
    return Facts(own.is_linear, own.hides_nothing, own.stays_finite)


def stated[Transform: optax.GradientTransformation](
    transform: Transform, facts: Facts
) -> Transform:
    """Return a transform that has these facts, and is otherwise the same."""
    update = functools.partial(_run, transform.update, facts)
    return transform._replace(update=functools.update_wrapper(update, transform.update))


def _run(update: Callable[..., Any], facts: Facts, /, *args: Any, **kwargs: Any) -> Any:
    return update(*args, **kwargs)


def share_of(compressor: Any, length: int = 2**16) -> float:
    """Return the bytes of a compressor's payload, relative to a vector of float32."""
    like = jax.ShapeDtypeStruct((length,), jnp.float32)
    return compressor.facts.payload_bytes(like) / (4 * length)
