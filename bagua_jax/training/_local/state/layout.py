"""The state of all workers: its layout, and conversions from and to ordinary states."""

import dataclasses
import functools
import math
import warnings
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, NotRequired, TypedDict, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import complex_pairs, precision, warning
from bagua_jax._internal.old_versions import counter_shares, layouts, shuffled_blocks
from bagua_jax._internal.remainders import is_narrow, rounded
from bagua_jax._internal.selecting import Selection
from bagua_jax.training._local.analysis.ties import Ties
from bagua_jax.training._local.analysis.tracing import Ordinary
from bagua_jax.training._local.arrays import placing, trees
from bagua_jax.training._local.arrays.pieces import InPieces
from bagua_jax.training._local.checks import algorithm_checks
from bagua_jax.training._local.state import by_node, restoring
from bagua_jax.training._local.state.exchange import Exchange
from bagua_jax.training._per_worker import home_mesh, meshes
from bagua_jax.training.workers import Workers


class LocalState(TypedDict):
    """The state of all workers; a plain ``dict``."""

    each: Any  # the trainer's state; leaves that can differ are [n, ...]
    exchange: Any  # the algorithm's state, with its keys as integers
    remainder: list  # float32 [n, ...]: the rounding error of each narrower parameter
    # Only if `Exchange.similar` has names: [{name: 0}, ...]. It says that the arrays of
    # these parameters in "exchange" have the sharding of their own parameter.
    similar: NotRequired[list]
    # Only if the step counts rows or tokens; see `old_versions.counter_shares`.
    totals: NotRequired[list]
    # It also has one entry whose value is None; see `restoring`.


def is_local_state(state: Any) -> bool:
    """Return whether a state is that of all workers, and not an ordinary one."""
    if not isinstance(state, dict) or "each" not in state:
        return False
    others = [x for key, x in state.items() if key not in LocalState.__annotations__]
    return len(others) < len(state) - 1 and not jax.tree.leaves(others)


class Arrays(NamedTuple):
    """The arrays of a :class:`LocalState`."""

    each: list
    exchange: list
    remainder: list


