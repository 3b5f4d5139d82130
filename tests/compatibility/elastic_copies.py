"""An elastic program that archives the copies of its state, and the state itself."""

import sys
import tarfile
import tempfile

import jax
import jax.numpy as jnp
import numpy as np
import optax

import bagua_jax
from bagua_jax import Workers, elastic, processes, saving
from bagua_jax.algorithms import compressed_mean
from bagua_jax.compressors import topk

STEPS = 3  # A world copies each of its first three steps.


def loop_of(workers):
    """Return a loop with shared, per-worker, key, bfloat16 and scalar leaves."""
    exchange = compressed_mean(topk(0.1), axis_name="workers", plan="all_gather")
    tx = optax.chain(exchange, optax.sgd(0.1, 0.5, accumulator_dtype=jnp.bfloat16))

    def init():
        params = {"w": jnp.zeros((50, 100)), "b": jnp.ones(3)}
        return params, tx.init(params), jax.random.key(7)

    def step(state, target):
        def loss_fn(p):
            ramp = jnp.linspace(0, 1, 100)[None] * jnp.arange(50.0)[:, None]
            return jnp.sum((p["w"] - target * ramp) ** 2) + jnp.sum(p["b"] ** 2)

        params, opt_state, key = state
        _, grads = bagua_jax.value_and_grad(loss_fn, "workers")(params)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, key

    return workers.loop(init, step, inputs=(targets(workers),))


def targets(workers):
    """Return worker i's target i + 1, for the workers of this process."""
    rows = np.arange(1, workers.num_workers + 1, dtype=np.float32)
    return workers.stack(np.split(rows, processes.count())[jax.process_index()])


def train(world):
    workers = Workers.devices()
    loop = loop_of(workers)
    state = world.begin(loop)
    for _ in world.steps(STEPS):
        state = loop.step(state, targets(workers))
        world.keep(state)
    found = [processes.fetch(saving.to_arrays(state))]  # It waits for all copies.
    found.append(processes.fetch(saving.to_arrays(loop.step(state, targets(workers)))))
    if world.rank == 0:
        with tarfile.open(sys.argv[1], "w:xz") as archive:
            for path in world._supervisor.folder.glob("*-of-*"):
                archive.add(path, path.name, filter=without_owner)
            for name, arrays in zip(("state", "next"), found, strict=True):
                with tempfile.NamedTemporaryFile(suffix=".npz") as file:
                    np.savez(file.name, **{k: np.float64(x) for k, x in arrays.items()})
                    archive.add(file.name, f"{name}.npz", filter=without_owner)


def without_owner(member):
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


if __name__ == "__main__":
    elastic.run(train)
