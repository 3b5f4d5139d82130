"""Run an optimizer chain for each worker, in a training step on the global batch."""

import traceback
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import PartitionSpec as P

from bagua_jax.training import loops, sharding
from bagua_jax.training._exchange.codecs import SCOPE
from bagua_jax.training._exchange.grid import Grid
from bagua_jax.training._global_batch import placing
from bagua_jax.training._global_batch.each_worker import (
    each_worker,
    exchange_all,
    is_inside,
)
from bagua_jax.training._global_batch.worker_gradients import (
    Models,
    WorkerGradient,
    refuse_objects,
    take_for_exchange,
)
from bagua_jax.training._shards import wrapper
from bagua_jax.training.workers import Workers

__all__ = ["each_worker", "spread"]


def spread(
    tx: optax.GradientTransformation, workers: Workers
) -> optax.GradientTransformationExtraArgs:
    r"""Run an optax chain with one of our transforms for each worker.

    It is for algorithms that are optimizers, such as ``qadam``. For others, see
    ``exchange=`` of :func:`bagua_jax.value_and_grad`, and
    :func:`bagua_jax.local_training`.

    Use it in a training step on the global batch, under your own ``jax.jit``,
    ``nnx.jit`` or ``eqx.filter_jit``. :func:`bagua_jax.value_and_grad` with the same
    workers returns the gradients, one for each worker:

    .. math::
        g_i = n \, \frac{\partial L(x_1, \dots, x_n)}{\partial x_i},\qquad
        \frac1n \sum_i g_i = \nabla L(x)

    where :math:`L` is the loss of the global batch and :math:`x_i` the copy of the
    parameters that is used for worker i's rows.

    Args:
        tx: a chain with one of our transforms, such as
            ``optax.chain(bytegrad(axis_name="data"), optax.adam(1e-3))``.
        workers: the workers along the mesh axis that the batch is sharded over,
            ``Workers.on(mesh, "data")``; or simulated workers.

    Returns:
        A transform for the step: ``init(params)`` and ``update(grads, state, params)``.
        State that differs between workers has a leading worker axis, also after
        ``init``. If the algorithm lets the workers' models differ (gossip, local
        steps), pass a :class:`bagua_jax.Models` as ``params``.

    Communication:
        That of ``tx``.

    Raises:
        ValueError: in ``update``, if the gradients are ordinary arrays, which are
            summed over the workers already; or if ``tx`` lets models differ, but
            ``params`` is one model.

    Notes:
        Reading the gradients' norm, or ``grad.value``, costs an all-reduce, and warns.
        To clip without it, chain ``optax.clip_by_global_norm`` between the algorithm
        and the optimizer.

        If the step adds gradients up in a loop, or needs arrays, decorate it with
        :func:`bagua_jax.each_worker`, below ``jax.jit``. It then sees one worker's
        gradients, and may only add, scale and cast them.

        If parameters are sharded over the workers (FSDP), XLA gathers parameters and
        state, and the call warns; pass a compressor as ``exchange=`` instead. If they
        are sharded over other axes, pass ``bagua_jax.sharded(algorithm, shardings)``.
        For float16 use :func:`bagua_jax.dynamic_loss_scale`.

    Example:
        >>> import bagua_jax
        >>> from bagua_jax.algorithms import bytegrad
        >>> workers = Workers.simulate(4, "data")
        >>> tx = optax.chain(bytegrad(axis_name="data"), optax.sgd(0.1))
        >>> tx = spread(tx, workers)
        >>> loss_fn = lambda x, batch: jnp.mean((x - batch) ** 2)
        >>> @jax.jit
        ... def step(x, opt_state, batch):
        ...     loss, grads = bagua_jax.value_and_grad(loss_fn, workers)(x, batch)
        ...     updates, opt_state = tx.update(grads, opt_state, x)
        ...     return optax.apply_updates(x, updates), opt_state, loss
        >>> x, batch = jnp.zeros(()), jnp.arange(8.0)
        >>> x, opt_state, loss = step(x, tx.init(x), batch)
        >>> round(float(x), 3), float(loss)
        (0.7, 17.5)
    """
    tx, grid = optax.with_extra_args_support(tx), Grid.of(workers)
    cache: dict[Any, Any] = {}

    def make_step(constants):
        """Make the step; ``constants`` are extra arguments that are no arrays."""

        def step(state, grads, params, extra):
            update = sharding._update_of(tx, state)
            updates, new = update(grads, state, params, **extra, **constants)
            return new, updates

        return step

    def infer(one, spec, extra, constants):
        """Find the specs of the state, for parameters of these shapes."""
        n = workers.num_workers
        stacked = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct((n, *x.shape), x.dtype), one
        )
        examples = stacked, stacked if spec == workers.spec else one, extra
        step, specs = make_step(constants), (workers.spec, spec, P())
        state, (updates,) = loops.step_specs(
            workers, tx.init, step, (one,), examples, specs, "spread"
        )
        wrapper.require_inside(state, grid.axes)
        if spec == P() and workers.spec in loops.spec_leaves(updates):
            raise ValueError(
                "spread: this chain lets the workers' models differ (gossip, local "
                "steps), but params is one model. Keep your plain optimizer, and wrap "
                "the step: bagua_jax.local_training(train_step, algorithm, workers, "
                "params=...). Or pass bagua_jax.Models(params, workers) instead of "
                "params, and evaluate its mean()."
            )
        return state

    def state_specs(one, spec):
        """Find the specs of the state, before the extra arguments are known."""
        key = _key(one, spec)
        for extra in ({"value": jnp.float32(0)}, {}):
            try:
                if key not in cache:
                    cache[key] = infer(one, spec, extra, {})
            except (TypeError, ValueError) as error:
                if _is_ours(error):  # otherwise the chain takes other arguments
                    raise
        return cache[key] if key in cache else workers.specs(tx.init, one)

    def init(params):
        one, spec = params, P()
        if isinstance(params, Models):
            refuse_objects(params, "spread")
            one, spec = params.mean(), workers.spec
        specs = state_specs(jax.tree.map(loops.shape_of, one), spec)
        state = placing.init(grid, workers.program(tx.init, P(), specs), one, specs)
        return placing.annotate(grid, state, specs)

    def exchange(stacks, dtypes, state, params, extra, constants, spec):
        one = jax.tree.map(
            lambda g, dtype: jax.ShapeDtypeStruct(g.shape[1:], dtype), stacks, dtypes
        )
        specs = state_specs(one, spec)
        state = placing.annotate(grid, state, specs, undo=True)
        is_widened = any(jax.tree.leaves(jax.tree.map(_differs, stacks, dtypes)))

        def step(state, grads, params, extra):
            new, updates = make_step(constants)(state, grads, params, extra)
            if is_widened:  # gradients of float16 parameters arrive in float32
                return optax.tree.cast_like((new, updates), (state, one))
            return new, updates

        out_specs = specs, jax.tree.map(lambda _: spec, one)
        # Eager calls then compile once.
        key = "update", _key(one, spec), is_widened
        program = None if constants else cache.get(key)
        if program is None:
            program = workers.program(step, (specs, workers.spec, spec, P()), out_specs)
            cache.update({} if constants else {key: program})
        with jax.named_scope(SCOPE):
            after, new = program(state, stacks, params, extra)
        if params is not None:
            new = placing.typed_like(new, params)
        after = placing.typed_like(after, state, specs)
        return new, placing.annotate(grid, after, specs)

    def update(updates, state, params=None, **extra):
        has_models = isinstance(updates, Models)
        spec = workers.spec if has_models else P()
        grads = updates.each if has_models else updates
        params = params.each if has_models and isinstance(params, Models) else params
        extra = jax.tree.map(lambda x: x.value if _is_gradient(x) else x, extra)
        constants = {k: x for k, x in extra.items() if not all(_are_arrays(x))}
        extra = {k: x for k, x in extra.items() if k not in constants}
        dtypes = jax.tree.map(lambda g: g.dtype, grads)

        def run(stacks, shared):
            state, params, extra = shared
            return exchange(stacks, dtypes, state, params, extra, constants, spec)

        if is_inside():
            n = (workers.num_workers,) * has_models
            new = jax.tree.map(
                lambda g: jax.ShapeDtypeStruct((*n, *g.shape), g.dtype), grads
            )
            like = new, jax.tree.map(loops.shape_of, state)
            new, state = exchange_all(run, grads, (state, params, extra), like)
        else:
            new, state = run(jax.tree.map(_unwrap, grads), (state, params, extra))
        return Models.of(new) if has_models else new, state

    return optax.GradientTransformationExtraArgs(init, update)  # type: ignore[arg-type]


