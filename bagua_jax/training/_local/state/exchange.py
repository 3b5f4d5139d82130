"""Run the algorithm on each device's shard of the workers' parameters."""

import contextlib
import functools
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from bagua_jax import primitives
from bagua_jax._internal import param_paths, precision, running_statistics
from bagua_jax._internal.extra_args import accepting
from bagua_jax._internal.jaxprs import rewriting
from bagua_jax._internal.workarounds import differences
from bagua_jax.primitives import _whole_leaves
from bagua_jax.training._local.arrays import placing, trees
from bagua_jax.training._local.checks import algorithm_checks
from bagua_jax.training._local.state import by_node
from bagua_jax.training._per_worker import mapping, meshes, slots
from bagua_jax.training._per_worker.slots import Slot
from bagua_jax.training.workers import Workers


class Exchange:
    """An algorithm for parameters [n, ...], which may be sharded inside each worker.

    Attributes:
        peers: the workers as the algorithm sees them. In a hierarchy these are the
            nodes, or all devices if the algorithm names both axes.
        param_slots: the layout of each parameter.
        slots: the layout of each array of the algorithm's state.
        structure: the tree of that state.
        owners: for each of its arrays, the parameter that it belongs to, if any.
        similar: the parameters whose arrays in that state could be taken for each
            other's, such as ``kernel`` and ``out/kernel`` of one size, with specs.
    """

    def __init__(
        self,
        algorithm: optax.GradientTransformation,
        params: Any,
        specs: Sequence[P],
        peers: Workers,
        averaged: Sequence[bool],
    ):
        """Infer the layout of the algorithm's state.

        Args:
            algorithm: a weight-side transform.
            params: one worker's parameters, as ``jax.ShapeDtypeStruct``.
            specs: for each leaf, its spec over the devices of a worker.
            peers: see :func:`.algorithm_checks.peers`.
            averaged: for each leaf, whether it is a statistic that has no such type.
        """
        self._averaged = list(averaged)
        self._algorithm = accepting(algorithm)
        self._types, self._structure = jax.tree.flatten(params)
        self._inner = list(specs)
        self.peers = peers
        self.param_slots = [
            Slot(P(self.peers.axis_name, *spec), 1, len(self.peers.axes) > 1)
            for spec in specs
        ]
        self.slots: list[Slot] = []
        self.structure: Any = None
        self.owners: list[int | None] = []
        self.similar: dict[str, P] = {}
        self._key_kinds: list[Any] = []  # for each array of the state; None if no key
        self._infer_slots()

    @property
    def has_rows_of_devices(self) -> bool:
        """Whether the algorithm runs on each of several devices with equal models."""
        return self.peers.mesh is not None and self.peers.shape[1:] > (1,)

    @property
    def keeps_model(self) -> bool:
        """Whether the algorithm's first state depends on the parameters' values."""
        return any(self.copies)

    @functools.cached_property
    def copies(self) -> list[bool]:
        """For each parameter, whether that first state depends on its value.

        A state that holds its copies as differences from the model counts, too.
        """
        state = self.structure.unflatten(range(self.structure.num_leaves))
        if any(map(_is_relative, jax.tree.leaves(state, is_leaf=_is_relative))):
            return [True] * len(self._types)
        axes = list(zip(self.peers.axes, self.peers.shape, strict=True))
        types = [t.update(dtype=precision.wide_dtype(t)) for t in self._types]
        with placing.context(None), warnings.catch_warnings(action="ignore"):
            traced = jax.make_jaxpr(self._algorithm.init, axis_env=axes)(
                self._tree(types)
            )
        return list(rewriting.only_outputs(traced, [True] * len(traced.out_avals))[1])

    def has_state_like(self, other: "Exchange") -> bool:
        """Return whether both states have one tree, and this one no leaf per shard."""
        is_per_shard = any(by_node.PARTS in _added_axes(slot) for slot in self.slots)
        return self.structure == other.structure and not is_per_shard

    def init(self, params: Sequence[jax.Array]) -> list:
        """Return the arrays of the algorithm's state."""

        def start(params):
            return stored(self._algorithm.init(self._tree(precision.wide(params))))

        return self.mapped(start, (self.param_slots,), self.slots)(list(params))

    def update(self, before: list, after: list, state: list) -> tuple[list, list]:
        """Exchange parameters that a local step has changed; also return the state."""
        inputs = self.param_slots, self.param_slots, self.slots
        return self.mapped(self.on_peer, inputs, inputs[1:])(before, after, state)

    def on_peer(self, before: list, after: list, state: list) -> tuple[list, list]:
        """Compute :meth:`update` on one device, from its shards."""
        with differences.simplified(), self._describing_params():
            moves = optax.tree.sub(after, before)
            differences.remember(moves, after, before)
            args = self._tree(moves), self.state(state), self._tree(before)
            updates, new = self._algorithm.update(*args)
            return differences.add(before, jax.tree.leaves(updates)), stored(new)

    def state(self, arrays: Sequence[Any]) -> Any:
        """Return the algorithm's state; its keys are stored as integers."""
        return self.structure.unflatten(
            x if kind is None else jax.random.wrap_key_data(x, impl=kind)
            for x, kind in zip(arrays, self._key_kinds, strict=True)
        )

    def warn_if_repeated(self) -> None:
        """Warn if the devices of a worker send copies of the same parameters."""
        algorithm_checks.warn_if_repeated(self._types, self._inner, self.peers)

    def _tree(self, params: Sequence[Any]) -> Any:
        return self._structure.unflatten(params)

    @contextlib.contextmanager
    def _describing_params(self) -> Iterator[set[str]]:
        """Tell the algorithm the parameters' shardings, and which are statistics."""
        specs = dict(zip(trees.paths(self._structure), self._inner, strict=True))
        with (
            running_statistics.including(self._tree(self._types), self._averaged),
            _whole_leaves.sharded_as(specs) as used,
        ):
            yield used

    def _infer_slots(self) -> None:
        """Read from JAX's types over which mesh axes each leaf of the state varies."""
        for_whole_leaves: set[str] = set()

        def probe(params):
            params = self._tree([x[0] for x in params])
            state = self._algorithm.init(params)
            algorithm_checks.require_weight_side_state(state, self.peers)
            while True:
                before = _varying(state)
                with self._describing_params() as used:
                    updates, new = self._algorithm.update(params, state, params)
                algorithm_checks.require_same_arrays(state, new)
                state = new
                for_whole_leaves.update(used)
                if _varying(state) == before:
                    break
            algorithm_checks.require_own_updates(updates, self.peers)
            leaves, self.structure = jax.tree.flatten_with_path(state)
            endings = param_paths.endings(dict(leaves), trees.paths(self._structure))
            self.owners = [found[0] if found else None for found in endings]
            self.similar = self._similar(endings)
            shapes = map(jnp.shape, jax.tree.leaves(params))
            shards = list(map(slots.Shard, shapes, self._inner))
            self.slots = [
                self._slot(x, [shards[p] for p in found[:1]])
                for (_, x), found in zip(leaves, endings, strict=True)
            ]
            self._key_kinds = [
                jax.random.key_impl(x) if trees.is_key(x) else None for _, x in leaves
            ]

        mesh = self.peers.mesh
        mesh = mesh or meshes.abstract_mesh(self.peers.shape, self.peers.axes)
        mesh = mesh.abstract_mesh if isinstance(mesh, Mesh) else mesh
        specs = [slot.spec for slot in self.param_slots]
        mapped = jax.shard_map(probe, mesh=mesh, in_specs=(specs,), out_specs=None)
        n = self.peers.num_workers
        stacks = [
            jax.ShapeDtypeStruct((n, *t.shape), precision.wide_dtype(t))
            for t in self._types
        ]
        with meshes.tracing_on(mesh), self._on_nodes():
            traced = jax.make_jaxpr(mapped)(stacks)
        axes = [axis for axis in mesh.axis_names if axis not in for_whole_leaves]
        algorithm_checks.require_axes(traced.jaxpr, axes, self.peers)

    def _similar(self, endings: list[list[int]]) -> dict[str, P]:
        """Find :attr:`similar`. The names depend on no sharding, so on no mesh."""
        kinds = [(t.ndim, t.size) for t in self._types]
        similar = {
            p
            for found in endings
            if any(k < found[0] and kinds[k] == kinds[found[0]] for k in found)
            for p in found
        }
        paths = trees.paths(self._structure)
        name = functools.partial(jax.tree_util.keystr, simple=True, separator="/")
        return {name(paths[p]): self._inner[p] for p in sorted(similar)}

    def _slot(self, x: jax.Array, params: list[slots.Shard]) -> Slot:
        axes, workers = primitives.varying_axes(x), set(self.peers.axes)
        rows = self.peers.axis_name if axes & workers else None
        return slots.slot_of(x.shape, tuple(sorted(axes - workers)), params, rows)

    def mapped(self, fn: Callable[..., Any], inputs: tuple, outputs: Any) -> Callable:
        """Map a function of lists of arrays over all devices, given their slots."""

        def simulated(*args):
            ins, outs = slots.each(lambda slot: slot.spec, (inputs, outputs))
            return mapping.run(self.peers, fn, args, jax.tree.leaves(ins), outs)

        def on_device(*args):
            with self._on_nodes():
                return fn(*args)

        def run(*args):
            on_peers = simulated
            if self.peers.mesh is not None:
                on_peers = slots.on_devices(on_device, inputs, outputs)
            results = on_peers(*slots.each(self._to_peers, inputs, args))
            return slots.each(self._from_peers, outputs, results)

        return run

    def _on_nodes(self) -> contextlib.AbstractContextManager:
        if not isinstance(self.peers.mesh, Mesh):
            return contextlib.nullcontext()
        firsts = meshes.device_groups(self.peers.mesh, self.peers.axes)[:, 0]
        return primitives.on_nodes([device.process_index for device in firsts])

    def _to_peers(self, slot: Slot, x: jax.Array) -> jax.Array:
        """Give each device of a node its own row, if the algorithm names both axes."""
        if not slot.is_of_node:
            return x
        if self.peers.mesh is None:
            return jnp.repeat(x, self.peers.shape[1], 0)
        return _relabel(x, slot.outside, slot.spec)

    def _from_peers(self, slot: Slot, x: jax.Array) -> jax.Array:
        """Undo :meth:`_to_peers`. Algorithms keep the devices of a node equal."""
        if not slot.is_of_node:
            return x
        if self.peers.mesh is None:
            return x[:: self.peers.shape[1]]
        return _relabel(x, slot.spec, slot.outside)


def _added_axes(slot: Slot) -> set[str]:
    return {a for entry in slot.spec[: slot.leading] for a in placing.axes_in(entry)}


def _varying(tree: Any) -> list[frozenset[str]]:
    """List the axes of each leaf; the ``==`` of a user's node may work on elements."""
    return list(map(primitives.varying_axes, jax.tree.leaves(tree)))


def _relabel(x: jax.Array, old: P, new: P) -> jax.Array:
    """Change the axes of the first dimension; each device keeps its data."""
    return jax.shard_map(lambda x: x, in_specs=old, out_specs=new, check_vma=False)(x)


def stored(state: Any) -> list[jax.Array]:
    """Return a state's arrays, with keys as integers, which any format can save."""
    leaves = map(jnp.asarray, jax.tree.leaves(state))
    return [jax.random.key_data(x) if trees.is_key(x) else x for x in leaves]


def _is_relative(state: Any) -> bool:
    return getattr(state, "is_relative", False) is True
