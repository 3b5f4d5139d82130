"""A run survives power cuts, damaged blobs and full disks, and can be rewound."""

import contextlib
import errno
import json
import shutil
import types
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from asynchrony.plain import Learner, Plain, assert_equal_outer_models, reach
from power_cuts import PowerCuts

from bagua_jax.asynchrony import (
    Folder,
    Island,
    Unreachable,
    read_model,
    read_records,
    read_status,
    rewind,
)
from bagua_jax.asynchrony._islands import members, room, states, versions

pytestmark = pytest.mark.quick

START = [np.zeros(300, np.float32), np.ones(3, np.float32)]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    """Store the first array of a state as a separate blob, and shorten all waits."""
    monkeypatch.setattr(states, "_SEPARATE_BYTES", 1000)
    monkeypatch.setattr(versions, "_MISSING_S", 0.05)
    monkeypatch.setattr(versions, "_FIRST_STATE_S", 0.0)
    monkeypatch.setattr(room, "_PAUSE_S", 0.0)


def learner(store, **options):
    options = {"local_steps": 1, "save_every": 3, "lease_s": 300.0} | options
    return Island(store, START, arithmetic=Plain, **options)


def expected(version):
    """Return the first number of the outer model: Nesterov steps towards 1."""
    x = momentum = 0.0
    for _ in range(version):
        move = 0.1 * (x - 1)
        momentum = 0.9 * momentum + move
        x -= 0.7 * (move + 0.9 * momentum)
    return x


def train(island, until, after_step=lambda: None):
    while island.version < until:
        island.step([x - np.float32(0.1) * (x - 1) for x in island.params])
        island._fragments[0].chain.finish_saving()
        after_step()


class Killed(Exception):
    pass


def killed_at(store, version, **options):
    with contextlib.suppress(Killed), learner(store, **options) as island:
        train(island, version)
        raise Killed


def continues(store, steps=2, **options):
    """Join, check the model, train on and check again; return the first version."""
    with learner(store, **options) as island:
        first = island.version
        for version in (first, first + steps):
            train(island, version)
            np.testing.assert_allclose(island.params[0], expected(version), atol=1e-5)
    return first


class Small(Folder):
    """A folder with room for `room` bytes. Like a hub, it names errors only in text."""

    room = 15_000  # A state has 2,800 bytes, and a move 1,260.

    def put(self, name, data, once=False):
        used = 0
        for path in self.path.rglob("*"):
            with contextlib.suppress(OSError):
                used += path.is_file() and path.stat().st_size
        if data and used + len(data) > self.room:
            raise Unreachable(f"the hub: {OSError(errno.ENOSPC, 'No space left')}")
        return super().put(name, data, once)


@pytest.mark.release
@pytest.mark.parametrize("kind", [Folder, Small], ids=["roomy", "full"])
def test_a_power_cut_at_any_point_loses_no_version(tmp_path, caplog, kind):
    options = {"save_every": 3, "keep_states": 1} if kind is Folder else {}
    (tmp_path / "disk").mkdir()
    with PowerCuts(tmp_path / "disk") as disk:
        store = kind(tmp_path / "disk/run")
        with learner(store, **{"save_every": 20} | options) as island:
            train(island, 7, lambda: disk.promise(island.version))
    assert ("the store is full" in caplog.text) == (kind is Small)
    caplog.clear()
    count = 0
    for count, cut in enumerate(disk.cuts(tmp_path / "after")):  # noqa: B007
        shutil.rmtree(cut.path / "run/learners", ignore_errors=True)  # they have died
        assert continues(cut.path / "run", steps=0) >= (cut.promised or 0), cut
    assert count > 80 and not caplog.records  # nothing was damaged


def test_a_power_cut_while_a_run_is_rewound_leaves_a_true_version(tmp_path):
    killed_at(tmp_path / "disk", 11, keep_states=2)
    with PowerCuts(tmp_path / "disk") as disk:
        rewind(tmp_path / "disk", 3)
        disk.promise(3)
    for cut in disk.cuts(tmp_path / "after"):
        first = continues(cut.path, steps=1)
        assert first == 3 if cut.promised else first >= 3, cut


def spoil(path, how):
    data = path.read_bytes()
    middle = len(data) * 2 // 3
    altered = data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]
    if how == "missing":
        path.unlink()
    else:
        path.write_bytes(
            {"empty": b"", "short": data[:middle], "altered": altered}[how]
        )


@pytest.mark.release_except("move.0.8.*-7-altered")
@pytest.mark.parametrize("how", ["empty", "short", "altered", "missing"])
@pytest.mark.parametrize(
    ("blob", "version"),
    [("state.6", 9), ("arrays/6.*.0", 9), ("round.7", 7), ("move.0.8.*", 7)],
)
def test_a_damaged_blob_is_named_and_the_newest_whole_version_is_used(
    tmp_path, caplog, blob, version, how
):
    killed_at(tmp_path, 9)
    [path] = (tmp_path / "0").glob(blob)
    spoil(path, how)
    assert continues(tmp_path) == version
    if (blob, how) != ("state.6", "missing"):
        assert f"{path.relative_to(tmp_path)} is" in caplog.text
    assert [x.version for x in read_records(tmp_path)] == list(range(version + 2))


