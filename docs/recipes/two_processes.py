"""Several processes, started by hand.

`python two_processes.py HOST:PORT 2 0` on the first host, `... 2 1` on the second.
"""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, value_and_grad  # new
from bagua_jax.compressors import blockwise  # new

if len(sys.argv) > 1:
    jax.distributed.initialize(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
process, count = jax.process_index(), jax.process_count()
mesh = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,))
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


rng = np.random.default_rng(0)
params = {"in": np.float32(rng.normal(size=(8, 32)) / 3), "out": jnp.zeros(32)}
params = jax.device_put(params, NamedSharding(mesh, P()))
state = params, tx.init(params)
sharding = NamedSharding(mesh, P("data"))
losses = []
for _ in range(20):
    x = np.float32(rng.normal(size=(count, 64 // count, 8)))[process]
    own = lambda x: jax.make_array_from_process_local_data(sharding, x)
    state, loss = train_step(state, own(x), own(x.mean(1)))
    losses.append(float(loss))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
