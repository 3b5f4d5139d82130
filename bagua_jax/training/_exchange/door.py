"""Wrap a gradient function, so that it exchanges its gradients."""

import contextlib
import dataclasses
import functools
import itertools
import re
import statistics
import sys
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.core import Tracer

from bagua_jax import buckets
from bagua_jax._internal import debugging, facts, mesh_axes, warning
from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.mesh_axes import Layout
from bagua_jax._internal.workarounds import sharded_products
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.primitives import _encoding
from bagua_jax.training import sharding
from bagua_jax.training._exchange import (
    arguments,
    choosing,
    codecs,
    gradient,
    keras_fit,
    linearity,
    pipeline,
    signatures,
    transforms,
    trees,
)
from bagua_jax.training._exchange.gradient import Call
from bagua_jax.training._exchange.grid import Grid
from bagua_jax.training._exchange.sums import is_inexact
from bagua_jax.training._exchange.values import Gradient
from bagua_jax.training._per_worker import mapping, meshes
from bagua_jax.training._per_worker.specs import shape_of
from bagua_jax.training._shards import states
from bagua_jax.training.workers import Workers

_QUERIES_AND_KEYS = [  # as in query, q_proj, to_q, wq, qkv and c_attn
    re.compile(rf"(^|[/_.])({word}|w?{word[0]}|w?qkv|c_attn)($|[/_.])", re.IGNORECASE)
    for word in ("query", "key")
]
_MATRICES = 3  # of typical size fill a message
_MESSAGES = 8  # large or sharded gradients outside of a scan leave in this many parts


def exchanged(
    grad_fn: Callable[..., tuple[Any, Any]],
    workers: Workers,
    *,
    exchange: optax.GradientTransformation | Compressor,
    state: Any = None,
    batch: Any = None,
    batch_spec: Any = None,
    shardings: Any = None,
    gather_weights: Any = None,
    loss_scale: jax.typing.ArrayLike | None = None,
) -> Callable[..., tuple[Any, ...]]:
    """Let any pure gradient function exchange its gradients.

    This is :func:`bagua_jax.value_and_grad` with ``exchange=``, for a function that you
    have differentiated yourself. A ``lax.scan`` that adds up the gradients of
    micro-batches then exchanges only their total. Clip or measure gradients outside of
    ``grad_fn``: inside, XLA has to sum them first.

    Args:
        grad_fn: ``grad_fn(params, ...) -> (value, grads)``, of the global batch.
            ``grads`` has an array for each array of floats in ``params``. Or a built
            Keras model, which is changed in place and returned: its ``fit`` then
            exchanges the gradients, and its saved weights hold the exchange's state.
        workers: the workers along which the batch is sharded.
        exchange: an algorithm that averages gradients, or a stateless compressor.
        state: see :func:`bagua_jax.value_and_grad`, as for the other arguments.
        batch: the arrays of the batch.
        batch_spec: their ``PartitionSpec``.
        shardings: the shardings of ``params``.
        gather_weights: a compressor for parameters that are sharded over the workers.
        loss_scale: the factor by which ``grad_fn`` has multiplied its gradients.

    Returns:
        A function of ``grad_fn``'s arguments that returns ``(value, grads)``, or
        ``(value, grads, state)`` if ``state`` holds arrays.

    Raises:
        ValueError: when called, if ``grad_fn`` does not return a value and gradients;
            and as :func:`bagua_jax.value_and_grad` does.

    Communication:
        That of ``exchange``, once per call. Gradients that are sharded over the workers
        are exchanged once per micro-batch, so that their total stays sharded.

    Example:
        >>> from bagua_jax.algorithms import gradient_allreduce
        >>> loss_fn = lambda w, x: jnp.mean((w - x) ** 2)
        >>> def total(w, xs):  # xs: three micro-batches of four rows
        ...     def add(total, x):
        ...         new = jax.value_and_grad(loss_fn)(w, x)
        ...         return jax.tree.map(jnp.add, total, new), None
        ...     return jax.lax.scan(add, (0.0, jnp.zeros_like(w)), xs)[0]
        >>> exact = gradient_allreduce(axis_name="workers")
        >>> take = exchanged(total, Workers.simulate(2), exchange=exact)
        >>> float(take(jnp.zeros(()), jnp.arange(12.0).reshape(3, 4))[1])
        -33.0
    """
    options = {
        "exchange": exchange,
        "state": state,
        "batch": batch,
        "batch_spec": batch_spec,
        "shardings": shardings,
        "gather_weights": gather_weights,
        "loss_scale": loss_scale,
    }
    run = _make(workers, "exchanged", **options)
    if isinstance(grad_fn, getattr(sys.modules.get("keras"), "Model", ())):
        return keras_fit.adopt(grad_fn, workers, exchanged, **options)
    return functools.partial(run, grad_fn)


