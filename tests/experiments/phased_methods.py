"""Methods as users write them, whose branches depart from their stated shares."""

import jax
import jax.flatten_util
import jax.numpy as jnp
import optax

from bagua_jax import branches, primitives
from bagua_jax.algorithms import gradients, weights
from bagua_jax.entries import Sampling, algorithm


def _averaging(rule, start, axis_name, shares):
    """Average when ``rule(state) -> is_due, state`` says so."""

    def step(x, state, plan):
        is_due, state = rule(state)
        mean = lambda x: weights.average(x, plan, axis_name)  # noqa: E731
        return branches.update_if(is_due, mean, x, shares=shares), state

    return weights.transform("own", lambda _: start, step, axis_name)


@algorithm("weight", "local steps")
def post_local(*, axis_name, first: int = 6, gap: int = 4):
    def rule(t):
        return (t < first) | ((t + 1 - first) % gap == 0), t + 1

    return _averaging(rule, 0, axis_name, (1 - 1 / gap, 1 / gap))


@algorithm("weight", "local steps")
def growing(*, axis_name):
    def rule(state):
        left, gap = state
        state = jax.lax.cond(left == 1, lambda: (gap + 1,) * 2, lambda: (left - 1, gap))
        return left == 1, state

    return _averaging(rule, (jnp.int32(1),) * 2, axis_name, (0.5, 0.5))


@algorithm("weight", "local steps", takes=("learning_rate",))
def by_rate(*, axis_name, learning_rate: optax.ScalarOrSchedule):
    def rule(state):
        t, moved = state
        moved += learning_rate(t) if callable(learning_rate) else learning_rate
        return moved >= 0.25, (t + 1, jnp.where(moved >= 0.25, 0, moved))

    return _averaging(rule, (jnp.int32(0), jnp.float32(0)), axis_name, (0.9, 0.1))


@algorithm("weight", "local steps")
def late_coin(*, axis_name):
    def rule(t):
        coin = jax.random.bernoulli(jax.random.fold_in(jax.random.key(0), t), 0.25)
        return (t < 60) | coin, t + 1

    return _averaging(rule, jnp.int32(0), axis_name, (0.75, 0.25))


@algorithm("gradient", sampling=Sampling())
def shared_coin(*, axis_name):
    """Average the gradients after a coin of the run's seed, and record that."""

    def step(g, last, x, plan, client):
        is_due = jax.random.bernoulli(client.shared_key, 0.25)
        client.record(fired=1.0 * is_due)
        mean = branches.update_if(
            is_due, lambda _: client.mean(g), last, shares=(0.75, 0.25)
        )
        return mean, mean

    return gradients.transform("own", optax.tree.zeros_like, step, axis_name)


@algorithm("weight", "local steps")
def equal_shares(*, axis_name):
    """Average 8 weights in the first 3 steps, and 16 others in the first 5."""

    def step(x, t, plan):
        def mean(v):
            return primitives.c_fp_s(v, axis_name=axis_name)

        flat, restore = jax.flatten_util.ravel_pytree(x)
        a = branches.update_if(t < 3, mean, flat[:8], shares=(1, 0))
        b = branches.update_if(t < 5, mean, flat[8:24], shares=(1, 0))
        return restore(jnp.concatenate([a, b, flat[24:]])), t + 1

    return weights.transform("own", lambda _: jnp.int32(0), step, axis_name)


@algorithm("weight", "local steps", sampling=Sampling())
def early_extra(*, axis_name, local_steps: int = 2):
    """Also send 8 more numbers in the first 2 rounds."""

    def step(x, state, plan, client):
        def corrected(x):
            extra = client.mean(jax.tree.leaves(x)[0].ravel()[:8]).sum()
            return jax.tree.map(lambda v: v + 1e-3 * extra, client.mean(x))

        def end(x):
            is_early = jnp.int32(client.round < 2)
            return branches.switch(is_early, [client.mean, corrected], x, shares=(1, 0))

        return client.at_end(end, x), state

    return weights.transform(
        "own", lambda _: (), step, axis_name, local_steps=local_steps
    )
