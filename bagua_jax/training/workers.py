"""The workers of a data-parallel program: simulated on one device, or on many."""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import mesh_axes, warning
from bagua_jax.primitives import AxisName
from bagua_jax.training import loops
from bagua_jax.training._per_worker import mapping, meshes, spmd_checks
from bagua_jax.training._per_worker.meshes import make_mesh
from bagua_jax.training._per_worker.specs import (
    BATCH,
    batch_axis,
    broadcast,
    flat_specs,
    mesh_spec,
)

__all__ = ["Workers", "make_mesh"]

_REPLICATED = P()  # equal on all workers
_NOT_PASSED: Any = object()  # sentinel for an argument that was not passed


@dataclass(frozen=True)
class Workers:
    """The workers of a data-parallel program, and how per-worker functions run on them.

    A per-worker function is written once, without a worker axis. Outside of it, a leaf
    that varies between workers has a leading axis of length ``num_workers`` (its spec
    is ``P("workers")``), and a leaf that is equal on all workers has none (``P()``).
    Which leaves vary is inferred from JAX's types.

    Make one with :meth:`simulate`, :meth:`devices`, :meth:`on` or :meth:`abstract`.

    Attributes:
        shape: number of workers along each axis: ``(n,)``, or
            ``(nodes, devices per node)``.
        axis_name: the axis name to pass to algorithms: a name, or
            ``("node", "local")``.
        mesh: the devices; an abstract mesh has none, and it is ``None`` in
            simulation. It may have further axes, which are left to GSPMD: each worker
            is then a group of devices. If workers share devices (:attr:`per_device`),
            its axes are shorter than ``shape``.
        home: the user's mesh, for :meth:`on`. It has the same devices as ``mesh``.
            Arguments come from it, and results go back to it.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from bagua_jax import primitives
        >>> workers = Workers.simulate(4)
        >>> def deviation(x):
        ...     return x - primitives.c_fp_s(x, axis_name="workers")
        >>> program = workers.spmd(deviation, in_specs=workers.spec)
        >>> program(jnp.arange(4.0)[:, None]).ravel().tolist()
        [-1.5, -0.5, 0.5, 1.5]
    """

    shape: tuple[int, ...]
    axis_name: AxisName
    mesh: Mesh | AbstractMesh | None = None
    home: Mesh | AbstractMesh | None = None
    # The user's mesh and axes, if `on` has joined or split them for the workers.
    _source: tuple[Mesh | AbstractMesh, tuple[str, ...]] | None = dataclasses.field(
        default=None, repr=False
    )
    # `mesh` with the kinds of the user's axes, if these are reshaped and explicit.
    _typed: Mesh | AbstractMesh | None = dataclasses.field(default=None, repr=False)

    @classmethod
    def simulate(
        cls, n: int | tuple[int, int], axis_name: AxisName | None = None
    ) -> "Workers":
        """Simulate n workers on one device, under ``jax.vmap``.

        Args:
            n: number of workers, or (nodes, devices per node).
            axis_name: ``None`` means ``"workers"``, or ``("node", "local")``.

        Raises:
            ValueError: if n is not positive, or does not match the axis names.
        """
        return cls(*_parse_shape_and_axis("Workers.simulate", n, axis_name))

    @classmethod
    def devices(
        cls,
        n: int | tuple[int, int] | None = None,
        axis_name: AxisName | None = None,
        devices: Any = None,
        shards: Mapping[str, int] | None = None,
    ) -> "Workers":
        """Put the workers on devices, or groups of devices, under ``jax.shard_map``.

        With more workers than devices, each device runs :attr:`per_device` consecutive
        workers under ``jax.vmap``. Results are the same up to rounding.

        Args:
            n: number of workers, or (nodes, devices per node). ``None`` uses every
                device of every process.
            axis_name: ``None`` means ``"workers"``, or ``("node", "local")``.
            devices: the devices; ``None`` means ``jax.devices()``.
            shards: further axes of the mesh and their sizes, such as ``{"model": 2}``:
                each worker is then a group of two devices, and GSPMD shards its arrays
                over them (see :func:`bagua_jax.sharded`).

        Raises:
            ValueError: if two axes have the same name; or if there are too few devices,
                and the workers cannot share them: their number must divide n, each must
                hold whole nodes or an equal part of one, and ``shards`` must be empty.
                A single CPU device is shared only if it is passed as ``devices``.

        Notes:
            For workers that share devices, a run reports bytes as if each had its own
            device, but ``wire.count`` counts what a device sends. For a mean within
            groups, devices all-reduce one vector per group. Checkpoints continue on
            any number of devices. To plan without them, use ``Workers.abstract(64,
            per_device=8)``. On CPUs, the command line makes one device per worker.

            Such workers refuse ``exchange=``, ``spread``, ``local_training``,
            ``axis_index_groups``, and collectives inside ``custom_vmap`` or linear
            solvers. Only reductions can span two axes at once. Configs refuse
            ``placement``, ``overlap`` and ``background``.

        Example:
            >>> import jax
            >>> Workers.devices(8, devices=jax.devices()[:1]).per_device
            8
        """
        shards = dict(shards or {})
        found = list(jax.devices() if devices is None else devices)
        if n is None:
            n = len(found) // math.prod(shards.values())
        shape, axis_name = _parse_shape_and_axis("Workers.devices", n, axis_name)
        sizes, total = shape, math.prod(shape)
        # One CPU device is JAX's default: the user has forgotten to make more.
        is_unset = devices is None and len(found) == 1 and found[0].platform == "cpu"
        if found and total % len(found) == 0 and not shards and not is_unset:
            each = total // len(found)
            sizes = meshes.packed_shape("Workers.devices", shape, each, shards)
        sizes, names = meshes.mesh_axes("Workers.devices", sizes, axis_name, shards)
        return cls(shape, axis_name, make_mesh(sizes, names, found))

    @classmethod
    def on(
        cls,
        mesh: Mesh | AbstractMesh,
        axis_name: AxisName,
        *,
        joined: str | None = _NOT_PASSED,
        nodes: int | None = None,
    ) -> "Workers":
        """Put the workers along an axis of your own mesh.

        Args:
            mesh: the mesh; its axes may be in any order, ``Auto`` or ``Explicit``.
                With an ``AbstractMesh``, steps can be traced for a cluster that you
                cannot access (see :func:`bagua_jax.audit`), but not run.
            axis_name: the axis of the workers. Two axes are a hierarchy: nodes, and the
                devices inside each node, between which algorithms communicate in
                different ways. All other axes are left to GSPMD: each worker is then a
                group of devices, and its arrays keep their sharding over them.
            joined: joins the two axes into one of this name, for a batch that is
                sharded over both, such as ``P(("replica", "data"))``. ``None`` confirms
                that two axes are a hierarchy.
            nodes: splits one axis into the hierarchy ``("node", "local")``, for an axis
                whose consecutive devices fill this many nodes. For ``exchange=`` of
                :func:`bagua_jax.value_and_grad`.

        Raises:
            ValueError: if an axis is not in the mesh, or if axes cannot be joined or
                split.

        Warns:
            UserWarning: if there are two axes, not named ``("node", "local")``, and
                ``joined`` is not passed.

        Example:
            >>> import jax
            >>> mesh = make_mesh((2, 2), ("replica", "data"))
            >>> workers = Workers.on(mesh, ("replica", "data"), joined="data")
            >>> workers.num_workers, workers.axis_name
            (4, 'data')
        """
        is_pair = isinstance(axis_name, tuple | list)
        names = tuple(axis_name) if is_pair else (axis_name,)
        sizes = dict(mesh.shape) if isinstance(mesh, Mesh | AbstractMesh) else {}
        if not names or not all(name in sizes for name in names):
            raise ValueError(
                "Workers.on: axis_name must be one of the axes of a jax.sharding.Mesh, "
                f"or two of them; got axis_name={axis_name!r} and a mesh with the axes "
                f"{tuple(sizes)}."
            )

        def on_reshaped(own, shape, axis_name):
            home, typed = (mesh, own) if mesh_axes.is_explicit(mesh) else (None, None)
            auto = mesh_axes.auto_mesh(own)
            return cls(shape, axis_name, auto, home, (mesh, names), typed)

        if isinstance(joined, str) and nodes is None:
            one = meshes.join_axes(mesh, names, joined)
            return on_reshaped(one, (one.shape[joined],), joined)
        if nodes is not None:
            two = meshes.split_axis(mesh, names, nodes)
            shape = two.shape["node"], two.shape["local"]
            return on_reshaped(two, shape, ("node", "local"))
        if joined is _NOT_PASSED and len(names) == 2 and names != ("node", "local"):
            warning.warn(
                f"Workers.on: the two axes {names} are read as a hierarchy: nodes, and "
                "the devices inside each node. If the batch is simply sharded over "
                f"both, use Workers.on(mesh, {names}, joined={names[-1]!r}) and "
                f"axis_name={names[-1]!r}, with value_and_grad(..., exchange=...). "
                "If you want the hierarchy, pass joined=None."
            )
        shape, axis_name = _parse_shape_and_axis(
            "Workers.on", tuple(sizes[name] for name in names), axis_name
        )
        return cls(shape, axis_name, mesh_axes.auto_mesh(mesh), mesh)

    @classmethod
    def abstract(
        cls,
        n: int | tuple[int, int],
        axis_name: AxisName | None = None,
        shards: Mapping[str, int] | None = None,
        *,
        per_device: int = 1,
    ) -> "Workers":
        """Describe workers without devices, to compile programs ahead of time.

        Args:
            n: number of workers, or (nodes, devices per node).
            axis_name: ``None`` means ``"workers"``, or ``("node", "local")``.
            shards: further axes of the mesh, as in :meth:`devices`.
            per_device: number of workers that share each device.

        Raises:
            ValueError: if n is not positive, does not match the axis names, or two axes
                have the same name; or if the workers cannot share devices, as in
                :meth:`devices`.
        """
        shape, axis_name = _parse_shape_and_axis("Workers.abstract", n, axis_name)
        shards = shards or {}
        sizes = meshes.packed_shape("Workers.abstract", shape, per_device, shards)
        sizes, names = meshes.mesh_axes("Workers.abstract", sizes, axis_name, shards)
        return cls(shape, axis_name, meshes.abstract_mesh(sizes, names))

    @property
    def num_workers(self) -> int:
        """Number of workers n."""
        return math.prod(self.shape)

    @property
    def per_device(self) -> int:
        """Number of workers on each device; in simulation, all of them."""
        if self.mesh is None:
            return self.num_workers
        return self.num_workers // math.prod(self.mesh.shape[a] for a in self.axes)

    @property
    def axes(self) -> tuple[str, ...]:
        """The axis names, one or two."""
        return (self.axis_name,) if isinstance(self.axis_name, str) else self.axis_name

    @property
    def spec(self) -> P:
        """The spec of a leaf that varies: ``P("workers")``."""
        return P(self.axis_name)

    @property
    def batch(self) -> str:
        """The spec of a global batch [B, ...], of which each worker has B / n rows."""
        return BATCH

    @property
    def own(self) -> np.ndarray:
        """Indices of the workers of this process."""
        if not isinstance(self.mesh, Mesh):
            return np.arange(self.num_workers)
        here = jax.process_index()
        are_here = [
            any(d.process_index == here for d in group)
            for group in meshes.device_groups(self.mesh, self.axes)
        ]
        return np.flatnonzero(np.repeat(are_here, self.per_device))

    def stack(self, tree: Any) -> Any:
        """Make global arrays [n, ...] from the rows that each process has.

        Args:
            tree: leaves [len(own), ...], one row for each worker in :attr:`own`.

        Returns:
            Leaves [n, ...] with each row on its worker's device; in simulation the tree
            itself. Nothing is communicated.
        """
        if self.mesh is None:
            return tree
        sharding = NamedSharding(self.mesh, self.spec)

        def place(x):
            shape = (self.num_workers, *np.shape(x)[1:])
            return jax.make_array_from_process_local_data(
                sharding, np.asarray(x), shape
            )

        return jax.tree.map(place, tree)

    def place(self, x: jax.Array) -> jax.Array:
        """Put row k of an array [n, ...] on worker k; other axes keep their spec."""
        if not isinstance(self.mesh, Mesh):
            return x
        return mesh_axes.on_workers(x, *self._in_users_program)

    def program(
        self, fn: Callable[..., Any], in_specs: Any, out_specs: Any
    ) -> Callable[..., Any]:
        """Compile a per-worker function whose specs are known.

        Args:
            fn: per-worker function.
            in_specs: as in :meth:`spmd`.
            out_specs: a tree like the output, ``P()`` or :attr:`spec` at each leaf.

        Returns:
            A function like that of :meth:`spmd`, which can also be called inside
            ``jax.jit``.
        """

        def run(workers, *args):
            specs = flat_specs(self, args, in_specs, "Workers.program")
            if workers is not self:
                leaves, structure = jax.tree.flatten(args)
                args = structure.unflatten(map(workers._entering, leaves, specs))
            return mapping.run(workers, fn, args, specs, out_specs)

        compiled = meshes.jit(self, functools.partial(run, self))
        users, _ = self._in_users_program

        def call(*args):
            if not meshes.is_traced(args):
                return compiled(*args)
            if users is self.mesh:
                return run(self, *args)
            # Arrays inside the user's jit are on the user's mesh.
            out = run(dataclasses.replace(self, mesh=self._typed_mesh), *args)
            is_ours = jax.sharding.get_abstract_mesh().shape == self._typed_mesh.shape
            return out if is_ours else mesh_axes.moved_to(out, users)

        return call

    @property
    def _in_users_program(self) -> tuple[Any, tuple[str, ...]]:
        """The mesh of the arrays in a program of the user, and the workers' axes."""
        if self._source is not None:
            return self._source
        return self.home if mesh_axes.is_explicit(self.home) else self.mesh, self.axes

    @property
    def _typed_mesh(self) -> Any:
        """The workers' mesh, with the kinds of the user's axes."""
        if self._source is not None:
            return self._typed or self.mesh
        return self._in_users_program[0]

    def _entering(self, x: Any, spec: P | str) -> Any:
        """Give an argument of :meth:`program` the type that its spec asks for."""
        mesh: Any = self.mesh
        if not mesh_axes.is_explicit(mesh):
            return x
        layout = mesh_axes.to_layout(mesh_spec(self, spec))
        return mesh_axes.retyped(x, mesh, layout, self.axes)

    def rows(self, x: jax.Array) -> np.ndarray:
        """Copy the rows of this process's workers to the host.

        Args:
            x: [n, ...], each row on its worker's device.

        Returns:
            [len(own), ...], one row for each worker in :attr:`own`. Nothing is
            communicated.
        """
        if self.mesh is None or jax.process_count() == 1:
            return np.asarray(x)
        own = self.own
        rows = np.empty((len(own), *x.shape[1:]), x.dtype)
        filled = np.zeros(rows.shape, bool)
        for shard in x.addressable_shards:  # a worker's devices may share a row
            held = np.arange(len(x))[shard.index[0]]
            at = (np.flatnonzero(np.isin(own, held)), *shard.index[1:])
            rows[at], filled[at] = np.asarray(shard.data)[np.isin(held, own)], True
        if not filled.all():
            raise ValueError(
                f"Workers.rows: this process must hold the whole rows {own.tolist()}, "
                f"got an array with {x.sharding}. Use bagua_jax.processes.fetch(x)."
            )
        return rows

    def specs(
        self, fn: Callable[..., Any], *args: Any, in_specs: Any = _REPLICATED
    ) -> Any:
        """Infer which outputs of a per-worker function vary between workers.

        The function is traced and does not run.

        Args:
            fn: per-worker function.
            *args: example arguments, arrays or ``jax.ShapeDtypeStruct``, in the shapes
                in which the function of :meth:`spmd` takes them.
            in_specs: as in :meth:`spmd`.

        Returns:
            A tree like the output, ``P()`` or :attr:`spec` at each leaf.
        """
        specs = flat_specs(self, args, in_specs, "Workers.specs")
        return mapping.trace(self, fn, args, specs).specs

    def spmd(
        self, fn: Callable[..., Any], in_specs: Any = _NOT_PASSED, **jit: Any
    ) -> Any:
        """Compile a per-worker function for all workers.

        Args:
            fn: per-worker function of positional arguments.
            in_specs: one spec for all arguments, or a tuple with a spec or a tree of
                specs (a prefix) for each:

                - ``P()``, the default: equal on all workers;
                - :attr:`spec`: [n, ...], one row per worker;
                - :attr:`batch`: a global batch [B, ...], B / n rows per worker;
                - ``P(None, axis_name)``: batches [steps, B, ...].
            **jit: options of ``jax.jit``, such as ``donate_argnums``.

        Returns:
            The compiled function, with the attributes ``lower`` and ``trace`` of
            ``jax.jit``. Outputs that vary between workers have one row per worker. On
            CPU devices each call waits for its result: with more host devices than
            cores, two steps in flight can deadlock on CPUs.

        Raises:
            ValueError: when called, if the shape of an argument does not match its
                spec; if a leaf that was passed as ``P()`` and came back with one row
                per worker is passed as ``P()`` again; if ``in_specs`` are missing, and
                a collective reads an argument that looks like one row per worker.
        """
        grown: dict[Any, Any] = {}
        given = _REPLICATED if in_specs is _NOT_PASSED else in_specs

        def program(*args):
            specs = flat_specs(self, args, given, "Workers.spmd")
            spmd_checks.check_not_restacked(args, specs, grown)
            if in_specs is _NOT_PASSED:
                spmd_checks.check_missing_in_specs(self, fn, args, specs)
            out, out_specs, types = mapping.run_and_infer(self, fn, args, specs)
            spmd_checks.remember_stacked(
                args, specs, out_specs, types, self.spec, self.num_workers, grown
            )
            return out

        program.__name__ = getattr(fn, "__name__", "program")
        program.__doc__ = fn.__doc__
        return meshes.jit(self, program, **jit)

    def loop(
        self,
        init: Callable[..., Any],
        step: Callable[..., Any],
        init_args: tuple = (),
        inputs: tuple = (),
        *,
        in_specs: Any = None,
        flat: bool | None = None,
        donate: bool = True,
    ) -> loops.Loop:
        """Compile a training loop, and infer which leaves of its state vary.

        A leaf of the state varies between workers if ``init`` or ``step`` makes it
        different, such as batch statistics, or the moments of an optimizer before an
        exchange. It has one row per worker from the start.

        Args:
            init: per-worker function that makes the state.
            step: per-worker function ``(state, *inputs)``; returns the new state, or a
                tuple with the state first.
            init_args: arguments of ``init``, equal on all workers; arrays or
                ``jax.ShapeDtypeStruct``.
            inputs: examples of the step's other arguments; arrays or
                ``jax.ShapeDtypeStruct``.
            in_specs: specs of the inputs, as in :meth:`spmd`. ``None`` means
                :attr:`spec`; with ``flat``, :attr:`batch` for arrays and ``P()`` for
                numbers and keys.
            flat: whether inputs and outputs have no worker axis, as in a program for
                one device. Inputs are then global batches [B, ...]. Of the outputs
                after the state, floating-point scalars are averaged over the workers
                (one all-reduce each), and arrays are concatenated along their first
                axis. ``None`` means true for workers on your own mesh (:meth:`on`).
            donate: whether a step may overwrite the state that it gets. Ctrl-C
                in such a step loses the state, so pass ``False`` in a notebook.

        Returns:
            The loop: ``init``, ``step``, ``specs``, ``promoted``, ``average``,
            ``stack``; see :class:`bagua_jax.training.loops.Loop`.

        Raises:
            ValueError: if ``step`` does not return the state, or changes the dtype or
                shape of a leaf; and in the same cases as :meth:`spmd`.

        Example:
            >>> import jax, jax.numpy as jnp
            >>> workers = Workers.simulate(2)
            >>> step = lambda mean, x: 0.5 * mean + 0.5 * x
            >>> loop = workers.loop(lambda: jnp.zeros(()), step, inputs=(jnp.ones(2),))
            >>> loop.specs == workers.spec, loop.init().shape
            (True, (2,))
            >>> state = loop.step(loop.init(), jnp.array([2.0, 4.0]))
            >>> state.tolist(), float(loop.average(state))
            ([1.0, 2.0], 1.5)
        """
        return loops.make(
            self,
            init,
            step,
            init_args,
            inputs,
            in_specs,
            bool(self.home and not self._source) if flat is None else flat,
            donate,
            "Workers.loop",
        )

    def placed(
        self, args: tuple, in_specs: Any = _REPLICATED, shard_specs: Any = _REPLICATED
    ) -> tuple:
        """Return shapes and shardings of a program's arguments, to lower it.

        Args:
            args: arguments of the function of :meth:`spmd`: arrays or
                ``jax.ShapeDtypeStruct``.
            in_specs: as in :meth:`spmd`.
            shard_specs: how the devices of one worker shard its arguments. The specs
                have the same form as ``in_specs``, and describe leaves without their
                worker axis. ``P()`` replicates a leaf.
                :func:`bagua_jax.training.sharding.state_specs` makes the specs of a
                training state.

        Returns:
            ``args`` with a ``jax.ShapeDtypeStruct`` at each leaf.

        Raises:
            ValueError: if shapes do not match the specs, or the workers are simulated
                and have no mesh.
        """
        if self.mesh is None:
            raise ValueError(
                "Workers.placed: the workers must have a mesh; got simulated ones. Use "
                "Workers.devices or Workers.abstract."
            )
        specs = flat_specs(self, args, in_specs, "Workers.placed")
        inner = broadcast(args, shard_specs, "Workers.placed", "shard_specs")
        leaves, structure = jax.tree.flatten(args)
        structs = [
            jax.ShapeDtypeStruct(
                np.shape(leaf),
                jax.numpy.result_type(leaf),
                sharding=NamedSharding(self.mesh, self._combine_specs(spec, own)),
            )
            for leaf, spec, own in zip(leaves, specs, inner, strict=True)
        ]
        return jax.tree.unflatten(structure, structs)

    def _combine_specs(self, spec: P | str, inner: P) -> P:
        """Combine a leaf's spec over workers with its spec over a worker's devices."""
        at = batch_axis(self, spec)
        if at is None:  # the leaf has one row per worker, or is replicated
            return P(*spec, *inner)
        entries = [*inner, *[None] * (at + 1 - len(inner))]
        own = entries[at] or ()
        entries[at] = (*self.axes, *((own,) if isinstance(own, str) else own))
        return P(*entries)


def _parse_shape_and_axis(caller, n, axis_name) -> tuple[tuple[int, ...], AxisName]:
    shape = tuple(n) if isinstance(n, tuple | list) else (n,)
    if axis_name is None:
        axis_name = "workers" if len(shape) == 1 else ("node", "local")
    names = tuple(axis_name) if isinstance(axis_name, tuple | list) else (axis_name,)
    is_legal = (
        len(shape) in (1, 2)
        and all(isinstance(size, int | np.integer) for size in shape)
        and not any(isinstance(size, bool) or size < 1 for size in shape)
        and len(set(names)) == len(names) == len(shape)
        and all(isinstance(name, str) for name in names)
    )
    if not is_legal:
        raise ValueError(
            f"{caller}: n must be a positive number of workers, or (nodes, devices per "
            f"node) with two axis names; got n={n!r} and axis_name={axis_name!r}."
        )
    return tuple(int(size) for size in shape), (
        axis_name if isinstance(axis_name, str) else names
    )
