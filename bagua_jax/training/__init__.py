"""Run training steps on workers: gradients, optimizers, state and its specs."""

from bagua_jax._internal import submodules as _submodules


def __getattr__(name: str) -> object:
    return _submodules.load(__name__, name)
