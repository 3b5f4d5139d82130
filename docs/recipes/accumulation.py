"""Gradient accumulation by the optimizer.

Use `accumulate(tx, 4)` instead of `optax.MultiSteps`, which exchanges on every
micro-batch. Pass `weight=tokens` to `tx.update` if micro-batches have different numbers
of tokens, and `flush=True` to apply what is left over after the last one.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import Workers, accumulate, spread, value_and_grad  # new
from bagua_jax.algorithms import bytegrad  # new

mesh = jax.make_mesh((4,), ("data",))
tx = optax.sgd(0.1, momentum=0.9)
workers = Workers.on(mesh, "data")  # new
tx = optax.chain(bytegrad(axis_name="data"), tx)  # new
# was: tx = optax.MultiSteps(tx, 4)
tx = spread(accumulate(tx, 4), workers)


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
state = params, tx.init(params)
losses = []
for _ in range(60):
    x = np.float32(rng.normal(size=(32, 8)))
    state, loss = train_step(state, x, x.mean(1))
    losses.append(float(loss))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
