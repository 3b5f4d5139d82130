"""Wrap a gradient function, so that it exchanges its gradients."""

import functools
import sys
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.core import Tracer

from bagua_jax import buckets
from bagua_jax._internal import warning
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.training._exchange import (
    codecs,
    gradient,
    keras_fit,
    signatures,
    transforms,
    trees,
)
from bagua_jax.training._exchange.gradient import Call, Gradient
from bagua_jax.training._exchange.grid import Grid, Layout
from bagua_jax.training._exchange.values import union
from bagua_jax.training._per_worker import meshes
from bagua_jax.training.sharding import ShardedState
from bagua_jax.training.workers import Workers

_NEGLIGIBLE = 4096  # bytes of sums that XLA needs anyway, such as gains of batch norms
_MESSAGES = 8  # sharded gradients outside of a scan leave in at least this many parts


def exchanged(
    grad_fn: Callable[..., tuple[Any, Any]],
    workers: Workers,
    *,
    exchange: optax.GradientTransformation | Compressor,
    state: Any = None,
    batch: Any = None,
    batch_spec: Any = None,
    shardings: Any = None,
    gather_weights: Compressor | None = None,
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
    options = exchange, state, batch, batch_spec, shardings, gather_weights
    run = _make(workers, *options, "exchanged")
    if isinstance(grad_fn, getattr(sys.modules.get("keras"), "Model", ())):
        return keras_fit.adopt(
            grad_fn,
            workers,
            exchanged,
            exchange=exchange,
            state=state,
            batch=batch,
            batch_spec=batch_spec,
            shardings=shardings,
            gather_weights=gather_weights,
        )
    return functools.partial(run, grad_fn)


def gradients(workers: Any, *options: Any) -> signatures.Take:
    """Return the function that differentiates a loss and exchanges its gradients.

    Args:
        workers: the workers.
        *options: the keywords of :func:`exchanged` in their order, and the caller.
    """
    run = _make(workers, *options)

    def take(loss_fn, params, others):
        grad_fn = jax.value_and_grad(
            lambda arrays, others: loss_fn(trees.with_trained(params, arrays), others),
            has_aux=True,
        )
        return run(grad_fn, trees.trained(params), others)

    return take


def _make(
    workers: Workers,
    exchange: Any,
    state: Any,
    batch: Any,
    batch_spec: Any,
    shardings: Any,
    gather_weights: Compressor | None,
    caller: str,
) -> Callable[..., tuple[Any, ...]]:
    """Check the options; return ``run(grad_fn, params, *args, **kwargs)``."""
    if not isinstance(workers, Workers):
        raise ValueError(
            f"{caller}: exchange= needs the workers, such as Workers.on(mesh, 'data'); "
            f"got {workers!r}. In a program of one worker (shard_map, pmap, vmap), "
            "chain the algorithm before your optimizer instead."
        )
    grid, is_codec = Grid.of(workers), isinstance(exchange, Compressor)
    if is_codec:
        _check_compressor(exchange, "exchange", caller)
        _check_nodes(grid, exchange, caller)
    if gather_weights is not None:
        _check_compressor(gather_weights, "gather_weights", caller)

    def run(grad_fn, params, /, *args, **kwargs):
        _require_global_view(grid, caller)
        arrays = trees.trained(params)
        layouts = _layouts(grid, arrays, shardings, caller)
        if gather_weights is not None and grid.size(grid.far) > 1:
            _require_sharded(grid, layouts, caller)
        senders = codecs.Codecs(grid, exchange if is_codec else None, gather_weights)
        complain = functools.partial(_complain, grid, exchange, layouts, arrays)
        call = Call(grad_fn, params, args, kwargs, batch, batch_spec, caller)
        found = gradient.evaluate(call, senders, layouts, complain)
        at = _choose(grid, found, trees.names(arrays), layouts, caller)

        grads, new = [jnp.asarray(v.x) for v in found.leaves], {}
        if is_codec:
            sums = _scatter(senders, found, at, layouts)
        elif at:
            chosen = trees.select(arrays, [i in at for i in range(len(grads))])
            terms = [found.leaves[i].terms for i in at]
            pure = trees.without_variables(chosen)
            means, new = transforms.average(grid, exchange, state, pure, terms, caller)
            sums = {
                i: t.with_rest(x.astype(grads[i].dtype), grads[i])  # type: ignore[union-attr]
                for i, t, x in zip(at, terms, means, strict=True)
            }
        else:
            sums, new = {}, dict(state or {})
        grads = found.structure.unflatten(sums.get(i, g) for i, g in enumerate(grads))
        if state is None or transforms.is_in_place(state):
            return found.value, grads
        return found.value, grads, new

    return run


def _check_compressor(compressor: Any, argument: str, caller: str) -> None:
    if not isinstance(compressor, Compressor):
        raise TypeError(
            f"{caller}: {argument} must be a compressor, such as blockwise(8, 128, "
            f"keep_zero=True); got {type(compressor).__name__}."
        )
    name = compressor.facts.name
    cure = "Use exchange=compressed_mean(compressor, axis_name=...), with state=."
    if argument == "gather_weights":
        cure = "Use blockwise(8, 128, keep_zero=True)."
    if compatibility.is_stateful(compressor):
        raise ValueError(
            f"{caller}: {argument} must be a stateless compressor, and {name} keeps "
            f"state between steps. {cure}"
        )
    if compatibility.judge(compressor, compatibility.FRESH, 2**16).kind == "refused":
        warning.warn(
            f"{caller}: {argument}={name} is biased, and nothing feeds its error back, "
            f"so training may stall. {cure}"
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


def _complain(
    grid: Grid, exchange: Any, layouts: list[Layout], params: Any, i: int, real: Layout
) -> str | None:
    """Explain what the real layout of parameter i costs, if the exchange ignores it."""
    if isinstance(exchange, Compressor):
        if [*filter(None, real)] == [*filter(None, layouts[i])]:
            return None
        return (
            "The exchange assumed another sharding, so it sends more than it needs to. "
            "Pass shardings=jax.tree.map(lambda x: x.sharding, params), made outside "
            "of jit."
        )
    if not any(real):
        return None
    if not grid.has_workers(real):
        state = jax.eval_shape(exchange.init, trees.without_variables(params))
        if any(isinstance(node, ShardedState) for node in trees.nodes(state)):
            return None
    return (
        "An algorithm compresses whole gradients, so each device holds and sends all "
        "of them. A compressor follows the shardings: exchange=blockwise(8, 128, "
        "keep_zero=True), shardings=param_shardings."
    )


def _choose(
    grid: Grid, found: Gradient, names: list[str], layouts: list[Layout], caller: str
) -> list[int]:
    """Return the indices of the gradients to exchange, and warn about the others."""
    leaves = found.leaves
    if not found.crossings.has_sum:
        raise ValueError(
            f"{caller}: no gradient is a sum over rows that {grid.n} workers can "
            f"divide. The number of rows must be a multiple of {grid.n}. If it is, "
            "name the arrays of the batch: batch=(x, y), with batch_spec= if the rows "
            "are not their first axis. If the loss makes its own batch, give that a "
            "sharding constraint."
        )
    if found.crossings.merged and grid.mesh is not None:
        warning.warn(
            f"{caller}: {found.crossings.merged} merges the rows of the batch behind "
            "another axis. No sharding describes the result, so XLA moves activations "
            "between the workers, as in the plain step, and the exchange may save "
            "nothing. Put the batch's axis first before the reshape, or keep both axes."
        )
    if found.crossings.cut and grid.mesh is not None:
        warning.warn(
            f"{caller}: {found.crossings.cut} takes consecutive rows of the batch, "
            "which not all workers hold. XLA then gathers the batch, and may repeat "
            "the work on every worker instead of summing gradients, so the exchange "
            "may add bytes. Scan over k micro-batches that have rows of all workers: "
            "x.reshape(-1, k, *x.shape[1:]).swapaxes(0, 1). If the batch arrives in "
            f"that form, pass batch_spec=P(None, {grid.workers.axis_name!r})."
        )
    # A sum that XLA must run anyway, such as one in a batch norm, is not sent again.
    needed = union([found.needs, *((v.terms or v).needs for v in leaves)])
    at, left, shared = [], [], []
    for i, v in enumerate(leaves):
        is_real = jnp.issubdtype(jnp.result_type(v.x), jnp.floating)
        is_local = v.rows and v.rows == grid.rows(jax.P(*layouts[i]))
        is_local = is_local and not v.needs & found.crossings.scattered
        if not jnp.size(v.x) or is_local:
            continue
        if v.terms and v.terms.sums & ~needed and is_real:
            at.append(i)
            left += [i] * v.terms.is_partial
        elif v.terms:
            shared.append(i)
        elif v.is_data:
            left.append(i)
    sizes = [jnp.asarray(v.x).nbytes for v in leaves]
    if not at or sum(sizes[i] for i in shared) > max(sum(sizes) / 100, _NEGLIGIBLE):
        left += shared
    if left:
        left.sort(key=lambda i: -sizes[i])
        listed = [f"{names[i] or 'the array'} ({sizes[i]:,} bytes)" for i in left[:5]]
        listed += [f"{len(left) - 5} more"] * (len(left) > 5)
        v = leaves[left[0]]
        needs = v.terms.needs if v.terms and left[0] in at else v.needs
        last = [f" The first comes from {x}." for x in found.crossings.describe(needs)]
        warning.warn(
            f"{caller}: XLA sums these gradients, or a part of them, without "
            f"compression: {', '.join(listed)}; {sum(sizes[i] for i in left):,} of "
            f"{sum(sizes):,} bytes. The numbers are right.{''.join(last[-1:])} Either "
            "the function uses the sum in a way that is not linear (clipping, a norm, "
            "a custom backward pass), or it sums the activations of all workers first "
            "(a dispatch to experts; run that in a shard_map), or a kernel outside of "
            "shard_map computes the sum, or its rows are not in batch=, or are no "
            f"multiple of {grid.n}."
        )
    return at


def _scatter(
    senders: codecs.Codecs, found: Gradient, at: list[int], layouts: list[Layout]
) -> dict[int, jax.Array]:
    """Exchange gradients in groups, in the order in which they are computed."""
    leaves: list[Any] = found.leaves
    at = sorted(at, key=lambda i: leaves[i].terms.sums.bit_length())
    sizes, limit = [leaves[i].x.nbytes for i in at], buckets.DEFAULT_BUCKET_BYTES
    if any(senders.grid.has_workers(layouts[i]) for i in at):
        # Each device holds a whole gradient until its message leaves.
        limit = min(limit, sum(v.x.nbytes for v in leaves) // _MESSAGES)
    sums = {}
    for group in (at[part] for part in codecs.messages(sizes, limit)):
        terms, likes = [leaves[i].terms for i in group], [leaves[i].x for i in group]
        totals = senders.scatter(terms, [layouts[i] for i in group], likes)
        sums.update(zip(group, totals, strict=True))
    return sums
