"""The plan that an algorithm has chosen for a run whose config gives none."""

import re
from collections.abc import Mapping
from typing import Any

from bagua_jax.algorithms import REGISTRY as ALGORITHMS
from bagua_jax.compressors.compatibility import Plan, choose_plan
from bagua_jax.experiments._config import ConfigError, names
from bagua_jax.experiments._setup.compressors_and_graphs import compressor
from bagua_jax.experiments._setup.lookup import parameters

_COMPRESSOR = "algorithm.compressor"


def chosen_plan(settings: Mapping[str, Any]) -> Plan | None:
    """Return the plan that a built-in algorithm has chosen, from a run's settings.

    The result is ``None`` if there was no choice. It is also ``None`` for a custom
    algorithm or compressor, because a report does not run users' code.

    Example:
        >>> settings = {"algorithm.name": "diloco", "algorithm.compressor": "topk(0.1)"}
        >>> chosen_plan(settings), chosen_plan(settings | {"algorithm.plan": "ring"})
        ('scatter_reduce', None)
    """
    name = settings.get("algorithm.name", "")
    if name not in ALGORITHMS or names.is_own(name):
        return None
    if "plan" not in parameters(name) or settings.get("algorithm.plan"):
        return None
    if settings.get("algorithm.aggregator"):
        return "all_gather"
    written = settings.get(_COMPRESSOR) or {
        key.removeprefix(f"{_COMPRESSOR}."): value
        for key, value in settings.items()
        if key.startswith(f"{_COMPRESSOR}.")
    }
    if not written or re.search(r"\w:\w", str(written)):
        return None
    try:
        return choose_plan(compressor(written))
    except ConfigError:  # such as a compressor of another version
        return None
