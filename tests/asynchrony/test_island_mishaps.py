"""Mishaps, also two at once, lose what the manual says under every kind of schedule.

A learner adds 1 to its parameters in each step, and the outer step is a plain mean. So
the stored model counts the steps that were kept.
"""

import contextlib
import shutil
import signal

import numpy as np
import pytest
from asynchrony.plain import Plain
from asynchrony.test_island_endings import Down, default_handlers  # noqa: F401
from asynchrony.test_island_storage import (  # noqa: F401
    Killed,
    Small,
    small_limits,
    spoil,
)
from power_cuts import PowerCuts

from bagua_jax.asynchrony import Folder, Island, Unreachable, islands

START = [np.zeros(300, np.float32), np.zeros(300, np.float32)]
SCHEDULES = {
    "plain": {},
    "quorum": {"quorum": 1},
    "staleness": {"staleness": 2, "mixing": 1.0},
    "fragments": {"fragments": 2},
    "all three": {"quorum": 1, "staleness": 1, "mixing": 1.0, "fragments": 2},
}
every_schedule = pytest.mark.parametrize("schedule", SCHEDULES.values(), ids=SCHEDULES)


class Mean(Plain):
    def start(self, part):
        return super().start(part)._replace(state=())

    def merge(self, outer, messages, weights):
        moves = (np.average(x, 0, weights) for x in zip(*messages, strict=True))
        pairs = zip(outer.model, moves, strict=True)
        return outer._replace(model=[np.float32(x - move) for x, move in pairs])

    def place(self, like, arrays):
        return like._replace(model=list(arrays))


def learner(store, **options):
    options = {"local_steps": 4, "save_every": 2, "lease_s": 3000.0} | options
    return Island(store, START, arithmetic=Mean, **options)


@contextlib.contextmanager
def training(store, schedule, **options):
    """Yield a learner. With a quorum there is another one, which never steps."""
    with contextlib.ExitStack() as stack:
        if "quorum" in schedule:
            idle = stack.enter_context(learner(store, **schedule | options))
            idle._members.count_me()
        yield stack.enter_context(learner(store, **schedule | options))


def walk(island, steps):
    for _ in range(steps):
        island.step([x + 1 for x in island.params])
    for chain in island._chains:
        chain.finish_saving()


def stored(store, schedule):
    """Return the steps that each array of the stored model contains."""
    with learner(store, **schedule) as island:
        return [x.mean() for x in island.params]


