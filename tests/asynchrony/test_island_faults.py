"""Test islands when learners or the store crash, pause and come back."""

import contextlib
import itertools
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from asynchrony.links import Link
from asynchrony.plain import Learner, Plain, assert_equal_outer_models, reach
from asynchrony.processes import Workers, free_ports

from bagua_jax.asynchrony import Folder, Island, Unreachable, read_records, stores

SECRET = bytes(range(32))
pytestmark = pytest.mark.filterwarnings(
    "ignore::pytest.PytestUnhandledThreadExceptionWarning"
)


class Killed(BaseException):
    """The exception that kills a learner. The package has no handler for it."""


class Watched:
    """A store wrapper that runs hooks before and after every call of one learner."""

    def __init__(self, store, before=lambda: None, after=lambda: None):
        self._store, self._before, self._after = store, before, after

    def __getattr__(self, name):
        act = getattr(self._store, name)

        def call(*args, **options):
            self._before()
            found = act(*args, **options)
            self._after()
            return found

        return call


class Eager(Folder):
    """A folder that, like a hub, returns new blobs together with the list of names."""

    def news(self, place, known, wait_s, write):
        found = stores.news(Folder(self.path), place, known, wait_s, write)
        new = {x: self.get(f"{place}/{x}") for x in found.names if x not in known}
        return found._replace(blobs={k: x for k, x in new.items() if x is not None})


both_kinds = pytest.mark.parametrize("kind", [Folder, Eager])


