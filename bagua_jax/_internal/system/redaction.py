"""Remove credentials from text that is printed or stored, such as a client's error."""

import os
import re
from collections.abc import Iterator, Sequence
from typing import Any
from urllib.parse import quote, unquote

_HIDDEN = "***"
_SHORTEST = 6  # shorter values, such as "1" or "false", also occur in harmless text
_SECRET_NAME = r"[A-Z0-9_]{0,99}(?:SECRET|TOKEN|PASSWORD|PASSWD|_PASS|_KEY|APIKEY|JWT)"
_ADDRESS = re.compile(r"://[^\s/:]*:(?!\d+/)(\S{1,4096})@")


def _assigned(names: str, least: int) -> re.Pattern[str]:
    """Match a value with such a name in a call, a mapping or a connection string."""
    in_call = rf"""(?<![a-z0-9])(?:{names})\\?["']?\s*(?:=|(?<=["']):)"""
    in_yaml = rf"[{{,]\s*(?:\w{{1,40}}_)?(?:{names}):\s"
    quoted = rf"""(?<=["'])[^"'\\]{{{least},}}"""
    bare = rf"""[^\s,;&)}}"'\\]{{{least},}}"""
    return re.compile(
        rf"""(?i)(?:{in_call}|{in_yaml})\s*\\?["']?"""
        rf"(?!(?:none|null|true|false)\b)({quoted}|{bare})"
    )


_NAMED = [
    _assigned("password|passwd|passphrase|pwd(?!=/)", 1),
    _assigned("secret|(?:api|access|secret|account)[-_]?key", 8),
    _assigned("(?:access|api|auth|hf)_?token|(?<!_)token", 8),
    re.compile(r"(?i)[?&](?:key|sig|[\w-]*signature)=([^\s&'\"]{16,})"),
    re.compile(r"https?://([^\s/:@]{20,})@"),  # too long for the name of a user
]
# The group of each pattern is the credential.
_PATTERNS = [
    _ADDRESS,
    *_NAMED,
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


def hide_in_command(words: Sequence[str]) -> list[str]:
    """Hide the credentials of a command line, also in the word after a flag.

    >>> hide_in_command(["--task.api-key", "made-up-key", "--steps", "9"])
    ['--task.api-key', '***', '--steps', '9']
    """
    return [
        _HIDDEN
        if flag.startswith("--") and _is_named_as_secret(flag.replace("-", "_"), word)
        else hide(word)
        for flag, word in zip(["", *words], words, strict=False)
    ]


def has_password(text: str) -> bool:
    """Return whether a text has a credential itself, and not a variable for it.

    >>> [*map(has_password, ["f(password=abc)", "db://ada:abc@host", "f(pad_token=0)"])]
    [True, True, False]
    >>> [*map(has_password, ["f(password=${DB})", "db://ada:${DB}@host", "ssh://a@b"])]
    [False, False, False]
    """
    return any(
        not _is_variable(secret)
        for pattern in (_ADDRESS, *_NAMED)
        for secret in pattern.findall(text)
    )


def without_passwords(value: Any) -> Any:
    """Hide the credentials in the texts of settings, at any depth.

    >>> without_passwords({"task": "f(password=abc, n=2)", "pwd": "abc", "steps": 9})
    {'task': 'f(password=***, n=2)', 'pwd': '***', 'steps': 9}
    """
    if isinstance(value, dict):
        return {
            without_passwords(key): _HIDDEN
            if isinstance(x, str) and _is_named_as_secret(str(key), x)
            else without_passwords(x)
            for key, x in value.items()
        }
    if type(value) in (list, tuple):
        return type(value)(map(without_passwords, value))
    return hide(value) if isinstance(value, str) and has_password(value) else value


def _is_named_as_secret(name: str, value: str) -> bool:
    has_own = has_password(name) or has_password(value)
    return not has_own and has_password(f"{name}={value}")


def _is_variable(secret: str) -> bool:
    return secret == _HIDDEN or bool(
        re.match(r"\$(\{\w+(\}|$)|[A-Z_][A-Z0-9_]*$)", secret)
    )


def _without_group(match: re.Match[str]) -> str:
    if _is_variable(match[1]):
        return match[0]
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
