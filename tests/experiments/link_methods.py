"""Methods, splits and a task of a user, for the times on a link."""

import flax.linen as nn
import jax.numpy as jnp
import numpy as np

from bagua_jax import topologies
from bagua_jax.algorithms import gradients, weights
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.experiments import tasks


@algorithm("gradient", sampling=Sampling())
def two_means(*, axis_name):
    def step(grads, state, params, plan, client):
        return client.mean(grads * client.mean(grads) ** 2), state

    return gradients.transform("two_means", lambda params: (), step, axis_name)


@algorithm("weight", "local steps", sampling=Sampling())
def two_models(*, axis_name, local_steps: int):
    def step(y, state, plan, client):
        def exchange(y):
            return client.mean(y * client.mean(y) ** 2)

        return client.at_end(exchange, y), state

    return weights.transform(
        "two_models", lambda params: (), step, axis_name, local_steps=local_steps
    )


@algorithm("weight")
def star(*, axis_name, then_mean: bool = False):
    """Mix twice; the graph is no argument."""
    graphs = (
        topologies.star(4),
        (topologies.complete if then_mean else topologies.star)(4),
    )

    def step(x, state, plan):
        for graph in graphs:
            x = weights.mix(x, plan, graph, axis_name)
        return x, state

    return weights.transform("star", lambda params: (), step, axis_name)


@algorithm("weight", "gossip")
def changing(*, axis_name):
    graphs = topologies.star(4), topologies.ring(4), topologies.shift_one(4)
    graph = topologies.Topology("changing", 4, tuple(x.steps[0] for x in graphs))

    def step(x, state, plan):
        count = state["count"]
        return weights.mix(x, plan, graph, axis_name, count), {"count": count + 1}

    def init(params):
        return {"count": jnp.zeros([], jnp.int32)}

    return weights.transform("changing", init, step, axis_name)


def hundreds(data, workers, seed):
    return np.arange(100 * workers).reshape(workers, 100)


def quarters(data, workers, seed):
    return np.array_split(np.arange(len(data.labels)), 4)


def owned():
    x, y = np.ones((40, 2), np.float32), np.arange(40) % 2
    return tasks.from_model(nn.Dense(2), x, y, clients=np.arange(40) // 10)
