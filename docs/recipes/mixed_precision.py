"""Mixed precision with loss scaling."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import Workers, value_and_grad  # new
from bagua_jax.compressors import blockwise  # new

mesh = jax.make_mesh((4,), ("data",))
workers = Workers.on(mesh, "data")  # new
codec = blockwise(8, 128)  # new
tx = optax.apply_if_finite(optax.sgd(0.1), 5)
SCALE = 2.0**10


def loss_fn(params, x, y):
    half = jax.tree.map(jnp.float16, params)
    out = jnp.tanh(x.astype(jnp.float16) @ half["in"]) @ half["out"]
    return SCALE * jnp.mean((out.astype(jnp.float32) - y) ** 2)


@jax.jit
def train_step(state, x, y):
    params, opt_state = state
    # was: loss, grads = jax.value_and_grad(loss_fn)(params, x, y)
    loss, grads = value_and_grad(loss_fn, workers, exchange=codec)(params, x, y)
    grads = jax.tree.map(lambda g: g / SCALE, grads)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), loss / SCALE


rng = np.random.default_rng(0)
params = {"in": jnp.float32(rng.normal(size=(8, 32)) / 3), "out": jnp.zeros(32)}
state = params, tx.init(params)
losses = []
for t in range(20):
    x = np.float32(rng.normal(size=(64, 8)))
    y = x.mean(1) + 1e6 * (t == 9)  # one bad batch
    state, loss = train_step(state, x, y)
    losses.append(float(loss))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
