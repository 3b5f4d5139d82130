"""Keep XLA's partitioner from permuting the rows of a product.

Before jax 0.12.2 it can do so if an axis shards the summed dimension of both operands,
and another dimension of an operand is not sharded as in the result; see
``tests/test_jax_faults.py``.

- On two axes it has not been seen.
- On three, the result must also be sharded over the axis of the sum. The operands never
  suggest that. So the result first gets a sharding that follows from them, and then the
  one that the program asks for.
- On more, only explicit axes can be made safe, by resharding the operands.
"""

import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
from jax import lax
from jax.sharding import AbstractMesh, Mesh, NamedSharding

from bagua_jax._internal import mesh_axes
from bagua_jax._internal.jaxprs.rewriting import replacing
from bagua_jax._internal.workarounds import propagation

PRIMITIVES = lax.dot_general_p, lax.conv_general_dilated_p
"""The products that the partitioner treats in this way."""


def free_axes(
    mesh: Mesh | AbstractMesh | None, divided: Collection[str] = ()
) -> set[str]:
    """Return the axes that can take part in the fault; none if JAX is without it.

    Args:
        mesh: the mesh of the program.
        divided: the axes along which each device has a separate product.
    """
    if mesh is None or not propagation.CAN_BE_WRONG:
        return set()
    settled = {*divided, *jax.sharding.get_abstract_mesh().manual_axes}
    return {axis for axis, size in mesh.shape.items() if size > 1} - settled


def is_at_risk(mesh: Mesh | AbstractMesh | None, divided: Collection[str] = ()) -> bool:
    """Return whether a product needs :func:`product`."""
    return len(free_axes(mesh, divided)) >= 3


def product(
    multiply: Callable[..., Any], mesh: Mesh | AbstractMesh, *xs: Any, **params: Any
) -> Any:
    """Return ``multiply(*xs, **params)``, which binds one of :data:`PRIMITIVES`."""
    asked = params.get("out_sharding")
    first = asked
    numbers = params["dimension_numbers"]
    if asked is not None and not isinstance(numbers, lax.ConvDimensionNumbers):
        first, xs = _without_conflicts(asked, xs, numbers)

    def run(*xs):
        result = multiply(*xs, **params | {"out_sharding": first})
        return result if first == asked else jax.sharding.reshard(result, asked)

    if not mesh.auto_axes:
        return run(*xs)
    # XLA removes the second product, after it has passed shardings on as usual.
    return propagation.in_place_of(run(*map(propagation.entering, xs)), run(*xs))


def protected(
    function: Callable[..., Any], mesh: Mesh | AbstractMesh | None
) -> Callable[..., Any]:
    """Return a copy of a function of arrays in which all products are safe."""
    if mesh is None or not is_at_risk(mesh):
        return function
    for primitive in PRIMITIVES:
        rule = functools.partial(product, primitive.bind, mesh)
        function = replacing(function, primitive, rule)
    return function


def _without_conflicts(
    asked: Any, xs: Sequence[Any], numbers: Any
) -> tuple[Any, tuple[Any, ...]]:
    """Return an explicit sharding for the result, and the operands to compute it from.

    The result loses the axes of the sum. An axis that shards free dimensions of both
    operands stays in at most one: that whose dimension the result shards with it.
    """
    summed, batched = numbers
    layouts = [*map(mesh_axes.typed_layout, xs)]
    free = [
        [dim for dim in range(x.ndim) if dim not in (*summed[k], *batched[k])]
        for k, x in enumerate(xs)
    ]

    def axes_of(dims: Sequence[Sequence[int]]) -> list[set[str]]:
        return [{axis for dim in dims[k] for axis in layouts[k][dim]} for k in (0, 1)]

    wanted = mesh_axes.to_layout(asked, len(batched[0]) + sum(map(len, free)))
    result = mesh_axes.without(wanted, set.intersection(*axes_of(summed)))
    shared = set.intersection(*axes_of(free))
    of_result = iter(result[len(batched[0]) :])
    operands = []
    for x, layout, dims in zip(xs, layouts, free, strict=True):
        kept = {axis for _ in dims for axis in next(of_result)}
        if dropped := shared - kept:
            spec = mesh_axes.to_spec(mesh_axes.without(layout, dropped))
            x = jax.sharding.reshard(x, NamedSharding(asked.mesh, spec))
        operands.append(x)
    if result != wanted:
        spec = asked.spec.update(partitions=mesh_axes.to_spec(result))
        asked = asked.update(spec=spec)
    return asked, tuple(operands)
