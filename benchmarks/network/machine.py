"""Description of the machine, for tables of results."""

import importlib.metadata
import platform

from bagua_jax._internal.system.machine import processor

__all__ = ["describe"]


def describe(*packages: str) -> str:
    """Describe the processor, cores, kernel and relevant software versions."""
    versions = [f"Python {platform.python_version()}"]
    for package in ("jax", "jaxlib", "torch", *packages):
        try:
            versions.append(f"{package} {importlib.metadata.version(package)}")
        except importlib.metadata.PackageNotFoundError:
            continue
    kernel = f"Linux {platform.release()}"
    return ", ".join([processor(), kernel, *versions])
