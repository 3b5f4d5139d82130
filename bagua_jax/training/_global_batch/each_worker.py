"""Steps that see one worker's gradients as ordinary arrays, under a ``vmap``."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.core import eval_jaxpr

from bagua_jax.training._exchange import linearity, signatures
from bagua_jax.training._global_batch.worker_gradients import WorkerGradient
from bagua_jax.training.workers import Workers

_AXIS = "bagua_jax.each_worker"
_GRADIENT, _EXCHANGE = "bagua_jax.own_gradient", "bagua_jax.exchanged_gradient"


def each_worker(workers: Workers) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Let a step treat each worker's gradients as ordinary arrays.

    The gradients of :func:`bagua_jax.value_and_grad` are separate for each worker. With
    this decorator, below ``jax.jit``, they have the shape of the parameters inside the
    step, as if there were one worker. The step may scale or cast them, or sum them over
    micro-batches in a ``lax.scan``. The results differ between workers until the
    ``update`` of a :func:`spread` chain. :func:`bagua_jax.exchanged` needs neither.

    Args:
        workers: the workers that are passed to ``value_and_grad`` and ``spread``.

    Returns:
        A decorator of the step.

    Raises:
        ValueError: when called, if the step returns a value that differs between
            workers, such as the norm of the gradients before ``update``; or if it
            changes them in a way that is not linear. Clip them in the chain instead.

    Example:
        >>> import bagua_jax, optax
        >>> from bagua_jax.algorithms import gradient_allreduce
        >>> workers = Workers.simulate(2, "data")
        >>> exchange = gradient_allreduce(axis_name="data")
        >>> tx = bagua_jax.spread(optax.chain(exchange, optax.sgd(1.0)), workers)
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
            leaves = jax.tree.leaves((args, kwargs), is_leaf=signatures.is_nnx)
            if not any(map(signatures.is_nnx, leaves)):
                return _map(workers, lambda: step(*args, **kwargs))
            from flax import nnx

            objects, states, others, merged = signatures.split_nnx_objects(
                args, kwargs, ...
            )

            def pure():
                copies, args, kwargs = merged(states, others)
                return step(*args, **kwargs), nnx.state(copies)

            out, changed = _map(workers, pure)
            nnx.update(objects, changed)
            return out

        return run

    return decorate


def _map(workers: Workers, step: Callable[[], Any]) -> Any:
    """Run a step for all workers, and check how it changes their gradients."""
    found: list[Any] = []

    def arrays(_):
        leaves, structure = jax.tree.flatten(step())
        found[:] = [None if isinstance(x, jax.Array) else x for x in leaves], structure
        return [x for x in leaves if isinstance(x, jax.Array)]

    indices = jnp.arange(workers.num_workers)
    try:
        closed = jax.make_jaxpr(jax.vmap(arrays, 0, None, axis_name=_AXIS))(indices)
    except ValueError as error:
        if "out_axes" in str(error):
            error.add_note(
                "each_worker: the step returns a value that differs between workers, "
                "such as the norm of its own gradient. Compute it from the updates, in "
                "the chain, or outside of the step."
            )
        raise
    culprit = linearity.first_nonlinear(closed, _GRADIENT, _EXCHANGE)
    if culprit and workers.num_workers > 1:
        raise ValueError(
            f"each_worker: {culprit} is not linear, and each worker would apply it to "
            "its own gradient, while the plain step applies it to the mean. Put it "
            "into the chain of spread: after the algorithm for the mean, or before it "
            "for each worker's own. Or use bagua_jax.value_and_grad(loss_fn, workers, "
            "exchange=...) with your plain optimizer, without each_worker."
        )
    own = map(jnp.asarray, eval_jaxpr(closed.jaxpr, closed.consts, indices))
    kept, structure = found
    return structure.unflatten(next(own) if x is None else x for x in kept)


def is_inside() -> bool:
    """Return whether this runs in a step that :func:`each_worker` decorates."""
    try:
        jax.lax.axis_size(_AXIS)
    except NameError:
        return False
    return True


def wrap_gradients(grads: Any) -> Any:
    """Convert gradients [n, ...] to the type that the surrounding step works with."""
    if not is_inside():
        return jax.tree.map(WorkerGradient, grads)
    index = jax.lax.axis_index(_AXIS)
    return jax.tree.map(lambda x: _own_row(x, index), grads)


@jax.custom_batching.custom_vmap
def _own_row(stack: jax.Array, index: jax.Array) -> jax.Array:
    # Only its type counts: the index differs between workers, so the rule runs.
    return stack.sum(0)


@_own_row.def_vmap
def _(size, is_mapped, stack, index):
    if is_mapped[0]:
        raise ValueError(
            "each_worker: a loss gets values that differ between workers, such as "
            "parameters plus a gradient (SAM). Remove the decorator and add "
            "gradient.value, or use bagua_jax.value_and_grad(..., exchange=...)."
        )
    return checkpoint_name(stack, _GRADIENT), True  # the vmap's axis is the workers'


def exchange_all(
    exchange: Callable[[Any, Any], Any], grads: Any, shared: Any, like: Any
) -> Any:
    """Run an exchange for all workers at once, inside of :func:`each_worker`.

    Args:
        exchange: ``exchange(stacks, shared)``, with gradients [n, ...].
        grads: this worker's gradients.
        shared: arrays that are equal on all workers.
        like: arrays with the types of the result.
    """

    @jax.custom_batching.custom_vmap
    def call(index, grads, shared):
        # Only its types count: the index differs between workers, so the rule runs.
        return jax.tree.map(jnp.zeros_like, like)

    @call.def_vmap
    def rule(size, is_mapped, index, grads, shared):
        if any(jax.tree.leaves(is_mapped[2])):
            raise ValueError(
                "each_worker: the parameters or the optimizer's state were changed "
                "with a gradient before `update` of a bagua_jax.spread chain, so they "
                "differ between workers. Change them with the updates that it returns."
            )

        def stack(g, is_own):
            g = g if is_own else jnp.broadcast_to(g, (size, *g.shape))
            return checkpoint_name(g, _EXCHANGE)

        out = exchange(jax.tree.map(stack, grads, is_mapped[1]), shared)
        return out, jax.tree.map(lambda _: False, out)

    return call(jax.lax.axis_index(_AXIS), grads, shared)
