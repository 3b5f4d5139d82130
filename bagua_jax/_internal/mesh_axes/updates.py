"""Run an optax transform that knows nothing of meshes, on any mesh.

JAX refuses to flatten or join arrays whose types name an explicit axis, even one of
size 1. So such arrays are retyped for automatic axes, which moves no data.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import AbstractMesh

from bagua_jax._internal import extra_args
from bagua_jax._internal.mesh_axes import layouts, placing
from bagua_jax._internal.workarounds import lookups, propagation

# JAX's errors if code on automatic axes reads an array from outside of it, or names an
# axis that was explicit.
_NEEDS_TYPES = "Closing over inputs to shard_map", "that are of type Auto or Manual"


def on_any_mesh(update: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap an ``update`` of optax, so that the mesh and it do not affect each other.

    Its results have the types of its arguments, and its shardings stay inside of it.
    """
    contained = propagation.contained(lookups.in_function(update))

    @functools.wraps(update)
    def call(*args, **kwargs):
        mesh = _dividing_mesh((args, kwargs))
        if mesh is None:
            return contained(*args, **kwargs)
        run = functools.partial(_retyping, contained, mesh)
        try:
            return run(layouts.auto_mesh(mesh), (), *args, **kwargs)
        except (NotImplementedError, ValueError) as error:
            if not any(text in str(error) for text in _NEEDS_TYPES):
                raise
        # Such as a rate from `inject_hyperparams`. If the transform flattens its
        # arrays, it then gets whole ones, as XLA would give it on automatic axes.
        try:
            return run(mesh, layouts.unit_axes(mesh), *args, **kwargs)
        except Exception:
            return run(mesh, mesh.axis_names, *args, **kwargs)

    return call


def init_on_any_mesh(init: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap an ``init`` that flattens the parameters; it gets whole ones."""

    def whole(x):
        mesh = _dividing_mesh(x)
        return x if mesh is None else placing.retyped(x, mesh)

    return lambda params: init(jax.tree.map(whole, params))


def _dividing_mesh(tree: Any) -> AbstractMesh | None:
    """Return the mesh of an array whose type names an axis, if there is such a one."""
    for x in jax.tree.leaves(tree):
        if isinstance(x, jax.Array):
            sharding = jax.typeof(x).sharding
            if any(sharding.spec.partitions):
                return sharding.mesh
    return None


def _retyping(
    update: Callable[..., Any],
    outer: AbstractMesh,
    inner: AbstractMesh,
    dropped: tuple[str, ...],
    /,
    updates: Any,
    state: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Call an ``update`` on the mesh ``inner``, with types that lack some axes."""

    def inward(tree):
        def retype(x):
            is_array = isinstance(x, jax.Array)
            return placing.retyped(x, inner, (), dropped) if is_array else x

        return jax.tree.map(retype, tree)

    def outward(tree, like):
        given = dict(jax.tree.leaves_with_path(like))

        def retype(path, x):
            if not isinstance(x, jax.Array):
                return x
            old = given.get(path)
            is_alike = isinstance(old, jax.Array) and old.shape == x.shape
            layout = layouts.typed_layout(old) if is_alike else ()
            return placing.retyped(x, outer, layout)

        return jax.tree.map_with_path(retype, tree)

    def on_outer_mesh(gradient_fn):
        def gradient(params):
            with jax.sharding.use_abstract_mesh(outer):
                grads = gradient_fn(outward(params, updates))
            return inward(grads)

        return gradient

    own, kwargs = inward(((updates, state, *args), kwargs))
    with jax.sharding.use_abstract_mesh(inner):
        results = update(*own, **extra_args.wrapped(kwargs, on_outer_mesh))
    return outward(tuple(results), (updates, state))
