"""Exchange gradients with an algorithm, and keep its state outside of the optimizer."""

import sys
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer
from jax.ref import AbstractRef
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import _guard, processes, resizing
from bagua_jax._internal import debugging, facts, jaxprs, mesh_axes, placeholders
from bagua_jax._internal.complex_pairs import is_complex
from bagua_jax._internal.extra_args import accepting
from bagua_jax._internal.old_versions import factors, layouts
from bagua_jax._internal.precision import wide_dtype
from bagua_jax.compressors import Compressor
from bagua_jax.entries import REGISTRY
from bagua_jax.primitives import _owned
from bagua_jax.training import loops, sharding
from bagua_jax.training._exchange import arguments, discarded, guard, trees
from bagua_jax.training._exchange.codecs import SCOPE
from bagua_jax.training._exchange.grid import Grid
from bagua_jax.training._exchange.values import Terms
from bagua_jax.training._shards import states, wrapper
from bagua_jax.training.workers import Workers

_NODES = "nodes"  # the entry that holds the number of nodes of a hierarchy
_SHARDS = "sharding"  # the entry that identifies the shards of `sharded`


def exchange_state(
    exchange: optax.GradientTransformation | Compressor,
    workers: Workers,
    params: Any,
    *,
    saved: Mapping[str, Any] | None = None,
) -> dict[str, jax.Array]:
    """Make the state of an exchange: its error feedback, counters and keys.

    Pass it as ``state=`` to :func:`bagua_jax.value_and_grad` or
    :func:`bagua_jax.exchanged`, and save it with your checkpoints.

    If ``state=`` is a dict of arrays, even an empty one, the new state is a third
    result of the call. If you keep the state in Refs or variables, pass
    ``state=refs or None``: an exchange without state then returns two results, too.

    For complex parameters, wrap the algorithm in
    ``optax.contrib.split_real_and_imaginary``. An exchange without state needs no
    wrapper.

    Args:
        exchange: an algorithm that averages gradients, or a compressor.
        workers: the workers.
        params: the parameters that are differentiated, or their shapes. Of a
            ``flax.nnx`` module these are its ``nnx.Param``; for others pass
            ``nnx.state(model, filter)``.
        saved: a state of the same exchange and parameters, as arrays of any kind, from
            any number of workers. :func:`bagua_jax.resize` converts it if that number
            differs.

    Returns:
        A flat dict, empty if the exchange keeps nothing. Each array has the shape
        [n, ...], counters and keys included, so the spec ``workers.spec`` fits all.
        With ``bagua_jax.sharded(algorithm, shardings)`` they are also sharded inside
        a worker; keep ``jax.tree.map(lambda x: x.sharding, state)`` for them.
        On an abstract mesh, outside of ``jit``, it has only shapes and shardings.

    Raises:
        ValueError: if the algorithm does not average gradients, or if ``saved`` belongs
            to another exchange, to other parameters or to other shards of them.

    Communication:
        None. To convert ``saved``, each process reads all of it into host memory.

    Example:
        >>> from bagua_jax.algorithms import bytegrad
        >>> exchange = bytegrad(axis_name="workers", error_feedback="worker")
        >>> params = {"w": jnp.zeros(5)}
        >>> state = exchange_state(exchange, Workers.simulate(4), params)
        >>> {name: x.shape for name, x in state.items()}
        {'error/worker/w': (4, 5)}
        >>> two = exchange_state(exchange, Workers.simulate(2), params, saved=state)
        >>> two["error/worker/w"].shape
        (2, 5)
    """
    caller = "exchange_state"
    if isinstance(exchange, Compressor):
        _require_a_place(saved or {}, ())
        return {}
    grid, params = Grid.of(workers), trees.trained(trees.without_variables(params))
    shapes = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, wide_dtype(x)), params
    )
    plan = _Plan.of(exchange, workers, shapes, caller)
    if not plan.names:
        _require_a_place(saved or {}, trees.names(plan.types))
        return {}

    def init(_):
        return accepting(exchange).init(
            jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)
        )

    def stacked(traced):  # without a traced argument the program would compile itself
        specs = jax.tree.map(lambda _: workers.spec, plan.types)
        return plan.to_dict(workers.program(init, P(), specs)(traced))

    inner = plan.inner
    records = _records(plan, workers)

    def sharding_of(name):
        spec = P(grid.axes, *inner.get(name, ()))
        return None if grid.mesh is None else NamedSharding(grid.mesh, spec)

    is_abstract = isinstance(grid.mesh, jax.sharding.AbstractMesh)
    if is_abstract and not _is_tracing():
        return {
            name: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding_of(name))
            for name, x in (jax.eval_shape(stacked, 0) | records).items()
        }  # type: ignore[return-value]
    place = (lambda _: None) if is_abstract else sharding_of
    shardings = {name: place(name) for name in plan.names.values()}
    state = jax.jit(stacked, out_shardings=shardings)(0) | records
    if saved is not None:
        state = _continued(plan, workers, params, saved, state)
    return {name: _put(x, place(name)) for name, x in state.items()}


