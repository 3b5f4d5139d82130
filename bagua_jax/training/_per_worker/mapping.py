"""Run a per-worker function on all workers, by ``vmap``, ``shard_map``, or both.

In this module, ``specs`` is a flat list with one spec for each leaf of the arguments;
see :mod:`.specs`.
"""

import contextlib
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import AbstractMesh, Mesh
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import remainders, replication
from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.patches import nested_maps
from bagua_jax._internal.workarounds.fusion import are_buckets_ordered
from bagua_jax.primitives import _packed, on_nodes, varying_axes, worker_local
from bagua_jax.training._per_worker import any_model, meshes, simulating
from bagua_jax.training._per_worker.specs import (
    BATCH,
    batch_axis,
    is_spec,
    mesh_spec,
    shape_of,
)
from bagua_jax.wire._simulated import SIMULATED


class Traced(NamedTuple):
    """A per-worker function that was traced, not run.

    Attributes:
        specs: a tree like the output: ``P()``, or ``P("workers")`` if it varies.
        types: a tree like the output: shape and dtype on one worker.
        jaxpr: the jaxpr of the ``shard_map`` of the function.
    """

    specs: Any
    types: Any
    jaxpr: Any


def trace(
    workers: Any,
    fn: Callable[..., Any],
    args: tuple,
    specs: list,
    *,
    is_typed: bool = True,
) -> Traced:
    """Trace a per-worker function, and infer which of its outputs vary.

    ``shard_map`` on an abstract mesh gives each output a type with its varying axes.
    Without ``is_typed`` JAX neither checks nor tracks them, so the specs mean nothing.
    """
    found: list[Any] = []

    def finish(out):
        out = _as_arrays(out)
        found[:] = _infer_specs_and_types(workers, out)
        return jax.tree.map(lambda x: worker_local(x, workers.axis_name)[None], out)

    mesh = _abstract_mesh_of(workers)
    mapped = jax.shard_map(
        _make_body(workers, fn, args, specs, finish),
        mesh=mesh,
        in_specs=tuple(mesh_spec(workers, spec) for spec in specs),
        out_specs=workers.spec,
        axis_names=set(workers.axes),
        check_vma=is_typed,
    )
    with meshes.tracing_on(mesh):
        jaxpr = jax.make_jaxpr(mapped)(*map(shape_of, jax.tree.leaves(args))).jaxpr
    out_specs, types = found
    return Traced(out_specs, types, jaxpr)


def run(
    workers: Any, fn: Callable[..., Any], args: tuple, specs: list, out_specs: Any
) -> Any:
    """Run a per-worker function whose ``out_specs`` are known."""
    if workers.mesh is None:
        sizes = dict(zip(workers.axes, workers.shape, strict=True))
        return _run_vmap(workers, fn, args, specs, out_specs, sizes)
    if workers.per_device > 1:
        return _run_packed(workers, fn, args, specs, out_specs)
    return _run_shard_map(workers, fn, args, specs, lambda out: out_specs)


def run_and_infer(
    workers: Any, fn: Callable[..., Any], args: tuple, specs: list
) -> tuple[Any, Any, Any]:
    """Run a per-worker function; return its output, and its specs and types."""
    if workers.mesh is None or workers.per_device > 1:  # vmap has no varying types
        out_specs, types, _ = trace(workers, fn, args, specs)
        if P() in remainders.find(out_specs):
            fn = _without_shared_remainders(fn, args, specs, types)
        return run(workers, fn, args, specs, out_specs), out_specs, types
    found: list[Any] = []

    def infer(out):
        found[:] = _infer_specs_and_types(workers, out)
        return found[0]

    out = _run_shard_map(workers, fn, args, specs, infer)
    return out, *found


