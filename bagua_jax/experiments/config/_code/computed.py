"""Digest the settings that a module computes when it is imported.

Its source does not show them: they may come from a file or from the environment.
"""

import argparse
import ast
import dataclasses
import hashlib
import os
import sys
from collections.abc import Collection, Mapping
from types import SimpleNamespace

import jax
import numpy as np

from bagua_jax.experiments.config._code.source import DEFINITIONS, Source

_MAX_ITEMS = 256


def digests(
    sources: Mapping[str, Source], used: Mapping[str, Collection[str]]
) -> dict[str, str]:
    """Digest the computed values that a run's code reads, by ``module.name``."""
    readers = [
        {word for name in statement.reads for word in name.split(".")}
        for module, names in used.items()
        for statement in sources[module].statements
        if not statement.defines or statement.defines in names
    ]
    result = {}
    for module in used.keys() & sys.modules.keys():
        for name in _computed_names(sources[module]):
            is_read = sum(name in words for words in readers) > 1  # one assigns it
            if is_read and (text := _described(vars(sys.modules[module]).get(name))):
                digest = hashlib.sha256(text.encode()).hexdigest()
                result[f"{module}.{name}"] = digest[:16]
    return dict(sorted(result.items()))


def _computed_names(source: Source) -> set[str]:
    names = set()
    for statement in source.tree.body if source.tree else ():
        nodes = [] if isinstance(statement, DEFINITIONS) else [*ast.walk(statement)]
        if any(isinstance(node, ast.Call | ast.Subscript) for node in nodes):
            for node in nodes:
                match node:
                    case ast.Name(name, ast.Store()):
                        names.add(name)
    return names


def _described(value: object, depth: int = 4) -> str:
    """Write out small settings, but for paths and last digits; all else is ``""``."""
    if isinstance(value, np.ndarray | np.generic | jax.Array):
        is_numeric = isinstance(value.dtype, np.dtype) and value.dtype.kind in "biuf"
        is_here = not isinstance(value, jax.Array) or (
            value.is_fully_addressable and not value.is_deleted()
        )
        is_small = value.size <= _MAX_ITEMS
        value = value.tolist() if is_numeric and is_here and is_small else None
    elif dataclasses.is_dataclass(type(value)) or isinstance(
        value, SimpleNamespace | argparse.Namespace
    ):
        value = getattr(value, "__dict__", None)
    match value:
        case float():
            return f"{value:.5g}"
        case int():
            return repr(value)
        case str() if not os.path.isabs(value):
            return ascii(value)
        case dict() | list() | tuple() if depth and len(value) <= _MAX_ITEMS:
            items = value.items() if isinstance(value, dict) else enumerate(value)
            parts = ((_described(k), _described(x, depth - 1)) for k, x in items)
            return ",".join(sorted(f"{key}:[{text}]" for key, text in parts if text))
    return ""
