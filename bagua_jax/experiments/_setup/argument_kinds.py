"""What a config builds from the text that it gives to an algorithm's argument."""

import inspect
import re
import typing
from collections.abc import Callable
from typing import Any

from bagua_jax.experiments._setup import formulas

_BY_NAME = {
    **{x: x for x in ("compressor", "topology", "memory", "aggregator", "matrices")},
    **dict.fromkeys(("outer_optimizer", "inner_optimizer", "others"), "optimizer"),
    "learning_rate": "learning_rate",
}
_BY_TYPE = {
    "Compressor": "compressor",
    "Topology": "topology",
    "Aggregator": "aggregator",
}


def of(parameter: inspect.Parameter, value: Any) -> str:
    """Return the kind of an argument, or ``""`` if it is passed as it is written.

    The names that the manual lists decide first, then the annotation or the default's
    type.

    Returns:
        A value of ``_BY_NAME``; or ``"formula"``, or ``"whole formula"`` for an int.

    Example:
        >>> def method(up: "Compressor", down, mode, p=0.5): ...
        >>> parameters = inspect.signature(method).parameters.values()
        >>> [*map(of, parameters, ["sign", "topk(0.1)", "sign", "mu/L"])]
        ['compressor', '', '', 'formula']
    """
    if parameter.name in _BY_NAME:
        return _BY_NAME[parameter.name]
    stated = _type_names(parameter.annotation)
    types = stated or _type_names(type(parameter.default))
    for name in _BY_TYPE.keys() & types:
        return _BY_TYPE[name]
    if types & {"int", "float"} and formulas.is_formula(value):
        return "whole formula" if stated & {"int", "float"} == {"int"} else "formula"
    return ""


def is_annotated(parameter: inspect.Parameter) -> bool:
    """Return whether an argument has an annotation other than ``Any``."""
    return bool(_type_names(parameter.annotation))


def _type_names(hint: Any) -> set[str]:
    """Return the names of the types in a union or a list that say something."""
    if isinstance(hint, str):  # its names are imported only for type checkers
        return set(re.findall(r"\w+", hint))
    if typing.get_args(hint) and typing.get_origin(hint) is not Callable:
        return set().union(*map(_type_names, typing.get_args(hint)))
    if hint in (inspect.Parameter.empty, type, type(None), Any):
        return set()
    return {getattr(hint, "__name__", type(hint).__name__)}
