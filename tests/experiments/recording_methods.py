"""Methods that record their links, by rules that a test can follow without training."""

import jax
import jax.numpy as jnp

from bagua_jax import branches
from bagua_jax.algorithms import gradients, weights
from bagua_jax.entries import Sampling, algorithm


@algorithm("weight", "local steps", sampling=Sampling())
def local(*, axis_name, local_steps: int = 3, unit: float = 100.0, warmup_steps=0):
    """Send a byte in each step, and ``unit * id`` at the end; get ``round``."""

    def step(x, state, plan, client):
        def exchange(x):
            client.record(uplink_bytes=unit * client.id, downlink_bytes=client.round)
            return client.mean(x)

        client.record(uplink_bytes=0.5)
        x = client.at_end(exchange, x)
        client.record(uplink_bytes=0.5)
        return x, state

    steps = {"local_steps": local_steps, "warmup_steps": warmup_steps}
    return weights.transform("local", lambda x: (), step, axis_name, **steps)


@algorithm("weight", "gossip")
def gossip(*, axis_name, unit: float = 1.0):
    """Send ``unit * id`` bytes for each bucket, in every second step."""

    def step(x, state, plan, client):
        def mix(v):
            ring = [(i, (i + 1) % client.cohort) for i in range(client.cohort)]
            client.record(uplink_bytes=unit * client.id * (client.count % 2))
            return ((v + jax.lax.ppermute(v, axis_name, ring)) / 2,)

        return plan.map(mix, x)[0], state

    return weights.transform(
        "gossip", lambda x: (), step, axis_name, local_steps=1, bucket_bytes=1
    )


@algorithm("gradient")
def faulty(size: str, nan_step: int = -1, *, axis_name):
    """Send 8 bytes, and in step 3 ``size`` more from worker 1."""

    def step(g, state, x, plan, client):
        is_due = (client.count == 2) & (client.id == 1)
        client.record(uplink_bytes=jnp.where(is_due, float(size), 0))
        client.record(uplink_bytes=8)
        factor = jnp.where(client.count == nan_step, jnp.nan, 1)
        return jax.tree.map(lambda g: factor * g, client.mean(g)), state

    return gradients.transform("faulty", lambda x: (), step, axis_name)


@algorithm("gradient")
def trigger(form: str, is_own: bool = False, records: bool = False, *, axis_name):
    """Exchange if a test on the gradient says so; it always does."""

    def step(g, last, x, plan, client):
        size = sum(abs(leaf).sum() for leaf in jax.tree.leaves(g))
        send = (size if is_own else client.mean(size)) > 0
        ways = [lambda _: last, lambda _: client.mean(g)]
        if form == "inside":
            ways[0] = lambda _: client.record(uplink_bytes=0) or last
        if form == "switch":
            mean = branches.switch(send.astype(int), ways, last, shares=(0.9, 0.1))
        elif form == "update_if":
            mean = branches.update_if(send, ways[1], last, shares=(0.9, 0.1))
        else:
            mean = jax.lax.switch(send.astype(int), ways, last)
        if records:
            client.record(uplink_bytes=7 * send, downlink_bytes=0)
        return mean, mean

    return gradients.transform("trigger", lambda x: x, step, axis_name)
