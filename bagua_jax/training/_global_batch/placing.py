"""Keep the shardings of parameters in the arrays that are made from them."""

import sys
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import mesh_axes, param_paths
from bagua_jax._internal.mesh_axes import Layout, to_spec
from bagua_jax.training import loops
from bagua_jax.training._exchange import trees
from bagua_jax.training._exchange.grid import Grid
from bagua_jax.training._shards import states


def _inside_worker(grid: Grid, x: Any) -> Layout:
    """Return how the devices of a worker shard a concrete array, or ``()``."""
    if grid.mesh is None or isinstance(x, Tracer):
        return ()
    layout = grid.without_workers(grid.layout(getattr(x, "sharding", None)))
    return layout if any(layout) else ()


def copies(grid: Grid, x: Any) -> jax.Array:
    """Give each worker a copy of an array, sharded inside the worker as it is now."""
    stack = jnp.broadcast_to(x, (grid.n, *jnp.shape(x)))
    if layout := _inside_worker(grid, x):
        spec = to_spec((grid.axes, *layout))
        return jax.device_put(stack, NamedSharding(x.sharding.mesh, spec))
    return grid.workers.place(stack)


def init(grid: Grid, program: Callable[[Any], Any], params: Any, specs: Any) -> Any:
    """Make a state in which each array like a parameter is sharded like it.

    Args:
        grid: the workers.
        program: makes the state from the parameters.
        params: the parameters.
        specs: for each leaf of the state, whether it has a row per worker.
    """
    arrays = jax.tree.leaves(params)
    sharded = {k: x for k, x in enumerate(arrays) if _inside_worker(grid, x)}
    inner = states.specs_of(specs)
    if grid.mesh is None or not (sharded or any(inner)):
        return program(params)

    def sharding_of(owner, x, spec, inner):
        rows = () if spec == P() else (grid.axes,)
        if inner is not None:
            return NamedSharding(grid.mesh, P(*rows, *inner))  # type: ignore[arg-type]
        p = sharded.get(owner)
        if p is None or x.shape[len(rows) :] != p.shape:
            return None
        spec = to_spec((*rows, *_inside_worker(grid, p)))
        return NamedSharding(p.sharding.mesh, spec)

    def paths(tree):
        return [tuple(filter(None, name.split("/"))) for name in trees.names(tree)]

    shapes = jax.eval_shape(program, params)
    leaves, structure = jax.tree.flatten(shapes)
    owners = param_paths.owners(paths(shapes), paths(params))
    found = map(sharding_of, owners, leaves, loops.spec_leaves(specs), inner)
    flat = jax.jit(lambda p: jax.tree.leaves(program(p)), out_shardings=list(found))
    return structure.unflatten(flat(params))


def typed_like(new: Any, old: Any, specs: Any = None) -> Any:
    """Shard the arrays that all workers have over the workers again, as under FSDP.

    Args:
        new: results of the workers' program.
        old: the arguments whose types they get, by their paths.
        specs: for each leaf of ``new``, whether it has a row per worker, and so stays.
    """
    given = dict(jax.tree.leaves_with_path(old))
    stacked = {path for path, spec in jax.tree.leaves_with_path(specs) if spec != P()}

    def retype(path, x):
        like = given.get(path)
        is_alike = isinstance(like, jax.Array) and like.shape == x.shape
        return mesh_axes.typed_like(x, like) if is_alike and path not in stacked else x

    return jax.tree.map_with_path(retype, new)


def annotate(grid: Grid, state: Any, specs: Any, undo: bool = False) -> Any:
    """Add the workers' axis to flax's annotations of arrays with a row per worker.

    Such an array inherits the annotation of its parameter, and trainers derive the
    shardings of the state from annotations. ``undo`` removes the axis again.
    """
    variable = getattr(sys.modules.get("flax.nnx"), "Variable", ())
    box = getattr(sys.modules.get("flax.linen"), "Partitioned", ())
    if grid.mesh is None or not (variable or box):
        return state
    axis = grid.axes[0] if len(grid.axes) == 1 else grid.axes
    is_stacked = iter(spec != P() for spec in loops.spec_leaves(specs))

    def changed(names):
        if not undo:
            return (axis, *names)
        return tuple(names[1:] if tuple(names[:1]) == (axis,) else names)

    def change(x):
        if not any([next(is_stacked, False) for _ in jax.tree.leaves(x)]):
            return x
        if isinstance(x, box):
            return x.replace(names=changed(x.names))
        if isinstance(x, variable) and x.get_metadata().get("out_sharding"):
            x = jax.tree.map(lambda array: array, x)
            x.set_metadata(out_sharding=changed(x.get_metadata()["out_sharding"]))
        return x

    is_box = lambda x: isinstance(x, variable) or isinstance(x, box)  # noqa: E731
    return jax.tree.map(change, state, is_leaf=is_box)