def at_every_call(tmp_path, case, kind=Folder) -> None:
    """Run a test case in parallel for a sample of a learner's calls to the store.

    Args:
        tmp_path: the folder in which the stores are created.
        case: a function of the index of the call and a fresh store.
    """
    calls = itertools.count()
    store = Watched(kind(tmp_path / "count"), before=lambda: next(calls))
    Learner(store, until=7, lease_s=60.0).end()
    count = next(calls)
    assert count > 40
    chosen = range(count // 16, count, count // 16)
    with ThreadPoolExecutor(len(chosen)) as pool:
        list(pool.map(lambda k: case(k, kind(tmp_path / str(k))), chosen))


@pytest.mark.release
def test_other_learners_agree_if_one_dies_between_any_two_store_calls(tmp_path):
    """The other learners continue, and agree on the outer models."""

    def case(k, store):
        calls = itertools.count()

        def die():
            if next(calls) >= k:
                raise Killed

        victim = Learner(Watched(store, die), until=10**9, lease_s=0.2)
        victim.join(600)
        assert victim.error is not None
        others = [Learner(store, target, until=12, lease_s=0.2) for target in (1, 2)]
        assert_equal_outer_models(*(other.end() for other in others))

    at_every_call(tmp_path, case)


@pytest.mark.release
@both_kinds
def test_learners_agree_if_one_stalls_between_any_two_store_calls(tmp_path, kind):
    """The learner sleeps until the others have deleted all records that it knew.

    Its outdated actions after waking, such as writing a record that was decided long
    ago, are repaired.
    """

    def case(k, store):
        calls, asleep, awake = itertools.count(), threading.Event(), threading.Event()

        def sleep():  # sleep before a call, or after it so that the reply is outdated
            if next(calls) == 2 * k + k % 2:
                asleep.set()
                assert awake.wait(600)

        sleeper = Learner(Watched(store, sleep, sleep), until=20, lease_s=0.2)
        assert asleep.wait(600)
        other = Learner(store, 1, until=20, lease_s=0.2)
        reach(other, 10)
        awake.set()
        assert_equal_outer_models(sleeper.end(), other.end())

    at_every_call(tmp_path, case, kind)


@pytest.mark.release
@both_kinds
def test_learners_tolerate_lost_repeated_and_delayed_store_calls(tmp_path, kind):
    chance = random.Random(0)

    class Bad(Watched):
        def __init__(self, store):
            super().__init__(store)
            self._calls = itertools.count()

        def __getattr__(self, name):
            act = getattr(self._store, name)

            def call(*args, **options):
                fate = (
                    chance.random() if next(self._calls) else 1.0
                )  # the first call always succeeds, because the store must be reachable
                if fate < 0.1:
                    raise Unreachable("the question was lost")
                found = act(*args, **options)
                if fate < 0.2:
                    raise Unreachable("the answer was lost")
                if fate < 0.3:
                    found = act(*args, **options)  # the request arrived twice
                if fate < 0.4:
                    time.sleep(0.02)
                return found

            return call

    good = Learner(Folder(tmp_path), until=20)
    reach(good, 1)
    bad = [Learner(Bad(kind(tmp_path)), target, until=20) for target in (1, 2)]
    assert_equal_outer_models(*(each.end() for each in (good, *bad)))


@pytest.mark.parametrize("arrives", [True, False])
def test_an_update_is_lost_only_if_it_did_not_arrive(tmp_path, arrives):
    """A connection breaks while an update is written, until the update is too old.

    The update counts as lost only if it did not reach the store.
    """
    has_broken, counts = threading.Event(), []

    class Breaks(Eager):
        def news(self, place, known, wait_s, write):
            if write and write.name.startswith("move."):
                counts.append(write.name.split(".")[2])
            if not (write and write.needs) or has_broken.is_set():
                return super().news(place, known, wait_s, write)
            has_broken.set()
            if arrives:
                assert super().news(place, known, wait_s, write).is_written
            reach(other, other.version + 12)
            raise Unreachable("the connection was cut")

    options = {"until": 10**9, "quorum": 1, "save_every": 20, "pace_s": 0.05}
    other = Learner(tmp_path, 1, **options)
    cut = Learner(Breaks(tmp_path), **options)
    assert has_broken.wait(600)
    reach(cut, other.version + 13)
    cut.until = other.until = 0
    cut.end(), other.end()
    assert cut.island.lost == (not arrives)
    # Counts are never reused, because an update that seems lost may still arrive.
    assert len(set(counts)) == len(counts)


def test_only_one_of_two_learners_with_the_same_id_is_accepted(tmp_path):
    both = [Learner(tmp_path, until=10**9, learner=3, pace_s=0.01) for _ in range(2)]
    while all(each.is_alive() for each in both):
        time.sleep(0.01)
    loser, winner = sorted(both, key=lambda each: each.is_alive())
    with pytest.raises(ValueError, match="another learner 3 is training"):
        loser.end()
    reach(winner, 1)
    winner.until = 0
    assert winner.end().last > 0


def test_the_id_of_a_finished_learner_is_reused(tmp_path):
    first = Learner(tmp_path, until=10**9, pace_s=0.01)
    reach(first, 1)
    second = Learner(tmp_path, until=10**9, pace_s=0.01)
    reach(second, 1)
    assert [first.island.learner, second.island.learner] == [0, 1]
    first.until = 0
    first.end()
    third = Learner(tmp_path, until=10**9, pace_s=0.01)
    reach(third, 1)
    assert third.island.learner == 0
    third.until = second.until = 0
    assert third.end().first > 0  # the third learner started from the newest model
    second.end()


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"local_steps": 5}, "local_steps is 5 in this learner and 2 in the run"),
        ({"facts": {"data": "b"}}, "data is 'b' in this learner and 'a' in the run"),
    ],
)
def test_a_learner_whose_settings_differ_from_the_run_is_refused(
    tmp_path, options, why
):
    Learner(tmp_path, until=1, facts={"data": "a"}).end()
    with pytest.raises(ValueError, match=why):
        Learner(tmp_path, **{"facts": {"data": "a"}} | options).end()


@pytest.mark.release_except("named-idle")
@pytest.mark.parametrize("steps", [0, 1, 2], ids=["idle", "finished", "diverged"])
@pytest.mark.parametrize("numbers", [(1, 0), (None, None)], ids=["named", "unnamed"])
def test_the_first_quorum_does_not_wait_for_a_learner_that_left(
    tmp_path, steps, numbers
):
    options = {"local_steps": 2, "first_quorum": 2}
    start = [np.zeros(6000, np.float32)]
    with (
        pytest.raises(FloatingPointError) if steps == 2 else contextlib.nullcontext(),
        Island(tmp_path, start, learner=numbers[0], **options) as island,
    ):
        for step in range(steps):
            island.step([start[0] + (1, np.nan)[step]])
    with Island(tmp_path, start, learner=numbers[1], wait_s=30, **options) as island:
        island.step(island.step(start))
        assert island.version == 1


def test_the_first_quorum_waits_for_a_learner_that_left_and_returned(tmp_path):
    options = {"local_steps": 1, "first_quorum": 2, "wait_s": 0.5}
    start = [np.zeros(6000, np.float32)]
    with Island(tmp_path, start, learner=1, **options):
        pass
    with (
        Island(tmp_path, start, learner=0, **options) as first,
        Island(tmp_path, start, learner=1, **options) as second,
    ):
        first.step(start)
        version = first.version
        second.step(start)
    assert version == 0
    (record,) = read_records(Folder(tmp_path))
    assert {move.learner for move in record.moves} == {0, 1}


