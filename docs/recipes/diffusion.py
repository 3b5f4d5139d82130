"""Noise in the loss, as in diffusion models."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, value_and_grad  # new
from bagua_jax.compressors import blockwise  # new

mesh = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,))
tx = optax.adam(3e-3)
workers = Workers.on(mesh, "data")  # new
codec = blockwise(8, 128)  # new


def loss_fn(params, images, key):
    """Return the loss of predicting the noise added at a random time in [0, 1)."""
    at_time, at_noise = jax.random.split(key)
    time = jax.random.uniform(at_time, (len(images), 1))
    noise = jax.random.normal(at_noise, images.shape)
    noisy = jnp.sqrt(1 - time) * images + jnp.sqrt(time) * noise
    hidden = jax.nn.silu(jnp.concatenate([noisy, time], 1) @ params["in"])
    return jnp.mean((hidden @ params["out"] - noise) ** 2)


@jax.jit
def train_step(state, images, key):
    params, opt_state = state
    # was: loss, grads = jax.value_and_grad(loss_fn)(params, images, key)
    loss, grads = value_and_grad(loss_fn, workers, exchange=codec)(params, images, key)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), loss


rng = np.random.default_rng(0)
params = {
    "in": jnp.float32(rng.normal(size=(17, 256)) / 4),
    "out": jnp.zeros((256, 16)),
}
state = params, tx.init(params)
losses = []
for t in range(60):
    images = np.float32(np.outer(rng.normal(size=256), np.ones(16)))
    images = jax.device_put(images, NamedSharding(mesh, P("data")))
    state, loss = train_step(state, images, jax.random.key(t))
    losses.append(float(loss))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