def _without_shared_remainders(
    fn: Callable[..., Any], args: tuple, specs: list, types: Any
) -> Callable[..., Any]:
    """Keep remainders with the spec ``P()`` at zero, as ``update`` does on devices."""
    tree = jax.tree.unflatten(jax.tree.structure(args), specs)

    def without(spec, state):
        is_shared = P() in jax.tree.leaves(remainders.of(spec))
        return remainders.replaced(state, None) if is_shared else state

    def with_zeros(like, state):
        if remainders.of(like) is None or remainders.of(state) is not None:
            return state
        return remainders.replaced(state, optax.tree.zeros_like(like.remainder))

    def plain(*args):
        out = fn(*_map_states(without, tree, args))
        return _map_states(with_zeros, types, out)

    return plain


def _map_states(fn: Callable[[Any, Any], Any], like: Any, tree: Any) -> Any:
    """Map over two trees, down to the states that have remainders in the first."""
    parts, structure = jax.tree.flatten(like, lambda x: remainders.of(x) is not None)
    return structure.unflatten(map(fn, parts, structure.flatten_up_to(tree)))


def _abstract_mesh_of(workers: Any) -> AbstractMesh:
    """Return an abstract mesh with the workers' axes, and their numbers as sizes."""
    mesh = workers.mesh
    if mesh is None or workers.per_device > 1:
        return meshes.abstract_mesh(workers.shape, workers.axes)
    return mesh.abstract_mesh if isinstance(mesh, Mesh) else mesh


def _infer_specs_and_types(workers: Any, out: Any) -> tuple[Any, Any]:
    """Return specs and types of values that are being traced."""
    axes = set(workers.axes)
    specs = jax.tree.map(lambda x: workers.spec if varying_axes(x) & axes else P(), out)
    return specs, jax.tree.map(shape_of, out)


def _as_arrays(tree: Any) -> Any:
    """Convert Python numbers, which a function may return, to arrays."""
    return jax.tree.map(jnp.asarray, tree)


def _make_body(
    workers: Any, fn: Callable[..., Any], args: tuple, specs: list, finish: Any
):
    """Adapt a function to shard_map: flat arguments, without the worker axis."""
    structure = jax.tree.structure(args)
    fn = any_model.of_step(fn)

    def body(*leaves):
        local = [
            leaf[0] if spec == workers.spec else _isolate_argument(leaf)
            for leaf, spec in zip(leaves, specs, strict=True)
        ]
        return finish(fn(*jax.tree.unflatten(structure, local)))

    return body


def _isolate_argument(x: Any) -> Any:
    """Give an argument a single use, by passing it through an optimization barrier.

    The time of XLA's partitioner is quadratic in the number of uses of an argument.
    """
    # `experimental.programs` turns bucket ordering off. Skip the barrier there, because
    # its copy of the argument would be passed from program to program.
    return jax.lax.optimization_barrier(x) if are_buckets_ordered() else x


def _run_shard_map(
    workers: Any,
    fn: Callable[..., Any],
    args: tuple,
    specs: list,
    specs_of: Callable[[Any], Any],
) -> Any:
    """Run under shard_map; ``specs_of`` returns the specs of a traced output."""
    # shard_map reads this list after tracing the function, which fills it in. Inferring
    # the specs first would trace the function twice.
    out_specs: list[Any] = []

    def with_axis(x, spec):
        if spec == P():
            return x
        x = worker_local(x, workers.axis_name)
        return x if spec == BATCH else x[None]

    def finish(out):
        out = _as_arrays(out)
        found = specs_of(out)
        out_specs[:] = [
            jax.tree.map(lambda s: mesh_spec(workers, s), found, is_leaf=is_spec)
        ]
        return [jax.tree.map(with_axis, out, found)]

    mapped = jax.shard_map(
        _make_body(workers, fn, args, specs, finish),
        mesh=workers.mesh,
        in_specs=tuple(mesh_spec(workers, spec) for spec in specs),
        out_specs=out_specs,
        axis_names=set(workers.axes),
    )
    context, mesh = jax.sharding.get_abstract_mesh(), workers.mesh
    has_more_axes = len(mesh.shape) > len(workers.axes)
    if has_more_axes and not context.empty and context.shape != mesh.shape:
        nested_maps.lower_on_own_mesh()
    with contextlib.ExitStack() as stack:
        stack.enter_context(meshes.tracing_on(_abstract_mesh_of(workers)))
        if isinstance(workers.mesh, Mesh):
            firsts = meshes.device_groups(workers.mesh, workers.axes)[:, 0]
            stack.enter_context(on_nodes([d.process_index for d in firsts]))
        return mapped(*jax.tree.leaves(args))[0]