def _records(plan: "_Plan", workers: Workers) -> dict[str, np.ndarray]:
    """Return the entries that say for which nodes and shards a state was made."""
    nodes = workers.shape[0] if len(workers.shape) == 2 else None
    found = {_NODES: nodes, _SHARDS: states.fingerprint(plan.types)}
    n = workers.num_workers
    return {k: np.full(n, x, np.int32) for k, x in found.items() if x is not None}


def _is_tracing() -> bool:
    with mesh_axes.tracing_on(jax.sharding.AbstractMesh((), ())):
        return isinstance(jax.lax.iota(np.int32, 1), Tracer)


def _put(x: Any, sharding: NamedSharding | None) -> jax.Array:
    if sharding is None:
        return jnp.asarray(x)
    if isinstance(x, Tracer) or getattr(x, "sharding", None) == sharding:
        return x
    if isinstance(x, jax.Array) and x.sharding.is_equivalent_to(sharding, x.ndim):
        return jax.device_put(x, sharding)
    whole = _fetch(x)
    return jax.make_array_from_callback(whole.shape, sharding, lambda at: whole[at])


def _fetch(x: Any) -> np.ndarray:
    is_distributed = isinstance(x, jax.Array) and not x.is_fully_addressable
    return np.asarray(processes.fetch(x) if is_distributed else x)


def _is_key(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


class _Plan(NamedTuple):
    """How the state of an algorithm maps to the flat dict that users keep.

    Attributes:
        types: the state on one worker: shapes and dtypes.
        specs: for each leaf, ``P()`` if it is equal on all workers.
    """

    types: Any
    specs: Any

    @classmethod
    def of(cls, exchange: Any, workers: Workers, shapes: Any, caller: str) -> "_Plan":
        """Trace an algorithm, and refuse it unless it averages gradients."""
        if not all(callable(getattr(exchange, k, None)) for k in ("init", "update")):
            raise TypeError(
                f"{caller}: exchange must be an algorithm, such as bytegrad(axis_name="
                f"{workers.axis_name!r}), or a compressor, such as blockwise(8, 128); "
                f"got {exchange!r}. If it is the function itself, call it."
            )

        def init(params):
            state = accepting(exchange).init(params)
            _require_gradient_side(state, caller)
            wrapper.require_inside(state, Grid.of(workers).axes)
            return state

        def step(state, grads, params):
            return exchange.update(grads, state, params)[::-1]

        n = workers.num_workers
        stacks = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct((n, *x.shape), x.dtype), shapes
        )
        found = loops._infer_state(
            workers,
            init,
            step,
            (shapes,),
            (stacks, shapes),
            (workers.spec, P()),
            caller,
        )
        if workers.spec in loops.spec_leaves(found.traced.specs[1]):
            cure = (
                "It must return a mean over the workers, as bytegrad(axis_name="
                f"{workers.axis_name!r}) does."
            )
            if _is_optimizer(found.types):
                cure += " Keep an optimizer in your step."
            elif jaxprs.exchanges(found.traced.jaxpr, workers.axes):
                cure += f" {_OTHER_DOOR}"
            raise ValueError(
                f"{caller}: exchange must give all workers the same gradient, and the "
                f"results of this transform differ between them. {cure}"
            )
        return cls(found.types, found.specs)

    @property
    def names(self) -> dict[int, str]:
        """The name of each leaf by its index, unless the leaf holds nothing."""
        is_empty = placeholders.marks(self.types)
        names = enumerate(trees.names(self.types))
        return {i: name or "state" for i, name in names if not is_empty[i]}

    @property
    def inner(self) -> dict[str, P]:
        """How the devices of a worker shard the arrays of ``sharded``, by name."""
        specs = states.specs_of(self.types)
        return {name: spec for i, name in self.names.items() if (spec := specs[i])}

    def to_dict(self, stacked: Any) -> dict[str, Any]:
        """Flatten a state whose leaves all have a row per worker."""
        leaves = jax.tree.leaves(stacked)
        raw = lambda x: jax.random.key_data(x) if _is_key(x) else x  # noqa: E731
        return {name: raw(leaves[i]) for i, name in self.names.items()}

    def from_dict(
        self, state: Mapping[str, Any], n: int, first: Any, error: str
    ) -> Any:
        """Rebuild the state; ``first`` takes one row of a leaf with equal rows."""
        types, structure = jax.tree.flatten(self.types)
        specs, names, leaves = loops.spec_leaves(self.specs), self.names, []
        for i, (like, spec) in enumerate(zip(types, specs, strict=True)):
            shape = like.shape if spec == P() else (n, *like.shape)
            if i not in names:
                leaves.append(jnp.zeros(shape, like.dtype))
                continue
            raw = jax.eval_shape(jax.random.key_data, like) if _is_key(like) else like
            x = state.get(names[i])
            if x is None or x.shape != (n, *raw.shape):
                found = "is missing" if x is None else f"has the shape {x.shape}"
                wanted = f"{names[i]!r} of the shape {(n, *raw.shape)}"
                raise ValueError(error.format(f"{wanted}, which {found}"))
            x = (first(x) if spec == P() else x).astype(raw.dtype)
            if _is_key(like):
                x = jax.random.wrap_key_data(x, dtype=like.dtype)
            leaves.append(x)
        return structure.unflatten(leaves)


