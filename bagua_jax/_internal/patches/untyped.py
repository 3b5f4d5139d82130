"""Run code that knows nothing of ``shard_map``'s types inside a step that has them.

With ``check_vma=True`` a scan from zeros (flax's RNNs) and a Pallas kernel are errors.
Worse, a primitive that drops the type of its result makes JAX sum its cotangent over
the workers. Models are therefore traced without these types, and algorithms with them.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.interpreters import batching, mlir

from bagua_jax._internal import replication
from bagua_jax._internal.jaxprs import kinds


def untyped(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a copy of ``function`` that is traced as with ``check_vma=False``.

    It compiles to the same operations. Where JAX tracks no types, nothing changes.

    Args:
        function: takes and returns trees of arrays. Derivatives must be taken inside of
            it, and are those of ``jax.vmap``: each worker's own.

    Returns:
        A function whose results are typed as varying over all axes of ``shard_map``.
    """

    def call(*args: Any) -> Any:
        axes = replication.manual_axes()
        if not axes or not replication.is_typed(axes):
            return function(*args)
        from jax._src import config  # private: importing the package must not need it

        args = jax.tree.map(lambda x: retype(x, frozenset()), args)
        with config._check_vma(False):
            out = function(*args)
        return jax.tree.map(lambda x: retype(jnp.asarray(x), frozenset(axes)), out)

    return call


def retype(x: Any, axes: frozenset[str]) -> Any:
    """Type an array as varying over exactly these axes, whether or not it does."""
    return x if replication.varying_axes(x) == axes else _retype_p.bind(x, axes=axes)


# It has no derivative, because JAX would choose collectives by the wrong types.
_retype_p = kinds.OwnPrimitive("retype")
_retype_p.def_impl(lambda x, axes: x)
_retype_p.def_abstract_eval(replication.with_varying_axes)
mlir.register_lowering(_retype_p, lambda _, x, axes: [x])
batching.defvectorized(_retype_p)
