"""Every block of data contributes to the outer model, even if learners die."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from asynchrony.plain import Plain

from bagua_jax.asynchrony import Folder, Island, Unreachable

pytestmark = pytest.mark.quick

START = [np.zeros(3, np.float32), np.zeros(2, np.float32)]


def learner(store, **options) -> Island:
    options = {"local_steps": 4, "quorum": 1, "lease_s": 300.0} | options
    return Island(store, START, arithmetic=Plain, **options)


def train(island: Island, blocks, steps: int = 2) -> list[int]:
    taken = []
    for block in blocks:
        taken.append(block)
        for _ in range(steps):
            island.step(island.params)
    return taken


class Forgetful(Folder):
    """A folder that loses the reply to the first claim of every seventh block."""

    def __init__(self, path):
        super().__init__(path)
        self._lose = {f"blocks/{k}.0" for k in range(0, 100, 7)}

    def put(self, name, data, once=False):
        found = super().put(name, data, once)
        if found and name in self._lose:
            self._lose.remove(name)
            raise Unreachable("the answer was lost")
        return found


def test_every_data_block_goes_to_exactly_one_learner(tmp_path):
    begin = threading.Barrier(4)

    def work(_):
        with learner(Forgetful(tmp_path), most_late=10**6) as island:
            begin.wait(600)
            return train(island, island.blocks(61))

    with ThreadPoolExecutor(4) as pool:
        assert sorted(itertools.chain(*pool.map(work, range(4)))) == list(range(61))
    with learner(tmp_path) as island:
        assert list(island.blocks(63)) == [61, 62]


@pytest.mark.parametrize(("fragments", "again"), [(1, [4, 5]), (2, [2, 3, 4, 5])])
def test_blocks_whose_steps_were_not_sent_are_offered_again(tmp_path, fragments, again):
    """The learner dies after step 11, and its progress up to step 8 has been sent.

    With two fragments, one of them has been sent only up to step 4.
    """
    options = {"local_steps": 8, "fragments": fragments}
    with pytest.raises(KeyboardInterrupt), learner(tmp_path, **options) as island:
        blocks = island.blocks(7)
        train(island, itertools.islice(blocks, 5))
        train(island, [next(blocks)], steps=1)
        raise KeyboardInterrupt
    with learner(tmp_path, **options) as island:
        assert train(island, island.blocks(7)) == [*again, 6]


def test_the_block_of_a_silent_learner_is_reassigned_and_logged(tmp_path, caplog):
    # This learner stays silent: its next heartbeat is due only after the test has
    # ended.
    with learner(tmp_path) as silent:
        train(silent, [next(silent.blocks(3))], steps=3)
        silent._members._write_heartbeat()
        with learner(tmp_path) as patient:
            assert train(patient, patient.blocks(3)) == [1, 2]
        with learner(tmp_path, lease_s=0.2) as island:
            until = time.monotonic() + 600
            while not (taken := train(island, island.blocks(3))):
                assert time.monotonic() < until
                time.sleep(0.05)
    assert taken == [0]
    assert "learner 0 is silent. At its last report it had 3 unsent" in caplog.text


def test_blocks_of_a_too_late_update_are_trained_on_again(tmp_path):
    with learner(tmp_path, most_late=1) as slow:
        with learner(tmp_path) as fast:
            train(fast, [None], steps=8)
        assert train(slow, slow.blocks(3)) == [0, 1, 0, 1, 2]
    assert slow.lost == 1
