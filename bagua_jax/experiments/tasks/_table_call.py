"""Write the call of ``table`` that an error advises."""

import dataclasses
import json
import re
from collections.abc import Mapping
from typing import Any, Literal

from bagua_jax.experiments._config.strict_yaml import read_yaml
from bagua_jax.experiments.config.messages import ConfigError


@dataclasses.dataclass(frozen=True)
class TableCall:
    """The arguments of ``table``. Advice that dropped one would go in a circle."""

    arguments: Mapping[str, Any]
    defaults: Mapping[str, Any]

    @property
    def path(self) -> str:
        """The file of the training rows."""
        return self.arguments["path"]

    def columns(
        self, argument: Literal["ignore", "keep", "categories"]
    ) -> list[str | int]:
        """Return the columns that an argument lists."""
        names = self.arguments[argument]
        return [*names] if isinstance(names, tuple | list) else [names]

    def written(self, **changes: object) -> str:
        """Write the call for a config, with some other arguments."""
        parts = [
            f"{name}={written(value)}"
            for name, value in {**self.arguments, **changes}.items()
            if value != self.defaults[name]
        ]
        return f"table({', '.join(parts)})"

    def leave_out(self, column: str) -> str:
        """Advise to ignore a column."""
        ignore = [*self.columns("ignore"), column]
        return f"Leave the column out: {self.written(ignore=ignore)}."


def written(value: object) -> str:
    """Write an argument so that a config reads it back.

    >>> print(written(["age", "No", "2024-01-31", 3]))
    [age, "No", "2024-01-31", 3]
    """
    if isinstance(value, tuple | list):
        return f"[{', '.join(map(written, value))}]"
    text = str(value)
    try:
        is_plain = re.fullmatch(r"[\w./][\w./ -]*", text) and read_yaml(text) == value
    except ConfigError:  # a date
        is_plain = False
    return text if is_plain else json.dumps(text, ensure_ascii=False)
