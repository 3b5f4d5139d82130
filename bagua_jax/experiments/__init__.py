"""Experiment runner: command line, configs, tasks, run folders and reports."""

import importlib
import sys as _sys
from typing import TYPE_CHECKING, Any

from bagua_jax._internal import submodules as _submodules
from bagua_jax._internal.system import opened as _opened

if TYPE_CHECKING:
    from bagua_jax.experiments._cli.python_calls.compare_call import compare as compare
    from bagua_jax.experiments._cli.python_calls.run_call import run as run
    from bagua_jax.experiments.config.messages import ConfigError as ConfigError
    from bagua_jax.experiments.config.messages import RunError as RunError
    from bagua_jax.experiments.runs.finished import frame as frame
    from bagua_jax.experiments.runs.finished import load as load

__all__ = ["ConfigError", "RunError", "compare", "frame", "load", "run"]
_MODULES = {
    "ConfigError": "config.messages",
    "RunError": "config.messages",
    "compare": "_cli.python_calls.compare_call",
    "run": "_cli.python_calls.run_call",
}

_sys.addaudithook(_opened.note)  # a script reads its settings before it calls `run`


def __getattr__(name: str) -> Any:
    """Import the functions on first use, so that the command line starts faster."""
    if name in __all__:
        module = _MODULES.get(name, "runs.finished")
        return getattr(importlib.import_module(f"{__name__}.{module}"), name)
    return _submodules.load(__name__, name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__} - {"Any", "TYPE_CHECKING", "importlib"})
