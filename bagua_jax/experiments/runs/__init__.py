"""Finished runs, and the trackers to which a run sends its metrics."""

from bagua_jax._internal import submodules as _submodules


def __getattr__(name: str) -> object:
    return _submodules.load(__name__, name)
