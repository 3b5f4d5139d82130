"""Experiment runner: command line, configs, tasks, run folders and reports."""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from bagua_jax.experiments.runs.finished import frame as frame
    from bagua_jax.experiments.runs.finished import load as load

__all__ = ["frame", "load"]


def __getattr__(name: str) -> Any:
    """Import ``load`` and ``frame`` on first use, so that the CLI starts faster."""
    if name in __all__:
        finished = importlib.import_module("bagua_jax.experiments.runs.finished")
        return getattr(finished, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
