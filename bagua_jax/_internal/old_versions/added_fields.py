"""The names by which pickles of 0.8 to 0.16 make states with added fields."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import optax

from bagua_jax._internal import remainders


class Residual(NamedTuple):
    """The field ``residual`` of those versions."""

    tree: optax.Params


def make(plain: type, values: tuple, fields: Mapping[str, Any]) -> Any:
    """Make a state of its first values, and of a residual or a remainder."""
    if "residual" in fields:
        values = *values, fields["residual"]
    return remainders.extend(plain, values, fields.get("remainder"))
