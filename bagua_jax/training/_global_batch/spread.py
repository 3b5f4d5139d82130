"""Run an optimizer chain for each worker, in a training step on the global batch."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec as P

from bagua_jax.training import loops
from bagua_jax.training._global_batch.worker_gradients import Models, WorkerGradient
from bagua_jax.training.workers import Workers

_AXIS = "bagua_jax.each_worker"


def spread(
    tx: optax.GradientTransformation, workers: Workers
) -> optax.GradientTransformationExtraArgs:
    r"""Run an optax chain with one of our transforms for each worker.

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
    tx = optax.with_extra_args_support(tx)
    cache: dict[Any, Any] = {}

    def step(state, grads, params, extra):
        updates, state = tx.update(grads, state, params, **extra)
        return state, updates

    def programs(one, spec):
        """Make ``init`` and ``update`` for parameters of these shapes."""
        leaves, structure = jax.tree.flatten(one)
        key = (structure, spec, *((x.shape, str(x.dtype)) for x in leaves))
        if key not in cache:
            n = workers.num_workers
            stacked = jax.tree.map(
                lambda x: jax.ShapeDtypeStruct((n, *x.shape), x.dtype), one
            )
            params = stacked if spec == workers.spec else one
            examples = stacked, params, {"value": jnp.float32(0)}
            state, (updates,) = loops.step_specs(
                workers,
                tx.init,
                step,
                (one,),
                examples,
                (workers.spec, spec, P()),
                "spread",
            )
            if spec == P() and workers.spec in loops.spec_leaves(updates):
                raise ValueError(
                    "spread: this chain lets the workers' models differ (gossip, local "
                    "steps), but params is one model. Start with models = "
                    "bagua_jax.Models(params, workers), pass them instead of params, "
                    "and evaluate models.mean()."
                )
            specs = (state, workers.spec, spec, P())
            cache[key] = (
                workers.program(tx.init, P(), state),
                workers.program(
                    step, specs, (state, jax.tree.map(lambda _: spec, one))
                ),
            )
        return cache[key]

    def init(params):
        one, spec = params, P()
        if isinstance(params, Models):
            one, spec = params.mean(), workers.spec
        return programs(jax.tree.map(loops.shape_of, one), spec)[0](one)

    def exchange(stacks, state, params, extra, spec):
        one = jax.tree.map(lambda g: jax.ShapeDtypeStruct(g.shape[1:], g.dtype), stacks)
        state, new = programs(one, spec)[1](state, stacks, params, extra)
        return new, state

    def update(updates, state, params=None, **extra):
        if isinstance(updates, Models):
            stacks = jax.tree.map(_unwrap, updates.each, is_leaf=_is_worker_gradient)
            each = params.each if isinstance(params, Models) else params
            new, state = exchange(stacks, state, each, extra, workers.spec)
            return Models.of(new), state
        if _inside_each_worker():
            return _exchange_inside_each_worker(exchange, updates, state, params, extra)
        stacks = jax.tree.map(_unwrap, updates, is_leaf=_is_worker_gradient)
        return exchange(stacks, state, params, extra, P())

    return optax.GradientTransformationExtraArgs(init, update)  # type: ignore[arg-type]


def _is_worker_gradient(x: Any) -> bool:
    return isinstance(x, WorkerGradient)


def _unwrap(gradient: Any) -> jax.Array:
    if _is_worker_gradient(gradient):
        return gradient.workers
    raise ValueError(
        "spread: the gradients must be those of each worker, got an ordinary array of "
        f"shape {jnp.shape(gradient)}, which is summed over the workers already. Use "
        "loss, grads = bagua_jax.value_and_grad(loss_fn, workers)(params, ...). To "
        "clip gradients, chain optax's transform after the algorithm. If the step "
        "changes gradients in other ways, or sums them in a loop, decorate it with "
        "@bagua_jax.each_worker(workers), below jax.jit."
    )


# --- steps that modify gradients before the optimizer ---


