"""Keep algorithms working that expect an object in an argument without a type.

Such an argument gets the config's text. Version 0.7.0 built an object if the text or
the argument's name suggested one. An algorithm that cannot run with the text still gets
that object, with a warning, and so does a stored run of that version.
"""

import inspect
import itertools
import re
import warnings
from collections.abc import Callable, Mapping
from typing import Any

from bagua_jax import compressors, topologies
from bagua_jax._internal.warning import warn
from bagua_jax.experiments.config import (
    AlgorithmConfig,
    _caches,
    _formulas,
    _kinds,
    names,
)
from bagua_jax.experiments.config.messages import ConfigError, quote

_REGISTRIES = {"compressor": compressors.REGISTRY, "topology": topologies.REGISTRY}
_NAME_ENDINGS = {"compressor": "compressor|codec", "topology": "topology|graph"}
_ANNOTATIONS = {"compressor": "Compressor", "topology": "Topology", "formula": "float"}

_built: dict[tuple[Callable[..., Any], str], dict[str, str]] = _caches.new()


def kinds(
    algorithm: AlgorithmConfig, factory: Callable[..., Any], trace: Callable[[], object]
) -> dict[str, str]:
    """Return the kinds of the fewest unannotated arguments that must be built.

    Args:
        algorithm: the algorithm, with its arguments as they are written.
        factory: its function.
        trace: builds and traces the algorithm, or raises ``ConfigError``. It calls this
            function again, and then gets the choice that is being tried.
    """
    given = algorithm.arguments
    candidates = {
        name: kind
        for name, parameter in names.signature(factory).items()
        if name in given and (kind := former_kind(parameter, given[name]))
    }
    if not candidates:
        return candidates
    key = factory, repr(dict(given))
    if key in _built:
        return _built[key]
    for count in range(len(candidates) + 1):
        for chosen in itertools.combinations(candidates.items(), count):
            _built[key] = dict(chosen)
            if _succeeds(trace):
                _ask_for_types(algorithm, candidates, _built[key])
                return _built[key]
    del _built[key]  # the fault may be in another field of the config
    return {}


def former_kind(parameter: inspect.Parameter, value: object) -> str:
    """Return what only version 0.7.0 built from a value, or ``""``."""
    if not isinstance(value, str | dict):
        return ""
    if _kinds.is_annotated(parameter) or _kinds.of(parameter, value):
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
    return "formula" if has_no_type and _formulas.is_valid(value) else ""


def advice(parameter: inspect.Parameter, value: object) -> str:
    """Return a sentence if a name stayed text because its argument has no type."""
    if _kinds.is_annotated(parameter) or _kinds.of(parameter, value):
        return ""
    listed = (kind for kind, known in _REGISTRIES.items() if str(value) in known)
    if not (kind := next(listed, former_kind(parameter, value))):
        return ""
    return (
        f" {parameter.name} was passed as text. If it is a {kind}, annotate it: "
        f"`{parameter.name}: {_ANNOTATIONS[kind]}`."
    )


def _succeeds(trace: Callable[[], object]) -> bool:
    try:
        with warnings.catch_warnings(action="ignore"):
            trace()
    except ConfigError:
        return False
    return True


def _ask_for_types(
    algorithm: AlgorithmConfig, candidates: Mapping[str, str], built: Mapping[str, str]
) -> None:
    for name, kind in candidates.items():
        text = quote(algorithm.arguments[name])
        treatment = f"gets the text {text}; only runs of version 0.7.0 get a {kind}"
        if name in built:
            treatment = f"fails with the text {text}, so that is read as a {kind}"
        warn(
            f"{algorithm.name}: {name} has no type, and {treatment}. Annotate it: "
            f"`{name}: {_ANNOTATIONS[kind]}` for a {kind}, or `{name}: str` for text."
        )