def test_updates_that_are_too_late_are_not_sent(tmp_path):
    slow = Learner(tmp_path, 1, until=40, pace_s=0.1, quorum=1, most_late=3)
    reach(slow, 0)
    fast = Learner(tmp_path, 2, until=40, pace_s=0.002, quorum=1, most_late=3)
    assert_equal_outer_models(fast.end(), slow.end())
    assert slow.island.lost > 0


def test_learners_that_round_differently_agree_again(tmp_path):
    """One learner rounds differently; loading a saved state makes them agree again."""
    options = {"until": 12, "first_quorum": 2, "lease_s": 60.0}
    one = Learner(tmp_path, 1, **options)
    other = Learner(tmp_path, 2, rounding=1e-6, **options)
    found = one.end(), other.end()
    same = [k for k, d in found[0].digests.items() if found[1].digests.get(k) == d]
    assert any(k > 2 for k in same) and len(same) < len(found[0].digests)
    np.testing.assert_allclose(found[0].params[0], found[1].params[0], rtol=1e-4)


@pytest.mark.release
def test_training_survives_a_process_that_is_paused_killed_and_restarted(tmp_path):
    """The other learner waits for all updates, yet continues after each fault."""
    other = Learner(tmp_path, until=10**9, pace_s=0.01, learner=0)

    def takes_part(process):
        since = other.version + 1
        for version in itertools.count(since, 5):
            reach(other, version)
            assert process.poll() is None and version < since + 20_000
            moves = (m for x in read_records(Folder(tmp_path)) for m in x.moves)
            if any(move.learner == 1 and move.base >= since for move in moves):
                return

    try:
        with Workers("island_worker") as programs:
            process = programs.start("plain", tmp_path)
            takes_part(process)
            process.send_signal(signal.SIGSTOP)
            # Wait until the lease has expired and all records that the process knew are
            # gone.
            reach(other, other.version + 12)
            process.send_signal(signal.SIGCONT)
            takes_part(process)
            process.kill()
            reach(other, other.version + 5)
            process = programs.start("plain", tmp_path)
            takes_part(process)
            process.kill()
            assert "the previous learner 1 died" in process.stdout.read()
    finally:
        other.until = 0
    other.end()


START = [np.zeros(2, np.float32)]


def test_a_dead_learner_is_waited_for_one_lease_and_only_once(tmp_path, monkeypatch):
    """A dead learner delays the others by one lease, and only once.

    The test uses a fake clock that advances only while waiting for the store.
    """
    from bagua_jax.asynchrony._islands import members

    class Clock(Folder):
        now = 0.0

        def monotonic(self):
            return self.now

        def names(self, place, known=None, wait_s=0.0):
            found = super().names(place)
            self.now += wait_s + 1e-9 if wait_s and found == known else 0
            return found

    store = Clock(tmp_path)
    monkeypatch.setattr(members, "time", store)
    options = {"local_steps": 1, "lease_s": 100.0, "arithmetic": Plain}
    with Island(store, START, **options) as dead:
        dead.step(START)
        dead._members._write_heartbeat()
        with Island(store, START, **options) as island:
            island.step(START)
            waited_s = store.now
            [island.step(START) for _ in range(5)]
    assert 50 < waited_s <= 100 and store.now == waited_s


def test_slow_learners_are_waited_for(tmp_path):
    """Steps of several leases give DiLoCo's result, also if they come as a surprise."""
    options = {"local_steps": 1, "lease_s": 1.0, "first_quorum": 2, "arithmetic": Plain}

    def train(pause_s):
        with Island(tmp_path, START, **options) as island:
            for step in range(2):
                time.sleep(pause_s * step)
                island.step(START)

    with ThreadPoolExecutor() as pool:
        list(pool.map(train, [0.0, 3.0]))
    assert [len(record.moves) for record in read_records(tmp_path)] == [2, 2]


def test_a_hung_learner_is_found_although_its_heartbeat_goes_on(tmp_path, caplog):
    options = {"local_steps": 1, "lease_s": 0.2, "arithmetic": Plain}
    with Island(tmp_path, START, **options) as hung:
        hung.step(START)
        with Island(tmp_path, START, **options) as island:
            while "learner 0 has taken no step" not in caplog.text:
                island.step(START)
            island.step(START)
    assert [x.learner for x in read_records(tmp_path)[-1].moves] == [1]


