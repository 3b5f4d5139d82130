"""flax NNX."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, value_and_grad  # new
from bagua_jax.compressors import blockwise  # new

mesh = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,))
tx = optax.sgd(0.1)
workers = Workers.on(mesh, "data")  # new
codec = blockwise(8, 128)  # new


class Net(nnx.Module):
    def __init__(self, rngs):
        self.first = nnx.Linear(64, 32, rngs=rngs)
        self.norm = nnx.BatchNorm(32, rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)
        self.last = nnx.Linear(32, 1, rngs=rngs)

    def __call__(self, x):
        return self.last(self.dropout(self.norm(nnx.tanh(self.first(x)))))[:, 0]


def loss_fn(model, x, y):
    return jnp.mean((model(x) - y) ** 2)


@nnx.jit
def train_step(model, optimizer, x, y):
    # was: loss, grads = nnx.value_and_grad(loss_fn)(model, x, y)
    loss, grads = value_and_grad(loss_fn, workers, exchange=codec)(model, x, y)
    optimizer.update(model, grads)
    return loss


model = Net(nnx.Rngs(0))
optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
rng = np.random.default_rng(0)
losses = []
for _ in range(20):
    x = np.float32(rng.normal(size=(64, 64)))
    batch = jax.device_put((x, x.mean(1)), NamedSharding(mesh, P("data")))
    losses.append(float(train_step(model, optimizer, *batch)))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