_OTHER_DOOR = (
    "For local steps and gossip, wrap the whole step instead: "
    "bagua_jax.local_training(train_step, algorithm, workers, params=...)."
)


def _is_optimizer(state: Any) -> bool:
    """Return whether a state is optax's own, and that of a chain or with arrays.

    The optimizers of optax are chains. Casts and clipping keep nothing.
    """
    named = [node for node in trees.nodes(state) if hasattr(node, "_fields")]
    packages = {type(node).__module__.partition(".")[0] for node in named}
    is_chain = type(state) is tuple
    return packages == {"optax"} and (is_chain or bool(jax.tree.leaves(state)))


def _require_gradient_side(state: Any, caller: str) -> None:
    """Refuse the algorithms whose state shows that they do not return a gradient."""
    if type(state) is tuple and any(map(_is_optimizer, state[1:])):
        raise ValueError(
            f"{caller}: exchange must return a gradient, and this chain ends in an "
            "optimizer of optax, whose result is an update. Pass the algorithm alone, "
            "and keep the optimizer in your step."
        )
    modules = {type(node).__module__ for node in trees.nodes(state)}
    placements: dict[str, set[str]] = {}
    for entry in REGISTRY.values():
        placements.setdefault(entry.factory.__module__, set()).add(entry.placement)
    for module in sorted(modules & placements.keys()):
        name = module.rpartition(".")[2]
        if placements[module] == {"optimizer"}:
            raise ValueError(
                f"{caller}: exchange must return a gradient, and {name} is an "
                "optimizer that returns an update. Use it as your optimizer, with tx "
                "= bagua_jax.spread(optimizer, workers), and leave out exchange=."
            )
        if not placements[module] & {"gradient", "optimizer"}:
            raise ValueError(
                f"{caller}: exchange must give all workers the same gradient, and "
                f"{name} lets their models differ. {_OTHER_DOOR}"
            )


