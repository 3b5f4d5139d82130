"""Run a set of checks, and report all failures together."""

import importlib
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from bagua_jax._internal.system import extras
from bagua_jax._internal.system.own_code import last_own_frame

__all__ = ["chex", "run_all"]


class _LazyChex:
    """Import chex on first use, so that ``help(bagua_jax)`` works without it."""

    def __getattr__(self, name: str) -> Any:
        try:
            return getattr(importlib.import_module("chex"), name)
        except ModuleNotFoundError as error:
            raise ImportError(
                extras.missing(error, "bagua_jax.testing") or str(error)
            ) from None


if TYPE_CHECKING:
    import chex
else:
    chex = _LazyChex()


def run_all(
    subject: str,
    checks: Iterable[tuple[str, Callable[[], None], str]],
    blame: Callable[[str], str] = lambda name: "",
) -> None:
    """Run checks, and report all failures together.

    Args:
        subject: the thing that is checked.
        checks: for each check, its name, its function, and the suggested fix.
        blame: returns the part that causes the failure of a named check, or ``""``.

    Raises:
        AssertionError: if any check fails. The message gives the name, the reason and
            the fix of each failed check. For an exception it also gives the last line
            of the user's code; one that ends several checks is reported once.
        ImportError: if a check needs a package that is not installed.

    Example:
        >>> def fails():
        ...     raise AssertionError("2 is not 3")
        >>> run_all("mine", [("equal", fails, "Make it 3."), ("other", dict, "")])
        Traceback (most recent call last):
        ...
        AssertionError: mine: 1 of 2 checks failed.
        equal: 2 is not 3
            Cure: Make it 3.
    """
    failures: dict[tuple[str, str], dict[str, str]] = {}  # reason -> cure by name
    count = 0
    cause = None
    for name, check, cure in checks:
        count += 1
        try:
            check()
        except ImportError:
            raise
        except Exception as error:  # exceptions in a user's code are failures, too
            seen = " ".join(str(error).split())[:600]
            if not isinstance(error, AssertionError):
                seen = f"{type(error).__name__}: {seen}"
            if frame := last_own_frame(error):
                cause = cause or error
                key = (
                    f"{seen} ({frame.filename}, line {frame.lineno}: {frame.line})",
                    "",
                )
            else:
                key = seen, name
            failures.setdefault(key, {})[name] = cure
    lines = []
    for (seen, _), cures in failures.items():
        first, *others = cures
        cure = cures[first]
        if len({*cures.values()}) > 1:
            cure = "Mend this line first: the checks cannot run."
        part = blame(first)
        lines.append(f"{first}: {seen}{f'. {part}' * bool(part)}\n    Cure: {cure}")
        lines += [f"    The same error ends {', '.join(others)}."] * bool(others)
    if failures:
        failed = sum(map(len, failures.values()))
        head = f"{subject}: {failed} of {count} checks failed."
        raise AssertionError("\n".join([head, *lines])) from cause
