"""Processes for island tests: a NumPy learner, or half of a two-process learner."""

import contextlib
import signal
import sys
from pathlib import Path

import jax
import numpy as np

from bagua_jax import compressors, processes
from bagua_jax.asynchrony import Island


def plain(store: str) -> None:
    """Train as learner 1 until the process is killed."""
    from asynchrony.plain import Learner

    Learner(store, 1, until=10**9, pace_s=0.01, learner=1).end()


START = {"b": np.ones(8, np.float32), "w": np.linspace(0, 1, 6400, dtype=np.float32)}
OPTIONS = {"local_steps": 2, "save_every": 2, "lease_s": 300.0}
OPTIONS |= {"compressor": compressors.blockwise(4)}


@jax.jit
def train(params, data):
    return jax.tree.map(lambda x: x / 2 + data, params)


def together(store, start, learner: int):
    """Train with one other learner, exchanging delayed fragments."""
    options = OPTIONS | {"fragments": 2, "staleness": 1, "first_quorum": 2}
    with Island(store, start, learner=learner, last_move=False, **options) as island:
        for _ in range(6):
            island.step(train(island.params, learner))
    return island.outer_params()["w"]


def alone(store, start):
    """Leave in the middle of a round, then rejoin from the saved state."""
    for count in (7, 9):
        with Island(store, start, **OPTIONS) as island:
            for block in island.blocks(count):
                island.step(train(island.params, block))
    assert island.version == 6  # each leaving makes a version
    return island.params["w"]


def team(store: str, index: str, port: str) -> None:
    """Run one of the two processes of learner 1."""
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 1)
    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    address = f"127.0.0.1:{port}"
    processes.initialize(
        coordinator_address=address, num_processes=2, process_id=int(index)
    )
    mesh = jax.make_mesh((2,), ("shards",))
    rows = jax.NamedSharding(mesh, jax.P("shards"))
    start = {
        name: jax.make_array_from_callback(x.shape, rows, x.__getitem__)
        for name, x in START.items()
    }
    folder = Path(store)
    own = folder if index == "0" else folder / "never"
    with jax.set_mesh(mesh):
        found = {
            "together": together(own / "a", start, 1),
            "alone": alone(own / "b", start),
        }
        assert all(x.sharding == rows for x in found.values())
        # A signal to one process makes both leave, at the next exchange.
        with (
            contextlib.suppress(SystemExit),
            Island(own / "d", start, **OPTIONS) as island,
        ):
            if index == "1":
                signal.raise_signal(signal.SIGTERM)
            for _ in range(9):
                island.step(train(island.params, 1))
        assert island.steps == 2
        try:
            Island(own / "b", start, **OPTIONS | {"local_steps": 3})
        except ValueError as error:
            print(error)
    np.savez(folder / f"{index}.npz", **processes.fetch(found))


if __name__ == "__main__":
    {"plain": plain, "team": team}[sys.argv[1]](*sys.argv[2:])