def _continued(
    plan: _Plan, workers: Workers, params: Any, saved: Mapping[str, Any], fresh: Any
) -> dict[str, Any]:
    """Convert a saved state to the workers of a fresh one."""
    saved = {name: _read(x) for name, x in saved.items()}

    def has_same(name):
        found = [_fetch(x[name]).flat[0] for x in (saved, fresh) if name in x]
        return not found or found == found[:1] * 2

    if not has_same(_SHARDS):
        raise ValueError(f"exchange_state: in saved, {states.OTHER_SHARDS}")
    shapes = {name: np.shape(x) for name, x in saved.items()}
    if has_same(_NODES) and all(shapes.get(k) == x.shape for k, x in fresh.items()):
        _require_a_place(saved, [*fresh, *trees.names(plan.types)])
        own = {
            k: x if isinstance(x, jax.Array) else _fetch(x) for k, x in saved.items()
        }
        return {name: own[name].astype(x.dtype) for name, x in fresh.items()}
    saved = {name: _fetch(x) for name, x in saved.items()}
    count = max((len(x) for x in saved.values() if x.ndim), default=0)
    nodes = int(saved[_NODES][0]) if _NODES in saved else None
    error = (
        "exchange_state: saved must have {}. Pass the state of the same exchange and "
        "the same parameters, or start without it."
    )
    shape = (count,) if nodes is None else (nodes, count // nodes)
    before = plan._replace(types=_owned.types_on(shape, plan.types))
    likes = {
        k: jax.ShapeDtypeStruct((count, *x.shape[1:]), x.dtype)
        for k, x in fresh.items()
    }
    saved = factors.recut(saved, likes)
    saved = layouts.to_own_parts(saved, _owned.types_on(shape, plan.types, (count,)))
    old = before.from_dict(saved, count, lambda x: x[0], error)
    _require_a_place(saved, [*fresh, *trees.names(plan.types)])
    if shape == workers.shape:
        return {name: saved[name].astype(x.dtype) for name, x in fresh.items()}
    n = workers.num_workers
    new = plan.from_dict(
        {k: _fetch(x) for k, x in fresh.items()}, n, lambda x: x[0], ""
    )
    axes = P("workers") if nodes is None else P(("node", "local"))
    specs = jax.tree.map(lambda spec: spec if spec == P() else axes, plan.specs)
    model = jax.tree.map(
        lambda x: _fetch(x) if isinstance(x, jax.Array) else np.zeros(x.shape, x.dtype),
        params,
    )
    specs = jax.tree.map(lambda _: P(), model), specs
    _, new = resizing.resize((model, old), specs, (model, new), workers=n, nodes=nodes)
    stack = lambda x, s: jnp.broadcast_to(x, (n, *x.shape)) if s == P() else x  # noqa: E731
    return fresh | plan.to_dict(jax.tree.map(stack, new, plan.specs))


def _require_a_place(saved: Mapping[str, Any], names: Iterable[str]) -> None:
    """Refuse saved entries that a state with these names would drop."""
    known = {*names, _NODES, _SHARDS}
    if lost := [name for name, x in saved.items() if name not in known and np.size(x)]:
        raise ValueError(
            f"exchange_state: saved has {', '.join(map(repr, lost[:3]))}"
            f"{' and more' * (len(lost) > 3)}, for which this exchange has no place. "
            "Pass the exchange and the parameters that it was saved with. To "
            "give these entries up, delete them from saved."
        )


def _is_cell(x: Any) -> bool:
    """Return whether x is a ``jax.Ref`` or an ``nnx.Variable``."""
    variable = getattr(sys.modules.get("flax.nnx"), "Variable", ())
    return isinstance(x, variable) or isinstance(jax.typeof(x), AbstractRef)


def _read(x: Any) -> Any:
    return x[...] if _is_cell(x) else x


def is_in_place(state: Any) -> bool:
    """Return whether the leaves of a state are cells, which the call writes to."""
    return any(_is_cell(state[name]) for name in state)


def has_memory(state: Any) -> bool:
    """Return whether a state has floats, which may be in the units of gradients."""
    return any(jnp.issubdtype(state[name].dtype, jnp.floating) for name in state or ())


def for_complex(exchange: Any, state: Any, params: Any) -> Any:
    """Return an algorithm that takes the complex parameters, if there are any.

    Returns:
        ``None`` if that would need another state than the user has.
    """
    params = jax.tree.map(loops.shape_of, trees.without_variables(params))
    if not any(map(is_complex, jax.tree.leaves(params))):
        return exchange
    if not state:
        return optax.contrib.split_real_and_imaginary(exchange)
    try:
        nodes = trees.nodes(jax.eval_shape(exchange.init, params))
    except ValueError:  # as all algorithms of this library do
        return None
    split = optax.contrib.SplitRealAndImaginaryState
    return exchange if any(isinstance(node, split) for node in nodes) else None


def average(
    grid: Grid,
    exchange: Any,
    state: Any,
    params: Any,
    terms: Any,
    loss_scale: Any,
    caller: str,
) -> tuple[Any, dict[str, Any]]:
    """Add up the terms of the gradients with an algorithm.

    Args:
        grid: the workers.
        exchange: the algorithm.
        state: its state, as :func:`exchange_state` makes it; or ``None``.
        params: the parameters; ``None`` for those whose gradient is not exchanged.
        terms: a list with the :class:`.values.Terms` of each leaf of ``params``.
        loss_scale: a factor of the terms that the algorithm must not see, or ``None``.
        caller: named in messages.

    Returns:
        The sum of the parts of each leaf, and the new state. Cells are written, too.
    """
    workers, structure = grid.workers, jax.tree.structure(params)
    params = jax.tree.map(lambda x: x.astype(wide_dtype(x)), params)
    plan = _Plan.of(exchange, workers, jax.tree.map(loops.shape_of, params), caller)
    cells = {name: state[name] for name in state or ()}
    held = {name: _read(x) for name, x in cells.items()}
    held = arguments.expect_stacked(grid, held, plan.inner, caller)
    error = (
        f"{caller}: this exchange keeps state, and needs {{}}. Pass "
        "state=bagua_jax.exchange_state(exchange, workers, params), with saved= if it "
        "comes from another number of workers. Or use a compressor as the exchange, "
        "such as blockwise(8, 128), which keeps no state."
    )
    held = {name: _placed(grid, x) for name, x in held.items()}
    old = plan.from_dict(held, grid.n, lambda x: _own_row(grid, x), error)

    scale = None if loss_scale is None or not plan.names else jnp.asarray(loss_scale)
    # The parts add up to the gradient, and an algorithm averages. An encoder multiplies
    # them by n as it reads them. The exact mean has none, so its reader multiplies.
    is_linear = facts.of(exchange).is_linear

    def as_gradient(t: Terms) -> jax.Array:
        # n times a part may overflow float16. State is kept in float32 or wider.
        parts = t.as_sent()
        is_narrow = parts.dtype == jnp.bfloat16 and not plan.names
        parts = parts.astype(parts.dtype if is_narrow else wide_dtype(parts))
        parts = parts if is_linear else grid.n * parts
        return parts if scale is None else parts / scale.astype(parts.dtype)

    def step(old, grads, params):
        with _guard.off():
            means, new = sharding._update_of(exchange, old)(grads, old, params)
        if not plan.names:
            return new, means, True
        checked = exchange, grads, means, workers.axis_name
        return new, means, guard.is_finite(*checked, is_sharded=bool(plan.inner))

    stacks = jax.tree.map(lambda _: workers.spec, plan.types)
    out_specs = stacks, jax.tree.map(lambda _: P(), params), P()
    program = workers.program(step, (plan.specs, workers.spec, P()), out_specs)
    watch = discarded.Watch(trees.names(params), jax.tree.leaves(params), caller)
    with jax.named_scope(SCOPE):
        grads = list(map(as_gradient, terms))
        if grid.mesh is not None and grid.n > 1:
            grads = watch.inputs(grads)
        grads = structure.unflatten(grads)
        new, means, is_finite = debugging.watched(program)(old, grads, params)
        new = {
            k: mesh_axes.typed_like(x, held[k]) for k, x in plan.to_dict(new).items()
        }
        if new:
            means, new = guard.applied(is_finite, means, new, held)
    means = watch.results(jax.tree.leaves(means))
    if is_linear:
        means = [grid.n * x.astype(wide_dtype(x)) for x in means]
    if scale is not None:
        means = [x * scale.astype(x.dtype) for x in means]
    new = {name: grid.place(x) for name, x in new.items()}
    for name in filter(lambda name: _is_cell(cells[name]), new):
        cells[name][...] = mesh_axes.typed_like(new[name], _read(cells[name]))
    return means, held | new


def _placed(grid: Grid, x: Any) -> Any:
    """Place a state's array, such as a restored one, unless its shape is wrong."""
    return grid.place(x) if np.shape(x)[:1] == (grid.n,) else x


def _own_row(grid: Grid, rows: jax.Array) -> jax.Array:
    """Let each worker use its own row of equal rows, so that nothing is sent."""
    if grid.mesh is None:
        return rows[0]
    return jax.shard_map(
        lambda rows: rows[0],
        mesh=grid.mesh,
        in_specs=P(grid.axes),
        out_specs=P(),
        axis_names=set(grid.axes),
        check_vma=False,
    )(rows)
