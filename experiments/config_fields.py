"""The tables of config fields in docs/configs.md, from the config's own dataclasses.

``python -m experiments.config_fields`` writes them into the page.
"""

import dataclasses
import inspect
import math
import sys
import types
import typing
from pathlib import Path
from typing import Any, Literal

import docstring_parser

from bagua_jax.experiments import _config as configs

_TABLES = {
    "The experiment": configs.ExperimentConfig,
    "An entry of `algorithms`": configs.AlgorithmConfig,
    "`optimizer`": configs.OptimizerConfig,
}
_START, _END = "<!-- fields: generated -->\n", "<!-- end of fields -->\n"
_INT32_MAX = 2**31 - 1


def to_markdown() -> str:
    """Return one table for each dataclass: field, default, valid values, meaning."""
    return "\n".join(
        f"### {title}\n\n| field | default | values | meaning |\n|---|---|---|---|\n"
        + "".join(_field_rows(kind))
        for title, kind in _TABLES.items()
    )


def insert(page: str) -> str:
    """Replace the tables of the page docs/configs.md."""
    before, _, rest = page.partition(_START)
    _, _, after = rest.partition(_END)
    return f"{before}{_START}\n{to_markdown()}\n{_END}{after}"


def _field_rows(kind: type) -> typing.Iterator[str]:
    hints, ranges = typing.get_type_hints(kind), configs.ranges(kind)
    documented = {
        parameter.arg_name: " ".join((parameter.description or "").split())
        for base in reversed(kind.__mro__[:-1])
        for parameter in docstring_parser.parse(inspect.getdoc(base) or "").params
    }
    for field in dataclasses.fields(kind):
        cells = (
            f"`{field.name}`",
            _format_default(field),
            _valid_values(hints[field.name], ranges.get(field.name)),
            documented[field.name],
        )
        yield f"| {' | '.join(cells).replace('``', '`')} |\n"


def _format_default(field: dataclasses.Field) -> str:
    if field.default_factory is not dataclasses.MISSING:
        made: Any = field.default_factory()
        return f"`{made.name}`" if hasattr(made, "name") else ""
    if field.default is dataclasses.MISSING:
        return "required"
    if field.default in (None, "", ()):
        return ""
    is_flag = isinstance(field.default, bool)
    return f"`{str(field.default).lower() if is_flag else field.default}`"


def _valid_values(hint: Any, limits: tuple[float, float] | None) -> str:
    """Describe the valid values of a field.

    Example:
        >>> _valid_values(int, (1, 4096)), _valid_values(float | None, (0, 3.4e38))
        ('1 to 4,096', 'from 0')
        >>> _valid_values(Literal["stop", "skip"], None), _valid_values(bool, None)
        ('`stop`, `skip`', '`true`, `false`')
    """
    if typing.get_origin(hint) is Literal:
        return ", ".join(f"`{value}`" for value in typing.get_args(hint))
    if typing.get_origin(hint) in (typing.Union, types.UnionType):
        options = [x for x in typing.get_args(hint) if x is not type(None)]
        if any(typing.get_origin(x) is Literal for x in options):  # a number, or words
            parts = (_valid_values(x, limits) for x in options)
            return ", or ".join(filter(None, parts))
        hint = options[0]
    if hint is bool:
        return "`true`, `false`"
    if limits is None:
        return "text" if hint is str else ""
    low, high = limits
    if low == math.ulp(0.0):
        return "above 0"
    if high >= _INT32_MAX:
        return f"from {low:g}"
    if high == math.nextafter(1, 0):
        return f"{low:g} to below 1"
    return f"{low:,} to {high:,}"


def main() -> int:
    """Write the tables into the page."""
    page = Path("docs/configs.md")
    page.write_text(insert(page.read_text("utf-8")), "utf-8")
    print(page)
    return 0


if __name__ == "__main__":
    sys.exit(main())
