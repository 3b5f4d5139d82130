"""Rarely needed features that use JAX's internals. A new JAX may break them."""

from bagua_jax._internal import submodules as _submodules


def __getattr__(name: str) -> object:
    return _submodules.load(__name__, name)
