"""Build error messages of limited length that suggest the most similar valid name."""

import difflib
import re
import reprlib
import traceback
from collections.abc import Iterable
from typing import Any

from bagua_jax._internal.system import redaction
from bagua_jax._internal.system.own_code import last_own_frame

__all__ = [
    "AGAIN",
    "UNWRITABLE",
    "ConfigError",
    "Diverged",
    "RunError",
    "describe_exception",
    "quote",
    "shorten",
    "unknown",
]

UNWRITABLE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff]")
"""Control characters and lone surrogates, which names, paths and messages must not
contain."""
AGAIN = (
    "Restore it from a backup, or start again with --overwrite, which moves this "
    "folder to `replaced` next to it."
)
"""Advice on how to fix a damaged run folder."""
NEXT_MISTAKE = "\n  - "
"""It begins each part of a message about several mistakes."""
_MAX_MISTAKES = 200
_MAX_MESSAGE_BYTES = 1_500
_MAX_VALUE_CHARS = 200  # characters of a value in a message


class ConfigError(ValueError):
    """A config, flag or argument is not valid; the message says which and why."""


class RunError(RuntimeError):
    """A run failed; the message says why, and how to fix it.

    Attributes:
        status: exit status of the command.
    """

    status = 1


class Diverged(RunError, FloatingPointError):
    """A loss or an evaluation metric is not finite."""

    # If an asynchronous worker exits with this status, the others are stopped, unless
    # on_nan is "drop".
    status = 4


ALIASES = {  # name in other libraries -> name in this package
    "lr": "learning_rate",
    "wd": "weight_decay",
    "beta1": "b1",
    "beta2": "b2",
    "betas": "b1",
    "epsilon": "eps",
    "epochs": "steps",
    "max_steps": "steps",
    "n_workers": "workers",
    "num_workers": "workers",
    "world_size": "workers",
}

_repr = reprlib.Repr()
_repr.maxlevel, _repr.maxdict, _repr.maxlist, _repr.maxtuple = 4, 10, 10, 10
_repr.maxstring = _repr.maxother = _repr.maxlong = _MAX_VALUE_CHARS


def quote(value: Any) -> str:
    """Return the ``repr`` of a value for a message, shortened if it is long.

    >>> quote("steps"), len(quote(["x" * 10**6] * 10**6))
    ("'steps'", 200)
    """
    text = _repr.repr(value)
    if len(text) <= _MAX_VALUE_CHARS:
        return text
    return text[: _MAX_VALUE_CHARS - 23] + "..." + text[-20:]


def shorten(message: str) -> str:
    """Cut out credentials, and the middle of a long message; keep field and fix.

    >>> len(shorten("field: got " + "x" * 10**6 + ". Use y.").encode()) < 2000
    True
    """
    if NEXT_MISTAKE in message:
        parts = message.split(NEXT_MISTAKE)[: 1 + _MAX_MISTAKES]
        return NEXT_MISTAKE.join(map(shorten, parts))
    message = redaction.hide(message)
    text = message.encode(errors="backslashreplace")
    if len(text) <= _MAX_MESSAGE_BYTES:
        return message
    left, right = text[: _MAX_MESSAGE_BYTES - 500], text[-400:]
    cut = f" ... ({len(text) - len(left) - len(right):,} bytes left out) ... "
    return left.decode(errors="ignore") + cut + right.decode(errors="ignore")


def unknown(
    field: str, value: Any, valid: Iterable[str], what: str, listing: str = ""
) -> ConfigError:
    """Make the error for an unknown name, with the most similar valid ones.

    It names all valid ones, or else ``listing``, a command that shows them.

    >>> print(unknown("where", "simulat", ["simulate", "devices"], "choice"))
    where: unknown choice 'simulat'; did you mean 'simulate'? Valid: simulate, devices.
    """
    valid = list(valid)
    name = str(value) if isinstance(value, str | int | float) else ""
    other = ALIASES.get(name.lower(), "")
    near = (
        [other]
        if other in valid
        else difflib.get_close_matches(name[:100], valid, n=2, cutoff=0.5)
    )
    is_rate = "learning_rate" in (name, other)
    if is_rate and "optimizer" in valid and "learning_rate" not in valid:
        near = ["optimizer.learning_rate"]
    hint = f"; did you mean {' or '.join(map(repr, near))}?" if near else "."
    rest = (
        f"`{listing}` shows all" if listing else f"Valid: {', '.join(valid) or 'none'}"
    )
    return ConfigError(f"{field}: unknown {what} {quote(value)}{hint} {rest}.")


def describe_exception(error: BaseException) -> str:
    """Describe an exception in one line, with the last line of the user's own code."""
    frames = traceback.extract_tb(error.__traceback__)
    frame = last_own_frame(error) or (frames[-1] if frames else None)
    at = f" ({frame.filename}, line {frame.lineno})" if frame else ""
    lines = [*filter(None, map(str.strip, redaction.hide(str(error)).splitlines()))]
    message = " ".join(lines[: 2 if lines and lines[0].endswith(":") else 1])
    if frame and f"{frame.filename}:{frame.lineno}:" in message:
        at = ""
    return f"{type(error).__name__}: {message}{at}"
