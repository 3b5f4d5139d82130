"""Reinforcement learning in one program.

The step draws its batch itself, and normalizes advantages over it (PPO).
"""

import jax
import jax.numpy as jnp
import optax
from jax.sharding import AxisType

from bagua_jax import Workers, value_and_grad  # new
from bagua_jax.compressors import blockwise  # new

mesh = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,))
tx = optax.adam(1e-2)
workers = Workers.on(mesh, "data")  # new
codec = blockwise(8, 128)  # new


def log_policy(params, seen):
    return jax.nn.log_softmax(jnp.tanh(seen @ params["in"]) @ params["out"])


def loss_fn(params, seen, action, before, reward):
    advantage = (reward - reward.mean()) / (reward.std() + 1e-6)
    now = jnp.take_along_axis(log_policy(params, seen), action[:, None], 1)[:, 0]
    ratio = jnp.exp(now - before)
    clipped = jnp.clip(ratio, 0.8, 1.2)
    return -jnp.mean(jnp.minimum(ratio * advantage, clipped * advantage))


@jax.jit
def improve(state, key):
    params, opt_state = state
    for_world, for_action = jax.random.split(key)
    seen = jax.random.normal(for_world, (256, 4))  # 256 environments
    logits = log_policy(params, seen)
    action = jax.random.categorical(for_action, logits)
    before = jnp.take_along_axis(logits, action[:, None], 1)[:, 0]
    reward = jnp.take_along_axis(seen, action[:, None], 1)[:, 0]  # the chosen feature
    batch = seen, action, before, reward
    # was: loss, grads = jax.value_and_grad(loss_fn)(params, *batch)
    loss, grads = value_and_grad(loss_fn, workers, exchange=codec)(params, *batch)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), reward.mean()


params = {
    "in": jax.random.normal(jax.random.key(0), (4, 64)),
    "out": jnp.zeros((64, 4)),
}
state, losses = (params, tx.init(params)), []
for t in range(60):
    state, reward = improve(state, jax.random.key(t))
    losses.append(1.1 - float(reward))  # 1.1 is just above the best mean reward
print(f"reward {1.1 - losses[0]:.3f}, then {1.1 - losses[-1]:.3f}")
