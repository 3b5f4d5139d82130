"""The workers' axes, as the shardings of a user's program name them."""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import AbstractValue
from jax.sharding import AbstractMesh, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import jaxprs, mesh_axes
from bagua_jax._internal.mesh_axes import Layout, to_layout, to_spec
from bagua_jax._internal.workarounds import sharded_products
from bagua_jax.training._exchange.dimensions import Rows
from bagua_jax.training._per_worker import meshes
from bagua_jax.training.workers import Workers


def in_mesh_of(x: Any) -> contextlib.AbstractContextManager:
    """Work on an array, or a type, that a part with other types of axes has made."""
    aval = x if isinstance(x, AbstractValue) else jax.typeof(x)
    mesh = getattr(getattr(aval, "sharding", None), "mesh", None)
    context = jax.sharding.get_abstract_mesh()
    if mesh is None or mesh.empty or mesh.shape != context.shape or context.manual_axes:
        return contextlib.nullcontext()
    return jax.sharding.use_abstract_mesh(mesh)


def for_this_mesh(x: Any, reader: Any = None) -> Any:
    """Retype a scalar that a part with other types of axes has made.

    If no mesh is set, it gets that of ``reader``, the array that it will meet.
    """
    own, wanted = jax.typeof(x).sharding.mesh, jax.sharding.get_abstract_mesh()
    if wanted.empty and reader is not None:
        wanted = jax.typeof(reader).sharding.mesh
    if own.empty or wanted.empty or own.explicit_axes == wanted.explicit_axes:
        return x
    return mesh_axes.retyped(x, wanted)


