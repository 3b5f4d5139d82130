"""Device meshes of the workers, and calls with arrays of another mesh."""

import math
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
from jax.core import Tracer
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax._internal.mesh_axes import auto_mesh, is_explicit, layouts
from bagua_jax._internal.mesh_axes import tracing_on as tracing_on
from bagua_jax._internal.replication import AxisName, axis_names


def make_mesh(
    shape: tuple[int, ...], axis_names: tuple[str, ...], devices: Any = None
) -> Mesh:
    """Make a mesh with ``AxisType.Auto`` axes.

    ``jax.make_mesh`` makes explicit axes by default. With explicit axes, ``shard_map``
    rejects arrays that do not have the right sharding yet.

    Args:
        shape: number of devices along each axis.
        axis_names: name of each axis.
        devices: the devices; ``None`` uses the first ones of ``jax.devices()``.

    Returns:
        The mesh.

    Raises:
        ValueError: if there are fewer devices than the mesh needs.
    """
    devices = list(jax.devices() if devices is None else devices)
    needed = math.prod(shape)
    if len(devices) < needed:
        kind = f" ({devices[0].platform})" if devices else ""
        wanted = " x ".join(map("{} {}".format, shape, axis_names))
        raise ValueError(
            f"Workers.devices: {wanted} need {needed} devices, and there are "
            f"{len(devices)}{kind}. Use Workers.simulate, or {on_cpus(needed)}. "
            "Workers without shards can also share several devices, if they are a "
            "multiple of them."
        )
    grid = np.asarray(devices[:needed]).reshape(shape)
    return Mesh(grid, axis_names, axis_types=(AxisType.Auto,) * len(shape))


def on_cpus(count: int) -> str:
    """Say how to get this many CPU devices, also on a machine with GPUs."""
    return (
        'make CPU devices before the first use of JAX: jax.config.update("jax_platforms'
        f'", "cpu") and jax.config.update("jax_num_cpu_devices", {count})'
    )


