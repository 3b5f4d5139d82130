"""Run a set of checks, and report all failures together."""

import importlib
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from bagua_jax._internal import extras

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
    subject: str, checks: Iterable[tuple[str, Callable[[], None], str]]
) -> None:
    """Run checks, and report all failures together.

    Args:
        subject: the thing that is checked.
        checks: for each check, its name, its function, and the suggested fix.

    Raises:
        AssertionError: if any check fails. The message gives the name, the reason and
            the fix of each failed check.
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
    failures, count = [], 0
    for name, check, cure in checks:
        count += 1
        try:
            check()
        except ImportError:
            raise
        except Exception as error:  # exceptions in a user's code are failures, too
            kind = "" if isinstance(error, AssertionError) else type(error).__name__
            seen = " ".join(str(error).split())[:600]
            seen = f"{kind}: {seen}" if kind else seen
            failures.append(f"{name}: {seen}\n    Cure: {cure}")
    if failures:
        raise AssertionError(
            f"{subject}: {len(failures)} of {count} checks failed.\n"
            + "\n".join(failures)
        )
