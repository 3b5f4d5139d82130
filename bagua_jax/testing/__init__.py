"""Check your own algorithms, compressors and topologies as the library checks its own.

A test needs three lines::

    from bagua_jax import testing

    def test_mine():
        testing.check_algorithm(my_algorithm, "gradient")

The checks of algorithms and compressors need chex, from the extra ``testing``.
"""

from bagua_jax.testing.algorithms import (
    CHECKS,
    Case,
    algorithm_checks,
    check_algorithm,
)
from bagua_jax.testing.compressors import check_compressor
from bagua_jax.testing.topologies import check_topology

__all__ = [
    "CHECKS",
    "Case",
    "algorithm_checks",
    "check_algorithm",
    "check_compressor",
    "check_topology",
]
__dir__ = __all__.copy  # tab completion shows public names only
