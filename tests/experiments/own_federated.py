"""A task and algorithms as a user would write them, for the tests of federated runs."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import plain_trainer as plain

from bagua_jax import primitives, worker_local
from bagua_jax.algorithms import gradients, weights
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.experiments.tasks import Data, Task


def task(has_state: bool = False, weighted: bool = False, dropout: bool = False):
    zeros = np.zeros(plain.DIM)

    def loss(w, batch, state=zeros):
        found = plain.loss(w, batch, state, weighted)
        return found if has_state else found[0]

    def with_dropout(w, batch, *, key, state=zeros):
        found = plain.loss(w, batch, state, weighted, plain.mask(key))
        return found if has_state else found[0]

    def evaluate(w, test, state=zeros):
        return {f"x{i}": x for i, x in enumerate(jnp.append(w, state))}

    return Task(
        "regression",
        lambda key: jnp.ones(plain.DIM),
        with_dropout if dropout else loss,
        lambda seed, workers: Data(plain.DATA, np.arange(30) % 3, ()),
        evaluate,
        weight=(lambda batch: batch["tokens"].sum()) if weighted else None,
        takes_key=dropout,
        init_state=(lambda key: jnp.zeros(plain.DIM)) if has_state else None,
    )


class State(NamedTuple):
    count: Any
    anchor: Any
    taken: Any  # since the last exchange


@algorithm("weight", "local steps", sampling=Sampling(server=("anchor",)))
def fednova(*, axis_name, local_steps: int, fault: str = ""):
    """Average the mean steps of the clients, in plain JAX."""
    if local_steps < 1:
        raise ValueError("local_steps must be positive")

    def mean(x):
        x = worker_local(x, axis_name)
        if fault == "median":
            return jnp.median(jax.lax.all_gather(x, axis_name), 0)
        return jax.lax.pmean(x, axis_name)

    def step(y, state, plan):
        taken = state.taken + 1

        def exchange(y, x):
            new = x + mean(jnp.ones((), y.dtype) * local_steps) * mean((y - x) / taken)
            return new, new

        if fault == "static":
            y += 0 * sum(range(local_steps))
        due = (state.count % local_steps == local_steps - 1) | (fault == "always")
        y, x = jax.lax.cond(due, exchange, lambda *x: x, y, state.anchor)
        return y, State(state.count + 1, x, jnp.where(due, 0, taken))

    def init(params):
        zero = jnp.zeros((), jnp.int32)
        return State(zero, weights.worker_copy(params, axis_name), zero)

    return weights.transform("fednova", init, step, axis_name)


@algorithm("weight", "local steps", sampling=Sampling())
def undeclared(*, axis_name, local_steps: int):
    """Forget to say that the anchor is the server's."""
    return fednova(axis_name=axis_name, local_steps=local_steps)


@algorithm("gradient", sampling=Sampling())
def descent(*, axis_name):
    """Average the full gradients, whatever the batch."""

    def step(grads, state, params, plan, full_gradient_fn):
        return primitives.c_fp_s(full_gradient_fn(params), axis_name=axis_name), state

    return gradients.transform("descent", lambda params: (), step, axis_name)


def bad_split(data, workers, seed, fault: str):
    parts = plain.unequal(data, workers, seed)
    wrong = {"high": [30], "negative": [-1], "empty": [], "mask": np.ones(30, bool)}
    return parts[1:] if fault == "count" else [*parts[1:], wrong[fault]]


def one_each(data, workers, seed):
    return np.arange(workers)[:, None] % len(data.labels)
