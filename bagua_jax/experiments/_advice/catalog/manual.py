"""Descriptions that ``bagua-jax list NAME`` prints."""

import inspect
import re
import textwrap
from collections.abc import Callable
from typing import Any, NamedTuple

import docstring_parser

from bagua_jax import aggregators, compressors, entries, topologies
from bagua_jax._internal import baselines
from bagua_jax.algorithms import REGISTRY as ALGORITHMS
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments import tasks
from bagua_jax.experiments._advice.catalog import lists, survey
from bagua_jax.experiments._advice.catalog.formula import readable
from bagua_jax.experiments._config import names
from bagua_jax.experiments._setup import by_speed, catalog, examples, optimizers
from bagua_jax.experiments.config.messages import unknown

_CHAIN_POSITIONS = {
    "gradient": "before the optimizer",
    "weight": "after the optimizer",
    "optimizer": "instead of the optimizer",
    "local optimizer": "instead of the optimizer; workers have different parameters",
}
_DOC_PAGES = {
    "algorithms": "docs/algorithms.md",
    "compressors": "docs/compressors.md",
    "configs": "docs/configs.md",
    "optimizers": "docs/configs.md",
    "schedules": "docs/configs.md",
    "tasks": "docs/own_task.md",
}
# Sections of docstrings that become facts. Google's parser would drop them.
_SECTION = re.compile(
    r"^(Communication|State|Notes|Differences from [\w ]+|References):"
    r"(.*\n(?:(?: .*)?\n)*)",
    re.MULTILINE,
)
_IN_A_CONFIG = {  # how docstrings write a value -> how a config does
    r"\btopologies\.(\w+)\(n\b,? ?": r"\1(",
    r"\b(?:aggregators|compressors)\.(\w+\()": r"\1",
    r"\bmath\.inf\b": "1e38",
    r"\bowners=workers\.shape": "owners=[NODES, PER_NODE]",
}
_EXAMPLE_CALLS = {"by_speed": "by_speed(100, geo)", "cast": "cast(bfloat16)"}
_EXAMPLE_CALLS |= {name: f"{name}(0.1)" for name in optimizers.SCHEDULES}


class Entry(NamedTuple):
    """The description of an algorithm, compressor, task or other named component.

    Attributes:
        kind: its section, such as ``"algorithms"``.
        name: its name in configs.
        text: paragraphs of its docstring.
        arguments: (name, default, description), in order.
        facts: (name, value), such as its place in the chain, traffic and constants,
            its differences from the paper, and its source.
        example: how to write it in a config.
        page: documentation with more information.
        command: a command that tries it out; may be empty.
    """

    kind: str
    name: str
    text: str
    arguments: list[tuple[str, str, str]]
    facts: list[tuple[str, str]]
    example: str
    page: str
    command: str = ""


def look_up(name: str) -> list[Entry]:
    """Describe each component with this name; several kinds may share a name.

    Args:
        name: name of an algorithm, compressor, topology, task, optimizer, schedule,
            config; or ``module:name`` for a custom one.

    Raises:
        ConfigError: if there is no such name; the message suggests similar ones.

    Example:
        >>> (found,) = look_up("bytegrad")
        >>> found.example, [name for name, *_ in found.arguments]
        ('{name: bytegrad}', ['error_feedback', 'bucket_bytes', 'block', 'memory'])
    """
    if names.is_own(name):
        return [_describe_custom(name)]
    known: dict[str, dict[str, Any]] = {
        "algorithms": {k: entry.factory for k, entry in ALGORITHMS.items()},
        "compressors": compressors.REGISTRY | {"by_speed": by_speed.by_speed},
        "topologies": dict(topologies.REGISTRY),
        "aggregators": dict(aggregators.REGISTRY),
        "tasks": dict(tasks.TASKS),
        "optimizers": dict(optimizers.OPTIMIZERS),
        "schedules": dict(optimizers.SCHEDULES),
        "configs": dict(configs.shipped()),
    }
    found = [
        _describe(kind, key, thing)
        for kind, registry in known.items()
        for key, thing in registry.items()
        if key.lower() == name.lower()
    ]
    if baseline := baselines.find(name, baselines.IN_CONFIGS):
        found.append(_describe_baseline(baseline))
    if not found:
        everything = [*known, *(n for registry in known.values() for n in registry)]
        everything += [x.name.lower() for x in baselines.IN_CONFIGS]
        raise unknown("list", name, dict.fromkeys(everything), "name", "bagua-jax list")
    return found


def _describe(kind: str, name: str, thing: Any) -> Entry:
    page = _DOC_PAGES.get(kind, "docs/configs.md")
    if kind == "configs":
        head = re.match(r"(?:#.*\n)*", thing.read_text("utf-8"))
        text = re.sub(r"^# ?", "", head[0] if head else "", flags=re.MULTILINE)
        return Entry(kind, name, text.strip(), [], [], f"bagua-jax run {name}", page)
    text, arguments = _parse_docstring(thing)
    (listed,) = (row for row in lists.describe(kind) if row.name == name)
    facts = [
        (what, fact)
        for what, fact in zip(lists.LISTS[kind].facts, listed.facts, strict=True)
        if fact
    ]
    facts += _sections(thing)
    example, command = _EXAMPLE_CALLS.get(name, name), ""
    if kind == "algorithms":
        facts.insert(0, ("position", _position(ALGORITHMS[name])))
        example = examples._as_entry(name)
        row = survey.FIRST[name]._replace(options=examples._options(name))
        command = f"bagua-jax run quadratic --algorithms '{survey.label(row)}'"
    return Entry(kind, name, text, arguments, facts, example, page, command)


