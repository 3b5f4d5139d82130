"""Predict BAGUA's evaluation from the traffic of our compiled programs.

``published.json`` has the public tables, and ``counts.json`` the counted traffic. The
module ``model`` has the equations, ``tables`` defines the four comparisons, and
``page`` writes the documentation.
``what_if`` makes the same predictions for every algorithm on current hardware.
"""

from bagua_jax._internal import submodules as _submodules


def __getattr__(name: str) -> object:
    return _submodules.load(__name__, name)
