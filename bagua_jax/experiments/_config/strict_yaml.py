"""YAML for configs: numbers, strings, lists and mappings, of limited size.

Other documents are rejected quickly: those with dates, tags of other types, repeated
keys, deep nesting, or aliases that expand to too many values.
"""

import copy
import functools
import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import yaml

from bagua_jax._internal.text.yaml_numbers import read_plainly
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments.config.messages import UNWRITABLE, ConfigError, quote

__all__ = [
    "MAX_BYTES",
    "Call",
    "line_of",
    "read_call_text",
    "read_yaml",
    "split_at_commas",
    "with_arguments",
    "write_yaml",
]


MAX_BYTES = 65_536
"""Maximum size of a document; the package's largest config has about 2,400 bytes."""
_MAX_VALUES = 5_000  # counted after aliases are expanded
_MAX_STRING_CHARS = 4_096
_MAX_DEPTH = 20

_ALLOWED_TAGS = {"str", "int", "float", "bool", "null", "seq", "map", "merge"}
_TAG_PREFIX = "tag:yaml.org,2002:"

_PARENTHESES = functools.reduce(  # balanced, and up to five deep
    lambda inner, _: rf"\((?:[^()#]++|{inner})*+\)", range(4), r"\([^()#]*+\)"
)
_WHOLE_CALL = re.compile(rf"[\w.:]++{_PARENTHESES}(?=\s*[,\]}}]|\s+#)")
_SPACES = r"[\xa0\u2000-\u200a\u202f\u205f\u3000]"
_QUOTED = r"""(?<!\w)(?:"[^"\n]*"|'[^'\n]*')"""
_INSIDE_A_NAME = rf"(?<=\w){_SPACES}+(?=\w)"  # as of a file
_ODD_SPACE = re.compile(  # or a text that keeps it
    rf"({_QUOTED}|{_INSIDE_A_NAME})|({_SPACES})|[\u200b\u2060]"
)


class _Loader(yaml.SafeLoader):
    """Reads 1e3 as a number, 010 and 1:30 as text, and None as null."""

    def __init__(self, text: str):
        # Text from a web page may have spaces that YAML takes for letters.
        super().__init__(_ODD_SPACE.sub(lambda x: x[1] or " " * bool(x[2]), text))

    def scan_plain(self) -> yaml.ScalarToken:
        """Inside ``{...}`` and ``[...]``, do not end a call at its commas."""
        call = self.flow_level and _WHOLE_CALL.match(self.buffer, self.pointer)
        if not call:
            return super().scan_plain()
        start = self.get_mark()
        self.forward(len(call[0]))
        text = re.sub(r"\s*\n\s*", " ", call[0])
        return yaml.ScalarToken(text, True, start, self.get_mark())


read_plainly(_Loader)
_Loader.add_implicit_resolver(_TAG_PREFIX + "null", re.compile("None$"), ["N"])


class _Dumper(yaml.SafeDumper):
    """Quotes strings that :class:`_Loader` or PyYAML would read as something else."""


_Dumper.add_implicit_resolver(_TAG_PREFIX + "null", re.compile("None$"), ["N"])
_Dumper.add_implicit_resolver(
    _TAG_PREFIX + "float",
    re.compile(r"[-+]?[\d.]+[eE][-+]?\d+$"),
    list("-+.0123456789"),
)


def write_yaml(value: Any) -> str:
    """Write YAML from which :func:`read_yaml` reads an equal value."""
    return yaml.dump(value, Dumper=_Dumper, sort_keys=False)


def read_yaml(text: str, source: str = "config") -> Any:
    """Read YAML in which 1e-3 is a number, None is null and a repeated key an error.

    Integers with leading zeros, such as 010, are read as strings, and so are times such
    as 1:30. A call such as ``f(1, b=[2, 3])`` needs no quotes inside braces.

    Args:
        text: one document.
        source: its name in messages.

    Raises:
        ConfigError: if the text is not YAML, is longer than ``MAX_BYTES``, has more
            than 5,000 values after aliases are expanded, is nested more than 20 deep,
            or contains a date, a tag, an alias of itself, a control character or a
            second document.
    """
    if not caches.is_in_a_command():
        return _parse(text, source)
    known: dict[str, Any] = caches.command().yaml_texts
    if text not in known:
        known[text] = _parse(text, source)
    return copy.deepcopy(known[text])


def _parse(text: str, source: str) -> Any:
    if len(text) > MAX_BYTES:
        raise ConfigError(
            f"{source}: is longer than {MAX_BYTES:,} characters; configs are short."
        )
    try:
        loader = _Loader(text)
        root = loader.get_single_node()
        if root is None:
            return None
        for count, node in enumerate(_walk_nodes(root)):
            if count >= _MAX_VALUES:
                problem = f"more than {_MAX_VALUES:,} values, with aliases written out"
                raise _error_at(node, problem)
            _check_node(node, loader)
        return loader.construct_document(root)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        if "expected ':'" in (error.problem or ""):  # PyYAML reports the next line
            mark = error.context_mark or mark
        at = f" in line {mark.line + 1}" if mark else ""
        fix = _suggest_fix(f"{error.context} {error.problem}")
        raise ConfigError(
            f"{source}: not valid YAML{at}: {error.problem}.{fix}"
        ) from None
    except RecursionError:
        reason = f"values are nested more than {_MAX_DEPTH} deep"
        raise ConfigError(f"{source}: not valid YAML: {reason}.") from None
    except (yaml.YAMLError, ValueError, OverflowError) as error:
        # An escape such as "\U00110000" raises the ValueError of chr().
        reason = " ".join(str(error).split())
        raise ConfigError(f"{source}: not valid YAML: {reason}.") from None


