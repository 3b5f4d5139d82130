"""Import a package's public modules when they are first used as its attributes."""

import importlib
import importlib.util
from types import ModuleType


def load(package: str, name: str) -> ModuleType:
    """Import ``package.name``, for the ``__getattr__`` of a package.

    Raises:
        AttributeError: if the package has no such public module.
    """
    is_public = name.isidentifier() and not name.startswith("_")
    if not is_public or importlib.util.find_spec(f"{package}.{name}") is None:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return importlib.import_module(f"{package}.{name}")
