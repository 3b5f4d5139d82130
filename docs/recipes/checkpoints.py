"""Error feedback, and your own checkpoints."""

import tempfile

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp

from bagua_jax import Workers, exchange_state, value_and_grad  # new
from bagua_jax.algorithms import bytegrad  # new

mesh = jax.make_mesh((4,), ("data",))
tx = optax.sgd(0.1)
workers = Workers.on(mesh, "data")  # new
exchange = bytegrad(axis_name="data", error_feedback="both")  # new


def loss_fn(params, x, y):
    return jnp.mean((jnp.tanh(x @ params["in"]) @ params["out"] - y) ** 2)


@jax.jit
def train_step(state, x, y):
    params, opt_state, feedback = state
    grad_fn = value_and_grad(loss_fn, workers, exchange=exchange, state=feedback)  # new
    # was: loss, grads = jax.value_and_grad(loss_fn)(params, x, y)
    loss, grads, feedback = grad_fn(params, x, y)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state, feedback), loss


rng = np.random.default_rng(0)
params = {"in": jnp.float32(rng.normal(size=(8, 32)) / 3), "out": jnp.zeros(32)}
# was: state = params, tx.init(params), {}
state = params, tx.init(params), exchange_state(exchange, workers, params)
losses = []
checkpointer = ocp.StandardCheckpointer()
with tempfile.TemporaryDirectory() as folder:
    for t in range(20):
        x = np.float32(rng.normal(size=(64, 8)))
        state, loss = train_step(state, x, x.mean(1))
        losses.append(float(loss))
        if t == 9:
            checkpointer.save(f"{folder}/{t}", state)
            checkpointer.wait_until_finished()
            state = checkpointer.restore(f"{folder}/{t}", state)
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
