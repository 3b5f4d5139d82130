"""LoRA and frozen parts.

Only the adapters are differentiated and sent.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import Workers, spread, value_and_grad  # new
from bagua_jax.algorithms import gradient_allreduce  # new

mesh = jax.make_mesh((4,), ("data",))
tx = optax.sgd(0.1, momentum=0.9)
workers = Workers.on(mesh, "data")  # new
tx = spread(optax.chain(gradient_allreduce(axis_name="data"), tx), workers)  # new


def loss_fn(adapters, frozen, x, y):
    weight = frozen["in"] + adapters["a"] @ adapters["b"]  # rank 2
    return jnp.mean((jnp.tanh(x @ weight) @ frozen["out"] - y) ** 2)


@jax.jit
def train_step(state, x, y):
    frozen, adapters, opt_state = state
    # was: loss, grads = jax.value_and_grad(loss_fn)(adapters, frozen, x, y)
    loss, grads = value_and_grad(loss_fn, workers)(adapters, frozen, x, y)
    updates, opt_state = tx.update(grads, opt_state, adapters)
    return (frozen, optax.apply_updates(adapters, updates), opt_state), loss


rng = np.random.default_rng(0)
draw = lambda *shape: jnp.float32(rng.normal(size=shape) / 3)
frozen = {"in": draw(8, 32), "out": draw(32)}
adapters = {"a": draw(8, 2), "b": jnp.zeros((2, 32))}
state = frozen, adapters, tx.init(adapters)
losses = []
for _ in range(20):
    x = np.float32(rng.normal(size=(64, 8)))
    state, loss = train_step(state, x, x.mean(1))
    losses.append(float(loss))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
