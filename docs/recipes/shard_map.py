"""`jax.shard_map` by hand.

A loss may end in `lax.pmean`, but needs a second one before `out_specs=P()`.
If the algorithm keeps state for each worker, such as error feedback, use
[`data_parallel`](per_worker.md) instead.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

import bagua_jax  # new
from bagua_jax.algorithms import bytegrad  # new

mesh = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,))
# was: tx = optax.sgd(0.1, momentum=0.9)
tx = optax.chain(bytegrad(axis_name="data"), optax.sgd(0.1, momentum=0.9))


def loss_fn(params, x, y):
    loss = jnp.mean((jnp.tanh(x @ params["in"]) @ params["out"] - y) ** 2)
    return jax.lax.pmean(loss, "data")


@jax.jit
@jax.shard_map(mesh=mesh, in_specs=(P(), P("data"), P("data")), out_specs=P())
def train_step(state, x, y):
    params, opt_state = state
    # was: loss, grads = jax.value_and_grad(loss_fn)(params, x, y)
    loss, grads = bagua_jax.value_and_grad(loss_fn, "data")(params, x, y)
    updates, opt_state = tx.update(grads, opt_state, params)
    params = optax.apply_updates(params, updates)
    # was: return (params, opt_state), loss
    return (params, opt_state), jax.lax.pmean(loss, "data")


rng = np.random.default_rng(0)
params = {"in": jnp.float32(rng.normal(size=(8, 32)) / 3), "out": jnp.zeros(32)}
state = params, tx.init(params)
losses = []
for _ in range(20):
    x = np.float32(rng.normal(size=(64, 8)))
    state, loss = train_step(state, x, x.mean(1))
    losses.append(float(loss))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