def test_a_store_without_a_whole_state_is_refused_and_left_as_it_is(tmp_path):
    killed_at(tmp_path, 9)
    for name in ("state.3", "state.6"):
        spoil(tmp_path / "0" / name, "empty")
    before = Folder(tmp_path).names("0")
    for read in (learner, read_model):
        with pytest.raises(ValueError, match="0/state.6 is empty; 0/state.3 is empty"):
            read(tmp_path)
    assert Folder(tmp_path).names("0") == before


def test_small_blobs_that_a_power_cut_has_emptied_do_no_harm(tmp_path):
    killed_at(tmp_path, 9)
    for name in ("run", "learners/0.0", "0/history.3"):
        (tmp_path / name).write_bytes(b"")
    assert continues(tmp_path) == 9 and read_status(tmp_path, 0.0).version == 11
    spoil(tmp_path / "facts", "empty")
    with pytest.raises(ValueError, match="facts is empty.* delete it"):
        learner(tmp_path)
    (tmp_path / "facts").unlink()
    assert continues(tmp_path) == 11


def test_learners_go_on_if_a_move_is_damaged_on_its_way(tmp_path, caplog):
    class Spoils(Folder):
        def put(self, name, data, once=False):
            is_hit = name.startswith("0/move.1.4.") and "altered" not in caplog.text
            return super().put(name, data[:-1] + b"?" if is_hit else data, once)

    options = {"until": 10**9, "first_quorum": 2, "lease_s": 60.0, "save_every": 50}
    both = [Learner(Spoils(tmp_path), k, learner=k, **options) for k in range(2)]
    for one in both:
        reach(one, 12)
    both[0].until = both[1].until = 0
    found = [one.end().digests for one in both]
    assert found[0][12] == found[1][12] and "0/move.1.4." in caplog.text


@pytest.mark.parametrize("learners", [1, 3])
def test_a_full_store_makes_room(tmp_path, caplog, learners):
    store = Small(tmp_path)
    store.room = 25_000 * learners

    def work(_):
        with learner(store, save_every=100, first_quorum=learners) as island:
            train(island, 25)
            return island.params[0]

    with ThreadPoolExecutor(learners) as pool:
        found = list(pool.map(work, range(learners)))
    np.testing.assert_allclose(found, expected(25), atol=1e-5)
    assert "the store is full" in caplog.text and continues(tmp_path) == 25


class Impatient(Small):
    """A small folder that fails the test if its learners only retry."""

    room = 10**9
    failures = 0

    def fill(self, but=0):
        """Leave `but` bytes free."""
        files = [path for path in self.path.rglob("*") if path.is_file()]
        self.room = sum(path.stat().st_size for path in files) + but

    def put(self, name, data, once=False):
        try:
            return super().put(name, data, once)
        except Unreachable:
            self.failures += 1
            assert self.failures < 60, "no learner makes room"
            raise


@pytest.mark.parametrize("free", [3_000, 4_400], ids=["state", "state and move"])
def test_moves_do_not_keep_the_room_that_was_made_for_a_state(tmp_path, free):
    with learner(store := Impatient(tmp_path), save_every=100) as island:
        train(island, 12)
        # As another learner does, which has found the store full.
        chain = island._fragments[0].chain
        chain._states.keep_newest(chain._layout.full)
        store.fill(but=free)
        train(island, 16)
    assert continues(tmp_path) == 16


def test_a_learner_that_joins_a_full_store_goes_on(tmp_path):
    killed_at(store := Impatient(tmp_path), 12, save_every=100)
    store.fill()
    assert continues(store, steps=5, save_every=100) == 12


def test_a_fragment_gets_room_from_the_others(tmp_path):
    options = {"local_steps": 2, "fragments": 2, "save_every": 100, "lease_s": 300.0}
    store = Impatient(tmp_path)
    with Island(store, [START[0]] * 2, arithmetic=Plain, **options) as island:
        train(island, 12)
        chain = island._fragments[0].chain
        chain._states.keep_newest(chain._layout.full)
        store.fill()  # as the moves of the other fragment can
        train(island, 16)
    assert read_status(tmp_path, 0.0).version >= 16


def test_a_disk_that_others_have_filled_loses_nothing(tmp_path, caplog):
    store = Small(tmp_path)
    store.room = 10**9
    with contextlib.suppress(Killed), learner(store, wait_s=1.0) as island:
        train(island, 8)
        store.room = 0
        island.step(island.params)
        raise Killed
    assert continues(tmp_path) == 8


