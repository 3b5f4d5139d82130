"""A chain under Ray Train, which continues from a checkpoint if a worker dies."""

import uuid

import jax
import jax.numpy as jnp
import numpy as np
import optax
import ray.train

from bagua_jax import Workers, grad, processes, saving
from bagua_jax.algorithms import bytegrad


def loss(w, x):
    """Return the error of a linear model that predicts the first feature."""
    return jnp.mean((x @ w - x[:, 0]) ** 2)


def train(config):
    """Train in each of Ray's workers; on GPUs and TPUs, Ray has joined them."""
    if processes.count() != ray.train.get_context().get_world_size():
        raise RuntimeError("Ray has not joined its workers, so each would train alone.")
    workers = Workers.devices()
    exchange = bytegrad(axis_name="workers", error_feedback="both")
    tx = optax.chain(exchange, optax.sgd(0.1))

    def init():
        w = jnp.zeros(16)
        return w, tx.init(w), jnp.int32(0)

    def step(state, x):
        w, opt_state, count = state
        updates, opt_state = tx.update(grad(loss, "workers")(w, x), opt_state, w)
        return optax.apply_updates(w, updates), opt_state, count + 1

    def batch(count):
        generators = [np.random.default_rng([count, k]) for k in workers.own]
        return workers.stack(np.float32([g.normal(size=(8, 16)) for g in generators]))

    loop = workers.loop(init, step, inputs=(batch(0),))
    state = loop.init()
    if saved := ray.train.get_checkpoint():
        with saved.as_directory() as folder:
            state = saving.restore(folder, loop)
    for count in range(int(state[2]), config["steps"]):
        state = jax.block_until_ready(loop.step(state, batch(count)))
        if (count + 1) % 10 == 0:  # one folder for all, not a temporary one for each
            folder = processes.from_first(lambda: f"{config['folder']}/{uuid.uuid4()}")
            saving.save(folder, state, loop)
            saved = ray.train.Checkpoint.from_directory(folder)
            own = saved if processes.is_first() else None
            ray.train.report(
                {"step": count + 1},
                checkpoint=own,
                delete_local_checkpoint_after_upload=True,
            )


if __name__ == "__main__":
    from ray.train.v2.jax import JaxTrainer

    retries = ray.train.FailureConfig(max_failures=3)
    # One worker for each host, with all of its GPUs. Two would take the same GPUs.
    hosts = ray.train.ScalingConfig(
        num_workers=2, use_gpu=True, resources_per_worker={"GPU": 8}
    )
    JaxTrainer(
        train,
        train_loop_config={"steps": 30, "folder": "/shared/checkpoints"},
        scaling_config=hosts,
        run_config=ray.train.RunConfig(storage_path="/shared", failure_config=retries),
    ).fit()
