"""Reinforcement learning with `vmap` inside `pmap`.

Name the devices' axis first, and remove both `pmean` calls of the gradients. Keep them
for observation statistics. Give each optimizer, such as a critic's, its own chain.
"""

import jax
import jax.numpy as jnp
import optax

from bagua_jax.algorithms import bytegrad  # new

# was: tx = optax.adam(0.02)
tx = optax.chain(bytegrad(axis_name=("device", "batch")), optax.adam(0.02))


def loss_fn(params, key):  # REINFORCE in 32 environments
    for_world, for_action = jax.random.split(key)
    seen = jax.random.normal(for_world, (32, 4))
    log_policy = jax.nn.log_softmax(jnp.tanh(seen @ params["in"]) @ params["out"])
    action = jax.nn.one_hot(jax.random.categorical(for_action, log_policy), 4)
    reward = jnp.sum(action * seen, 1)  # the chosen feature
    advantage = reward - reward.mean()
    regret = jnp.mean(seen.max(1) - reward)
    return -jnp.mean(advantage * jnp.sum(action * log_policy, 1)), regret


def update(state, key):
    params, opt_state = state
    grads, regret = jax.grad(loss_fn, has_aux=True)(params, key)
    # gone: grads = jax.lax.pmean(jax.lax.pmean(grads, "batch"), "device")
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), regret


def learn(state, keys):
    return jax.lax.scan(jax.vmap(update, axis_name="batch"), state, keys)


first = jax.random.normal(jax.random.key(0), (4, 64))
params = {"in": first, "out": jnp.zeros((64, 4))}
state = params, tx.init(params)
state = jax.tree.map(lambda x: jnp.broadcast_to(x, (4, 2, *x.shape)), state)
keys = jax.random.split(jax.random.key(1), (4, 60, 2))  # devices, updates, batches
state, regrets = jax.pmap(learn, axis_name="device")(state, keys)
losses = regrets.reshape(4, 6, -1).mean((0, 2)).tolist()
print(f"regret {losses[0]:.3f}, then {losses[-1]:.3f}")
