"""LoRA, with a base that optax freezes.

It shows `exchange=`, a chain and `local_training`. Each sends
[only the adapters](fine_tuning.md#freeze-layers).
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import Workers, local_training, value_and_grad  # new
from bagua_jax.algorithms import bytegrad, gradient_allreduce, local_sgd  # new
from bagua_jax.compressors import blockwise  # new

mesh = jax.make_mesh((4,), ("data",), (jax.sharding.AxisType.Auto,))
workers = Workers.on(mesh, "data")  # new
labels = {"base": "off", "lora": "on"}
tx = optax.partition({"on": optax.sgd(0.1, 0.9), "off": optax.set_to_zero()}, labels)


def loss_fn(params, x):
    base, lora = params["base"], params["lora"]
    hidden = jnp.tanh(x @ base["in"] + x @ lora["a"] @ lora["b"])  # rank 2
    return jnp.mean((hidden @ base["out"] - x.mean(1)) ** 2)


def train_step(grad_fn, tx, state, x):
    params, opt_state = state
    loss, grads = grad_fn(params, x)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), loss[None]


def train(step, tx):
    rng = np.random.default_rng(0)
    draw = lambda *shape: jnp.float32(rng.normal(size=shape) / 3)
    base = {"in": draw(8, 32), "out": draw(32)}
    params = {"base": base, "lora": {"a": draw(8, 2), "b": jnp.zeros((2, 32))}}
    state, losses = (params, tx.init(params)), []
    for _ in range(20):
        x = jax.device_put(3 * draw(64, 8), jax.NamedSharding(mesh, jax.P("data")))
        state, loss = jax.block_until_ready(step(state, x))
        losses.append(float(np.asarray(loss).mean()))
    print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
    return losses


plain = jax.jit(functools.partial(train_step, jax.value_and_grad(loss_fn), tx))

# 1. exchange=: a compressor leaves out the gradients that the optimizer discards.
# With an algorithm, the loss needs base = jax.lax.stop_gradient(params["base"]).
# was: grad_fn = jax.value_and_grad(loss_fn)
grad_fn = value_and_grad(loss_fn, workers, exchange=blockwise(8, 128))
losses = train(jax.jit(functools.partial(train_step, grad_fn, tx)), tx)

# 2. A chain: put your algorithm under "on". The base keeps the exact mean, which is
# never computed, because the optimizer discards it.
on = bytegrad(axis_name="data")  # new
off = gradient_allreduce(axis_name="data")  # new
chain = optax.chain(optax.partition({"on": on, "off": off}, labels), tx)  # new
own = functools.partial(train_step, value_and_grad(loss_fn, "data"), chain)  # new
specs = jax.P(), jax.P("data")  # new
step = jax.jit(jax.shard_map(own, mesh=mesh, in_specs=specs, out_specs=specs))  # new
# was: losses += train(plain, tx)
losses += train(step, chain)

# 3. local_training: params= selects the adapters.
average = local_sgd(axis_name="data", local_steps=5)  # new
# was: step = plain
step = local_training(plain, average, workers, params=lambda state: state[0]["lora"])
losses += train(step, tx)
