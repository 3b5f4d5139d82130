"""Island learners in NumPy, so that fault tests need no compilation.

Elementwise IEEE float operations give the same bits on any processor.
"""

import hashlib
import threading
import time
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax.asynchrony import Island
from bagua_jax.asynchrony.outer import Outer


class Plain:
    """A NumPy version of `OuterSteps`: DiLoCo's outer step without compression.

    The state counts the merges. ``digests`` holds a hash of the outer model after each
    merge.
    """

    def __init__(self, part, rounding: float = 0.0):
        self.message = tuple(jax.ShapeDtypeStruct(x.shape, x.dtype) for x in part)
        self.digests: dict[int, str] = {}
        self._rounding = np.float32(1 + rounding)

    def start(self, part):
        state = np.zeros(1, np.int64), *(np.zeros_like(x) for x in part)
        return Outer([x.copy() for x in part], state)

    def nothing(self, outer):
        return ()

    def offer(self, outer, own, unsent, step, exchanges, learner):
        return [a - x for a, x in zip(outer.model, own, strict=True)], unsent

    def merge(self, outer, messages, weights):
        total = [np.zeros_like(x) for x in outer.model]
        for arrays, weight in zip(messages, weights, strict=True):
            pairs = zip(total, arrays, strict=True)
            total = [t + np.float32(weight) * x for t, x in pairs]
        n, beta, rate = map(np.float32, (sum(weights), 0.9, 0.7))
        mean = [t / n * self._rounding for t in total]
        count, *momenta = outer.state
        momenta = [beta * m + g for m, g in zip(momenta, mean, strict=True)]
        model = [
            x - rate * (g + beta * m)
            for x, g, m in zip(outer.model, mean, momenta, strict=True)
        ]
        new = Outer(model, (count + 1, *momenta))
        self.digests[int(count[0]) + 1] = self.digest(new)
        return new

    def blend(self, own, outer, mixing):
        mixing = np.float32(mixing)
        pairs = zip(own, outer.model, strict=True)
        return [mixing * x + (1 - mixing) * a for x, a in pairs]

    def place(self, like, arrays):
        new = jax.tree.unflatten(jax.tree.structure(like), arrays)
        self.digests[int(new.state[0][0])] = self.digest(new)
        return new

    def digest(self, outer):
        found = hashlib.blake2b(digest_size=8)
        for leaf in jax.tree.leaves(outer):
            found.update(np.ascontiguousarray(leaf).data)
        return found.hexdigest()


class Trained(NamedTuple):
    """The results of a learner that has finished."""

    params: Any
    digests: dict[int, str]
    steps: int
    first: int  # the version of the outer model when the learner joined
    last: int


class Learner(threading.Thread):
    """A learner thread that minimizes |x - target|^2 until version `until`."""

    def __init__(self, store, target=0.0, until=8, pace_s=0.0, rounding=0.0, **options):
        super().__init__(daemon=True)
        self._options = {"local_steps": 2, "lease_s": 1.0, "save_every": 2} | options
        self._store, self._target, self.until = store, np.float32(target), until
        self._pace_s, self._rounding = pace_s, rounding
        self.island: Island | None = None
        self.found: Trained | None = None
        self.error: BaseException | None = None
        self.start()

    def run(self):
        try:
            self._train()
        except BaseException as error:
            self.error = error

    def _train(self):
        made = []

        def arithmetic(part):
            made.append(Plain(part, self._rounding))
            return made[-1]

        start = [np.zeros(6000, np.float32), np.ones((3, 4), np.float32)]
        options = self._options | {"arithmetic": arithmetic}
        with Island(self._store, start, **options) as island:
            self.island, first, params = island, island.version, island.params
            while island.version < self.until:
                time.sleep(self._pace_s)
                params = [x - np.float32(0.1) * (x - self._target) for x in params]
                params = island.step(params)
            digests = made[0].digests
            last = island.version
            self.found = Trained(params, digests, island.steps, first, last)

    @property
    def version(self) -> int:
        """The newest version that the learner has merged, or -1 before it joins."""
        return -1 if self.island is None else self.island.version

    def end(self) -> Trained:
        """Wait for the learner to finish, and return its results."""
        self.join(600)
        assert not self.is_alive()
        if self.error is not None:
            raise self.error
        assert self.found is not None
        return self.found


def reach(learner: Learner, version: int) -> None:
    """Wait until a learner has merged a version."""
    until = time.monotonic() + 600
    while learner.version < version:
        assert learner.error is None, learner.error
        assert learner.is_alive() and time.monotonic() < until
        time.sleep(0.005)


def assert_equal_outer_models(*found: Trained) -> None:
    """Assert that all learners that merged a version got the same outer model."""
    every = set().union(*(one.digests for one in found))
    for version in every:
        digests = {one.digests[version] for one in found if version in one.digests}
        assert len(digests) == 1, f"version {version} has {len(digests)} outer models"