def each_worker(workers: Workers) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Let a step treat each worker's gradients as ordinary arrays.

    The gradients of :func:`bagua_jax.value_and_grad` are separate for each worker. With
    this decorator, below ``jax.jit``, they have the shape of the parameters inside the
    step, as if there were one worker. The step may scale, cast or clip them, or sum
    them over micro-batches in a ``lax.scan``. The results differ between workers until
    the ``update`` of a :func:`spread` chain.

    Args:
        workers: the workers that are passed to ``value_and_grad`` and ``spread``.

    Returns:
        A decorator of the step.

    Raises:
        ValueError: when called, if the step returns a value that differs between
            workers, such as the norm of the gradients before ``update``.

    Example:
        >>> import bagua_jax
        >>> from bagua_jax.algorithms import gradient_allreduce
        >>> workers = Workers.simulate(2, "data")
        >>> exchange = gradient_allreduce(axis_name="data")
        >>> tx = spread(optax.chain(exchange, optax.sgd(1.0)), workers)
        >>> loss_fn = lambda x, batch: jnp.mean((x - batch) ** 2)
        >>> take = bagua_jax.value_and_grad(loss_fn, workers)
        >>> @jax.jit
        ... @each_worker(workers)
        ... def step(x, opt_state, batches):
        ...     add = lambda total, batch: (total + take(x, batch)[1], None)
        ...     total, _ = jax.lax.scan(add, jnp.zeros_like(x), batches)
        ...     updates, opt_state = tx.update(total / len(batches), opt_state, x)
        ...     return x + updates, opt_state
        >>> x, batches = jnp.zeros(()), jnp.arange(12.0).reshape(3, 4)
        >>> float(step(x, tx.init(x), batches)[0])
        11.0
    """

    def decorate(step):
        @functools.wraps(step)
        def run(*args, **kwargs):
            mapped = jax.vmap(lambda _: step(*args, **kwargs), 0, None, axis_name=_AXIS)
            try:
                return mapped(jnp.arange(workers.num_workers))
            except ValueError as error:
                if "out_axes" in str(error):
                    error.add_note(
                        "each_worker: the step returns a value that differs between "
                        "workers, such as the norm of its own gradient. Compute it "
                        "from the updates, in the chain, or outside of the step."
                    )
                raise

        return run

    return decorate


def _inside_each_worker() -> bool:
    try:
        jax.lax.axis_size(_AXIS)
    except NameError:
        return False
    return True


def wrap_gradients(grads: Any) -> Any:
    """Convert gradients [n, ...] to the type that the surrounding step works with."""
    if not _inside_each_worker():
        return jax.tree.map(WorkerGradient, grads)
    index = jax.lax.axis_index(_AXIS)
    return jax.tree.map(lambda x: _own_row(x, index), grads)


@jax.custom_batching.custom_vmap
def _own_row(stack: jax.Array, index: jax.Array) -> jax.Array:
    return stack[index]


@_own_row.def_vmap
def _(size, is_mapped, stack, index):
    return stack, True  # the axis of the vmap is the worker axis


def _exchange_inside_each_worker(exchange, grads, state, params, extra):
    """Run an exchange for all workers at once, inside of :func:`each_worker`."""

    @jax.custom_batching.custom_vmap
    def call(grads, state, params, extra):
        # This body is only traced for its types; the vmap rule below runs instead. It
        # returns NaNs so that a mistaken run would be noticed.
        return jax.tree.map(lambda g: jnp.full_like(g, jnp.nan), grads), state

    @call.def_vmap
    def rule(size, is_mapped, grads, state, params, extra):
        if any(jax.tree.leaves(is_mapped[1:])):
            raise ValueError(
                "each_worker: the parameters or the optimizer's state were changed "
                "with a gradient before `update` of a bagua_jax.spread chain, so they "
                "differ between workers. Change them with the updates that it returns."
            )
        stack = lambda g, m: g if m else jnp.broadcast_to(g, (size, *g.shape))  # noqa: E731
        stacks = jax.tree.map(stack, grads, is_mapped[0])
        out = exchange(stacks, state, params, extra, P())
        return out, jax.tree.map(lambda _: False, out)

    return call(grads, state, params, extra)
