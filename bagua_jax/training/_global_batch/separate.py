"""``value_and_grad`` without an exchange: each worker's gradient stays separate."""

from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax._internal import mesh_axes, warning
from bagua_jax._internal.mesh_axes import Layout
from bagua_jax.training._exchange import arguments, gradient, signatures, trees
from bagua_jax.training._exchange import batch as batches
from bagua_jax.training._exchange.codecs import Codecs
from bagua_jax.training._exchange.grid import Grid
from bagua_jax.training._exchange.values import Value, union
from bagua_jax.training._global_batch import interpreter
from bagua_jax.training._global_batch.each_worker import is_inside, wrap_gradients
from bagua_jax.training._global_batch.worker_gradients import (
    Models,
    WorkerGradient,
    reduce_models,
    refuse_objects,
    watch,
)
from bagua_jax.training.workers import Workers

_CALLER = "value_and_grad"
_EXCHANGE = "bagua_jax.value_and_grad(loss_fn, workers, exchange=...)"
_LOCAL_TRAINING = (
    "bagua_jax.local_training(train_step, algorithm, workers, params=...) runs your "
    "whole step on each worker's own model and rows."
)
_WRONG_ROWS = (
    f"Without it, each model would get rows of other workers. {_LOCAL_TRAINING}"
)


def gradients(workers: Workers, batch: Any, batch_spec: Any) -> signatures.Take:
    """Return the function that differentiates a loss, with a gradient per worker."""
    grid = Grid.of(workers)

    def take(loss_fn, params, others):
        # Parameters plus a gradient, as in SAM, mean the gradient of the loss.
        is_gradient = lambda x: isinstance(x, WorkerGradient)  # noqa: E731
        params = jax.tree.map(lambda x: x.value if is_gradient(x) else x, params)
        has_models = any(isinstance(x, Models) for x in trees.nodes(params))
        of = _of_models if has_models else _of_one_model
        return of(grid, loss_fn, params, others, batch, batch_spec)

    return take


def _call(loss_fn: Any, params: Any, others: Any, *batch: Any) -> gradient.Call:
    def on_arrays(arrays, others):
        return loss_fn(trees.with_trained(params, arrays), others)

    grad_fn = jax.value_and_grad(on_arrays, has_aux=True)
    (named, spec), arrays = batch, trees.trained(params)
    return gradient.Call(grad_fn, arrays, (others,), {}, named, spec, _CALLER)


def _as_gradients(grid: Grid, stacks: list[Any], dtypes: list[Any], cure: str) -> Any:
    """Wrap arrays [n, ...] in the type that the surrounding step works with."""
    if is_inside():
        return wrap_gradients(
            [x.astype(t) for x, t in zip(stacks, dtypes, strict=True)]
        )
    is_sent = grid.mesh is not None and grid.n > 1
    message = (
        f"{_CALLER}: the step reads the gradient of the loss (its norm, or .value), "
        "and also passes the workers' gradients to bagua_jax.spread. Reading it is an "
        f"all-reduce in full precision, on top of the algorithm's messages. {cure}"
    )
    return watch(stacks, dtypes, message if is_sent else "")


# --- one model ---


def _of_one_model(
    grid: Grid, loss_fn: Any, params: Any, others: Any, *batch: Any
) -> Any:
    call = _call(loss_fn, params, others, *batch)
    names = trees.names(call.params)

    def complain(i: int, layout: Layout) -> str | None:
        if not grid.has_workers(layout):
            return None
        return (
            "With bagua_jax.spread each worker needs whole parameters and a whole "
            "state of the optimizer, so XLA gathers them, and the step may send more "
            "than the plain one. For FSDP use bagua_jax.value_and_grad(loss_fn, "
            "workers, exchange=codec, gather_weights=codec, "
            "shardings=param_shardings), with codec = blockwise(8, 128) and your "
            "plain optimizer."
        )

    traced = gradient.trace(call, grid, None, complain)
    found = traced.run(Codecs(grid))
    pairs = zip(names, found.leaves, strict=True)
    equal = [name for name, v in pairs if v.is_data and not v.terms]
    if not any(v.terms for v in found.leaves):
        warning.warn(
            f"{_CALLER}: all {grid.n} workers have the same gradient. The gradient is "
            "correct, but there is nothing to exchange. Either the loss has no batch "
            "that the workers can divide (its length must be a multiple of their "
            "number), or an operation mixes the rows of different workers before they "
            "meet the parameters."
        )
    elif equal:
        warning.warn(
            f"{_CALLER}: the gradients of {', '.join(equal[:5])} are equal on all "
            "workers, because an operation mixes the rows of different workers, or "
            "uses their sum in a way that is not linear. They are correct, but XLA "
            f"sums them before the algorithm sends them again. {_EXCHANGE} sends them "
            "once."
        )
    stacks = [_each_gradient(grid, v) for v in found.leaves]
    dtypes = [jnp.result_type(v.x) for v in found.leaves]
    cure = f"{_EXCHANGE} returns ordinary arrays, whose norm costs nothing."
    return traced.value(found.arrays), traced.structure.unflatten(
        _as_gradients(grid, stacks, dtypes, cure)
    )


