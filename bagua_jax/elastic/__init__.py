"""Training that continues when a worker dies, and accepts new workers.

``bagua-jax launch --elastic 2:4 -- python my.py`` starts the workers of a program that
calls :func:`run`. Started alone, the program trains alone.
"""

import importlib

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from bagua_jax.elastic._worker import World, run

__all__ = ["World", "run"]
__dir__ = __all__.copy  # tab completion shows public names only


def __getattr__(name: str) -> "Any":
    """Import on first use, because the supervisor must not need jax."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}._worker"), name)
