"""An elastic program controlled through files: python program.py ALGORITHM [STEPS].

It trains until a file ``stop`` exists. The files ``cut.PID``, ``hang.PID`` and
``fail.PID`` make that process close its connections, hang or raise an error, and
``busy.PID`` makes it work for as long as the file ``work`` exists. ``hold``
keeps all processes from starting, and ``save`` requests a checkpoint.
"""

import json
import os
import sys
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import bagua_jax
from bagua_jax import Workers, algorithms, elastic, processes, saving
from bagua_jax.elastic import _errors

name, steps = sys.argv[1], int(*sys.argv[2:] or [10**9])
BATCH = 24  # the global batch size
AXIS = {"axis_name": "workers"}


def asked(what: str) -> bool:
    path = Path(f"{what}.{os.getpid()}")
    return path.exists() and not path.unlink()


def train(world):
    workers, sgd = Workers.devices(), optax.sgd(0.05, 0.5)
    tx = optax.chain(algorithms.gradient_allreduce(**AXIS), sgd)
    if name == "mixed":  # error feedback, local steps with a branch, and gossip
        parts = {
            "w": optax.chain(algorithms.bytegrad(error_feedback="both", **AXIS), sgd),
            "b": optax.chain(sgd, algorithms.diloco(local_steps=7, **AXIS)),
            "c": optax.chain(sgd, algorithms.decentralized(**AXIS)),
        }
        tx = optax.partition(parts, {key: key for key in parts})

    def init(key):
        params = {"w": jax.random.normal(key, (50, 100)) / 7}
        params |= {"b": jnp.zeros(100), "c": jnp.zeros(100)}
        if name == "mixed":
            params = bagua_jax.worker_local(params, "workers")
        # Worker i holds the marker value 10**i, so a mean of markers shows which
        # workers went into it. In the "marked" case the array is larger than one chunk
        # of a transfer between hosts.
        mark = jnp.full(300_000 if name == "marked" else 1, 10.0)
        return params, tx.init(params), mark ** jax.lax.axis_index("workers"), key

    def step(state, x):
        def loss_fn(p):
            return jnp.mean((jnp.tanh(x @ p["w"] + p["b"]) + p["c"] - x[:, :1]) ** 2)

        params, opt_state, *rest = state
        loss, grads = bagua_jax.value_and_grad(loss_fn, "workers")(params)
        updates, opt_state = tx.update(grads, opt_state, params)
        return (optax.apply_updates(params, updates), opt_state, *rest), loss

    def batch(k):
        rows = np.random.default_rng([7, k]).standard_normal((BATCH, 50), np.float32)
        return workers.stack(np.split(rows, world.count)[world.rank][None])

    def restore():
        for path in Path().glob("saved/*/workers.json"):
            return int(path.parent.name), saving.restore(path.parent, loop, key)

    key = jax.random.key(0)
    loop = workers.loop(init, step, init_args=(key,), inputs=(batch(0),))
    while Path("hold").exists():
        Path(f"held.{os.getpid()}").touch()
        time.sleep(0.05)
    ahead = lambda count: (np.zeros((1, BATCH // count, 50), np.float32),)  # noqa: E731
    options = {} if Path("no_restore").exists() else {"restore": restore}
    state = world.begin(loop, key, ahead=ahead, **options)
    number = world._supervisor.entry.world if world._supervisor else 0
    if name == "marked" and number == 2:
        marks = np.full((1, 300_000), 10.0**world.rank, np.float32)
        state = (*state[:2], workers.stack(marks), state[3])
    first = world.step
    for k in world.steps(steps):
        if asked("cut"):
            _errors.close(world._supervisor.peers)
        if asked("hang"):
            time.sleep(3600)
        if asked("fail"):
            raise KeyError("connection_id")
        if asked("busy"):
            with world.busy():
                Path("work").touch()
                while Path("work").exists():
                    time.sleep(0.05)
        state, _ = loop.step(state, batch(k))
        world.keep(state)
        if len(sys.argv) > 2:
            continue
        time.sleep(0.03)
        # Check whether all processes have saved a state copy that is newer than the
        # step at which the current group of workers started.
        if world._supervisor.whole > (number, first):
            facts = {"first": first, "lost": world.lost}
            facts["marks"] = np.unique(workers.rows(state[2])).tolist()
            Path(f"part.{os.getpid()}").write_text(json.dumps(facts))
            Path(f"part.{os.getpid()}").rename(f"world.{number}.{world.rank}")
        wishes = [] if k % 5 else processes.from_first(wished)
        if "save" in wishes and "saved" not in wishes:
            saving.save(f"saved/{world.step}", state, loop)
        if "stop" in wishes:
            break
    return world.rank, world.step, processes.fetch(state[0])


def wished() -> list[str]:
    return [each for each in ("save", "saved", "stop") if Path(each).exists()]


rank, step, params = elastic.run(train)
if rank == 0:
    np.savez("result.npz", step=step, **params)