def _walk_nodes(node: yaml.Node, *ancestors: yaml.Node) -> Iterator[yaml.Node]:
    """Yield all nodes of a document, with aliases expanded."""
    if node in ancestors:
        raise _error_at(node, "a value contains itself through an alias")
    if len(ancestors) >= _MAX_DEPTH:
        raise _error_at(node, f"values are nested more than {_MAX_DEPTH} deep")
    yield node
    children = () if isinstance(node, yaml.ScalarNode) else node.value
    for child in children:
        for each in child if isinstance(child, tuple) else (child,):  # key and value
            yield from _walk_nodes(each, node, *ancestors)


def _check_node(node: yaml.Node, loader: _Loader) -> None:
    """Check the type of a node, its length if it is a string, and its keys."""
    kind = node.tag.removeprefix(_TAG_PREFIX)
    if kind == "timestamp":
        raise _error_at(node, f"the date {quote(node.value)} needs quotes")
    if kind not in _ALLOWED_TAGS or kind == node.tag:
        raise _error_at(node, f"the tag {quote(node.tag)} is not allowed in configs")
    if isinstance(node, yaml.MappingNode):
        seen = set()
        for key, _ in node.value:
            if not isinstance(key, yaml.ScalarNode):
                raise _error_at(key, "a key must be a name")
            if key.value in seen:
                raise _error_at(key, f"the key {quote(key.value)} occurs twice")
            seen.add(key.value)
    elif isinstance(node, yaml.ScalarNode) and kind != "merge":
        if len(node.value) > _MAX_STRING_CHARS:
            problem = f"is longer than {_MAX_STRING_CHARS:,} characters"
            raise _error_at(node, f"{quote(node.value)} {problem}")
        if found := UNWRITABLE.search(node.value):
            problem = f"contains the character {found[0]!a}"
            raise _error_at(node, f"{quote(node.value)} {problem}")
        try:
            loader.construct_object(node)
        except yaml.YAMLError:
            raise
        except Exception:  # from int(), float() or the lookup of booleans
            raise _error_at(
                node, f"{quote(node.value)} is not a valid {kind}"
            ) from None


def _error_at(node: yaml.Node, problem: str) -> yaml.MarkedYAMLError:
    return yaml.MarkedYAMLError(None, None, problem, node.start_mark)


def _suggest_fix(problem: str) -> str:
    if "expected ':'" in problem:
        return " Write `name: value`, with a colon and a space."
    if "scanning an alias" in problem or "undefined alias" in problem:
        return " A text that begins with * needs quotes."
    if "but got '{'" in problem:
        return " Inside {...} or [...], a text with ${NAME} needs quotes."
    if "\\t" in problem:
        return " Indent with spaces, not with tabs."
    return ""


def line_of(text: str, message: str) -> int:
    r"""Find the line of the field that a message is about.

    Args:
        text: YAML that :func:`read_yaml` accepts.
        message: begins with the path of the field: ``optimizer.momentum: must be ...``.

    Returns:
        The line number, counted from 1, of the innermost field that exists.

    Example:
        >>> line_of("a: 1\nb:\n  - {c: 2}\n  - {d: 3}\n", "b[1].d: must be 4")
        4
    """
    node = yaml.compose(text, Loader=_Loader)
    line = node.start_mark.line if node else 0
    path = re.match(r"[\w.\[\]]*", message)
    for part in re.findall(r"\w+", path[0] if path else ""):
        if isinstance(node, yaml.MappingNode):
            found = [(key, value) for key, value in node.value if key.value == part]
        elif isinstance(node, yaml.SequenceNode) and part.isdecimal():
            found = [(value, value) for value in node.value[int(part) :]]
        elif isinstance(node, yaml.SequenceNode):
            found = [(entry, entry) for entry in node.value if _is_called(entry, part)]
        else:
            break
        if not found:
            break
        key, node = found[0]
        line = key.start_mark.line
    return line + 1


def _is_called(entry: yaml.Node, label: str) -> bool:
    """Return whether an entry of a list has this name or label."""
    if isinstance(entry, yaml.MappingNode):
        fields = {key.value: value.value for key, value in entry.value}
        return fields.get("label", fields.get("name")) == label
    return entry.value == label


# --- calls: name(value, key=value) ---


