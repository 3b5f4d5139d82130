"""An explicit mesh.

The program uses `jax.set_mesh` and axes of `AxisType.Explicit`. XLA handles the "model"
axis.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, value_and_grad  # new
from bagua_jax.compressors import blockwise  # new

mesh = jax.make_mesh((2, 4), ("model", "data"))  # axes are explicit by default
tx = optax.sgd(0.1, momentum=0.9)
workers = Workers.on(mesh, "data")  # new
codec = blockwise(8, 128)  # new


def loss_fn(params, x, y):
    return jnp.mean((jnp.tanh(x @ params["in"]) @ params["out"] - y) ** 2)


@jax.jit
def train_step(state, x, y):
    params, opt_state = state
    # was: loss, grads = jax.value_and_grad(loss_fn)(params, x, y)
    loss, grads = value_and_grad(loss_fn, workers, exchange=codec)(params, x, y)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), loss


losses = []
with jax.set_mesh(mesh):
    rng = np.random.default_rng(0)
    params = {"in": jnp.float32(rng.normal(size=(8, 32)) / 3), "out": jnp.zeros(32)}
    state = params, tx.init(params)
    for _ in range(20):
        x = np.float32(rng.normal(size=(64, 8)))
        state, loss = train_step(state, *jax.device_put((x, x.mean(1)), P("data")))
        losses.append(float(loss))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