def packed_shape(
    caller: str, shape: tuple[int, ...], per_device: int, shards: Mapping[str, int]
) -> tuple[int, ...]:
    """Count the devices along each axis of workers, if consecutive ones share one.

    Raises:
        ValueError: if the workers cannot be divided in this way.
    """
    n, local = math.prod(shape), shape[-1]
    if not isinstance(per_device, int | np.integer) or per_device < 1 or n % per_device:
        raise ValueError(
            f"{caller}: per_device must divide the {n} workers, got {per_device!r}."
        )
    if per_device > 1 and shards:
        raise ValueError(
            f"{caller}: workers that share a device cannot have shards; got "
            f"per_device={per_device} and shards={dict(shards)}. Leave one out."
        )
    if local % per_device == 0:
        return (*shape[:-1], local // per_device)
    if per_device % local:
        raise ValueError(
            f"{caller}: a device must hold whole nodes, or an equal part of one; got "
            f"{per_device} workers per device and {local} per node. Choose them so "
            "that one number divides the other."
        )
    return n // per_device, 1


def require_own_devices(workers: Any, caller: str) -> None:
    """Raise ``ValueError`` if several workers share each device of a mesh."""
    if workers.mesh is not None and workers.per_device > 1:
        raise ValueError(
            f"{caller}: each worker needs a device of its own; got "
            f"{workers.num_workers} workers on {workers.mesh.size}. Use "
            f"Workers.devices({workers.mesh.size}). Workers can share devices in "
            "Workers.loop and Workers.spmd."
        )


def _reshaped(mesh: Any, at: slice, new: Mapping[str, int]) -> Any:
    """Replace some axes by others of their kind; the order of the devices stays."""
    kinds = set(mesh.axis_types[at])
    kind = kinds.pop() if len(kinds) == 1 else AxisType.Auto
    names, shape, types = map(list, (mesh.axis_names, mesh.axis_sizes, mesh.axis_types))
    names[at] = new.keys()
    shape[at] = new.values()
    types[at] = [kind] * len(new)
    if isinstance(mesh, Mesh):
        return Mesh(mesh.devices.reshape(shape), (*names,), axis_types=(*types,))
    return mesh.update(axis_sizes=(*shape,), axis_names=(*names,), axis_types=(*types,))


def abstract_mesh(shape: tuple[int, ...], names: tuple[str, ...]) -> AbstractMesh:
    """Make a mesh without devices, with ``AxisType.Auto`` axes."""
    return AbstractMesh(shape, names, axis_types=(AxisType.Auto,) * len(shape))


def mesh_axes(
    caller: str, shape: tuple[int, ...], axis_name: AxisName, shards: Mapping[str, int]
) -> tuple[tuple[int, ...], tuple[str, ...]]:
    """Return sizes and names of all axes: the workers' first, then those of shards."""
    names = axis_names(axis_name)
    if set(names) & set(shards) or not all(size >= 1 for size in shards.values()):
        raise ValueError(
            f"{caller}: shards must be positive sizes of axes other than the workers' "
            f"{names}; got {shards}."
        )
    return (*shape, *shards.values()), (*names, *shards)


def join_axes[AnyMesh: Mesh | AbstractMesh](
    mesh: AnyMesh, names: tuple[str, ...], joined: str
) -> AnyMesh:
    """Join adjacent axes of a mesh into one; the order of the devices stays."""
    axes = tuple(mesh.axis_names)
    at = axes.index(names[0])
    others = (*axes[:at], *axes[at + len(names) :])
    if axes[at : at + len(names)] != names or joined in others:
        raise ValueError(
            f"Workers.on: joined={joined!r} needs adjacent axes of the mesh, in their "
            f"order, and a name that no other axis has; got {names} of {axes}."
        )
    span = slice(at, at + len(names))
    return _reshaped(mesh, span, {joined: math.prod(mesh.axis_sizes[span])})


def split_axis[AnyMesh: Mesh | AbstractMesh](
    mesh: AnyMesh, names: tuple[str, ...], nodes: int
) -> AnyMesh:
    """Split one axis of a mesh into "node" and "local"; the order of devices stays."""
    axes = tuple(mesh.axis_names)
    at, size = axes.index(names[0]), mesh.shape[names[0]]
    new = (*axes[:at], "node", "local", *axes[at + 1 :])
    is_legal = len(names) == 1 and len(set(new)) == len(new)
    if not is_legal or nodes < 1 or size % nodes:
        raise ValueError(
            f"Workers.on: nodes={nodes} must divide one axis of a mesh, none of whose "
            f'axes is named "node" or "local"; got {names} of {dict(mesh.shape)}. Or '
            "make the mesh with two axes, and pass both."
        )
    return _reshaped(mesh, slice(at, at + 1), {"node": nodes, "local": size // nodes})


def device_groups(mesh: Mesh, axes: tuple[str, ...]) -> np.ndarray:
    """Return the devices of each worker, [n, devices per worker].

    Args:
        mesh: the mesh; its axes may be in any order.
        axes: names of the workers' axes.
    """
    at = [mesh.axis_names.index(axis) for axis in axes]
    grid = np.moveaxis(mesh.devices, at, range(len(at)))
    return grid.reshape(math.prod(grid.shape[: len(at)]), -1)


def is_traced(args: Any) -> bool:
    """Return whether an argument is a tracer, as inside ``jax.jit``."""
    kinds = set(map(type, jax.tree.leaves(args)))
    return any(issubclass(kind, Tracer) for kind in kinds)


def finished(results: Any, mesh: Mesh | AbstractMesh | None) -> Any:
    """Wait for a program on CPU devices: two in flight can deadlock."""
    if isinstance(mesh, Mesh) and mesh.devices.flat[0].platform == "cpu":
        # All results of a program become ready together.
        jax.block_until_ready(jax.tree.leaves(results)[-1:])
    return results


# --- arrays of another mesh -----------------------------------------------------------


class _OtherMeshError(Exception):
    """Tracing found a mesh other than the workers' mesh; see :func:`jit`."""


def jit(workers: Any, program: Callable[..., Any], **options: Any) -> Any:
    """Compile a program that also takes arrays of another mesh of the same devices.

    ``jax.set_mesh`` or the arguments may bring in a mesh with explicit axes or of
    another size, and JAX would apply that mesh inside the program. The first trace that
    finds such a mesh is aborted. From then on, each call first moves its arguments to a
    mesh with ``Auto`` axes on the same devices. Programs that never see such a mesh
    have no overhead.

    Args:
        workers: the workers that run the program.
        program: a function of arrays.
        **options: options of ``jax.jit``.

    Returns:
        The compiled function, with ``lower`` and ``trace``. On CPU devices each call
        waits for its result, because two steps in flight can deadlock on CPUs.
    """
    mesh, home = workers.mesh, workers.home
    moves_arguments = home is not None and home != mesh

    def guarded(*args):
        if not moves_arguments and _uses_other_mesh(mesh, args):
            raise _OtherMeshError
        return program(*args)

    guarded.__name__ = getattr(program, "__name__", "program")
    guarded.__doc__ = program.__doc__
    compiled = jax.jit(guarded, **options)
    if isinstance(mesh, AbstractMesh):
        return compiled

    def call_on_mesh(fn, args):
        nonlocal moves_arguments
        if not moves_arguments:
            try:
                return fn(*args)
            except _OtherMeshError:
                if is_traced(args):
                    raise ValueError(
                        "Workers: a program was called inside jax.jit with arrays of a "
                        "mesh with explicit axes, or of other devices. Inside jit they "
                        "cannot be moved to the workers' mesh. Call the program "
                        "outside jit, or make the mesh with "
                        "axis_types=(AxisType.Auto,) * k and use Workers.on(mesh, "
                        "axis)."
                    ) from None
                moves_arguments = True
        elif is_traced(args):
            return fn(*args)
        target = mesh if isinstance(mesh, Mesh) else auto_mesh(_find_caller_mesh(args))
        with jax.set_mesh(target):
            out = fn(*moved(args, target))
        if home is not None and fn is compiled:
            out = moved(out, home)
        return out

    def call(*args):
        return finished(call_on_mesh(compiled, args), mesh)

    call.lower = lambda *args: call_on_mesh(compiled.lower, args)  # type: ignore[attr-defined]
    call.trace = lambda *args: call_on_mesh(compiled.trace, args)  # type: ignore[attr-defined]
    call.__name__, call.__doc__ = guarded.__name__, program.__doc__
    return call


def _uses_other_mesh(ours: Mesh | AbstractMesh | None, args: tuple) -> bool:
    """Return whether arguments or ``jax.set_mesh`` use a mesh other than ``ours``."""
    shardings = [
        getattr(jax.typeof(x), "sharding", None) for x in jax.tree.leaves(args)
    ]
    meshes = [s.mesh for s in shardings if s is not None and not s.mesh.empty]
    if any(map(is_explicit, meshes)):
        return True
    context = jax.sharding.get_abstract_mesh()
    sizes = {mesh.size for mesh in (*meshes, context) if not mesh.empty}
    return ours is not None and not sizes <= {ours.size}


def _find_caller_mesh(args: tuple) -> Mesh:
    """Return the mesh of ``jax.set_mesh``, or else the mesh of an argument."""
    mesh = jax.sharding.get_mesh()
    if isinstance(mesh, Mesh) and not mesh.empty:
        return mesh
    shardings = [getattr(x, "sharding", None) for x in jax.tree.leaves(args)]
    meshes = [s.mesh for s in shardings if isinstance(s, NamedSharding)]
    found = [mesh for mesh in meshes if isinstance(mesh, Mesh)]
    explicit = list(filter(is_explicit, found))
    return (explicit or found)[0]


def sharding_on(mesh: Mesh, spec: P, old: Mesh | AbstractMesh) -> NamedSharding:
    """Return the sharding on a mesh that a spec describes on another one."""
    if old.axis_names != mesh.axis_names:
        layout = layouts.translated(layouts.to_layout(spec), old, mesh)
        spec = layouts.to_spec(layout) if any(layout) else P()
    return NamedSharding(mesh, spec)


def moved(tree: Any, mesh: Mesh) -> Any:
    """Give arrays the same placement on another mesh of the same devices.

    Returns:
        The same tree object, if no array is on another mesh.
    """
    leaves, structure = jax.tree.flatten(tree)
    shardings = {}
    for k, x in enumerate(leaves):
        old = getattr(x, "sharding", None)
        if not isinstance(old, NamedSharding) or old.mesh is mesh:
            continue
        if old.mesh != mesh and isinstance(x, jax.Array):
            shardings[k] = sharding_on(mesh, old.spec, old.mesh)
    if not shardings:
        return tree
    arrays = jax.device_put([leaves[k] for k in shardings], list(shardings.values()))
    for k, x in zip(shardings, arrays, strict=True):
        leaves[k] = x
    return structure.unflatten(leaves)
