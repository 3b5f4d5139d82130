"""Numbers in YAML 1.2: 1e3 is a number, and neither 010 nor 1:30 is one."""

import re
from typing import Any

__all__ = ["decimal", "read_plainly"]

_TAG_PREFIX = "tag:yaml.org,2002:"
_INTEGER = re.compile(r"[-+]?(0|[1-9][0-9_]*|0b[01_]+|0x[0-9a-fA-F_]+)$")
_FLOAT = re.compile(
    r"[-+]?([0-9][0-9_]*\.[0-9_]*|\.[0-9][0-9_]*)([eE][-+]?[0-9]+)?$"
    r"|[-+]?[0-9]+[eE][-+]?[0-9]+$|[-+]?\.(inf|Inf|INF)$|\.(nan|NaN|NAN)$"
)


def read_plainly(loader: type) -> type:
    """Make a PyYAML loader read numbers as in YAML 1.2, and return it.

    PyYAML implements YAML 1.1, where 010 is 8, 1:30 is 90, and 1e3 is text. Here the
    first two are text, which :func:`decimal` converts if a number is expected.

    Args:
        loader: a class; its resolvers are changed, but not those of its parents.
    """
    tags = (_TAG_PREFIX + "int", _TAG_PREFIX + "float")
    loader.yaml_implicit_resolvers = {  # type: ignore[attr-defined]
        first: [(tag, pattern) for tag, pattern in known if tag not in tags]
        for first, known in loader.yaml_implicit_resolvers.items()  # type: ignore[attr-defined]
    }
    for tag, pattern in zip(tags, (_INTEGER, _FLOAT), strict=True):
        loader.add_implicit_resolver(tag, pattern, list("-+.0123456789"))  # type: ignore[attr-defined]
    return loader


def decimal(value: Any) -> Any:
    """Convert text such as 010 to a decimal number; return other values unchanged.

    Example:
        >>> decimal("010"), decimal("lab"), decimal(3), decimal("1:30")
        (10, 'lab', 3, '1:30')
    """
    is_padded = isinstance(value, str) and re.fullmatch(r"[-+]?0\d+", value)
    return int(value) if is_padded else value
