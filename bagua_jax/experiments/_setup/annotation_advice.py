"""Advise a type for an argument of a custom algorithm that got a config's text."""

import inspect
import re

from bagua_jax import compressors, topologies
from bagua_jax.experiments._setup import argument_kinds, formulas

_REGISTRIES = {"compressor": compressors.REGISTRY, "topology": topologies.REGISTRY}
_NAME_ENDINGS = {"compressor": "compressor|codec", "topology": "topology|graph"}
_ANNOTATIONS = {"compressor": "Compressor", "topology": "Topology", "formula": "float"}


def _likely_kind(parameter: inspect.Parameter, value: object) -> str:
    """Return the kind that a text or its argument's name suggests, or ``""``."""
    if not isinstance(value, str | dict):
        return ""
    has_no_type = parameter.default is None or parameter.default is parameter.empty
    call = f"{value.get('name')}(" if isinstance(value, dict) else value
    name, is_call, _ = map(str.strip, call.partition("("))
    is_module_or_file = ":" in name or "." in name
    for kind, registry in _REGISTRIES.items():
        ending = rf"({_NAME_ENDINGS[kind]})\d*$"
        is_named = has_no_type and re.search(ending, parameter.name)
        if (
            (is_named or is_call)
            if name in registry
            else (is_named and is_module_or_file)
        ):
            return kind
    return "formula" if has_no_type and formulas.is_valid(value) else ""


def advice(parameter: inspect.Parameter, value: object) -> str:
    """Return a sentence if a name stayed text because its argument has no type."""
    if argument_kinds.is_annotated(parameter) or argument_kinds.of(parameter, value):
        return ""
    listed = (kind for kind, known in _REGISTRIES.items() if str(value) in known)
    if not (kind := next(listed, _likely_kind(parameter, value))):
        return ""
    return (
        f" {parameter.name} was passed as text. If it is a {kind}, annotate it: "
        f"`{parameter.name}: {_ANNOTATIONS[kind]}`."
    )
