"""A mixture of experts with an axis of its own.

XLA sends tokens over "expert". Each device exchanges its own experts over "data".
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, value_and_grad  # new
from bagua_jax.compressors import blockwise  # new

mesh = jax.make_mesh((2, 2), ("data", "expert"), axis_types=(AxisType.Auto,) * 2)
specs = {"gate": P(), "in": P("expert"), "out": P("expert")}
tx = optax.sgd(0.1, momentum=0.9)
workers = Workers.on(mesh, "data")  # new
options = dict(exchange=blockwise(8, 128), shardings=specs)  # new


def loss_fn(params, x, y):
    gate = jax.nn.softmax(x @ params["gate"])  # [batch, experts]
    hidden = jnp.tanh(jnp.einsum("bi,eio->ebo", x, params["in"]))
    each = jnp.einsum("ebo,eo->be", hidden, params["out"])
    return jnp.mean((jnp.sum(gate * each, 1) - y) ** 2)


@jax.jit
def train_step(state, x, y):
    params, opt_state = state
    # was: loss, grads = jax.value_and_grad(loss_fn)(params, x, y)
    loss, grads = value_and_grad(loss_fn, workers, **options)(params, x, y)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), loss


rng = np.random.default_rng(0)
draw = lambda *shape: jnp.float32(rng.normal(size=shape) / 3)
params = {"gate": draw(8, 4), "in": draw(4, 8, 32), "out": jnp.zeros((4, 32))}
params = jax.device_put(params, {k: NamedSharding(mesh, s) for k, s in specs.items()})
state = params, tx.init(params)
losses = []
for _ in range(20):
    x = np.float32(rng.normal(size=(64, 8)))
    batch = jax.device_put((x, x.mean(1)), NamedSharding(mesh, P("data")))
    state, loss = train_step(state, *batch)
    losses.append(float(loss))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}", state[0]["in"].sharding.spec)
