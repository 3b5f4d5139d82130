"""A task and algorithms as a user would write them, for the tests of federated runs."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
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


def in_halves(has_state: bool = False, weighted: bool = False, dropout: bool = False):
    """The same task, whose weights and state have a body and a head."""
    whole = task(has_state, weighted, dropout)

    def cut(x):
        return dict(zip(("body", "head"), jnp.split(x, 2), strict=True))

    def joined(x):
        return jnp.concatenate([x["body"], x["head"]])

    def loss(w, batch, state=None, **key):
        if state is None:
            return whole.loss(joined(w), batch, **key)
        value, state = whole.loss(joined(w), batch, state=joined(state), **key)
        return value, cut(state)

    def evaluate(w, test, **state):
        return whole.evaluate(joined(w), test, *map(joined, state.values()))

    return whole._replace(
        init=lambda key: cut(whole.init(key)),
        loss=loss,
        evaluate=evaluate,
        init_state=(lambda key: cut(jnp.zeros(plain.DIM))) if has_state else None,
    )


@algorithm("weight", "local steps", sampling=Sampling(server=("x",), personal=True))
def pulled(*, axis_name, local_steps: int):
    """Move each client's own model half way to the mean of the last round."""

    def init(params):
        return {"x": weights.worker_copy(params, axis_name)}

    def step(y, state, plan, client):
        def exchange(y, x):
            y = jax.tree.map(lambda y, x: (y + x) / 2, y, x)
            return y, client.mean(y)

        y, x = client.at_end(exchange, y, state["x"])
        return y, {"x": x}

    return weights.transform(
        "pulled", init, step, axis_name, local_steps=local_steps, model_copy="x"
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

        def moved(y, x):
            return x + mean(jnp.ones((), y.dtype) * local_steps) * mean((y - x) / taken)

        def exchange(y, x):
            new = jax.tree.map(moved, y, x)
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


@algorithm("weight", "local steps", sampling=Sampling(server=("anchor",)))
def spelled(way: str = "", *, axis_name, local_steps: int):
    """FedNova without ``client``, in spellings that unequal steps make doubtful."""

    def step(y, state, plan):
        count, anchor, taken = state
        if way == "restart":
            taken = jnp.where(count % local_steps == 0, 1, taken + 1)
        if way in ("noise", "own_noise"):
            key = jax.random.fold_in(jax.random.key(0), count)
            y += jax.random.normal(
                key if way == "noise" else primitives.worker_key(key, axis_name)
            )

        def exchange(y, x):
            tau = worker_local(jnp.asarray(1 * local_steps), axis_name)
            mean_tau = jax.lax.pmean(taken if way == "restart" else tau, axis_name)
            if way == "floor":
                mean_tau = jax.lax.psum(tau, axis_name) // 2
            if way == "warmup":
                mean_tau *= jnp.where(count < 3 * local_steps, 0.1, 1)
            if way == "decay":
                mean_tau *= 0.5 ** (count // (4 * local_steps))
            new = x + mean_tau * jax.lax.pmean((y - x) / tau, axis_name)
            return new, new

        y, anchor = weights.every_h_steps(exchange, count, local_steps, y, anchor)
        return y, State(count + 1, anchor, taken)

    def init(params):
        return State(jnp.int32(0), weights.worker_copy(params, axis_name), jnp.int32(0))

    return weights.transform("spelled", init, step, axis_name)


@algorithm("gradient", sampling=Sampling(means={"mean": "last"}))
def saga(*, axis_name, local_steps=None):
    """Leave a mean to the server. Its ``update`` names only one keyword."""

    def update(g, state, params=None, gradient_fn=None):
        change = jax.lax.pmean(g - state["last"], axis_name)
        return state["mean"] + change, state | {"last": g}

    def init(x):
        return {"mean": 0 * x, "last": worker_local(0 * x, axis_name)}

    return optax.GradientTransformationExtraArgs(init, update)


@algorithm("weight", "local steps", sampling=Sampling())
def noting(used: str = "", *, axis_name, local_steps: int):
    """FedAvg with two statistics. A later round may use one, by a third field."""

    def exchange(y, notes):
        new = {
            "sent": notes["sent"] + jax.lax.psum(jnp.count_nonzero(y), axis_name),
            "norms": notes["norms"] + jnp.linalg.norm(y),
            "shift": jnp.float32(notes.get(used, 0)),
        }
        return jax.lax.pmean(y + notes["shift"], axis_name), new

    def step(y, state, plan):
        count, notes = state
        y, notes = weights.every_h_steps(exchange, count, local_steps, y, notes)
        return y, (count + 1, notes)

    def init(params):
        zero = jnp.float32(0)
        return jnp.int32(0), {"sent": jnp.int32(0), "norms": zero, "shift": zero}

    return weights.transform("noting", init, step, axis_name)