class Layout:
    """Where the arrays of the workers' state are.

    Attributes:
        ordinary: the trainer's state.
        stacked: for each of its arrays, whether each worker has its own.
        params: which of its arrays are exchanged.
        ties: which of its arrays belong to these.
        totals: the counters of rows, by their paths.
        narrow: the parameters that are narrower than float32; each has a remainder.
        exchange: the algorithm.
        parts: if a node has that algorithm's state once, in how many parts; else 0. See
            :mod:`.by_node`.
        host: the mesh of the algorithm's state.
        whole_host: the mesh that it is a part of, with the shape of the workers' mesh.
        devices: the workers' devices, with the axes of ``host``.
        is_apart: whether that is the host's, and not the workers' own.
        inner: the sharding of each of its arrays, without the workers' axis.
        users: the user's mesh, if arrays of the workers' mesh do not fit into it.
        home: the mesh of the state that a step takes and returns. That is the user's,
            unless ``nodes=`` has split an axis, so that it cannot name the nodes.
        at_home: their shardings.
        types: shapes, dtypes and shardings of the workers' state.
    """

    def __init__(
        self,
        ordinary: Ordinary,
        stacked: Sequence[bool],
        params: Selection,
        ties: Ties,
        algorithm: optax.GradientTransformation,
        workers: Workers,
        host: Any = None,
        parts: int = 0,
    ):
        """With a mesh ``host``, the algorithm's state is there, perhaps in parts."""
        self.is_apart, self.parts = host is not None, parts
        self.host: Any = host or workers.mesh
        self.devices: Any = workers.mesh
        self.whole_host = self.host
        self.ordinary, self.stacked, self.params = ordinary, list(stacked), params
        self.ties, self.workers, self._algorithm = ties, workers, algorithm
        self.totals = {restoring.path_of(ordinary, k): k for k in sorted(ties.totals)}
        first = restoring.path_of(ordinary, params.indices[0])
        is_free = first and first not in LocalState.__annotations__
        self._empty_entry = {first: None} if is_free else {}
        self.narrow = [k for k in params.indices if is_narrow(ordinary.types[k])]
        axis, sizes = workers.axes[0], dict(getattr(workers.mesh, "shape", {}))
        # Axes of size 1 are left out, because they would only make more buckets.
        inside = {a for a, size in sizes.items() if a != axis and size > 1}
        inner = [placing.only(placing.spec_of(t), inside) for t in ordinary.types]
        inner = [spec if any(spec) else P() for spec in inner]
        plain = [jax.ShapeDtypeStruct(t.shape, t.dtype) for t in ordinary.types]
        masters = [complex_pairs.split_type(plain[k]) for k in ties.masters]
        masters = params.structure.unflatten(masters)
        self._masters = jax.tree.leaves(masters), self.pick(inner)
        self.exchange = self._exchange(masters, self.pick(inner))
        each = [
            P(axis, *s) if yes else s for s, yes in zip(inner, stacked, strict=True)
        ]
        specs = Arrays(
            each,
            [slot.spec for slot in self.exchange.slots],
            [each[k] for k in self.narrow],
        )
        self.inner = [placing.named(workers.mesh, spec) for spec in inner]
        self.users = home_mesh.of(workers)
        is_split = len(workers._in_users_program[1]) < len(workers.axes)
        self.home: Any = workers.mesh if is_split else self.users or workers.mesh
        on_devices = functools.partial(placing.named, workers.mesh)
        self.shardings = self._shardings(on_devices, specs)
        self.at_home = self._shardings(self.on_home, specs)
        here = self.shardings._replace(exchange=[]) if self.is_apart else self.shardings
        self._start = self._jit(self._broadcast, here, InPieces)
        self._start_exchange = self._jit(
            self._init_exchange, self.shardings.exchange, InPieces
        )
        self._mean = self._jit(self._average, self.inner)
        self._mean_masters = self._jit(
            self._average_masters, [self.shardings.each[k] for k in ties.masters]
        )
        with placing.context(workers.mesh):
            types = self._start.eval_shape(list(map(placing.put, plain, self.inner)))
        if self.is_apart:
            masters = [placing.put(types.each[k], None) for k in ties.masters]
            with placing.context(self.host):
                types = types._replace(
                    exchange=self._start_exchange.eval_shape(masters)
                )
        self.types = self.put(types)

    def on_home(self, spec: P) -> Any:
        """Return the sharding on ``home`` for a spec of the workers' mesh."""
        mesh = self.workers.mesh
        return None if mesh is None else meshes.sharding_on(self.home, spec, mesh)

    def _shardings(self, sharding_of: Callable[[P], Any], specs: Arrays) -> Arrays:
        on_host = functools.partial(placing.named, self.host)
        places = sharding_of, on_host if self.is_apart else sharding_of, sharding_of
        pairs = zip(places, specs, strict=True)
        return Arrays._make([place(spec) for spec in part] for place, part in pairs)

    def _exchange(self, masters: Any, specs: list[P]) -> Exchange:
        workers, parts = self.workers, self.parts
        averaged = [k in self.ties.averaged for k in self.params.indices]
        if not parts:
            peers = algorithm_checks.peers(self._algorithm, masters, specs, workers)
            return Exchange(self._algorithm, masters, specs, peers, averaged)
        local, shape = workers.axes[1], (workers.shape[0], 1)
        self.devices = by_node.divided(workers.mesh, local, parts, has_copies=True)
        self.host = by_node.divided(self.host, local, parts, has_copies=False)
        pairs = zip(jax.tree.leaves(masters), specs, strict=True)
        specs = [by_node.sharded(t.shape, s, workers.mesh, parts) for t, s in pairs]
        peers = Workers(shape, workers.axis_name, self.host)
        return Exchange(self._algorithm, masters, specs, peers, averaged)

    def once_per_node(self, host: Any) -> "Layout | None":
        """Return the layout of :mod:`.by_node` on a host, if there is such a one."""
        # Another algorithm may take norms of leaves, or count on the number of devices.
        is_known = algorithm_checks.is_ours(self._algorithm, self.exchange.structure)
        if not (is_known and self.exchange.has_rows_of_devices):
            return None
        given = self.ordinary, self.stacked, self.params, self.ties, self._algorithm
        for parts in by_node.choices(*self._masters, self.workers):
            with warnings.catch_warnings(action="ignore"):  # this layout has given them
                layout = Layout(*given, self.workers, host, parts)
            if layout.exchange.has_state_like(self.exchange):
                return layout
        return None

    def fits(self, state: LocalState) -> bool:
        """Return whether the algorithm's part of a state has this layout's shapes."""
        found = jax.tree.leaves(state.get("exchange"))
        return list(map(np.shape, found)) == [t.shape for t in self.types.exchange]

    def to_host(self, x: jax.Array, spec: P) -> jax.Array:
        """Copy an array of the workers to the host, where it has this spec."""
        return placing.copy(placing.reshard(x, self.devices, spec), self.host)

    def pick(self, each: Sequence[Any]) -> list:
        """Of one item for each array of the trainer's state, return the parameters'."""
        return [each[k] for k in self.params.indices]

    def exact(self, each: Sequence[Any], remainder: Sequence[Any]) -> list:
        """Return the parameters without rounding: their masters, or with remainders.

        A complex one becomes a real array [..., 2].
        """
        errors = dict(zip(self.narrow, remainder, strict=True))
        return [
            each[k].astype(jnp.float32) + errors[k]
            if k in errors
            else complex_pairs.split(each[k])
            for k in self.ties.masters
        ]

    def with_exact(
        self, each: Sequence[Any], exact: Sequence[Any], remainder: Sequence[Any]
    ) -> tuple[list, list]:
        """Undo :meth:`exact`. The remainder of a parameter with a master stays."""
        each, types = list(each), self.ordinary.types
        errors = dict(zip(self.narrow, remainder, strict=True))
        tied = self.params.indices, self.ties.masters, self.ties.copies
        for x, p, master, copies in zip(exact, *tied, strict=True):
            x = complex_pairs.join(x, types[master])
            for k in (p, *copies):
                near = rounded(x, types[k].dtype) if is_narrow(types[k]) else x
                each[k] = near.astype(types[k].dtype)
                if k == master and k in errors:
                    errors[k] = x - near
        return each, list(errors.values())

    def for_number(self, n: int) -> "Layout":
        """Return the layout for n workers without devices."""
        workers, mesh = self.workers, self.workers.mesh
        if mesh is not None:
            sizes = dict(mesh.shape) | {workers.axes[0]: n}
            mesh = meshes.abstract_mesh(tuple(sizes.values()), tuple(sizes))
        others = dataclasses.replace(
            workers, shape=(n, *workers.shape[1:]), mesh=mesh, home=None, _source=None
        )
        with meshes.tracing_on(meshes.abstract_mesh((), ())):
            return Layout(
                self.ordinary,
                self.stacked,
                self.params,
                self.ties,
                self._algorithm,
                others,
                mesh if self.parts else None,
                self.parts,
            )

    # --- between the dict and its arrays ---

    def wrap(self, arrays: Arrays, is_first: bool = False) -> LocalState:
        """Return the state with these arrays, on the user's mesh."""
        each, remainder = self.to_home((arrays.each, arrays.remainder))
        exchange = arrays.exchange if self.is_apart else self.to_home(arrays.exchange)
        return self.as_state(Arrays(each, exchange, remainder), is_first)

    def as_state(self, arrays: Arrays, is_first: bool = False) -> LocalState:
        """Return the state with these arrays, wherever they are.

        ``is_first`` says that it is the result of ``init``.
        """
        state: LocalState = {
            "each": self.ordinary.form.unflatten(arrays.each),
            "exchange": self.exchange.structure.unflatten(arrays.exchange),
            "remainder": arrays.remainder,
        }
        param = arrays.each[self.params.indices[0]]
        if names := self.exchange.similar:
            zero = self._mark(np.zeros((), np.int32), param)
            state["similar"] = [{name: zero} for name in names]
        if self.totals:
            mark = self._mark(np.full(param.shape[0], not is_first, np.int32), param)
            state["totals"] = [{name: mark} for name in self.totals]
        return cast(LocalState, {**state, **self._empty_entry})

    def _mark(self, value: np.ndarray, like: Any) -> Any:
        """Place the numbers of an entry that names arrays; abstract if ``like`` is."""
        is_abstract = isinstance(like, jax.ShapeDtypeStruct)
        x = trees.type_of(value) if is_abstract else jax.device_put(value)
        return placing.put(x, self.on_home(P()))

    def to_home(self, tree: Any) -> Any:
        """Move arrays to the mesh on which the user has them."""
        if self.home is self.workers.mesh:
            return tree
        return jax.tree.map(
            lambda x: placing.put(x, self.on_home(x.sharding.spec)), tree
        )

    def arrays(self, state: LocalState) -> Arrays:
        """Return the arrays of a state, wherever they are.

        Raises:
            ValueError: if it has another number of them.
        """
        layouts.refuse_old(state.get("exchange"), "local_training")
        shuffled_blocks.refuse_old(state, self.exchange.similar)
        counter_shares.refuse_old(state, self.totals)
        arrays = Arrays(
            trees.flatten(state["each"])[0],
            *(jax.tree.leaves(state.get(key)) for key in Arrays._fields[1:]),
        )
        for key, found, wanted in zip(Arrays._fields, arrays, self.types, strict=True):
            if len(found) != len(wanted):
                raise ValueError(
                    f"local_training: state[{key!r}] must have {len(wanted)} arrays, "
                    f"got {len(found)}. For another model, optimizer or algorithm, "
                    "start with step.init(ordinary_state, *inputs)."
                )
        return arrays

    def unwrap(self, state: LocalState) -> Arrays:
        """Return the :meth:`checked` arrays of a state, on the workers' devices."""
        return self.put(self.checked(state))

    def checked(self, state: LocalState) -> Arrays:
        """Return the arrays of a state, wherever they are.

        Raises:
            ValueError: if their shapes are not those of this layout.
        """
        arrays = self.arrays(state)
        for key, found, wanted in zip(Arrays._fields, arrays, self.types, strict=True):
            for k, (x, t) in enumerate(zip(found, wanted, strict=True)):
                if np.shape(x) != t.shape:
                    name = (
                        self.ordinary.form.names()[k]
                        if key == "each"
                        else f", leaf {k},"
                    )
                    raise ValueError(
                        f"local_training: state[{key!r}]{name} must have the shape "
                        f"{t.shape}, got {np.shape(x)}. Convert the state of another "
                        "number of workers with step.resize(state, like), and that of "
                        "an earlier version with saving.upgrade(state, like)."
                    )
        return arrays

    def put(self, arrays: Arrays, shardings: Arrays | None = None) -> Arrays:
        """Move arrays to the workers' devices; by default, to the workers' own mesh."""
        pairs = zip(arrays, shardings or self.shardings, strict=True)
        return Arrays(*(list(map(placing.put, *pair)) for pair in pairs))

    # --- between the workers' state and an ordinary one ---

    def start(self, arrays: Sequence[Any]) -> Arrays:
        """Give each worker a copy of the arrays of an ordinary state."""
        with placing.context(self.workers.mesh):
            started = self._start(list(map(placing.put, arrays, self.inner)))
        if not self.is_apart:
            return started
        jax.block_until_ready(started)  # this frees the copies of NumPy arrays
        masters = [started.each[k] for k in self.ties.masters]
        return started._replace(exchange=self._exchange_from(masters))

    def start_exchange_at_mean(self, arrays: Arrays) -> list:
        """Return the algorithm's first state for the workers' mean parameters."""
        with placing.context(self.workers.mesh):
            masters = self._mean_masters(arrays._replace(exchange=[]))
        return self._exchange_from(jax.block_until_ready(masters))

    def _exchange_from(self, masters: list) -> list:
        if self.is_apart:
            pairs = zip(masters, self.exchange.param_slots, strict=True)
            masters = [self.to_host(x, slot.outside) for x, slot in pairs]
            jax.block_until_ready(masters)  # no copy may be under way when Python exits
        with placing.context(self.host):
            return self._start_exchange(masters)

    def average(self, arrays: Arrays, used: np.ndarray | None = None) -> list:
        """Return the arrays of the workers' mean state, in the trainer's shardings.

        ``used`` is [n] bool, and leaves out the other workers.
        """
        with placing.context(self.workers.mesh):
            means = self._mean(arrays._replace(exchange=[]), used)
        return [
            self.to_home(x) if t.sharding is None else placing.put(x, t.sharding)
            for x, t in zip(means, self.ordinary.types, strict=True)
        ]

    def _broadcast(self, arrays: Sequence[Any]) -> Arrays:
        n = self.workers.shape[0]
        each = [
            jnp.broadcast_to(jnp.array(x, t.dtype), (n,) * yes + t.shape)
            for x, t, yes in zip(arrays, self.ordinary.types, self.stacked, strict=True)
        ]
        zeros = [jnp.zeros(each[k].shape, jnp.float32) for k in self.narrow]
        masters = [each[k] for k in self.ties.masters]
        return Arrays(
            each, [] if self.is_apart else self._init_exchange(masters), zeros
        )

    def _init_exchange(self, masters: Sequence[Any]) -> list:
        return self.exchange.init(list(map(complex_pairs.split, masters)))

    def _average(self, arrays: Arrays, used: Any) -> list:
        each, exact = list(arrays.each), self.exact(arrays.each, arrays.remainder)
        for x, p, copies in zip(
            exact, self.params.indices, self.ties.copies, strict=True
        ):
            for k in (p, *copies):
                each[k] = complex_pairs.join(x, self.ordinary.types[k])
        means = self.combined(each, used)
        pairs = zip(means, self.ordinary.types, strict=True)
        return [jnp.array(x, t.dtype) for x, t in pairs]

    def combined(self, each: Sequence[Any], used: Any = None) -> list:
        """Return the workers' mean of each array; of a key, the first worker's."""

        def combine(k: int, x: Any) -> Any:
            is_raw_key = x.dtype == jnp.uint32 and k not in self.ties.totals
            return x[0] if is_raw_key or trees.is_key(x) else mean(x, used)

        pairs = enumerate(zip(each, self.stacked, strict=True))
        return [combine(k, x) if yes else x for k, (x, yes) in pairs]

    def _average_masters(self, arrays: Arrays) -> list:
        exact = self.exact(arrays.each, arrays.remainder)
        return [jnp.broadcast_to(mean(x), x.shape) for x in exact]

    def _jit(self, fn: Callable[..., Any], shardings: Any, jit: Any = jax.jit) -> Any:
        return jit(fn, out_shardings=None if self.workers.mesh is None else shardings)


