"""Equinox."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, value_and_grad  # new
from bagua_jax.compressors import blockwise  # new

mesh = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,))
tx = optax.sgd(0.1, momentum=0.9)
workers = Workers.on(mesh, "data")  # new
codec = blockwise(8, 128)  # new


def loss_fn(model, x, y):
    return jnp.mean((jax.vmap(model)(x) - y) ** 2)


@eqx.filter_jit
def train_step(model, opt_state, x, y):
    # was: loss, grads = eqx.filter_value_and_grad(loss_fn)(model, x, y)
    loss, grads = value_and_grad(loss_fn, workers, exchange=codec)(model, x, y)
    params = eqx.filter(model, eqx.is_inexact_array)
    updates, opt_state = tx.update(grads, opt_state, params)
    return eqx.apply_updates(model, updates), opt_state, loss


model = eqx.nn.MLP(8, "scalar", 32, 1, jnp.tanh, key=jax.random.key(0))
opt_state = tx.init(eqx.filter(model, eqx.is_inexact_array))
rng = np.random.default_rng(0)
losses = []
for _ in range(20):
    x = np.float32(rng.normal(size=(64, 8)))
    batch = jax.device_put((x, x.mean(1)), NamedSharding(mesh, P("data")))
    model, opt_state, loss = train_step(model, opt_state, *batch)
    losses.append(float(loss))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
