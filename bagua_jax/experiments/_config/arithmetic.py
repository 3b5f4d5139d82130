"""The arithmetic of claims and formulas: numbers, names, operators and functions."""

import ast
import math
import operator
from collections.abc import Callable
from typing import Any

from bagua_jax.experiments.config.messages import quote

FUNCTIONS: dict[str, tuple[Callable[..., Any], range]] = {
    "min": (min, range(2, 100)),
    "max": (max, range(2, 100)),
    **{
        f.__name__: (f, range(1, 2))
        for f in (abs, math.log, math.sqrt, math.ceil, math.floor)
    },
}
"""Each function with its allowed numbers of arguments."""

_OPERATORS = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.Pow: math.pow,  # in floats, so that 9**9**9 overflows at once
}
_MAX_NODES = 200
_MAX_NUMBER = 1e300

Term = Callable[[Callable[[Any], Any]], float]
"""Computes a number, given a function that returns the value of a name."""


class NotArithmeticError(Exception):
    """A text is not allowed; the message is a clause that says why."""


def parse(source: str) -> ast.expr:
    """Return the syntax tree of an expression."""
    try:
        tree = ast.parse(source, mode="eval").body
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        raise NotArithmeticError("it is not an expression") from None
    if len([*ast.walk(tree)]) > _MAX_NODES:
        raise NotArithmeticError(f"it has more than {_MAX_NODES} parts")
    return tree


def constant(value: Any) -> Any:
    """Compute a text that has only numbers and operators; keep any other value.

    >>> [constant(x) for x in ("1/64", "2^-3", "1/L", "1/0", "2024-1", 3)]
    [0.015625, 0.125, '1/L', '1/0', '2024-1', 3]
    """
    if not (isinstance(value, str) and {*value} & {*"*/^"}):
        return value
    source = value.strip().replace("^", "**")
    try:
        return term(parse(source), source, lambda node: None)(float)
    except (NotArithmeticError, ArithmeticError, ValueError):
        return value


def term(node: ast.expr, source: str, name_of: Callable[[ast.expr], Any]) -> Term:
    """Make the function that computes a part of an expression.

    Args:
        node: the part.
        source: the expression's text.
        name_of: returns the name that a node stands for, or ``None``.
    """
    if (name := name_of(node)) is not None:
        return lambda read: float(read(name))
    match node:
        case ast.Constant(value=int() | float() as x) if not isinstance(x, bool):
            if not abs(x) <= _MAX_NUMBER:
                raise NotArithmeticError(f"{quote(x)} is too large a number")
            return lambda read: x
        case ast.UnaryOp(op=ast.USub(), operand=operand):
            function, args = operator.neg, [operand]
        case ast.BinOp(left=left, op=op, right=right) if type(op) in _OPERATORS:
            function, args = _OPERATORS[type(op)], [left, right]
        case ast.Call(func=ast.Name(id=known), args=args, keywords=[]) if (
            known in FUNCTIONS and len(args) in FUNCTIONS[known][1]
        ):
            function = FUNCTIONS[known][0]
        case _:
            part = ast.get_source_segment(source, node)
            raise NotArithmeticError(f"{quote(part)} is not allowed")
    terms = [term(x, source, name_of) for x in args]
    return lambda read: function(*(each(read) for each in terms))
