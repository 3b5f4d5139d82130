"""ACCO: exchanges overlap with half a batch; each committed step uses a whole batch."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, primitives
from bagua_jax._internal.in_optax import effects
from bagua_jax.algorithms import gradients, precision
from bagua_jax.buckets import DEFAULT_BUCKET_BYTES
from bagua_jax.entries import Facts, Late, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["ACCOState", "acco"]


class ACCOState(NamedTuple):
    """State of :func:`acco`; trees like params in float32, equal on all workers."""

    count: jax.Array  # [] int32, half-batches seen
    committed: optax.Params  # theta, the parameters after the last whole batch
    inner_state: optax.OptState  # the optimizer's state after the last commit
    first: optax.Updates  # mean gradient of the half-batch before the last
    second: optax.Updates  # mean gradient of the last half-batch


@algorithm(
    "optimizer",
    late=lambda o: Late(1, 1),
    # It commits every second step.
    schedule_lengths=lambda o, steps: {
        "learning_rate": steps // 2,
        "inner_optimizer": steps // 2,
    },
    _replaces={"inner_optimizer": ("learning_rate",)},
)
def acco(
    learning_rate: optax.ScalarOrSchedule | None,
    *,
    axis_name: AxisName,
    inner_optimizer: optax.GradientTransformation | None = None,
    bucket_bytes: int = DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Estimate the next parameters from half a batch while the other half is sent.

    Steps come in pairs: the first takes its gradient at an estimate, the second at the
    committed parameters.

    .. math::
        g_1 = \tfrac1n \sum_i \nabla f_i(\tilde\theta),\quad
        g_2 = \tfrac1n \sum_i \nabla f_i(\theta)

        \tilde\theta' = \mathrm{Opt}(\theta, g_1),\quad
        \theta' = \mathrm{Opt}\big(\theta, \tfrac12 (g_1 + g_2)\big)

    Here theta is the committed parameters, theta with a tilde is the estimate, f_i is
    the loss of worker i, and Opt is one optimizer step. A *commit* updates theta with a
    whole batch. The estimate does not change the optimizer's state. A mean is needed
    only one step after its exchange begins, so the exchange may take as long as
    computing a half-batch.

    Args:
        learning_rate: the optimizer's rate; a number, or a schedule that counts
            commits. With ``inner_optimizer``, repeat its rate, or pass ``None``.
        inner_optimizer: any optax transform, with its own learning rate; ``None`` for
            AdamW with ``learning_rate``.

    Raises:
        ValueError: if ``learning_rate`` is a number that ``inner_optimizer`` lacks.

    Returns:
        ``update`` needs ``params``. The parameters are usable after every step. After
        even steps, counted from 0, they are the committed parameters, and after odd
        steps an estimate. Both are computed from the state, so weight decay belongs in
        ``inner_optimizer``; ``update`` refuses it later in a chain.

    Communication:
        For each bucket and half-batch one all-reduce of the gradient, needed one step
        later.

    State:
        Three trees like params and the optimizer's state, equal on all workers;
        ``bagua_jax.resize`` keeps them.
        If a worker fails (``gone=`` in ``resize``), nothing is lost.

    Theory:
        Every commit takes half of its gradient at the committed parameters. ACCO
        therefore tolerates larger steps than a method whose gradients are all one step
        late. If the estimate is exact, the commit equals an ordinary step on the whole
        batch.

    Differences from the original:
        By default workers take equal shares of a batch. For unequal shares, pass a
        ``weight`` to ``bagua_jax.value_and_grad``. In the original, the first estimate
        changes the optimizer's moments; here no estimate does.

    References:
        Nabli et al., `ACCO: Accumulate While You Communicate for
        Communication-Overlapped Sharded LLM Training`, 2024 (arXiv 2406.02613).

    Example:
        >>> tx = acco(0.5, axis_name="workers", inner_optimizer=optax.sgd(0.5))
        >>> def train(target):  # |x - target|^2 / 2
        ...     x, state, seen = jnp.zeros(()), tx.init(jnp.zeros(())), []
        ...     for _ in range(4):
        ...         update, state = tx.update(x - target, state, x)
        ...         x = x + update
        ...         seen.append(x)
        ...     return jnp.stack(seen)
        >>> jax.vmap(train, axis_name="workers")(jnp.array([2.0, 6.0]))[0].tolist()
        [0.0, 2.0, 2.0, 3.0]
    """
    caller = "acco"
    if inner_optimizer is None:
        if learning_rate is None:
            raise ValueError(f"{caller}: pass a learning_rate, or an inner_optimizer.")
        inner_optimizer = optax.adamw(learning_rate)
    elif (
        isinstance(learning_rate, int | float)
        and effects.multiplies_by(inner_optimizer, -learning_rate) is False
    ):
        raise ValueError(
            f"{caller}: would ignore learning_rate={learning_rate}, because "
            "inner_optimizer has its own. Set the rate or schedule of that optimizer, "
            "and repeat it as learning_rate, or pass learning_rate=None."
        )
    inner = optax.with_extra_args_support(inner_optimizer)

    def init(params):
        committed = precision.copy(params)
        first, second = precision.zeros(params), precision.zeros(params)
        start = jnp.zeros([], jnp.int32)
        return ACCOState(start, committed, inner.init(committed), first, second)

    def step(grads, state, params, plan):
        # first and second are mean gradients of earlier steps.
        count, committed, inner_state, first, second = state
        mean = primitives.exact_mean(precision.wide(grads), plan, axis_name=axis_name)

        def apply_inner(x, inner_state, gradient):
            # Allow dtype promotion: optax mixes its integer step count with floats.
            with jax.numpy_dtype_promotion("standard"):
                update, stepped = inner.update(gradient, inner_state, x)
            return optax.tree.add(x, update), stepped

        def commit(carry):
            x, inner_state = carry
            batch_mean = jax.tree.map(lambda a, b: (a + b) / 2, first, second)
            return apply_inner(x, inner_state, batch_mean)

        def estimate(x):
            return apply_inner(x, inner_state, second)[0]

        is_odd = count % 2 == 1
        committed, inner_state = branches.update_if(
            (count > 0) & ~is_odd, commit, (committed, inner_state), shares=(0.5, 0.5)
        )
        x = branches.update_if(is_odd, estimate, committed, shares=(0.5, 0.5))
        count, mean = branches.increment(count), primitives.vary_like(mean, second)
        return optax.tree.sub(x, params), ACCOState(
            count, committed, inner_state, second, mean
        )

    cure = "Put it into inner_optimizer, as in optax.adamw(rate, weight_decay=...)."
    return gradients.transform(
        caller,
        init,
        step,
        axis_name,
        bucket_bytes,
        facts=Facts(if_undone=cure),
        model_copy="committed",
    )
