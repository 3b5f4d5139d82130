"""The arguments of a run's algorithm, and which of them the config has set."""

import copy
from collections.abc import Iterable, Mapping
from typing import Any


class Arguments(dict[str, Any]):
    """All arguments of an algorithm, by name.

    Attributes:
        given: names that the config sets. The others have defaults.
        earlier: names that have the default of the earlier version that began the run.
        computed: the values of the formulas that gave whole numbers, by their text.
        version: of a stored run that a version before 0.8 trained, that version, such
            as ``"0.7.0"``. The run's config keeps the meaning that it had there.
        asked: of such a run, or one with earlier defaults, the arguments of a new run.
    """

    version: str = ""
    asked: "Arguments | None" = None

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

    def copy(self) -> "Arguments":
        """Return a copy that keeps the attributes."""
        return copy.copy(self)


def of(values: Mapping[str, Any]) -> Arguments:
    """Return the arguments; a plain mapping does not tell which of them were set."""
    return values if isinstance(values, Arguments) else Arguments(values)
