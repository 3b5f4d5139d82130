"""flax linen and its `TrainState`."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn
from flax.training.train_state import TrainState
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, value_and_grad  # new
from bagua_jax.compressors import blockwise  # new

mesh = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,))
model = nn.Sequential([nn.Dense(32), nn.tanh, nn.Dense(1)])
tx = optax.sgd(0.1, momentum=0.9)
workers = Workers.on(mesh, "data")  # new
codec = blockwise(8, 128)  # new


@jax.jit
def train_step(state, x, y):
    def loss_fn(params):
        return jnp.mean((state.apply_fn(params, x)[:, 0] - y) ** 2)

    # was: loss, grads = jax.value_and_grad(loss_fn)(state.params)
    loss, grads = value_and_grad(loss_fn, workers, exchange=codec)(state.params)
    return state.apply_gradients(grads=grads), loss


params = model.init(jax.random.key(0), jnp.ones((1, 8)))
state = TrainState.create(apply_fn=model.apply, params=params, tx=tx)
rng = np.random.default_rng(0)
losses = []
for _ in range(20):
    x = np.float32(rng.normal(size=(64, 8)))
    batch = jax.device_put((x, x.mean(1)), NamedSharding(mesh, P("data")))
    state, loss = train_step(state, *batch)
    losses.append(float(loss))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