def sent(steps, schedule):
    """Return the last step whose exchange began, for each array."""
    whole = steps // 4 * 4
    return [(steps + 2) // 4 * 4 - 2 if "fragments" in schedule else whole, whole]


@every_schedule
def test_a_kill_loses_the_steps_since_the_last_move(tmp_path, caplog, schedule):
    with contextlib.suppress(Killed), training(tmp_path, schedule) as island:
        walk(island, 15)
        raise Killed
    assert "it had 3 unsent steps" in caplog.text
    assert stored(tmp_path, schedule) == sent(15, schedule)


@every_schedule
@pytest.mark.parametrize("steps", [12, 13])  # An exchange is running, or has ended.
@pytest.mark.usefixtures("default_handlers")
def test_a_signal_while_the_store_is_down_loses_nothing(
    tmp_path, monkeypatch, schedule, steps
):
    monkeypatch.setattr(islands, "_NOTICE_S", 600.0)
    store = Down(tmp_path)
    with pytest.raises(SystemExit), training(store, schedule) as island:
        walk(island, steps - 1)
        store.failures = 1
        signal.raise_signal(signal.SIGTERM)
        walk(island, 9)
    assert stored(tmp_path, schedule) == [steps] * 2 and not store.failures


@every_schedule
@pytest.mark.parametrize("blob", ["round", "state"])
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_kill_during_the_last_merge_loses_nothing(tmp_path, schedule, blob):
    class Dies(Folder):
        at = "nothing"

        def put(self, name, data, once=False):
            if f"/{self.at}" in name:
                raise Killed
            return super().put(name, data, once)

    with pytest.raises(Killed), training(store := Dies(tmp_path), schedule) as island:
        walk(island, 15)
        store.at = blob
    assert stored(tmp_path, schedule) == [15, 15]


def used(folder):
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


@pytest.mark.release_except("fragments")
@every_schedule
def test_a_disk_that_fills_while_a_learner_leaves_loses_nothing(tmp_path, schedule):
    store = Small(tmp_path)
    store.room = 10**9
    with training(store, schedule, save_every=100) as island:
        walk(island, 23)
        store.room = used(tmp_path)
    assert stored(tmp_path, schedule) == [23, 23]


@every_schedule
def test_a_learner_that_joins_a_full_disk_makes_room(tmp_path, schedule):
    with contextlib.suppress(Killed), training(tmp_path, schedule) as island:
        walk(island, 23)
        raise Killed

    class Full(Small):
        room, refusals = used(tmp_path), 0

        def put(self, name, data, once=False):
            try:
                return super().put(name, data, once)
            except Unreachable:
                self.refusals += 1
                assert self.refusals < 20, "the learner hangs"
                raise

    assert stored(store := Full(tmp_path), schedule) == sent(23, schedule)
    assert store.refusals


@pytest.mark.release_except("fragments")
@every_schedule
def test_a_damaged_last_state_is_written_again(tmp_path, caplog, schedule):
    with training(tmp_path, schedule) as island:
        walk(island, 15)
    spoil(max(tmp_path.glob("0/state.*")), "altered")
    assert stored(tmp_path, schedule) == [15, 15] and "altered" in caplog.text
    caplog.clear()
    assert stored(tmp_path, schedule) == [15, 15] and not caplog.records


@every_schedule
def test_an_emptied_store_loses_the_marks_of_blocks_only(tmp_path, schedule):
    with training(tmp_path / "run", schedule) as island:
        for _ in island.blocks(3):
            walk(island, 5)
        assert Folder(tmp_path / "run").get("blocks/0.done")
        shutil.rmtree(tmp_path / "run")
        walk(island, 2)
    assert stored(tmp_path / "run", schedule) == [17, 17]
    with learner(tmp_path / "run", **schedule) as island:
        assert next(island.blocks(3)) == 0


@pytest.mark.release
def test_a_power_cut_loses_nothing_that_was_sent(tmp_path):
    schedule = SCHEDULES["all three"]
    (tmp_path / "disk").mkdir()
    with PowerCuts(tmp_path / "disk") as disk:
        with training(tmp_path / "disk/run", schedule) as island:
            for step in range(1, 12):
                walk(island, 1)
                disk.promise(sent(step - 1, schedule))
        disk.promise([11, 11])
    for cut in disk.cuts(tmp_path / "after"):
        shutil.rmtree(cut.path / "run/learners", ignore_errors=True)  # they have died
        found = stored(cut.path / "run", schedule)
        assert np.all(np.greater_equal(found, cut.promised or 0)), cut
        assert found[0] in (0, 2, 6, 10, 11) and found[1] in (0, 4, 8, 11), cut
    assert found == [11, 11]


@pytest.mark.usefixtures("default_handlers")
def test_steps_during_a_wait_that_a_signal_ends_are_not_undone(tmp_path, monkeypatch):
    monkeypatch.setattr(islands, "_NOTICE_S", 0.3)
    options = {"first_quorum": 2, "staleness": 1, "wait_s": 0.0}
    with pytest.raises(SystemExit), learner(tmp_path, **options) as island:
        walk(island, 11)
        signal.raise_signal(signal.SIGTERM)
        walk(island, 1)
    # The move that waited, and the last one, weigh their steps.
    np.testing.assert_allclose(stored(tmp_path, {}), (4 * 4 + 8 * 12) / 12, rtol=1e-6)


def test_each_outage_while_a_learner_leaves_gets_the_full_time(tmp_path, monkeypatch):
    class Stumbles(Folder):
        failed = None

        def put(self, name, data, once=False):
            if (
                self.failed is not None
                and "move" in name
                and self.failed.count(name) < 2
            ):
                self.failed.append(name)
                raise Unreachable("slow down")
            return super().put(name, data, once)

    monkeypatch.setattr(islands, "_LEAVING_S", 0.1)  # less than the pause of a retry
    with learner(store := Stumbles(tmp_path), fragments=2) as island:
        walk(island, 7)
        store.failed = []
    assert len(store.failed) == 4
    assert stored(tmp_path, {"fragments": 2}) == [7, 7]


def test_a_learner_says_that_its_moves_are_too_late(tmp_path, caplog):
    options = {"quorum": 1, "most_late": 2}
    with learner(tmp_path, **options) as fast:
        with learner(tmp_path, **options) as slow:
            for steps in (4, 4, 3):
                walk(fast, 8)
                walk(slow, steps)
    assert slow.lost == 3 and stored(tmp_path, {}) == [24, 24]
    assert caplog.text.count("its move is 2 versions late") == 1
    assert "learner 1: its last move is 2 versions late" in caplog.text
