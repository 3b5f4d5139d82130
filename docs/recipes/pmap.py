"""`jax.pmap`.

Remove your `pmean`. Start all devices from equal parameters. After local steps or
gossip use `Models.of(params).mean()` instead of `unreplicate` or `out_axes=None`, which
return the first device's model. Save checkpoints with the device axis.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax.algorithms import bytegrad  # new

# was: tx = optax.sgd(0.1, momentum=0.9)
tx = optax.chain(bytegrad(axis_name="data", block=128), optax.sgd(0.1, momentum=0.9))


def loss_fn(params, x, y):
    return jnp.mean((jnp.tanh(x @ params["in"]) @ params["out"] - y) ** 2)


def train_step(state, x, y):
    params, opt_state = state
    loss, grads = jax.value_and_grad(loss_fn)(params, x, y)
    # gone: grads = jax.lax.pmean(grads, "data")
    updates, opt_state = tx.update(grads, opt_state, params)
    params = optax.apply_updates(params, updates)
    return (params, opt_state), jax.lax.pmean(loss, "data")


rng = np.random.default_rng(0)
params = {"in": jnp.float32(rng.normal(size=(8, 32)) / 3), "out": jnp.zeros(32)}
state = jax.tree.map(lambda x: jnp.stack([x] * 4), (params, tx.init(params)))
train_step = jax.pmap(train_step, axis_name="data", devices=jax.devices()[:4])
losses = []
for _ in range(20):
    x = np.float32(rng.normal(size=(4, 16, 8)))
    state, loss = train_step(state, x, x.mean(2))
    losses.append(float(loss[0]))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