def test_a_run_returns_to_a_kept_or_a_recent_version(tmp_path):
    killed_at(tmp_path, 8, keep_states=3)
    killed_at(tmp_path, 17)  # The number holds for the run.
    assert read_status(tmp_path, 0.0).saved == (3, 6, 9, 12, 15)
    np.testing.assert_allclose(
        read_model(tmp_path, version=6)["[0]"], expected(6), 1e-5
    )
    with pytest.raises(ValueError, match=r"saved versions \[3, 6, 9, 12, 15\]"):
        rewind(tmp_path, 7)
    for version, steps in ((13, 1), (6, 8)):
        rewind(tmp_path, version)
        assert len(read_records(tmp_path)) == version
        assert continues(tmp_path, steps) == version
        assert [x.version for x in read_records(tmp_path)] == list(
            range(version + steps)
        )


def test_blocks_after_the_version_of_a_return_are_offered_again(tmp_path):
    with learner(tmp_path, save_every=20) as island:
        for _ in island.blocks(5):
            train(island, island.version + 1)
        with pytest.raises(ValueError, match="learner 0 is running"):
            rewind(tmp_path, 2)
    rewind(tmp_path, 2)
    with learner(tmp_path) as island:
        assert list(island.blocks(5)) == [2, 3, 4]


def test_a_learner_with_a_long_lease_on_another_host_prevents_a_return(
    tmp_path, monkeypatch
):
    store, clock = Folder(tmp_path), types.SimpleNamespace(now=0.0)
    with learner(store, lease_s=80.0) as island:
        train(island, 3)
        beat = json.loads(store.get("learners/0.0")) | {"process": "elsewhere 1 2 3"}

    def sleep(seconds):
        clock.now += seconds
        if clock.now > 10:  # its next heartbeat
            beat["beats"] += 1
        store.put("learners/0.0", json.dumps(beat).encode())

    sleep(0)
    clock.sleep, clock.monotonic = sleep, lambda: clock.now
    monkeypatch.setattr(members, "time", clock)
    with pytest.raises(ValueError, match="learner 0 is running"):
        rewind(store, 1)


def test_a_stopped_learner_does_not_undo_a_return(tmp_path):
    with pytest.raises(RuntimeError, match="returned to an older version"):
        with learner(tmp_path, save_every=20) as stopped:
            train(stopped, 5)
            shutil.rmtree(tmp_path / "learners")
            rewind(tmp_path, 2)
            train(stopped, 6)
    assert continues(tmp_path) == 2


def test_moves_that_came_with_a_listing_are_forgotten(tmp_path):
    from asynchrony.test_island_faults import Eager

    options = {"until": 60, "first_quorum": 2, "lease_s": 60.0, "save_every": 20}
    both = [Learner(Eager(tmp_path), k, **options) for k in range(2)]
    assert_equal_outer_models(*(one.end() for one in both))
    for one in both:
        blobs = one.island._fragments[0].chain._blobs
        assert sum(name.startswith("move.") for name in blobs) <= 4


class Flaky(Folder):
    """A store in which every second transfer of a large array fails."""

    def __init__(self, path, loses_replies=False):
        super().__init__(path)
        self.loses_replies, self.tries, self.moved = loses_replies, 0, []

    def transfer(self, name, act):
        if "/arrays/" not in name:
            return act()
        self.tries += 1
        assert self.tries < 50, "it starts from the first array again and again"
        fails = self.tries % 2 == 0
        if self.loses_replies or not fails:
            found = act()
            self.moved.append(name)
        if fails:
            raise Unreachable("cut")
        return found

    def put(self, name, data, once=False):
        return self.transfer(name, lambda: Folder.put(self, name, data, once))

    def get(self, name):
        return self.transfer(name, lambda: Folder.get(self, name))


@pytest.mark.parametrize("loses_replies", [False, True])
def test_a_flaky_store_gets_each_array_of_a_state_once(tmp_path, loses_replies):
    model = [np.full(300, k, np.float32) for k in range(2)]
    options = {"local_steps": 1, "lease_s": 300.0, "arithmetic": Plain}
    options["statistics"] = lambda params: ()  # the ones are no running variance
    with Island(store := Flaky(tmp_path, loses_replies), model, **options):
        stored = [f"0/arrays/{x}" for x in store.names("0/arrays")]
        assert sorted(store.moved) == stored and len(stored) == 4  # with momentum
    with Island(store := Flaky(tmp_path), [0 * x for x in model], **options) as other:
        np.testing.assert_array_equal(other.params, model)
        assert sorted(store.moved) == stored


def test_the_arrays_of_a_failed_save_are_dropped_by_the_next(tmp_path):
    arrays = [np.full(300, k, np.float32) for k in range(2)]
    saved = states.States(store := Flaky(tmp_path), "0")
    for version in range(3):
        with pytest.raises(Unreachable):
            saved.save(version, {}, arrays, None)
        assert [x[0] for x in store.names("0/arrays")] == [str(version)]