def gradients(workers: Any, caller: str, **options: Any) -> signatures.Take:
    """Return the function that differentiates a loss and exchanges its gradients.

    Args:
        workers: the workers.
        caller: named in messages.
        **options: the keywords of :func:`exchanged`.
    """
    run = _make(workers, caller, **options)

    def take(loss_fn, params, others):
        grad_fn = jax.value_and_grad(
            lambda arrays, others: loss_fn(trees.with_trained(params, arrays), others),
            has_aux=True,
        )
        return run(grad_fn, trees.trained(params), others)

    return take


def _make(
    workers: Workers,
    caller: str,
    *,
    exchange: Any,
    state: Any,
    batch: Any,
    batch_spec: Any,
    shardings: Any,
    gather_weights: Any,
    loss_scale: Any,
) -> Callable[..., tuple[Any, ...]]:
    """Check the options; return ``run(grad_fn, params, *args, **kwargs)``."""
    if not isinstance(workers, Workers):
        raise ValueError(
            f"{caller}: exchange= needs the workers, such as Workers.on(mesh, 'data'); "
            f"got {workers!r}. In a program of one worker (shard_map, pmap, vmap), "
            "call the algorithm where the pmean of the gradients was: grads, state = "
            "exchange.update(grads, state). If nothing reads the mean gradient, you "
            "can also chain the algorithm before your optimizer."
        )
    grid, price = Grid.of(workers), choosing.Price.of(exchange)
    if price.codec:
        _check_compressor(exchange, "exchange", caller)
        _check_nodes(grid, exchange, caller)
    is_leaf = lambda x: isinstance(x, Compressor | optax.GradientTransformation)  # noqa: E731
    for_weights = {id(x): x for x in jax.tree.leaves(gather_weights, is_leaf=is_leaf)}
    for compressor in for_weights.values():
        _check_compressor(compressor, "gather_weights", caller)
    # A compressor that sends more than float32, such as topk(0.9), is not exact.
    is_exact = {price.share, *map(facts.share_of, for_weights.values())} == {1}

    def run(grad_fn, params, /, *args, **kwargs):
        _require_global_view(grid, caller)
        arrays = trees.trained(params)
        types = jax.tree.map(shape_of, trees.without_variables(arrays))  # no tracers
        first = _first_state(grid, exchange, types)
        wrapped = _wrapped_layouts(grid, first, types)
        layouts, gathers = _layouts(grid, arrays, shardings, caller), None
        if wrapped and shardings is None:
            layouts = wrapped
        if gather_weights is not None:
            gathers = trees.compressors_of(arrays, gather_weights, caller)
            if grid.size(grid.far) > 1:
                _require_sharded(grid, layouts, caller)
        complain = functools.partial(_of_algorithm, grid, first, wrapped)
        if price.codec:
            complain = functools.partial(_of_compressor, layouts)
        call = Call(grad_fn, params, args, kwargs, batch, batch_spec, caller)
        traced = gradient.trace(call, grid, layouts, complain, gathers)
        _check_unreduced(grid, traced, caller)
        is_plain = False
        if price.share is not None and len(grid.axes) == 1 and grid.mesh is not None:
            names, may_skip = trees.names(arrays), is_exact and not state
            # With this many axes, only the interpreter keeps XLA's products right.
            may_skip &= not sharded_products.is_at_risk(grid.mesh, grid.axes)
            traced, is_plain = _check_devices(grid, traced, names, may_skip, caller)
        if loss_scale is None and not price.codec and transforms.has_memory(state):
            _check_scale(traced, caller)
        _check_ranges(exchange, arrays, caller)
        if price.codec and not is_exact:
            _watch_inputs(price.codec, traced, arrays)
        able = (
            exchange if price.codec else transforms.for_complex(exchange, state, arrays)
        )

        def compute():
            """Return the value's arrays, the gradients, and the terms to be added."""
            senders = codecs.Codecs(grid, price.codec, bool(for_weights))
            found, names = traced.run(senders), trees.names(arrays)
            choosing.require_sum(grid, found.crossings, traced.closed.jaxpr, caller)
            at = choosing.choose(
                grid, found, names, traced.layouts, price, caller, bool(able), state
            )
            sums = _scatter(senders, found, at, traced.layouts) if price.codec else {}
            grads = [sums.get(i, jnp.asarray(v.x)) for i, v in enumerate(found.leaves)]
            terms = {i: t for i in at if i not in sums and (t := found.leaves[i].terms)}
            return found.arrays, grads, terms

        def scheduled():
            has_messages = grid.mesh is not None and (price.codec or for_weights)
            return pipeline.run(compute) if has_messages else compute()

        def with_exchange():
            value, grads, terms = scheduled()
            new = {} if price.codec else dict(state or {})
            if terms:
                chosen = trees.select(arrays, [i in terms for i in range(len(grads))])
                pure, own = trees.without_variables(chosen), [*terms.values()]
                means, new = transforms.average(
                    grid, able or exchange, state, pure, own, loss_scale, caller
                )
                for (i, t), x in zip(terms.items(), means, strict=True):
                    grads[i] = t.with_rest(x.astype(grads[i].dtype), grads[i])
            return value, grads, new

        run_plain = functools.partial(traced.run_plain, grid)
        plain = lambda: (*run_plain(), {})  # noqa: E731
        if isinstance(is_plain, bool):
            with debugging.locating(run_plain, lambda: scheduled()[:2]):
                value, grads, new = plain() if is_plain else with_exchange()
        else:  # a constant when the step is lowered, so XLA keeps only one branch
            value, grads, new = lax.cond(is_plain, plain, with_exchange)
        results = traced.value(value), traced.structure.unflatten(grads)
        is_returned = state is not None and not transforms.is_in_place(state)
        return (*results, new) if is_returned else results

    return run


