"""Local steps and gossip: a model for each worker.

Wrap the parameters in `Models(params, workers)`. `mean()` is the model to evaluate,
export or save.
"""

import tempfile

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import Models, Workers, spread, value_and_grad  # new
from bagua_jax.algorithms import local_sgd  # new

mesh = jax.make_mesh((4,), ("data",))
tx = optax.sgd(0.1)
workers = Workers.on(mesh, "data")  # new
tx = spread(optax.chain(tx, local_sgd(axis_name="data", local_steps=1)), workers)  # new


def loss_fn(params, x, y):
    return jnp.mean((jnp.tanh(x @ params["in"]) @ params["out"] - y) ** 2)


@jax.jit
def train_step(state, x, y):
    params, opt_state = state
    # was: loss, grads = jax.value_and_grad(loss_fn)(params, x, y)
    loss, grads = value_and_grad(loss_fn, workers)(params, x, y)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), loss


rng = np.random.default_rng(0)
params = {"in": jnp.float32(rng.normal(size=(8, 32)) / 3), "out": jnp.zeros(32)}
params = Models(params, workers)  # new
state = params, tx.init(params)
losses = []
for _ in range(20):
    x = np.float32(rng.normal(size=(64, 8)))
    state, loss = train_step(state, x, x.mean(1))
    losses.append(float(loss))
params, _ = state
params = params.mean()  # new
with tempfile.TemporaryFile() as file:
    np.savez(file, **params)
x = np.float32(rng.normal(size=(1000, 8)))
losses.append(float(loss_fn(params, x, x.mean(1))))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
