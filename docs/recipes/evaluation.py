"""Local steps and gossip.

Workers average their models every fifth step. `local_steps=1` gives the plain losses.
"""

import tempfile

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import Workers, local_training  # new
from bagua_jax.algorithms import local_sgd  # new

mesh = jax.make_mesh((4,), ("data",), axis_types=(jax.sharding.AxisType.Auto,))
tx = optax.sgd(0.1)
workers = Workers.on(mesh, "data")  # new
average = local_sgd(axis_name="data", local_steps=5)  # new


def loss_fn(params, x, y):
    return jnp.mean((jnp.tanh(x @ params["in"]) @ params["out"] - y) ** 2)


@jax.jit
def train_step(state, x, y):
    params, opt_state = state
    loss, grads = jax.value_and_grad(loss_fn)(params, x, y)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), loss


rng = np.random.default_rng(0)
params = {"in": jnp.float32(rng.normal(size=(8, 32)) / 3), "out": jnp.zeros(32)}
state = params, tx.init(params)
# was: step = train_step
step = local_training(train_step, average, workers, params=lambda state: state[0])
losses = []
for _ in range(20):
    x = np.float32(rng.normal(size=(64, 8)))
    batch = jax.device_put((x, x.mean(1)), jax.NamedSharding(mesh, jax.P("data")))
    state, loss = step(state, *batch)
    losses.append(float(np.mean(loss)))  # one loss per worker
state = step.average(state)  # new
params, _ = state
with tempfile.TemporaryFile() as file:
    np.savez(file, **params)
x = np.float32(rng.normal(size=(1000, 8)))
losses.append(float(loss_fn(params, x, x.mean(1))))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