def split_at_commas(text: str) -> list[str]:
    """Split a text at commas outside of brackets and double quotes.

    >>> split_at_commas("bytegrad,diloco(4, a=[1, 2]),{name: x, y: 1}")
    ['bytegrad', 'diloco(4, a=[1, 2])', '{name: x, y: 1}']
    """
    parts, depth, quoted = [""], 0, False
    for character in text:
        quoted ^= character == '"'
        if not quoted:
            depth += (character in "([{") - (character in ")]}")
        if character == "," and depth == 0 and not quoted:
            parts.append("")
        else:
            parts[-1] += character
    return [part for part in parts if part.strip()]


class CallArguments(dict[Any, Any]):
    """The values of a call, by name or position.

    Attributes:
        texts: each value as the call writes it. YAML reads ``No`` and ``1.10`` as a
            truth value and a number, and only the function knows if they are names.
    """

    def __init__(self, texts: Mapping[Any, str]):
        super().__init__({key: read_yaml(text) for key, text in texts.items()})
        self.texts = texts


class Call(NamedTuple):
    """A function's name and its arguments; positions are integer keys."""

    name: str
    arguments: dict[Any, Any]

    @classmethod
    def of_mapping(cls, section: Mapping[Any, Any]) -> "Call":
        """Undo :meth:`as_mapping`."""
        rest = {key: x for key, x in section.items() if key != "name"}
        return cls(section["name"], unnested(rest))

    def as_mapping(self) -> dict[Any, Any]:
        """Return the call as ``{name: f, key: value}``.

        >>> Call("mine:f", {"name": "a", "size": 2}).as_mapping()
        {'name': 'mine:f', 'size': 2, 'arguments': {'name': 'a'}}
        """
        return {"name": self.name} | nested(self.arguments)


def nested(
    arguments: Mapping[Any, Any], fields: Collection[str] = ("name",)
) -> dict[Any, Any]:
    """Move below ``arguments`` those that are called like a mapping's own fields."""
    inner = {key: x for key, x in arguments.items() if key in fields}
    others = {key: x for key, x in arguments.items() if key not in fields}
    return others | {"arguments": inner} if inner else others


def unnested(
    arguments: Mapping[Any, Any], fields: Collection[str] = ("name",)
) -> dict[Any, Any]:
    """Undo :func:`nested`."""
    inner = arguments.get("arguments")
    if not (inner and isinstance(inner, dict) and inner.keys() <= {*fields}):
        return dict(arguments)
    return {key: x for key, x in arguments.items() if key != "arguments"} | inner


def with_arguments(
    text: str, given: Mapping[Any, Any], is_plain: Callable[[str], object] | None = None
) -> str:
    """Add arguments to ``name`` or ``name(value, key=value)``, or replace them.

    Args:
        text: the call. Another text is returned as it is.
        given: values by name or position.
        is_plain: whether a text needs no quotes; by default all get them.

    Example:
        >>> with_arguments("language(layers=2)", {"text": "books/*.txt"})
        'language(layers=2, text="books/*.txt")'
    """
    if (found := split_call(text)) is None:
        return text
    name, texts = found
    for key, value in (CallArguments(texts) | dict(given)).items():
        if isinstance(value, str) and is_plain and is_plain(value):
            texts[key] = value
        elif isinstance(value, str) or key in given:
            texts[key] = json.dumps(value, ensure_ascii=False)
    return join_call(name, texts)


def split_call(text: str) -> tuple[str, dict[Any, str]] | None:
    """Return the name of a call and the texts of its arguments, if it is a call."""
    found = re.fullmatch(r"\s*([\w.]+:\w+|\w+)\s*(?:\((.*)\))?\s*", text)
    if not found:
        return None
    texts: dict[Any, str] = {}
    for position, part in enumerate(split_at_commas(found[2] or "")):
        key, equals, value = part.partition("=")
        if equals and "(" not in key:
            texts[key.strip()] = value.strip()
        else:
            texts[position] = part.strip()
    return found[1], texts


def join_call(name: str, texts: Mapping[Any, str]) -> str:
    """Undo :func:`split_call`."""
    parts = (x if isinstance(key, int) else f"{key}={x}" for key, x in texts.items())
    return f"{name}({', '.join(parts)})"


def read_call_text(text: str) -> Call | None:
    """Read ``name`` or ``name(value, key=value)``.

    >>> read_call_text("blockwise(4, rounding=nearest)")
    Call(name='blockwise', arguments={0: 4, 'rounding': 'nearest'})
    >>> read_call_text("my.tasks:load(name=iris)")
    Call(name='my.tasks:load', arguments={'name': 'iris'})
    >>> read_call_text("hierarchical_averaging(periods={2: 4, 8: None})").arguments
    {'periods': {2: 4, 8: None}}
    """
    found = split_call(text)
    return found and Call(found[0], CallArguments(found[1]))


def read_as(text: str, types: tuple[type, ...]) -> Any:
    """Read a value or a list of values; those of other types stay text.

    >>> read_as("[No, 3, 1.10]", (int,))
    ['No', 3, '1.10']
    """

    def chosen(value: Any, node: yaml.Node) -> Any:
        if isinstance(node, yaml.SequenceNode):
            return [*map(chosen, value, node.value)]
        is_word = isinstance(node, yaml.ScalarNode) and type(value) not in types
        return node.value if is_word else value

    return chosen(read_yaml(text), yaml.compose(text, Loader=_Loader))
