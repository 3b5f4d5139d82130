"""Add an argument to the calls in a config, such as ``chain(topk(0.1), blockwise)``."""

import re
from typing import Any

_CALL = re.compile(r"([\w.]+:\w+|\w+)\s*(?:\((.*)\))?", re.DOTALL)
_KEY = re.compile(r"\w+\s*(?:=|: )\s*")


def with_argument(
    written: Any, function: str, argument: str, value: Any, position: int | None
) -> Any:
    """Give an argument to each call of a function that lacks it, at any depth.

    Args:
        written: a value of a config: a name, a call, a mapping with a name, or a list.
        function: name of the function.
        argument: name of its argument.
        value: the value to add.
        position: of the argument, if a call may give it without its name.

    Example:
        >>> with_argument("chain(randk, randk(0.1, private))", "randk", "mask", "a", 1)
        'chain(randk(mask=a), randk(0.1, private))'
        >>> with_argument({"name": "randk"}, "randk", "mask", "a", 1)
        {'name': 'randk', 'mask': 'a'}
    """

    def add(part: Any) -> Any:
        if isinstance(part, list):
            return [add(each) for each in part]
        if isinstance(part, dict):
            inner = {k: x if k == "name" else add(x) for k, x in part.items()}
            lacks = part.get("name") == function and argument not in part
            return inner | {argument: value} if lacks else inner
        if isinstance(part, str) and function in part:
            return add_to_text(part.strip())
        return part

    def add_to_text(text: str) -> str:
        ends = text[0] + text[-1]
        if ends in ('""', "''"):
            return text[0] + add(text[1:-1]) + text[0]
        if ends in ("[]", "{}"):
            parts = _split(text[1:-1])
            inner = [_joined(k, x if k == "name" else add(x), ": ") for k, x in parts]
            if ("name", function) in parts and argument not in dict(parts):
                inner.append(f"{argument}: {value}")
            return text[0] + ", ".join(inner) + text[-1]
        if not (call := _CALL.fullmatch(text)):
            return text
        parts = _split(call[2] or "")
        inner = [_joined(key, add(x), "=") for key, x in parts]
        unnamed = sum(not key for key, _ in parts)
        is_given = argument in dict(parts) or position in range(unnamed)
        if call[1] == function and not is_given:
            inner.append(f"{argument}={value}")
        if inner == [_joined(key, x, "=") for key, x in parts]:
            return text
        return f"{call[1]}({', '.join(inner)})"

    return add(written)


def _joined(key: str, value: str, sign: str) -> str:
    return f"{key}{sign}{value}" if key else value


def _split(text: str) -> list[tuple[str, str]]:
    """Split arguments into their names, which may be empty, and their values."""
    parts = [""]
    depth = 0
    is_quoted = False
    for character in text:
        is_quoted ^= character == '"'
        if not is_quoted:
            depth += (character in "([{") - (character in ")]}")
        if character == "," and not (depth or is_quoted):
            parts.append("")
        else:
            parts[-1] += character
    found = []
    for part in filter(None, map(str.strip, parts)):
        key = _KEY.match(part)
        found.append((key[0].rstrip("=: "), part[key.end() :]) if key else ("", part))
    return found
