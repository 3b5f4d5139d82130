"""Compare one step of a training program before and after adopting this library."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np


def compare(
    plain_step: Callable[..., Any],
    new_step: Callable[..., Any],
    state: Any,
    batch: Any,
    *others: Any,
    rtol: float = 1e-4,
) -> str:
    """Check that a training step still computes the same after adopting this library.

    Use the exact mean, :func:`bagua_jax.algorithms.gradient_allreduce`, in the new
    step: both steps must then return the same loss and parameters, up to rounding.

    Args:
        plain_step: ``plain_step(state, batch, *others)``, without this library. Returns
            any tree that holds the loss: the scalar with "loss" in its name, or else
            the first scalar outside of the state. Other metrics are compared, too.
        new_step: the new step, with the same arguments. Neither step may donate them.
        state: the state for both steps. If their optimizer states differ, pass a pair:
            (state of the plain step, state of the new step).
        batch: tree of arrays [B, ...], sharded as in training.
        *others: further arguments, such as a key.
        rtol: largest relative difference that counts as rounding.

    Returns:
        A sentence that begins with "equal" or "different". If the steps differ, it
        names the cause: different initial values, a sum instead of a mean, the same
        noise on all workers, or a loss that is not a mean over rows.

    Example:
        >>> import optax, bagua_jax
        >>> from bagua_jax.algorithms import gradient_allreduce
        >>> workers = bagua_jax.Workers.simulate(4, "data")
        >>> exact = optax.chain(gradient_allreduce(axis_name="data"), optax.sgd(0.1))
        >>> def make(take, tx):
        ...     def step(params, batch):
        ...         loss_fn = lambda params, x: jnp.mean((params - x) ** 2)
        ...         loss, grads = take(loss_fn)(params, batch)
        ...         return params + tx.update(grads, tx.init(params))[0], loss
        ...     return step
        >>> plain = make(jax.value_and_grad, optax.sgd(0.1))
        >>> take = lambda loss_fn: bagua_jax.value_and_grad(loss_fn, workers)
        >>> new = make(take, bagua_jax.spread(exact, workers))
        >>> compare(plain, new, jnp.zeros(()), jnp.arange(8.0))
        'equal: the loss is 17.5 in both, and parameters differ by 0 at most.'
    """
    states = state if _is_pair_of_states(state) else (state, state)
    if reason := _describe_unequal_start(*states):
        return f"different: {reason}"

    def run(batch):
        outs = (
            plain_step(states[0], batch, *others),
            new_step(states[1], batch, *others),
        )
        return tuple(map(_floats_by_path, outs))

    plain, new = run(batch)
    common = [k for k in plain if k in new and plain[k].shape == new[k].shape]
    scalars = [k for k in common if plain[k].ndim == 0]
    if not scalars:
        raise ValueError(
            "compare: both steps must return the loss, a floating-point number at the "
            f"same position of their outputs; got {sorted(plain)[:5]} and "
            f"{sorted(new)[:5]}."
        )
    returned_state = _floats_by_path(states[0]) | _floats_by_path((states[0],))
    carried = {k for k, x in returned_state.items() if x.ndim == 0}
    metrics = [k for k in scalars if k not in carried] or scalars[-1:]
    metrics.sort(key=lambda k: "loss" not in k)
    loss = metrics[0]
    for k in metrics:
        if not np.allclose(plain[k], new[k], rtol=rtol):
            name = "the loss" if k == loss else f"the result {k}"
            text = f"{name} is {plain[k]:.6g} in the plain step, {new[k]:.6g} here"
            return f"different: {text}: {_diagnose(run, batch, k, plain, new, rtol)}"
    arrays = [k for k in common if k not in metrics]
    errors = {k: float(np.max(np.abs(plain[k] - new[k]), initial=0)) for k in arrays}
    worst = max(errors, key=errors.__getitem__, default=None)
    largest = 0.0 if worst is None else errors[worst]
    if worst is not None and largest > rtol * max(1e-3, np.abs(plain[worst]).max()):
        return (
            f"different: the loss is {new[loss]:.6g} in both, but {worst} differs by "
            f"{largest:.2g} after the step: the gradients are wrong. Compute them with "
            "bagua_jax.value_and_grad(loss_fn, workers), and chain the exact mean, "
            "gradient_allreduce."
        )
    return (
        f"equal: the loss is {new[loss]:.6g} in both, and parameters differ by "
        f"{largest:.2g} at most."
    )


def _is_pair_of_states(state: Any) -> bool:
    """Return whether this is a pair of states, not one ``(params, opt_state)``."""
    if not isinstance(state, tuple) or len(state) != 2:
        return False
    first, second = map(_floats_by_path, state)
    return not first.keys().isdisjoint(second)


def _floats_by_path(tree: Any) -> dict[str, np.ndarray]:
    """List the floating arrays of a tree by path."""
    return {
        jax.tree_util.keystr(path): np.asarray(x, np.float64)
        for path, x in jax.tree_util.tree_leaves_with_path(tree)
        if isinstance(x, jax.Array | np.ndarray | float)
        and jnp.issubdtype(jnp.result_type(x), jnp.floating)
    }


def _describe_unequal_start(plain: Any, new: Any) -> str:
    """Name a parameter whose initial value differs between programs or workers."""
    before, after = _floats_by_path(plain), _floats_by_path(new)
    for path, x in before.items():
        y = after.get(path)
        if y is None:
            continue
        if y.ndim == x.ndim + 1 and y.shape[1:] == x.shape and np.ptp(y, 0).any():
            return (
                f"the workers start with different values of {path}. Draw the "
                "parameters with the same key on all workers."
            )
        if y.shape == x.shape and not np.array_equal(x, y):
            return f"the programs start with different values of {path}."
    return ""


def _diagnose(run, batch, loss, plain, new, rtol) -> str:
    """Find why the losses differ, by giving every worker the rows of worker 0."""
    workers = _count_batch_shards(batch)
    ratio = float(new[loss] / plain[loss]) if plain[loss] else 0.0
    if workers > 1 and np.isclose(ratio, workers, rtol=1e-3):
        return "it is summed over the workers. Return a mean over the worker's rows."
    cure = (
        "Keep the loss of the global batch under your own jax.jit, and pass the "
        "workers: bagua_jax.value_and_grad(loss_fn, workers)."
    )

    def repeat_first_shard(x):
        rows = x[: x.shape[0] // workers]
        tiled = jnp.tile(rows, (workers, *[1] * (x.ndim - 1)))
        return jax.device_put(tiled, x.sharding) if isinstance(x, jax.Array) else tiled

    plain, new = run(jax.tree.map(repeat_first_shard, batch))
    if np.allclose(plain[loss], new[loss], rtol=rtol):
        return (
            "it is not a mean over rows: it divides by a count of samples or tokens, "
            f"or uses statistics of the batch. {cure}"
        )
    return f"the workers draw the same random numbers for different rows. {cure}"


def _count_batch_shards(batch: Any) -> int:
    """Return the number of parts into which the devices divide the batch."""
    for x in jax.tree.leaves(batch):
        if isinstance(x, jax.Array) and x.ndim and x.shape[0]:
            rows = x.sharding.shard_shape(x.shape)[0]
            if rows < x.shape[0]:
                return x.shape[0] // rows
    return len(jax.devices())
