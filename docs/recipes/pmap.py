"""`jax.pmap`, with clipping, a skipped step, evaluation and a restart.

Call the algorithm where your `pmean` was, and use `bagua_jax.unreplicate` to evaluate
and to save.
"""

import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import serialization
from jax.experimental import multihost_utils

import bagua_jax  # new
from bagua_jax.algorithms import bytegrad  # new

# In process k of two: python pmap.py SHARED_FOLDER localhost:1234 2 k
folder = Path(sys.argv[1] if sys.argv[1:] else tempfile.mkdtemp())
if sys.argv[2:]:
    jax.distributed.initialize(sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))

tx = optax.sgd(0.02, momentum=0.5)
exchange = bytegrad(axis_name="data", error_feedback="worker")  # new


def loss_fn(params, x):
    return jnp.mean((jnp.tanh(x @ params["in"]) @ params["out"] - x.mean(1)) ** 2)


def device_step(state, x):
    new = dict(state)
    # With flax's DynamicScale, leave out its axis_name, which hides a pmean. Its
    # is_fin then differs between devices, so test the mean gradient, as below.
    grads = jax.grad(loss_fn)(state["params"], x)
    # was: grads = jax.lax.pmean(grads, "data")
    grads, new["exchange"] = exchange.update(grads, state["exchange"])
    norm = optax.tree.norm(grads)  # of the mean gradient, so equal on all devices
    clipped = optax.tree.scale(0.5 / jnp.maximum(0.5, norm), grads)
    updates, new["opt"] = tx.update(clipped, state["opt"], state["params"])
    new["params"] = optax.apply_updates(state["params"], updates)
    new = optax.tree.where(jnp.isfinite(norm), new, state)
    return new | {"step": state["step"] + 1}


def first_state():
    """Return the same state in every process."""
    weights = np.random.default_rng(0).normal(size=(16, 64)) / 4
    params = {"in": jnp.float32(weights), "out": jnp.zeros(64)}
    state = {"step": 0, "params": params, "opt": tx.init(params)}
    state["exchange"] = exchange.init(params)  # new
    return state


def batch(step):
    """Return the rows of this process's devices."""
    shape = jax.process_count(), jax.local_device_count(), 16, 16
    x = np.float32(np.random.default_rng([1, step]).normal(size=shape))
    if step == 7:
        x[0, 0] = np.inf  # a bad batch on one device
    return x[jax.process_index()]


def run(until):
    """Train from the checkpoint if there is one; yield the test losses."""
    checkpoint = folder / "state.msgpack"
    state = first_state()
    if checkpoint.exists():
        state = serialization.from_bytes(state, checkpoint.read_bytes())
    start = int(state["step"])
    state = jax.tree.map(lambda x: jnp.stack([x] * jax.local_device_count()), state)
    for step in range(start + 1, until + 1):
        state = jax.block_until_ready(train_step(state, batch(step)))
        if step % 5 == 0:
            # was: one = jax.tree.map(lambda x: x[0], state)
            one = bagua_jax.unreplicate(state)  # every process must call it
            loss = float(loss_fn(one["params"], test_rows))
            if jax.process_index() == 0:
                print(f"step {step}: test loss {loss:.4f}")
                partial = checkpoint.with_suffix(".partial")
                partial.write_bytes(serialization.to_bytes(one))
                partial.replace(checkpoint)
            yield loss
    multihost_utils.sync_global_devices("saved")


folder.mkdir(parents=True, exist_ok=True)
train_step = jax.pmap(device_step, "data")
test_rows = np.float32(np.random.default_rng(2).normal(size=(256, 16)))
losses = [*run(until=15), *run(until=30)]  # the second call is a restart