def _check_unreduced(grid: Grid, traced: gradient.Traced, caller: str) -> None:
    """Warn if the function defers its sums over the workers by JAX's types."""
    if grid.n == 1 or not mesh_axes.is_explicit(grid.mesh):
        return
    outer = traced.closed.jaxpr.eqns
    eqns = itertools.chain(outer, *map(forms.equations_in, outer))
    shardings = (getattr(v.aval, "sharding", None) for e in eqns for v in e.outvars)
    if any(s is not None and s.spec.unreduced & set(grid.far) for s in shardings):
        warning.warn(
            f"{caller}: the gradients have an unreduced type, so JAX may sum them "
            "again after the exchange, and send more than the plain step. Remove "
            "reduced= and unreduced= from your specs. To exchange micro-batches only "
            "once, put bagua_jax.exchanged around their loop."
        )


def _check_devices(
    grid: Grid, traced: gradient.Traced, names: list[str], is_exact: bool, caller: str
) -> tuple[gradient.Traced, Any]:
    """Warn, once shardings are known, if several devices send the same gradients.

    Returns:
        The call, and whether to run it without its exchange. An exact one would only
        send more than XLA's sum over all devices.
    """
    triples = zip(names, traced.params, traced.layouts, strict=True)
    params = {name: (v.x.nbytes, layout) for name, v, layout in triples if not v.rows}
    batch = {i: v.x for i, v in enumerate(traced.consts) if v.rows}
    more = " Until then, an exact exchange is left out, and XLA sums." * is_exact
    xs, has_warned = arguments.expect_one_device_per_row(
        grid, [*batch.values()], params, caller, more
    )
    consts = list(traced.consts)
    for i, x in zip(batch, xs, strict=True):
        consts[i] = dataclasses.replace(consts[i], x=x)
    return traced._replace(consts=consts), is_exact and has_warned


def _watch_inputs(compressor: Compressor, traced: gradient.Traced, params: Any) -> None:
    """Refuse a derivative of the call; inside of it, unused code is removed."""
    inputs = *jax.tree.leaves(params), *traced.closed.consts
    arrays = [x for x in inputs if isinstance(x, Tracer) and isinstance(x, jax.Array)]
    if floats := [x for x in arrays if jnp.issubdtype(x.dtype, jnp.inexact)]:
        _encoding.refuse_derivatives(compressor, *floats)


def _check_ranges(exchange: Any, params: Any, caller: str) -> None:
    """Warn if the queries and keys of attention would be rounded with other arrays."""
    limit = facts.of(exchange).shared_range
    pairs = zip(trees.names(params), jax.tree.leaves(params), strict=True)
    small = [name for name, x in pairs if x.nbytes < limit and x.ndim > 1]
    found = [next(filter(kind.search, small), None) for kind in _QUERIES_AND_KEYS]
    if all(found):
        warning.warn(
            f"{caller}: with block=None, bytegrad rounds a bucket in one range. The "
            f"gradients of a new transformer's {' and '.join(dict.fromkeys(found))} "  # type: ignore[arg-type]
            "are far smaller than the others, so most of their elements may become "
            "zero. Leave out block=None; the blocks send 6 % more bytes."
        )


