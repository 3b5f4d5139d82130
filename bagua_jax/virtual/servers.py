"""Optimizers for a server that receives stale messages."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches
from bagua_jax._internal import checks

__all__ = ["DelayedNesterovState", "damped", "delayed_nesterov"]


def damped(power: float = 0.5) -> optax.GradientTransformationExtraArgs:
    r"""Scale an update down by the staleness of its messages.

    .. math:: u \leftarrow u \sum_i w_i (1 + \tau_i)^{-p} \Big/ \sum_i w_i

    Here u is the update, and :math:`w_i` and :math:`\tau_i` are the weight and the
    staleness of message i.

    The factor scales the merged update. With several messages that is not FedBuff,
    which scales each message by its own staleness. For that, change the schedule::

        trust = (1.0 + schedule.staleness.clip(0)) ** -0.5
        schedule = schedule._replace(weight=schedule.weight * trust)

    Placement: first in the chain of a server of :func:`~bagua_jax.virtual.simulate`,
    which passes ``staleness`` and ``weight``.

    Args:
        power: p, at least 0; 0 changes nothing.

    State: none.

    References:
        Xie et al., `Asynchronous Federated Optimization`, 2019, with the polynomial
        staleness function.

    Example:
        >>> tx = damped(1.0)
        >>> late = dict(staleness=jnp.array([3]), weight=jnp.array([1.0]))
        >>> tx.update(jnp.array(8.0), tx.init(None), **late)[0].item()
        2.0
    """
    checks.require_within("damped", "power", power, 0)

    def update_fn(updates, state, params=None, **extra_args):
        del params
        staleness, weight = extra_args.get("staleness"), extra_args.get("weight")
        if staleness is None or weight is None:
            raise ValueError(
                "damped: update needs the staleness and the weight of each message, "
                "and got none. Use it as a server of virtual.simulate, which passes "
                "them."
            )
        scale = (weight * (1.0 + staleness) ** -power).sum() / weight.sum()
        return jax.tree.map(lambda u: (u * scale).astype(u.dtype), updates), state

    return optax.GradientTransformationExtraArgs(optax.init_empty_state, update_fn)


class DelayedNesterovState(NamedTuple):
    """State of :func:`delayed_nesterov`."""

    count: jax.Array  # [] int32, number of messages
    momentum: optax.Updates
    buffer: optax.Updates  # sum of the messages since the last momentum update


def delayed_nesterov(
    learning_rate: float, momentum: float = 0.9, every: int = 1, share: float = 0.0
) -> optax.GradientTransformationExtraArgs:
    r"""Update Nesterov's momentum at every N-th message, with plain steps in between.

    .. math::
        m &\leftarrow \beta m + \tfrac1N \sum_{\text{last } N} g,\quad
        u = -\gamma \big( (1 - cN + c) \beta m + g/N \big)
        &&\text{at each N-th message} \\
        u &= -\gamma \big( c \beta m + g/N \big) &&\text{between them}

    Here g is a message, m the momentum, and u the update. The momentum is updated less
    often because updating it at every stale message amplifies the effect of staleness.

    Placement: the only transform of a server of :func:`~bagua_jax.virtual.simulate`.

    Args:
        learning_rate: gamma.
        momentum: beta, in [0, 1).
        every: N, at least 1; static. 1 is the same as ``optax.sgd`` with Nesterov's
            momentum.
        share: c in [0, 1/N], the share of the momentum that plain steps apply.

    State: the momentum and a buffer, each of the size of the parameters.

    References:
        Liu et al., `Asynchronous Local-SGD Training for Language Modeling`, 2024.

    Example:
        >>> tx = delayed_nesterov(1.0, momentum=0.5, every=2)
        >>> state = tx.init(jnp.array(0.0))
        >>> for _ in range(3):
        ...     update, state = tx.update(jnp.array(1.0), state)
        ...     print(update)
        -0.5
        -1.0
        -0.5
    """
    caller = "delayed_nesterov"
    checks.require_within(caller, "momentum", momentum, 0, 1)
    checks.require_at_least(caller, "every", every, 1, "It is N, a number of messages.")
    if not 0 <= share <= 1 / every:
        raise ValueError(
            f"{caller}: share must be in [0, 1/{every}], got {share!r}: together the "
            f"{every} steps between two momentum updates apply it at most once."
        )

    def init_fn(params):
        zeros = optax.tree.zeros_like(params)
        return DelayedNesterovState(jnp.zeros([], jnp.int32), zeros, zeros)

    def update_fn(updates, state, params=None, **extra_args):
        del params, extra_args
        count = branches.increment(state.count)
        full = count % every == 0
        buffer = optax.tree.add(state.buffer, updates)
        velocity = jax.tree.map(
            lambda m, b: jnp.where(full, momentum * m + b / every, m),
            state.momentum,
            buffer,
        )
        part = momentum * jnp.where(full, 1 - share * every + share, share)
        new_updates = jax.tree.map(
            lambda m, g: (-learning_rate * (part * m + g / every)).astype(g.dtype),
            velocity,
            updates,
        )
        buffer = jax.tree.map(lambda b: jnp.where(full, 0, b), buffer)
        return new_updates, DelayedNesterovState(count, velocity, buffer)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)