@dataclasses.dataclass(frozen=True)
class Grid:
    """The workers on the mesh of the user's program.

    Attributes:
        workers: the workers.
        mesh: the mesh that the user's shardings refer to; ``None`` in simulation.
        far: the axes over which messages are compressed: all axes of the workers, or
            the axis of the nodes in a hierarchy.
        near: the axis inside a node, if there is a hierarchy.
    """

    workers: Workers
    mesh: Mesh | AbstractMesh | None
    far: tuple[str, ...]
    near: tuple[str, ...]

    @classmethod
    def of(cls, workers: Workers) -> "Grid":
        """Describe workers.

        Raises:
            ValueError: if they share devices, or if XLA may multiply wrongly in them.
        """
        meshes.require_own_devices(workers, "a step on the global batch")
        mesh, axes = workers._in_users_program
        inner = sharded_products.free_axes(mesh, axes)
        if mesh is not None and len(inner) > 3 and not inner <= {*mesh.explicit_axes}:
            raise ValueError(
                f"a step on the global batch: a worker has the axes {sorted(inner)}. "
                "Before jax 0.12.2, XLA can permute the rows of a product on more than "
                "three, unless all are explicit. Use jax 0.12.2 or later, explicit "
                "axes, or at most three axes next to those of the workers."
            )
        if workers._source is not None:
            return cls(workers, mesh, axes, ())
        return cls(workers, mesh, axes[:1], axes[1:])

    def as_in(self, context: AbstractMesh) -> "Grid":
        """Return the grid in a part of the program with other types of axes.

        ``jax.sharding.auto_axes`` makes such parts, also inside of ``jax.numpy``.
        """
        mesh = self.mesh
        if mesh is None or context.shape != mesh.shape or context.manual_axes:
            return self
        is_same = context.axis_types == mesh.axis_types
        return self if is_same else dataclasses.replace(self, mesh=context)

    def with_nodes(self, layout: Layout = ()) -> tuple["Grid", Layout]:
        """Return the grid and a layout with two axes, if the workers have split one."""
        workers = self.workers
        if len(workers.axes) <= len(self.axes):
            return self, layout
        split = lambda a: workers.axes if a in self.axes else (a,)  # noqa: E731
        is_typed = mesh_axes.is_explicit(self.mesh)
        mesh = workers._typed_mesh if is_typed else workers.mesh
        grid = Grid(workers, mesh, workers.axes[:1], workers.axes[1:])
        return grid, tuple(sum(map(split, axes), ()) for axes in layout)

    @property
    def n(self) -> int:
        """Number of workers."""
        return self.workers.num_workers

    @property
    def axes(self) -> tuple[str, ...]:
        """All axes of the workers, outermost first."""
        return (*self.far, *self.near)

    @property
    def sizes(self) -> Mapping[str, int]:
        """The size of each axis of the mesh."""
        if self.mesh is None:
            return dict(zip(self.axes, self.workers.shape, strict=True))
        return self.mesh.shape

    @property
    def is_explicit(self) -> bool:
        """Whether the types of arrays say how they are sharded over the workers."""
        return self.mesh is not None and self.axes[0] in self.explicit()

    def size(self, axes: tuple[str, ...]) -> int:
        """Return the number of devices along some axes."""
        return math.prod(self.sizes[axis] for axis in axes)

    def layout(self, sharding: Any, ndim: int = 0) -> Layout:
        """Read a sharding or a spec, without axes of size 1 and those of other meshes.

        Anything else, such as ``None``, is read as replicated.
        """
        return tuple(
            tuple(a for a in axes if self.sizes.get(a, 1) > 1)
            for axes in to_layout(sharding, ndim)
        )

    def has_workers(self, layout: Layout) -> bool:
        """Return whether a layout shards an array over an axis of the workers."""
        return any(axis in self.axes for axes in layout for axis in axes)

    def without_workers(self, layout: Layout) -> Layout:
        """Return the layout of an array that each worker has in full."""
        return mesh_axes.without(layout, self.axes)

    def rows(self, sharding: Any) -> Rows | None:
        """Return where a sharding or a spec divides an array among the workers."""
        for dim, axes in enumerate(self.layout(sharding)):
            for at, axis in enumerate(axes):
                if axis in self.axes:
                    return Rows(dim, self.size(axes[:at]))
        return None

    def typed_layout(self, x: Any) -> Layout:
        """Return the layout in the type of an array; only explicit axes are in it."""
        return self.layout(jax.typeof(x).sharding, jnp.ndim(x))

    def sharding(self, layout: Layout) -> NamedSharding:
        """Return the sharding of a type: a layout without its automatic axes."""
        assert self.mesh is not None
        layout = tuple(
            tuple(a for a in axes if a in self.explicit()) for axes in layout
        )
        return NamedSharding(self.mesh, to_spec(layout))

    def place(self, parts: jax.Array) -> jax.Array:
        """Put row k of an array [n, ...] on worker k; other axes stay as they are."""
        if self.mesh is None:
            return parts
        units = mesh_axes.unit_axes(self.mesh)
        return mesh_axes.on_workers(parts, self.mesh, self.axes, units)

    def whole(self, x: Any) -> Any:
        """Give each worker a whole array, if its type divides it among the workers."""
        if self.mesh is None or not self.has_workers(self.typed_layout(x)):
            return x
        dropped = *self.axes, *mesh_axes.unit_axes(self.mesh)
        return mesh_axes.retyped(x, self.mesh, (), dropped)

    def apply(self, eqn: Any, *xs: Any, divided: tuple[str, ...] = ()) -> list[Any]:
        """Run an equation; ``divided`` are the axes of a ``vmap`` around it."""
        is_product = eqn.primitive in sharded_products.PRIMITIVES
        if not (is_product and sharded_products.is_at_risk(self.mesh, divided)):
            return jaxprs.apply(eqn, *xs)
        assert self.mesh is not None
        with jaxprs.as_traced(eqn) as multiply:
            return [sharded_products.product(multiply, self.mesh, *xs, **eqn.params)]

    def on_own_rows(self, eqn: Any, xs: Sequence[Any], dims: Sequence[Any]) -> Any:
        """Run a product on each worker's rows, with automatic axes.

        Args:
            eqn: the product.
            xs: its operands.
            dims: the dimension of the rows in each operand, and then in the result;
                ``None`` for an operand that each worker gets whole.
        """
        *given, result = (P() if k is None else P(*[None] * k, self.axes) for k in dims)
        multiply = functools.partial(eqn.primitive.bind, **eqn.params)
        if sharded_products.is_at_risk(self.mesh, self.axes):
            assert self.mesh is not None
            multiply = functools.partial(
                sharded_products.product, eqn.primitive.bind, self.mesh, **eqn.params
            )
        return jax.shard_map(
            multiply,
            mesh=self.mesh,
            in_specs=tuple(given),
            out_specs=result,
            axis_names=set(self.axes),
            check_vma=False,
        )(*xs)

    def stack(self, x: Any) -> jax.Array:
        """Give each worker a copy: [...] -> [n, ...]."""
        return self.place(jnp.broadcast_to(self.whole(x), (self.n, *jnp.shape(x))))

    def dividing(self, x: Any, rows: Rows) -> tuple[str, ...]:
        """Return the explicit axes that decide which rows of x a worker has."""
        axes = self.typed_layout(x)[rows.axis] if self.is_explicit else ()
        (own,) = self.layout(P(self.axes))
        if not own or tuple(a for a in axes if a in own) != own:
            return self.axes
        return axes[: axes.index(own[-1]) + 1]

    def split(self, x: Any, rows: Rows, outer: tuple[str, ...]) -> jax.Array:
        """Divide the rows, without moving one: [.., B, ..] -> [n, .., B / n, ..].

        With explicit axes, ``outer`` from :meth:`dividing` says which rows a worker
        gets; otherwise ``rows.blocks`` does.
        """
        x, axis = jnp.asarray(x), rows.axis
        if self.is_explicit:
            inner = self.without_workers(self.typed_layout(x))
            own = [tuple(a for a in axes if a not in outer) for axes in inner]
            own[axis] = (*outer, *own[axis])
            out = (self.axes, *self.without_workers(tuple(own)))
            return self.on_devices(lambda x: x[None], tuple(own), out)(x)
        before, after = x.shape[:axis], x.shape[axis + 1 :]
        length = x.shape[axis] // self.n
        x = x.reshape(*before, rows.blocks, self.n, length // rows.blocks, *after)
        x = jnp.moveaxis(x, axis + 1, 0)
        return self.place(x.reshape(self.n, *before, length, *after))

    def on_devices(self, fn: Any, layout: Layout, out: Layout) -> Any:
        """Run a function of one array on each device, with explicit axes."""
        mapped = jax.shard_map(
            fn,
            mesh=self.mesh,
            in_specs=to_spec(layout),
            out_specs=to_spec(out),
            axis_names=self.explicit(),
        )
        return lambda x: mapped(jax.reshard(x, self.sharding(layout)))

    def explicit(self) -> frozenset[str]:
        """Return the explicit axes of the mesh."""
        assert self.mesh is not None
        return frozenset(self.mesh.explicit_axes)

    def product(self, eqn: Any, *stacks: jax.Array) -> jax.Array:
        """Run a product, such as a convolution, on each worker's row of its inputs."""
        layout = self.without_workers(self.layout(eqn.outvars[0].aval.sharding))

        def run(*xs):
            mesh = jax.sharding.get_abstract_mesh()
            is_typed = self.mesh is not None and mesh.explicit_axes
            sharding = NamedSharding(mesh, to_spec(layout)) if is_typed else None
            return eqn.primitive.bind(*xs, **eqn.params | {"out_sharding": sharding})

        return self.each(run, *stacks)

    def each(self, fn: Any, *stacks: jax.Array) -> jax.Array:
        """Run a function on each worker's row of arrays [n, ...], without ``vmap``."""
        if self.mesh is None:
            return jnp.stack([fn(*rows) for rows in zip(*stacks, strict=True)])
        return jax.shard_map(
            lambda *rows: fn(*(row[0] for row in rows))[None],
            mesh=self.mesh,
            in_specs=P(self.axes),
            out_specs=P(self.axes),
            axis_names=set(self.axes),
            check_vma=False,
        )(*map(self.place, stacks))
