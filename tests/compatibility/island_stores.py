"""Stores of islands as a release wrote them, with the models that it found there.

Usage: `python island_stores.py FILE`, with the release on the path.
"""

import contextlib
import shutil
import sys
import tarfile
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax
import numpy as np
import optax

from bagua_jax import compressors
from bagua_jax.asynchrony import Island

WEIGHTS = {"a": np.full(20, 2, np.float32), "b": np.zeros((2, 3), np.float32)}
STATISTICS = {"batch_stats": {"var": np.ones(4, np.float32)}, "params": WEIGHTS}
USUAL = {"local_steps": 2, "save_every": 4}
# With equidistant levels, which were the default up to 0.16.
FOUR_BITS = compressors.blockwise(4)
if "keep_zero=True" in FOUR_BITS.facts.name:
    FOUR_BITS = compressors.blockwise(4, keep_zero=False)
# The first parameters, the options, and the steps before the learners are killed.
RUNS = {
    "default": (WEIGHTS, {}, 14),
    "short": (WEIGHTS, {"save_every": 20}, 6),
    "own_optimizer": (WEIGHTS, {"outer_optimizer": optax.sgd(0.1, 0.5)}, 14),
    "codec": (WEIGHTS, {"compressor": compressors.sign(), "fragments": 2}, 14),
    "four_bits": (WEIGHTS, {"compressor": FOUR_BITS}, 14),
    "statistics": (STATISTICS, {}, 14),
}


def local_step(params, learner):
    def one(x):
        ramp = np.linspace(0, 1 + learner, x.size, dtype=np.float32)
        return 0.9 * x + ramp.reshape(x.shape)

    return jax.tree.map(one, params)


def train(store, name, steps, learners):
    """Train until the learners are killed; return the first and last outer model."""
    start, options, _ = RUNS[name]
    lease_s = 300.0 if learners > 1 else 1.0  # one alone first looks for the others
    options = USUAL | options | {"first_quorum": learners, "lease_s": lease_s}
    together = threading.Barrier(learners, timeout=300)

    def learner(number):
        with contextlib.suppress(InterruptedError):
            with Island(store, start, learner=number, **options) as island:
                first = island.params
                for _ in range(steps):
                    island.step(local_step(island.params, number))
                for fragment in island._fragments:
                    fragment.chain.finish_saving()
                last = island.outer_params()
                together.wait()
                raise InterruptedError
        return flat(first), flat(last)

    with ThreadPoolExecutor(learners) as pool:
        return list(pool.map(learner, range(learners)))[0]


def flat(params):
    return np.concatenate([np.ravel(x) for x in jax.tree.leaves(params)])


def record(file):
    """Archive each store, its model, and the model after one learner has continued."""
    models = {}
    with tempfile.TemporaryDirectory() as work, tarfile.open(file, "w:xz") as archive:
        for name, (_, _, steps) in RUNS.items():
            store = Path(work, name)
            train(store, name, steps, learners=2)
            archive.add(store, name, filter=without_owner)
            stored, continued = train(store, name, 4, learners=1)
            models |= {name: stored, f"{name} continued": continued}
            shutil.rmtree(store)
        np.savez(Path(work, "models.npz"), **models)
        archive.add(Path(work, "models.npz"), "models.npz", filter=without_owner)


def without_owner(member):
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


if __name__ == "__main__":
    record(sys.argv[1])