def _check_scale(traced: gradient.Traced, caller: str) -> None:
    """Refuse gradients that are all multiplied by a number that may change."""
    closed = traced.closed
    pairs = zip(closed.consts, closed.jaxpr.constvars, strict=True)
    scalars = [
        i
        for i, (x, var) in enumerate(pairs)
        if isinstance(x, Tracer | jax.Ref) and is_inexact(var) and not var.aval.shape
    ]
    if scalars and linearity.has_factor(closed, scalars, len(traced.params)):
        raise ValueError(
            f"{caller}: all gradients are multiplied by a number that the step gets, "
            "as by a dynamic loss scale, and the exchange keeps state in the units of "
            "the gradients. That state is wrong after each change of the scale. Pass "
            "the scale as loss_scale=. If your step does not divide the gradients by "
            "this number, pass loss_scale=1."
        )


def _check_compressor(compressor: Any, argument: str, caller: str) -> None:
    if not isinstance(compressor, Compressor):
        raise TypeError(
            f"{caller}: {argument} must be a compressor, such as blockwise(8, 128); "
            f"got {type(compressor).__name__}."
        )
    name = compressor.facts.name
    cure = "Use exchange=compressed_mean(compressor, axis_name=...), with state=."
    if argument == "gather_weights":
        cure = "Use blockwise(8, 128)."
    if compatibility.is_stateful(compressor):
        raise ValueError(
            f"{caller}: {argument} must be a stateless compressor, and {name} keeps "
            f"state between steps. {cure}"
        )
    verdict = compatibility.judge(compressor, compatibility.FRESH, 2**16)
    if verdict.kind == "refused":
        raise ValueError(
            f"{caller}: {argument}={name} is biased, and nothing feeds its error back, "
            f"so training would stall: {verdict.reason}. {verdict.cure or cure}"
        )


def _check_nodes(grid: Grid, compressor: Compressor, caller: str) -> None:
    """Warn if a flat exchange puts more through a network card than bfloat16 does."""
    workers = grid.workers
    if len(workers.shape) == 2 or not isinstance(workers.mesh, jax.sharding.Mesh):
        return
    devices = meshes.device_groups(workers.mesh, workers.axes)[:, 0]
    nodes = len({device.process_index for device in devices})
    like = jax.ShapeDtypeStruct((2**16,), jnp.float32)
    share = compressor.facts.payload_bytes(like) / 2**17  # of bfloat16
    is_torus = devices[0].platform == "tpu"  # its hosts have no card of their own
    if nodes > 1 and share < 1 and share * grid.n > 1.1 * nodes and not is_torus:
        warning.warn(
            f"{caller}: the {grid.n} workers are in {nodes} processes. If these are "
            "nodes, a flat exchange sends more between them than an all-reduce in "
            "bfloat16, which sums inside each node first. Name the nodes: "
            f"Workers.on(mesh, {workers.axis_name!r}, nodes={nodes})."
        )


def _require_global_view(grid: Grid, caller: str) -> None:
    if mapped := set(jax.sharding.get_abstract_mesh().manual_axes) & set(grid.axes):
        raise ValueError(
            f"{caller}: exchange= is for a loss of the global batch, and shard_map "
            f"maps the axis {mapped.pop()!r} here. Use "
            f"bagua_jax.value_and_grad(loss_fn, {grid.workers.axis_name!r}), and chain "
            "the algorithm before the optimizer."
        )


def _layouts(grid: Grid, params: Any, shardings: Any, caller: str) -> list[Layout]:
    """Return the layout of each parameter, from ``shardings`` or from the array."""
    leaves = jax.tree.leaves(params)
    if shardings is not None:
        found = trees.shardings_of(params, shardings, caller)
    else:
        known = [jax.typeof(x) if isinstance(x, Tracer) else x for x in leaves]
        found = [getattr(x, "sharding", None) for x in known]
    layouts = [grid.layout(s, x.ndim) for s, x in zip(found, leaves, strict=True)]
    for name, x, layout in zip(trees.names(params), leaves, layouts, strict=True):
        if len(layout) > x.ndim:
            raise ValueError(
                f"{caller}: shardings has {len(layout)} entries for the parameter "
                f"{name!r} of the shape {x.shape}. Give each parameter its own spec."
            )
    return layouts