def _is_ours(error: Exception) -> bool:
    """Return whether this package has raised a ``ValueError``."""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    is_here = frame.f_globals.get("__name__", "").startswith("bagua_jax.")
    return is_here and isinstance(error, ValueError)


def _key(one: Any, spec: P) -> tuple:
    leaves, structure = jax.tree.flatten(one)
    return structure, spec, *((x.shape, str(x.dtype)) for x in leaves)


def _are_arrays(tree: Any) -> list[bool]:
    kinds = jax.Array | np.ndarray | np.generic | int | float | complex
    return [isinstance(x, kinds) for x in jax.tree.leaves(tree)]


def _differs(x: jax.Array, dtype: Any) -> bool:
    return x.dtype != dtype


def _is_gradient(x: Any) -> bool:
    return isinstance(x, WorkerGradient)


def _unwrap(gradient: Any) -> jax.Array:
    if _is_gradient(gradient):
        return take_for_exchange(gradient)
    raise ValueError(
        "spread: the gradients must be those of each worker, got an ordinary array of "
        f"shape {jnp.shape(gradient)}, which is summed over the workers already. If "
        "the step clips or changes its gradients, keep your plain optimizer, and "
        "exchange inside the gradient call: bagua_jax.value_and_grad(loss_fn, "
        "workers, exchange=algorithm). With spread, use "
        "bagua_jax.value_and_grad(loss_fn, workers), and "
        "@bagua_jax.each_worker(workers) for a sum in a loop."
    )
