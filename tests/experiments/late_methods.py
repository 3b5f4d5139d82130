"""Methods as a user writes them, for runs whose clients are late."""

from optax.tree import add_scale, scale

from bagua_jax.algorithms import gradients, weights
from bagua_jax.entries import Sampling, algorithm


@algorithm("gradient", sampling=Sampling())
def with_own_wait(*, axis_name, wait: float = 1.0):
    def step(g, state, params, plan, client):
        client.record(uplink_bytes=1)
        return client.mean(scale(wait, g)), state

    return gradients.transform("with_own_wait", lambda x: (), step, axis_name)


@algorithm("local optimizer", "local steps", sampling=Sampling())
def extragradient(*, axis_name, local_steps: int, is_careful: bool = True):
    def step(g, state, y, plan, client, gradient_fn):
        g = gradient_fn(add_scale(y, -0.3, g))
        g = add_scale(g, 0.05, client.model(y) if is_careful else y)
        return client.at_end(client.mean, add_scale(y, -0.1, g)), state

    return weights.transform_updates(
        "extragradient", lambda x: (), step, axis_name, local_steps=local_steps
    )


@algorithm("gradient", sampling=Sampling())
def remembering(*, axis_name):
    def init(params):
        return weights.worker_copy(params, axis_name)

    def step(g, last, params, plan, client, gradient_fn):
        return client.mean(add_scale(g, -0.5, gradient_fn(last))), init(params)

    return gradients.transform("remembering", init, step, axis_name)