def _run_packed(
    workers: Any, fn: Callable[..., Any], args: tuple, specs: list, out_specs: Any
) -> Any:
    """Run several workers on each device, under vmap inside shard_map."""
    leaves, structure = jax.tree.flatten(args)
    mesh, sizes = workers.mesh, [*zip(workers.axes, workers.shape, strict=True)]
    slots = {_packed.slots_of(axis): n // mesh.shape[axis] for axis, n in sizes}
    trace_worker = jax.make_jaxpr(
        lambda *own: _as_arrays(fn(*structure.unflatten(own))),
        axis_env=sizes + [(replication.packed_mark(axis), 1) for axis in workers.axes],
        return_shape=True,
    )

    def worker(*own):
        types = [
            jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=x.weak_type)
            for x in map(jax.typeof, own)
        ]
        # Hide the devices: an algorithm that saw them would choose other buckets.
        with meshes.tracing_on(AbstractMesh((), ())):
            traced, out = trace_worker(*types)
        results = _packed.run(workers.axes, forms.Body.of(traced), own)
        return jax.tree.structure(out).unflatten(results)

    ins, outs = jax.tree.map(
        lambda s: mesh_spec(workers, s), (tuple(specs), out_specs), is_leaf=is_spec
    )
    mapped = jax.shard_map(
        lambda *rows: _run_vmap(workers, worker, rows, specs, out_specs, slots),
        mesh=mesh,
        in_specs=ins,
        out_specs=outs,
        check_vma=False,  # vmap refuses an output with the spec P() that may vary
    )
    with meshes.tracing_on(mesh.abstract_mesh):
        return mapped(*leaves)


def _run_vmap(
    workers: Any,
    fn: Callable[..., Any],
    args: tuple,
    specs: list,
    out_specs: Any,
    sizes: dict[str, int],
) -> Any:
    """Run the workers of a device under one vmap per size, the first outermost."""
    structure, shape = jax.tree.structure(args), tuple(sizes.values())
    depth, n = len(shape), math.prod(shape)

    def split(leaf, spec):
        leaf = jnp.asarray(leaf)
        if spec == P():
            return leaf
        if spec == workers.spec:
            return leaf.reshape(shape + leaf.shape[1:])
        at = batch_axis(workers, spec) or 0
        rows = leaf.shape[at] // n
        rest = leaf.shape[at + 1 :]
        leaf = leaf.reshape(leaf.shape[:at] + shape + (rows,) + rest)
        return jnp.moveaxis(leaf, range(at, at + depth), range(depth))

    def join(x, spec):
        if spec == P():
            return x
        if spec == workers.spec:
            return x.reshape(n, *x.shape[depth:])
        return x.reshape(-1, *x.shape[depth + 1 :])

    def mapped(*leaves):
        return _as_arrays(fn(*jax.tree.unflatten(structure, leaves)))

    in_axes = tuple(None if spec == P() else 0 for spec in specs)
    out_axes = jax.tree.map(
        lambda spec: None if spec == P() else 0, out_specs, is_leaf=is_spec
    )
    scope = SIMULATED if workers.mesh is None and n > 1 else ""
    run = simulating.vmap(mapped, in_axes, out_axes, sizes, scope=scope)
    out = run(*map(split, jax.tree.leaves(args), specs))
    return jax.tree.map(join, out, out_specs)
