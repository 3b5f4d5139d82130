"""Trace code without the types of ``shard_map``, inside a step that has them.

``training._per_worker.any_model`` says why a model may need that. The runner traces
every task's model in this way.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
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
        args = jax.tree.map(lambda x: retype(x, frozenset()), args)
        with types_off():
            out = function(*args)
        return jax.tree.map(lambda x: retype(jnp.asarray(x), frozenset(axes)), out)

    return call


def types_off() -> AbstractContextManager:
    """Trace as with ``check_vma=False``."""
    from jax._src import config  # private: importing the package must not need it

    return config._check_vma(False)


def retype(x: Any, axes: frozenset[str]) -> Any:
    """Type an array as varying over exactly these axes, whether or not it does."""
    return x if replication.varying_axes(x) == axes else _retype_p.bind(x, axes=axes)


# It has no derivative, because JAX would choose collectives by the wrong types.
_retype_p = kinds.OwnPrimitive(kinds.RETYPE)
_retype_p.def_impl(lambda x, axes: x)
_retype_p.def_abstract_eval(replication.with_varying_axes)
mlir.register_lowering(_retype_p, lambda _, x, axes: [x])
batching.defvectorized(_retype_p)
