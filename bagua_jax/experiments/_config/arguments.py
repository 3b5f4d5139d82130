"""The arguments of a run's algorithm, and which of them the config has set."""

import copy
from collections.abc import Iterable, Mapping
from typing import Any


class Arguments(dict[str, Any]):
    """All arguments of an algorithm, by name.

    Attributes:
        given: names that the config sets. The others have defaults.
        computed: the values of the formulas that gave whole numbers, by their text.
        replaced: the defaults of those that come from the experiment's optimizer.
    """

    replaced: Mapping[str, Any] = {}

    def __init__(
        self,
        values: Mapping[str, Any],
        given: Iterable[str] = (),
        computed: Mapping[str, float] | None = None,
        replaced: Mapping[str, Any] | None = None,
    ):
        super().__init__(values)
        self.given = frozenset(given)
        self.computed = dict(computed or {})
        self.replaced = dict(replaced or {})

    def copy(self) -> "Arguments":
        """Return a copy that keeps the attributes."""
        return copy.copy(self)


def of(values: Mapping[str, Any]) -> Arguments:
    """Return the arguments; a plain mapping does not tell which of them were set."""
    return values if isinstance(values, Arguments) else Arguments(values)
