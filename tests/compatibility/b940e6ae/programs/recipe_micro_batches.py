"""A step that adds up gradients itself.

Put `@each_worker(workers)` above the step, below `jax.jit`. The step adds up the
gradients of its micro-batches, and exchanges only their total.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, each_worker, spread, value_and_grad  # new
from bagua_jax.algorithms import gradient_allreduce  # new

mesh = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,))
tx = optax.sgd(0.1, momentum=0.9)
workers = Workers.on(mesh, "data")  # new
tx = spread(optax.chain(gradient_allreduce(axis_name="data"), tx), workers)  # new


def loss_fn(params, x, y):
    return jnp.mean((jnp.tanh(x @ params["in"]) @ params["out"] - y) ** 2)


@jax.jit
@each_worker(workers)  # new
def train_step(state, xs, ys):
    params, opt_state = state

    def add(total, batch):
        # was: loss, grads = jax.value_and_grad(loss_fn)(params, *batch)
        loss, grads = value_and_grad(loss_fn, workers)(params, *batch)
        return jax.tree.map(jnp.add, total, grads), loss

    zeros = jax.tree.map(jnp.zeros_like, params)
    total, losses = jax.lax.scan(add, zeros, (xs, ys))
    grads = jax.tree.map(lambda g: g / len(xs), total)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), losses.mean()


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
