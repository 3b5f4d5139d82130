"""Numbers that a config takes from the problem, such as ``learning_rate: 1/L``.

A run keeps a formula as it is written. So its seeds stay one setting although
``L_max`` differs between them, and a stored run can be read without its data.
"""

import ast
import math
import re
from collections.abc import Callable
from typing import Any

from bagua_jax.experiments._config import Conditions, arithmetic
from bagua_jax.experiments._config.strict_yaml import split_at_commas
from bagua_jax.experiments.config.messages import ConfigError, quote

_NAMES = ("L", "mu", "L_max")
_CALL = re.compile(r"\s*([\w.]+:\w+|[A-Za-z_]\w*)\s*\((.*)\)\s*")
_ARGUMENT = re.compile(r"(\s*\w+\s*=)?(.*)", re.DOTALL)


def is_formula(value: Any) -> bool:
    """Return whether a value in the place of a number is meant as a formula.

    >>> [is_formula(x) for x in ("1/L", "sqrt(mu)", "1/3", "1/l", "mu")]
    [True, True, True, True, True]
    >>> [is_formula(x) for x in ("cosine(1/L)", "cosine", "auto", "0.1", 0.1)]
    [False, False, False, False, False]
    """
    words = "|".join([*_NAMES, *arithmetic.FUNCTIONS])
    pattern = rf"[-(\s]*(({words})\s*[-+*/^()]|\.?\d.*([*/^]|L|mu))"
    return isinstance(value, str) and (
        value.strip() in _NAMES or re.match(pattern, value) is not None
    )


def is_valid(value: Any) -> bool:
    """Return whether a value is a formula without a fault."""
    try:
        return is_formula(value) and bool(_parse(value))
    except arithmetic.NotArithmeticError:
        return False


def compute(text: str, config: Conditions, where: str) -> float:
    """Return the value of a formula for a task and its partition.

    Raises:
        ConfigError: if the text is no formula, its value is not a finite number, or the
            task lacks one of its constants.
    """
    # The only place where a config needs its task.
    from bagua_jax.experiments._setup.data import constants

    used: dict[str, float] = {}

    def read(name: str) -> float:
        used[name] = constants.of(config, name, f"{where}: {quote(text)}")
        return used[name]

    try:
        value = float(_parse(text)(read))
    except arithmetic.NotArithmeticError as why:
        raise ConfigError(
            f"{where}: {quote(text)}: {why}. A formula such as 1/(2*L) has numbers, "
            f"{', '.join(_NAMES)}, + - * / ^ and {', '.join(arithmetic.FUNCTIONS)}."
        ) from None
    except ConfigError:
        raise
    except (ArithmeticError, ValueError):  # 1/0, log(-1)
        value = math.nan
    if not math.isfinite(value):
        known = "".join(f"; {name} is {x:.6g}" for name, x in used.items())
        raise ConfigError(f"{where}: {quote(text)} is not a finite number{known}.")
    return value


def replace(value: Any, number: Callable[[str], float]) -> Any:
    """Replace each formula by its number, also in a schedule or an optimizer.

    >>> replace("sgd(cosine(1/L, end=mu), momentum=0.9)", len)
    'sgd(cosine(3, end=2), momentum=0.9)'
    """
    if is_formula(value):
        return number(value.strip())
    if isinstance(value, dict):
        return {key: replace(x, number) for key, x in value.items()}
    if isinstance(value, list):
        return [replace(x, number) for x in value]
    if not (isinstance(value, str) and (call := _CALL.fullmatch(value))):
        return value

    def argument(part: str) -> str:
        key, text = _ARGUMENT.findall(part)[0]
        bare = text.strip().strip("\"'")
        new = replace(bare, number)
        return part if new == bare else f"{key}{new}"

    old = split_at_commas(call[2])
    new = [*map(argument, old)]
    return value if new == old else f"{call[1]}({','.join(new)})"


def _parse(text: str) -> arithmetic.Term:
    def name_of(node: ast.expr) -> str | None:
        return node.id if isinstance(node, ast.Name) and node.id in _NAMES else None

    source = text.strip().replace("^", "**")
    return arithmetic.term(arithmetic.parse(source), source, name_of)
