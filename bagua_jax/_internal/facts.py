"""What an algorithm guarantees, so that ``exchange=`` can spare a pass over gradients.

Traits belong to one ``update`` function. They are no attributes of it, because
``functools.wraps`` would copy those to a wrapper that behaves differently. A transform
without traits gives the same numbers, and takes longer.
"""

import weakref
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")


class Traits(NamedTuple):
    """The guarantees of an exchange of gradients.

    Attributes:
        is_linear: whether a factor of the gradients is the same factor of the result.
        hides_nothing: whether its result is only finite if all workers' gradients are.
        stays_finite: whether its result and state are finite if no gradient exceeds
            ``LARGEST``.
    """

    is_linear: bool = False
    hides_nothing: bool = False
    stays_finite: bool = False


LARGEST = 2.0**50
"""Sums, and sums of squares, of many such numbers are still finite in float32."""


# By identity, because a user's function need not be hashable.
_DECLARED: dict[int, Traits] = {}


def declare(transform: T, traits: Traits) -> T:
    """Give a transform of ours its traits."""
    update = transform.update  # type: ignore[attr-defined]
    _DECLARED[id(update)] = traits
    weakref.finalize(update, _DECLARED.pop, id(update), None)
    return transform


def of(transform: Any) -> Traits:
    """Return the traits of any transform."""
    return _DECLARED.get(id(getattr(transform, "update", None)), Traits())
