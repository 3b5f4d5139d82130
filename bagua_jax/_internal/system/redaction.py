"""Remove credentials from text that is printed or stored, such as a client's error."""

import os
import re
from collections.abc import Iterator
from urllib.parse import quote, unquote

_HIDDEN = "***"
_SHORTEST = 6  # shorter values, such as "1" or "false", also occur in harmless text
_SECRET_NAME = r"[A-Z0-9_]{0,99}(?:SECRET|TOKEN|PASSWORD|PASSWD|_PASS|_KEY|APIKEY|JWT)"
# The group of each pattern is the credential.
_PATTERNS = [
    re.compile(r"://[^\s/:]*:(?!\d+/)(\S{1,4096})@"),  # a password
    re.compile(r"://([^\s/:]+)@"),  # a token instead of a user
    re.compile(
        r"[?&][\w-]*(?:secret|token|password|pwd|key|auth|sig|signature|credential)"
        r"=([^\s&'\"]+)",
        re.IGNORECASE,
    ),
    re.compile(rf"\b{_SECRET_NAME}=([^\s,'\"$]+)"),
]


def hide(text: str) -> str:
    """Replace the credentials in addresses, and those of this process's environment.

    >>> hide("no answer from https://ada:opensesame@tracker.invalid/?token=abc&page=2")
    'no answer from https://ada:***@tracker.invalid/?token=***&page=2'
    """
    for secret in sorted(_of_environment(), key=len, reverse=True):
        if len(secret) >= _SHORTEST:
            text = text.replace(secret, _HIDDEN)
    for pattern in _PATTERNS:
        text = pattern.sub(_without_group, text)
    return text


def _without_group(match: re.Match[str]) -> str:
    before = match.string[match.start() : match.start(1)]
    return before + _HIDDEN + match.string[match.end(1) : match.end()]


def _of_environment() -> Iterator[str]:
    for name, value in os.environ.items():
        if re.fullmatch(_SECRET_NAME, name):
            yield value
        elif "://" in value:
            for pattern in _PATTERNS:
                for secret in pattern.findall(value):
                    yield from (secret, quote(secret), unquote(secret))
