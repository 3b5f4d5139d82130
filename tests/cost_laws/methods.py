"""Methods as users write them. Importing this module registers them."""

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, compressors
from bagua_jax.algorithms import gradients, weights
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.primitives import from_server


@algorithm("gradient", sampling=Sampling())
def lazy(*, axis_name, share: float = 0.5, downlink: bool = False):
    """Upload a gradient only after a coin, and record the bytes."""

    def step(grads, state, x, plan, client):
        sends = 1.0 * (jax.random.uniform(client.key) < share)
        size = sum(g.nbytes for g in jax.tree.leaves(grads))
        client.record(uplink_bytes=sends * size)
        if downlink:
            client.record(downlink_bytes=jnp.float32(size))
        return client.mean(optax.tree.scale(sends, grads)), state

    return gradients.transform("lazy", lambda x: (), step, axis_name)


@algorithm("gradient", sampling=Sampling())
def thin_answer(*, axis_name, ratio: float = 0.125):
    """Upload exact gradients, and get the largest entries of their mean."""

    def answer(mean):
        return (from_server(mean, compressors.topk(ratio), axis_name=axis_name),)

    def step(grads, state, x, plan, client):
        return plan.map(answer, client.mean(grads))[0], state

    return gradients.transform("thin_answer", lambda x: (), step, axis_name)


@algorithm("weight", "local steps")
def on_drift(*, axis_name, downlink: bool = True):
    """Average the models when they have moved far enough, and record the bytes."""

    def step(x, state, plan, client):
        def average():
            return weights.worker_copy(client.mean(x), axis_name)

        moved = optax.tree.norm(optax.tree.sub(x, state["x"]))
        fires = client.mean(moved) > 0.15
        x = branches.switch(1 * fires, [lambda: x, average], shares=(0.9, 0.1))
        sent = fires * sum(leaf.nbytes for leaf in jax.tree.leaves(x))
        client.record(uplink_bytes=sent, fired=1.0 * fires)
        if downlink:
            client.record(downlink_bytes=sent)
        return x, {"x": optax.tree.where(fires, x, state["x"])}

    def init(x):
        return {"x": weights.worker_copy(x, axis_name)}

    return weights.transform(
        "on_drift", init, step, axis_name, local_steps=1, model_copy="x"
    )