def test_learners_that_wait_for_different_fragments_go_on(tmp_path):
    start = START * 2
    options = {"local_steps": 2, "fragments": 2, "lease_s": 0.5, "arithmetic": Plain}
    with Island(tmp_path, start, **options) as first, ThreadPoolExecutor() as pool:
        first.step(start)
        with Island(tmp_path, start, **options) as second:
            second._members.count_me()
            first._members._poll()
            list(pool.map(lambda island: island.step(start), (first, second)))
    assert read_records(tmp_path, 1) and len(read_records(tmp_path)) > 1


def test_a_learner_raises_if_its_id_was_taken_while_it_was_unresponsive(tmp_path):
    awake, options = threading.Event(), {"learner": 0, "lease_s": 0.2, "until": 10**9}
    awake.set()
    first = Learner(Watched(Folder(tmp_path), awake.wait), pace_s=0.01, **options)
    reach(first, 1)
    awake.clear()
    # Retry, because the second learner is refused if a heartbeat of the first one is
    # still in flight.
    while True:
        second = Learner(tmp_path, pace_s=0.01, **options)
        while second.version < 0 and second.is_alive():
            time.sleep(0.01)
        if "another learner 0" not in str(second.error):
            break
    awake.set()
    with pytest.raises(RuntimeError, match="another program took its number"):
        first.end()
    reach(second, second.version + 3)
    second.until = 0
    second.end()


def test_heartbeats_are_read_at_once_if_the_store_can(tmp_path):
    asked = []

    class Concurrent(Folder):
        def get_all(self, names):
            asked.append(names)
            return [*map(self.get, names)]

    options = {"local_steps": 1, "lease_s": 300.0, "arithmetic": Plain}
    with contextlib.ExitStack() as stack:
        for _ in range(3):
            stack.enter_context(Island(Concurrent(tmp_path), START, **options))
        assert ["learners/0.0", "learners/1.0"] in asked


# --- hubs ---


@pytest.fixture
def hub():
    """Yield an object that starts, kills and connects to hubs at a fixed address."""
    pytest.importorskip("zmq")
    from bagua_jax.asynchrony.hub import Hub, Remote

    address, running = f"127.0.0.1:{free_ports(1)[0]}", []

    class Address:
        def start(self, folder):
            running.append(Hub(folder, address, SECRET))

        def kill(self):
            running.pop().close()

        def connect(self, through=address):
            return Remote(through, SECRET, timeout_s=0.5)

    yield Address()
    while running:
        running.pop().close()


@pytest.mark.release
@pytest.mark.parametrize("folder", ["a", "b"])
def test_training_continues_after_a_killed_hub_is_replaced(hub, tmp_path, folder):
    """The new hub gets the first hub's folder, or an empty one that learners refill."""
    hub.start(tmp_path / "a")
    learners = [Learner(hub.connect(), target, until=10**9) for target in (0, 1)]
    for learner in learners:
        reach(learner, 5)
    hub.kill()
    before = max(learner.version for learner in learners)
    hub.start(tmp_path / folder)
    for learner in learners:
        reach(learner, before + 4)
    late = Learner(hub.connect(), 2, until=0)
    assert late.end().first >= before
    for learner in learners:
        learner.until = 0
    assert_equal_outer_models(*(learner.end() for learner in learners))


def test_steps_continue_while_the_hub_is_down(hub, tmp_path):
    hub.start(tmp_path)
    learner = Learner(hub.connect(), until=10**9, wait_s=0.0, staleness=1, pace_s=0.001)
    reach(learner, 3)
    hub.kill()
    alone = learner.island.steps
    while learner.island.steps < alone + 200:
        time.sleep(0.01)
        assert learner.is_alive()
    version = learner.version
    hub.start(tmp_path)
    reach(learner, version + 3)
    learner.until = 0
    assert learner.end().steps > alone + 200


@pytest.mark.release
def test_learners_agree_although_connections_are_cut_mid_message(hub, tmp_path):
    """Each connection carries a few messages and is then cut in the middle of one."""
    hub.start(tmp_path)
    port = hub.connect()._where.removeprefix("tcp://")
    link = Link(port, cut_after=range(60_000, 200_000))
    store = hub.connect(link.address)
    far = Learner(store, until=15, first_quorum=2, lease_s=60.0)
    near = Learner(tmp_path, 1, until=15, first_quorum=2, lease_s=60.0)
    assert_equal_outer_models(far.end(), near.end())
    assert link.cuts > 0
    store.close()  # otherwise the store would reconnect
    link.close()
