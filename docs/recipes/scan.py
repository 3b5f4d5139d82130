"""`lax.scan` over steps."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, value_and_grad  # new
from bagua_jax.compressors import blockwise  # new

mesh = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,))
tx = optax.sgd(0.1)
workers = Workers.on(mesh, "data")  # new
codec = blockwise(8, 128)  # new


def loss_fn(params, x, y):
    return jnp.mean((jnp.tanh(x @ params["in"]) @ params["out"] - y) ** 2)


def train_step(state, batch):
    params, opt_state = state
    # was: loss, grads = jax.value_and_grad(loss_fn)(params, *batch)
    loss, grads = value_and_grad(loss_fn, workers, exchange=codec)(params, *batch)
    updates, opt_state = tx.update(grads, opt_state, params)
    params = optax.apply_updates(params, updates)
    return (params, opt_state), loss


@jax.jit
def train(state, xs, ys):
    return jax.lax.scan(train_step, state, (xs, ys))


rng = np.random.default_rng(0)
params = {"in": jnp.float32(rng.normal(size=(8, 32)) / 3), "out": jnp.zeros(32)}
state = params, tx.init(params)
losses = []
for _ in range(2):
    xs = np.float32(rng.normal(size=(10, 64, 8)))
    batches = jax.device_put((xs, xs.mean(2)), NamedSharding(mesh, P(None, "data")))
    state, some = train(state, *batches)
    losses += some.tolist()
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
