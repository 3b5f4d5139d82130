"""The arguments of a run's algorithm, and which of them the config has set."""

from collections.abc import Iterable, Mapping
from typing import Any


class Arguments(dict[str, Any]):
    """All arguments of an algorithm, by name.

    Attributes:
        given: names that the config sets. The others have defaults.
        earlier: names that have the default of the earlier version that began the run.
        computed: the values of the formulas that gave whole numbers, by their text.
    """

    def __init__(
        self,
        values: Mapping[str, Any],
        given: Iterable[str] = (),
        earlier: Iterable[str] = (),
        computed: Mapping[str, float] | None = None,
    ):
        super().__init__(values)
        self.given, self.earlier = frozenset(given), tuple(sorted(earlier))
        self.computed = dict(computed or {})


def of(values: Mapping[str, Any]) -> Arguments:
    """Return the arguments; a plain mapping does not tell which of them were set."""
    return values if isinstance(values, Arguments) else Arguments(values)