def _each_gradient(grid: Grid, v: Value) -> jax.Array:
    """Return arrays [n, ...] whose mean is the gradient."""
    if v.terms is None:
        return grid.stack(v.x)
    stack = _times(grid.n, v.terms.parts)
    if grid.mesh is not None and mesh_axes.is_explicit(grid.mesh):
        # The terms keep the type of their product, even if the loss reshards a weight.
        layout = grid.without_workers(grid.typed_layout(v.x))
        stack = mesh_axes.retyped(stack, grid.mesh, (grid.axes, *layout))
    return grid.place(stack if v.rest is None else stack + grid.whole(v.rest)[None])


def _times(n: int, parts: jax.Array) -> jax.Array:
    """Multiply by n; in float32 if the product could overflow float16."""
    return n * (parts.astype(jnp.float32) if parts.dtype == jnp.float16 else parts)


# --- a model for each worker ---


def _is_models(x: Any) -> bool:
    return isinstance(x, Models)


def _of_models(grid: Grid, loss_fn: Any, params: Any, others: Any, *batch: Any) -> Any:
    """Differentiate by ``Models``. Other arguments may be ``Models``, too."""
    refuse_objects(params, _CALLER)
    leaves, structure = jax.tree.flatten((params, others), is_leaf=_is_models)
    stacked = [x.each for x in leaves if _is_models(x)]
    # Arrays that are not trained are equal on all workers, so use worker 0's.
    is_float = lambda x: jnp.issubdtype(jnp.result_type(x), jnp.inexact)  # noqa: E731
    first = reduce_models(Models.of(stacked), lambda x: x if is_float(x) else x[0])

    def loss_of(models):
        own = iter(trees.with_trained(first, models))
        return loss_fn(
            *structure.unflatten(next(own) if _is_models(x) else x for x in leaves)
        )

    models = trees.trained(stacked)
    named, spec = batch

    def find_rows(closed):
        found, consts = batches.find(grid, closed, named, spec, _CALLER), closed.consts
        if found.is_assumed:
            consts = arguments.expect_rows(
                grid, consts, found.rows, _CALLER, _WRONG_ROWS
            )
        return consts, [rows and rows.axis for rows in found.rows]

    loss, aux, parts, averaged = interpreter.of_models(loss_of, models, grid, find_rows)
    if grid.n > 1:
        _check_locality(grid, loss_of, models, averaged, batch)
    parts, tree = jax.tree.flatten(parts)
    stacks, dtypes = [_times(grid.n, x) for x in parts], [x.dtype for x in parts]
    own = iter(tree.unflatten(_as_gradients(grid, stacks, dtypes, _LOCAL_TRAINING)))
    grads = jax.tree.map(lambda _: Models.of(next(own)), params, is_leaf=_is_models)
    return (loss, aux), grads


def _check_locality(
    grid: Grid, loss_of: Any, models: Any, averaged: list[str], batch: tuple
) -> None:
    """Say if the gradient of a worker is not that of its own model and rows alone."""
    if averaged:
        raise ValueError(
            f"{_CALLER}: with Models, "
            f"{averaged[0]}{' and others' * (len(averaged) > 1)} can only run on the "
            "mean of the workers' models, so a worker would not get the gradient of "
            f"its own. {_LOCAL_TRAINING}"
        )
    crossings = []

    def inspect(models):
        # A sum has the type of one model, also on a mesh with explicit axes.
        model = jax.tree.map(lambda x: x.sum(0), models)
        call = _call(lambda model, _: loss_of(model), model, None, *batch)
        found = gradient.trace(call, grid, None, lambda *_: None).run(Codecs(grid))
        needs = union((v.terms or v).needs for v in found.leaves)
        crossings.extend(found.crossings.describe(needs))
        if not found.crossings.has_sum:
            crossings.append("a batch that the workers cannot divide")

    jax.eval_shape(inspect, models)
    if crossings:
        warning.warn(
            f"{_CALLER}: with Models, each worker's gradient depends on the rows of "
            "the others, through "
            f"{crossings[0]}{' and others' * (len(crossings) > 1)}. Masked means, "
            "batch statistics and concatenated batches do that. So every step waits "
            "for all workers, and its gradients are not those of local steps. "
            f"{_LOCAL_TRAINING}"
        )