def mean(x: jax.Array, used: Any = None) -> jax.Array:
    """Average [n, ...] over the workers, or the ``used`` ones; integers are rounded."""
    where = None if used is None else used.reshape(-1, *[1] * (x.ndim - 1))
    if jnp.issubdtype(x.dtype, jnp.inexact):
        return jnp.mean(x, 0, precision.wide_dtype(x), where=where).astype(x.dtype)
    # A float would round large counts, and their sum would overflow.
    wide = x if x.dtype.itemsize >= 4 else x.astype(jnp.int32)
    count = len(x) if used is None else used.sum(dtype=wide.dtype)
    parts, rests = jnp.divmod(wide, count)
    rest = jnp.round(jnp.mean(rests, 0, where=where)).astype(wide.dtype)
    return (parts.sum(0, wide.dtype, where=where) + rest).astype(x.dtype)


def check_placement(ordinary: Ordinary, workers: Workers) -> None:
    """Refuse a state on the host, and warn if devices need more memory than before."""
    axis, n, extra = workers.axes[0], workers.shape[0], 0
    for k, t in enumerate(ordinary.types):
        if getattr(t.sharding, "memory_kind", None) == "pinned_host":
            raise ValueError(
                "local_training: the state must be on the devices, but "
                f"state{ordinary.form.names()[k]} is offloaded to the host. Turn "
                "offloading off."
            )
        if t.sharding and placing.dimension_of(placing.spec_of(t), axis) is not None:
            extra += (
                (n - 1) * math.prod(t.sharding.shard_shape(t.shape)) * t.dtype.itemsize
            )
    if extra and workers.mesh is not None:
        warning.warn(
            f"local_training: parts of the state are sharded over {axis!r}, but each "
            f"worker needs all of them, so each device holds {extra:,} bytes more. To "
            "shard the state inside each worker, give the mesh a second axis for that."
        )
