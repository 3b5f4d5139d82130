"""Report all mistakes of a config in one error. This does not import jax."""

import contextlib
import copy
from collections.abc import Collection, Iterator, Sequence
from types import TracebackType
from typing import NoReturn

from bagua_jax.experiments.config.messages import NEXT_MISTAKE, ConfigError


class Several(ConfigError):
    """More than one mistake; the message has a line for each."""

    def __init__(self, errors: Sequence[ConfigError]):
        super().__init__(errors)
        self.errors = errors
        self.args = (
            NEXT_MISTAKE.join([f"{len(errors)} mistakes:", *map(str, errors)]),
        )

    def __reduce__(self):
        return Several, (self.errors,)


class _Unchecked(ConfigError):
    """A check needs a field that has a mistake, so it has no result."""


def with_unknown[Config](config: Config, fields: Collection[str]) -> Config:
    """Return a config whose faulty fields end each check that reads them.

    :class:`Noted` notes nothing for such a check, so a default in the place of a wrong
    value cannot cause a further mistake.
    """

    def end(_: object) -> NoReturn:
        raise _Unchecked

    partial = copy.copy(config)
    kind = type("Partial", (type(config),), dict.fromkeys(fields, property(end)))
    object.__setattr__(partial, "__class__", kind)
    return partial


def each_of(error: ConfigError) -> Sequence[ConfigError]:
    """Return the single mistakes of an error."""
    return error.errors if isinstance(error, Several) else [error]


class Noted:
    """A context that notes a ``ConfigError``, and lets the code after it go on."""

    def __init__(self):
        self.errors: list[ConfigError] = []

    def add(self, error: ConfigError) -> None:
        """Note a mistake, unless it is known, as one that all entries share."""
        if isinstance(error, _Unchecked):
            return
        known = {*map(str, self.errors)}
        self.errors += [x for x in each_of(error) if str(x) not in known]

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: object, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if isinstance(error, ConfigError):
            self.add(error)
        return isinstance(error, ConfigError)

    def error(self) -> ConfigError:
        """Return one error for all mistakes, of which there is at least one."""
        if len(self.errors) == 1:
            return self.errors[0]
        error = Several(self.errors)
        error.__cause__ = next(filter(None, (x.__cause__ for x in self.errors)), None)
        return error


@contextlib.contextmanager
def together() -> Iterator[Noted]:
    """Raise the mistakes of all inner blocks at the end.

    Any other exception after a mistake may be its result, so the mistake comes first.

    Example:
        >>> try:
        ...     with together() as noted:
        ...         for name in "steps", "seed":
        ...             with noted:
        ...                 raise ConfigError(f"{name}: must be a number.")
        ... except ConfigError as error:
        ...     print(error)
        2 mistakes:
          - steps: must be a number.
          - seed: must be a number.
    """
    noted = Noted()
    try:
        with noted:
            yield noted
    except Exception:
        if not noted.errors:
            raise
    if noted.errors:
        raise noted.error()