def _require_sharded(grid: Grid, layouts: Sequence[Layout], caller: str) -> None:
    if not any(a in grid.far for layout in layouts for axes in layout for a in axes):
        raise ValueError(
            f"{caller}: gather_weights compresses parameters that are sharded over "
            f"{grid.far}, and none is known to be. Pass their shardings, made outside "
            "of jit: shardings=jax.tree.map(lambda x: x.sharding, params). If they are "
            "replicated, leave out gather_weights."
        )


def _first_state(grid: Grid, exchange: Any, params: Any) -> Any:
    """Return the types of an algorithm's state, if a worker has several devices."""
    if (
        isinstance(exchange, Compressor)
        or grid.mesh is None
        or grid.mesh.size == grid.n
    ):
        return None
    specs = [jax.P()] * len(jax.tree.leaves(params))
    # The trace of the exchange raises these again, if they concern what it gets.
    with contextlib.suppress(AttributeError, TypeError, ValueError):
        return mapping.trace(grid.workers, exchange.init, (params,), specs).types


def _wrapped_layouts(grid: Grid, state: Any, params: Any) -> list[Layout] | None:
    """Return the layouts that ``sharded`` was given, if it has all parameters."""
    specs = {k: x for p in states.plans_in(state) for k, x in p.param_specs.items()}
    names = trees.names(params)
    if not specs or not specs.keys() >= set(names):
        return None
    return [grid.layout(specs[name]) for name in names]


def _of_compressor(layouts: list[Layout], i: int, real: Layout) -> str | None:
    """Explain what the real layout of parameter i costs, if another was assumed."""
    if [*filter(None, real)] == [*filter(None, layouts[i])]:
        return None
    return (
        "The exchange assumed another sharding, so it sends more than it needs to. "
        "Pass shardings=jax.tree.map(lambda x: x.sharding, params), made outside "
        "of jit."
    )


def _of_algorithm(
    grid: Grid, state: Any, wrapped: list[Layout] | None, i: int, real: Layout
) -> str | None:
    """Explain what the real layout of parameter i costs, if an algorithm ignores it."""
    if not any(real):
        return None
    if wrapped and not grid.has_workers(real):
        if real + ((),) * (len(wrapped[i]) - len(real)) == wrapped[i]:
            return None
        return (
            "bagua_jax.sharded was given another sharding, so each step moves its "
            "gradient. Pass it jax.tree.map(lambda x: x.sharding, params)."
        )
    if not grid.has_workers(real) and sharding._is_in(state):
        return None
    codec = (
        "A compressor follows the shardings: exchange=blockwise(8, 128), "
        "shardings=param_shardings."
    )
    outer, wrapper = grid.axes[0], ""
    if not any(outer in axes for axes in real):
        wrapper = (
            "Let each device exchange its own shards: algorithm = "
            "bagua_jax.sharded(algorithm, param_shardings)"
        )
        if grid.has_workers(real):
            wrapper += f", with Workers.on(mesh, {outer!r}) and axis_name={outer!r}"
        wrapper += ". "
    return (
        "An algorithm works on whole gradients, so each device holds and sends all "
        f"of them. {wrapper}{codec}"
    )


def _scatter(
    senders: codecs.Codecs, found: Gradient, at: list[int], layouts: list[Layout]
) -> dict[int, jax.Array]:
    """Exchange gradients in groups, in the order in which they are computed."""
    leaves: list[Any] = found.leaves
    at = sorted(at, key=lambda i: leaves[i].terms.sums.bit_length())
    sizes = [leaves[i].x.nbytes for i in at]
    matrices = [size for i, size in zip(at, sizes, strict=True) if leaves[i].x.ndim > 1]
    # A message of about one layer travels while the next one is computed.
    layer = _MATRICES * statistics.median(matrices or [0])
    limit = max(buckets.DEFAULT_BUCKET_BYTES, min(layer, sum(sizes) / _MESSAGES))
    if any(senders.grid.has_workers(layouts[i]) for i in at):
        # Each device holds a whole gradient until its message leaves.
        limit = min(limit, sum(v.x.nbytes for v in leaves) / _MESSAGES)
    sums = {}
    for group in (at[part] for part in codecs.groups_of(sizes, limit)):
        terms, likes = [leaves[i].terms for i in group], [leaves[i].x for i in group]
        totals = senders.scatter(terms, [layouts[i] for i in group], likes)
        sums.update(zip(group, totals, strict=True))
    return sums