def _position(entry: entries.Entry) -> str:
    if entry._takes_optimizer:
        return "around the optimizer, which a config supplies"
    return _CHAIN_POSITIONS[entry.placement]


def _describe_baseline(x: baselines.Baseline) -> Entry:
    text = x.advice(x.line)
    facts = [("source", x.source)] if x.source else []
    page = _DOC_PAGES["algorithms"]
    command = f"bagua-jax run quadratic --algorithms '{x.line}'"
    return Entry("baselines", x.name, text, [], facts, x.line, page, command)


def _describe_custom(name: str) -> Entry:
    """Describe a custom object by its docstring and signature."""
    thing = catalog.registered(names.find(name, {}, "name", "list"))
    kind, facts = "your own", []
    if isinstance(thing, entries.Entry):
        kind, facts = "algorithms", [("position", _position(thing))]
        thing = thing.factory
    text, arguments = _parse_docstring(thing)
    facts += _sections(thing)
    return Entry(kind, name, text, arguments, facts, name, "docs/own_algorithm.md")


def _sections(thing: Any) -> list[tuple[str, str]]:
    """Return the titles and texts of sections such as "Differences from the paper"."""
    found = []
    for title, body in _SECTION.findall(f"{inspect.getdoc(thing) or ''}\n"):
        text = _strip_markup(inspect.cleandoc(body))
        found.append(("source" if title == "References" else title.lower(), text))
    return found


def _parse_docstring(thing: Any) -> tuple[str, list[tuple[str, str, str]]]:
    """Return the text of a docstring, and the arguments if the object is callable."""
    doc = _SECTION.sub("", f"{inspect.getdoc(thing) or ''}\n")
    styles = docstring_parser.DocstringStyle
    # The parser's own guess ends the text at a line that begins with :func:.
    is_other = re.search(r"^([:@](param|arg)\b|Parameters\n---)", doc, re.MULTILINE)
    try:
        parsed = docstring_parser.parse(doc, styles.AUTO if is_other else styles.GOOGLE)
    except docstring_parser.ParseError:
        parsed = docstring_parser.parse(doc)
    paragraphs = (parsed.short_description, parsed.long_description)
    text = "\n\n".join(_strip_markup(part) for part in paragraphs if part)
    docs = {
        name: re.sub(
            r";\s+static\.", "; a constant.", _strip_markup(p.description or "")
        )
        for p in parsed.params
        for name in p.arg_name.split(", ")
    }
    return text, _argument_rows(thing, docs) if callable(thing) else []


def _argument_rows(thing: Callable[..., Any], docs: dict[str, str]):
    supplied = {"axis_name", "steps", "n", "learning_rate"}  # the run supplies these
    if isinstance(entry := catalog.registered(thing), entries.Entry):
        supplied = {"axis_name", *entry._declared.takes}
        if entry._takes_optimizer:
            supplied.add("optimizer")
    return [
        (k, "" if p.default is p.empty else _format_default(p.default), docs.get(k, ""))
        for k, p in inspect.signature(thing).parameters.items()
        if p.kind not in (p.VAR_KEYWORD, p.VAR_POSITIONAL)
        and not (k in supplied and p.default is p.empty)
    ]


def _format_default(value: Any) -> str:
    """Write a default as a config does."""
    if hasattr(value, "facts"):  # a compressor, which is a named tuple
        return value.facts.name
    if isinstance(value, tuple):
        return f"[{', '.join(map(_format_default, value))}]"
    if inspect.isfunction(value):
        return "built in"  # only Python can pass a function
    return getattr(value, "__name__", None) or str(value) or '""'


def _strip_markup(text: str) -> str:
    """Return the text of a docstring without markup.

    >>> _strip_markup(":func:`~bagua_jax.wire.count` of ``x``, :math:`x_{t+1}^2`")
    'count of x, x_(t+1)^2'
    """
    text = re.sub(r":math:`+([^`]*)`+", lambda found: readable(found[1]), text)
    text = re.sub(r":\w+:`~?(?:[\w.]+\.)?([^`]*)`", r"\1", text).replace("``", "")
    for python, config in _IN_A_CONFIG.items():
        text = re.sub(python, config, text)
    text = re.sub(r"`([A-Z][^`]*)`(?=,)", r'"\1"', text)  # the title of a paper
    written, in_formula = [], False
    for part in re.split(r"\n\s*\n", text):
        is_indented = part.startswith(" ")
        found = re.match(r"\s*\.\. math::", part)
        in_formula = bool(found) or (in_formula and is_indented)
        if in_formula:
            formula = part[found.end() if found else 0 :].strip()
            # Join the lines, but keep a line break after \quad, which ends an equation.
            formula = re.sub(r"(?<!quad)\s*\n", " ", formula)
            part = textwrap.indent(readable(formula), "  ")
        elif part.startswith("==="):  # a table; its lines are rows
            part = "\n".join(x for x in part.splitlines() if not x.startswith("==="))
        elif not is_indented:  # indented text is code
            points = re.split(r"\n(?=\s*- )", part)  # items of a list
            part = "\n".join(" ".join(point.split()) for point in points)
            part = part.replace("::", ":")
        written += [part] if part.strip() else []
    return "\n\n".join(written)
