"""A step that adds up gradients itself.

`exchanged` wraps the function that adds up the micro-batches, and exchanges only their
total.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, exchanged  # new
from bagua_jax.compressors import blockwise  # new

mesh = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,))
tx = optax.sgd(0.1, momentum=0.9)
workers = Workers.on(mesh, "data")  # new
codec = blockwise(8, 128)  # new


def loss_fn(params, x, y):
    return jnp.mean((jnp.tanh(x @ params["in"]) @ params["out"] - y) ** 2)


def accumulated(params, xs, ys):
    def add(total, batch):
        loss, grads = jax.value_and_grad(loss_fn)(params, *batch)
        return jax.tree.map(jnp.add, total, grads), loss

    total, losses = jax.lax.scan(add, jax.tree.map(jnp.zeros_like, params), (xs, ys))
    return losses.mean(), jax.tree.map(lambda g: g / len(xs), total)


@jax.jit
def train_step(state, xs, ys):
    params, opt_state = state
    # was: loss, grads = accumulated(params, xs, ys)
    loss, grads = exchanged(accumulated, workers, exchange=codec)(params, xs, ys)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), loss


rng = np.random.default_rng(0)
params = {"in": jnp.float32(rng.normal(size=(8, 32)) / 3), "out": jnp.zeros(32)}
state = params, tx.init(params)
losses = []
for _ in range(20):
    xs = np.float32(rng.normal(size=(4, 32, 8)))
    batches = jax.device_put((xs, xs.mean(2)), NamedSharding(mesh, P(None, "data")))
    state, loss = train_step(state, *batches)
    losses.append(float(loss))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
