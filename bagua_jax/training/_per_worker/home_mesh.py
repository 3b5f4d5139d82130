"""Steps that take and return arrays of the user's mesh, if that has explicit axes.

Our programs run on a mesh of the same devices with automatic axes. Moving an array
between the two with ``jax.device_put`` takes far more Python time than passing it to a
program. So a step changes the types of its arrays itself, which costs nothing.
"""

from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import Mesh

from bagua_jax._internal import debugging, mesh_axes
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._per_worker import meshes


def of(workers: Any) -> Mesh | None:
    """Return the user's mesh, if arrays of the workers' mesh do not fit into it.

    That is so for explicit axes, and for joined ones under ``jax.set_mesh``.
    """
    users, _ = workers._in_users_program
    if not isinstance(users, Mesh) or users is workers.mesh:
        return None
    return users if mesh_axes.is_explicit(users) or _is_set(users) else None


def needs_one_mesh(jaxpr: Any) -> bool:
    """Return whether JAX may refuse a program whose arrays are on another mesh.

    It does for callbacks, and for kernels with ``custom_partitioning``, like cuDNN's.
    """
    return any(
        eqn.primitive.name.startswith("debug_")
        or not (kinds.is_ordinary(eqn) or isinstance(forms.nested(eqn), forms.Kernel))
        for eqn in forms.all_equations(jaxpr)
        if not eqn.primitive.name.startswith(("random_", "rng_"))
    )


def _is_set(mesh: Mesh) -> bool:
    try:
        return jax.sharding.get_mesh().shape == mesh.shape
    except ValueError:  # under jit, JAX shows only the abstract mesh
        return jax.sharding.get_abstract_mesh() == mesh.abstract_mesh


def jit(
    workers: Any,
    step: Callable[..., Any],
    shardings_of: Callable[[Any, Any], Any],
    **options: Any,
) -> Any:
    """Compile a step as :func:`.meshes.jit` does.

    Args:
        workers: the workers that run the step.
        step: ``step(state, *inputs)``.
        shardings_of: ``(state, types of the result) -> out_shardings`` on the user's
            mesh. XLA chooses those that are ``None``, and such arrays are moved.
        **options: options of ``jax.jit``.
    """
    general = meshes.jit(workers, step, **options)
    home = of(workers)
    if home is None:
        return general
    mesh = workers.mesh
    programs: dict[Any, Any] = {}  # by the structure and types of the arguments

    def retyping(*args):
        return step(*mesh_axes.moved_to(args, mesh.abstract_mesh))

    def program_for(args: tuple, types: tuple) -> Any:
        if any(t.memory_space == jax.memory.Space.Host for t in types):
            return general  # its move between the meshes also loads offloaded arrays
        traced = jax.jit(retyping, **options).trace(*args)
        if needs_one_mesh(traced.jaxpr.jaxpr):
            return general
        shardings = shardings_of(args[0], traced.out_info)
        return jax.jit(retyping, out_shardings=shardings, **options)

    def apply(args: tuple) -> Any:
        leaves, structure = jax.tree.flatten(args)
        if meshes.is_traced(leaves) or debugging.is_on():
            return general(*args)
        if (placed := meshes.moved(leaves, home)) is not leaves:
            args = structure.unflatten(placed)
        with jax.set_mesh(mesh):
            types = tuple(map(jax.typeof, placed))
            if (program := programs.get((structure, types))) is None:
                program = programs[structure, types] = program_for(args, types)
            return program(*args)

    def call(*args):
        return meshes.moved(meshes.finished(apply(args), mesh), home)

    for function in (retyping, call):
        function.__name__ = general.__name__
        function.__doc__ = general.__doc__
    # A step that the user compiles returns arrays with automatic axes, as promised.
    call.lower = general.lower  # type: ignore[attr-defined]
    call.trace = general.trace  # type: ignore[attr-defined]
    return call
