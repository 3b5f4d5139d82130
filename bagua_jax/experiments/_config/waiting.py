"""Read the field ``wait`` of an algorithm: for whom an update waits."""

import dataclasses
from collections.abc import Mapping
from typing import Any

from bagua_jax.experiments._config.fields import COUNT, MAX_COUNT, require_ranges
from bagua_jax.experiments._config.types import parse_dataclass
from bagua_jax.experiments.config.messages import ConfigError, quote

NEVER = "never"


@dataclasses.dataclass(frozen=True)
class Buffer:
    """A server's rule; ``virtual._waiting.with_a_server`` explains the fields."""

    first: int
    max_staleness: int | None = None
    max_lead: int | None = None

    def given(self) -> dict[str, int]:
        """Return the fields that are set."""
        return {name: x for name, x in vars(self).items() if x is not None}


Wait = Buffer | str | None
"""The text is :data:`NEVER`. With ``None`` an update waits for all workers."""


def read(written: Any, default: Mapping[str, int] | None, where: str) -> Wait:
    """Check a config's value; the fields that it lacks are those of ``default``.

    >>> read({"max_staleness": 4}, {"first": 10}, "wait")
    Buffer(first=10, max_staleness=4, max_lead=None)
    """
    written = default if written is None else written
    if written is None or written == NEVER:
        return NEVER if written else None
    if not isinstance(written, Mapping):
        raise ConfigError(
            f"{where}: must be never, or a mapping such as {{first: 5}}; got "
            f"{quote(written)}. Remove it to wait for all workers."
        )
    rule = parse_dataclass(Buffer, {**(default or {}), **written}, f"{where}.")
    limits = dict.fromkeys(("max_staleness", "max_lead"), (0, MAX_COUNT))
    require_ranges(rule, {"first": COUNT, **limits}, f"{where}.")
    if rule.max_lead is not None and rule != Buffer(1, max_lead=rule.max_lead):
        raise ConfigError(
            f"{where}.max_lead: needs every message as an update of its own; got "
            f"{quote(rule.given())}. Write {{first: 1, max_lead: {rule.max_lead}}}."
        )
    return rule


def write(wait: Wait) -> Any:
    """Undo :func:`read`."""
    return wait.given() if isinstance(wait, Buffer) else wait
