"""Test the stores: reading, write-once blobs, and waiting for new blob names."""

import contextlib
import errno
import itertools
import os
import subprocess
import sys
import threading
import time

import pytest
from asynchrony import bucket_servers
from asynchrony.links import Link
from asynchrony.plain import Learner, assert_equal_outer_models
from asynchrony.processes import free_ports

from bagua_jax.asynchrony import Folder, Unreachable, _buckets, open_store, read_records
from bagua_jax.asynchrony.stores import Write, drop_all, news

SECRET = bytes(range(32))


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with bucket_servers.s3(tmp_path_factory.mktemp("s3")):
        yield


@pytest.fixture(scope="module")
def gs():
    with bucket_servers.google():
        yield


@pytest.fixture(params=["folder", "hub", "s3", "gs"])
def stores(request, tmp_path):
    """Yield two clients of the same store, as two programs would have them."""
    if request.param == "folder":
        yield Folder(tmp_path), Folder(tmp_path)
        return
    if request.param in ("s3", "gs"):
        request.getfixturevalue(request.param)
        url = f"{request.param}://runs/{tmp_path.name}"
        yield open_store(url), open_store(url + "/")
        return
    pytest.importorskip("zmq")
    from bagua_jax.asynchrony.hub import Hub, Remote

    address = f"127.0.0.1:{free_ports(1)[0]}"
    with Hub(tmp_path, address, SECRET):
        yield Remote(address, SECRET), Remote(address, SECRET)


def test_a_blob_is_read_as_it_was_written(stores):
    """Test an empty blob, a small blob, and a blob that a hub sends in parts."""
    one, other = stores
    blobs = {f"a/{k}": os.urandom(size) for k, size in enumerate((0, 5, 3_000_001))}
    for name, data in blobs.items():
        assert one.put(name, data)
        assert other.get(name) == data
    assert other.names("a") == ["0", "1", "2"]
    assert other.names("b") == other.names("") == []
    assert other.get("a/7") is None
    one.drop("a/1"), one.drop("a/1")
    assert other.names("a") == ["0", "2"]
    assert one.put("a/0", b"new") and other.get("a/0") == b"new"


@pytest.mark.release
@pytest.mark.parametrize(
    ("stores", "size"),
    [("hub", 600_000), ("s3", 24_000_000), ("gs", 24_000_000)],
    indirect=["stores"],
)
def test_a_large_blob_crosses_a_link_that_is_slow_but_never_stalls(
    stores, size, monkeypatch
):
    """The blob takes three times the timeout, and so does one part for a hub."""
    direct, data, timeout_s = stores[0], os.urandom(size), 0.7
    monkeypatch.setattr(_buckets, "SILENCE_S", timeout_s)
    if hasattr(direct, "_url"):
        is_s3 = direct._url.startswith("s3")
        variable = "AWS_ENDPOINT_URL" if is_s3 else "STORAGE_EMULATOR_HOST"
        link = Link(os.environ[variable].removeprefix("http://"))
        monkeypatch.setenv(variable, f"http://{link.address}")
        slow = open_store(direct._url)
    else:
        link = Link(direct._address)
        slow = type(direct)(link.address, SECRET, timeout_s)

    def within_few_tries(act):  # a busy machine may stall the link
        for _ in range(4):
            with contextlib.suppress(Unreachable):
                return act()
        return act()

    link.bytes_per_s = round(size / (3 * timeout_s))
    with contextlib.closing(link):
        assert within_few_tries(lambda: slow.put("a/0", data, once=True))
        assert direct.get("a/0") == data
        assert within_few_tries(lambda: slow.get("a/0")) == data
        link.stop()
        with pytest.raises(Unreachable):
            slow.names("a")


@pytest.mark.release_except("gs-10")
@pytest.mark.parametrize("size", [10, 1_000_000])
def test_exactly_one_concurrent_write_once_succeeds(stores, size):
    """Exactly one concurrent write wins, and it wins again if it is repeated."""
    data = [bytes([k]) * size for k in range(6)]
    won = [None] * 6

    def write(k):
        won[k] = stores[k % 2].put("rounds/0", data[k], once=True)

    threads = [threading.Thread(target=write, args=(k,)) for k in range(6)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    assert sorted(won) == [False] * 5 + [True]
    winner = won.index(True)
    assert stores[0].get("rounds/0") == data[winner]
    assert stores[1].put("rounds/0", data[winner], once=True)


def test_listing_names_blocks_until_the_folder_changes(stores):
    one, other = stores
    one.put("a/0", b"")
    known = one.names("a")
    assert one.names("a", known, 0.05) == ["0"]  # returns after the timeout
    later = threading.Timer(0.2, other.put, ("a/1", b""))
    later.start()
    assert one.names("a", known, 60.0) == ["0", "1"]
    # This call returns at once, because the names already differ from `known`.
    assert one.names("a", known, 60.0) == ["0", "1"]
    later.join()


@pytest.mark.release
@pytest.mark.parametrize("size", [0, 10, 100_000, 1_000_000])
def test_the_news_call_writes_a_blob_and_lists_its_folder(stores, size):
    one, other = stores
    data, small = os.urandom(size), {"1": b"\n\0one", "2": b""}
    for name, blob in {"0": b"known", **small, "3": bytes(100_000)}.items():
        other.put(f"a/{name}", blob)
    found = news(one, "a", ["0"], write=Write("4", data, True))
    assert found.names == [*"01234"] and found.is_written
    assert found.blobs == (small if hasattr(one, "news") else {})
    assert other.get("a/4") == data
    assert not news(other, "a", [], write=Write("4", b"second", True)).is_written
    threading.Timer(0.2, other.put, ("a/5", b"late")).start()
    found = news(one, "a", found.names, 60.0)
    assert found.names == [*"012345"] and found.blobs in ({}, {"5": b"late"})
    drop_all(one, ["a/0", "a/5", "a/9"])
    assert other.names("a") == [*"1234"]


@pytest.mark.parametrize("size", [10, 1_000_000])
def test_a_conditional_write_requires_other_blobs_to_exist_or_be_absent(stores, size):
    one, data = stores[0], bytes(size)
    one.put("a/0", b"")
    for refused in ({"needs": "1"}, {"unless": "0"}, {"needs": "0", "unless": "0"}):
        found = news(one, "a", [], write=Write("2", data, **refused))
        assert (found.names, found.is_written) == (["0"], False)
    threading.Timer(0.5, stores[1].put, ("a/3", b"")).start()
    found = news(one, "a", ["0"], 60.0, Write("2", data, needs="0", unless="1"))
    # The call waited for a blob from the other client.
    assert (found.names, found.is_written) == ([*"023"], True)


@pytest.mark.parametrize("stores", ["hub"], indirect=True)
def test_news_and_drop_all_handle_more_data_than_fits_in_one_message(stores):
    one, other = stores
    blobs = {f"{k:02}": os.urandom(60_000) for k in range(20)}
    for name, data in blobs.items():
        other.put(f"a/{name}", data)
    found = news(one, "a", [])
    assert found.names == [*blobs] and found.blobs.items() < blobs.items()
    drop_all(one, [f"b/{k:0200}" for k in range(3000)] + [f"a/{x}" for x in blobs])
    assert other.names("a") == []


@pytest.mark.release
@pytest.mark.parametrize("stores", ["hub"], indirect=True)
def test_an_outer_step_averages_at_most_about_three_hub_round_trips(
    stores, monkeypatch
):
    """A learner writes its update, waits for the other's, and writes the record."""
    ask, asked, versions = stores[0]._ask, itertools.count(), 200
    monkeypatch.setattr(stores[0], "_ask", lambda *x: (next(asked), ask(*x))[1])
    options = {"first_quorum": 2, "lease_s": 300.0, "save_every": 20}
    both = [Learner(x, k, until=versions, **options) for k, x in enumerate(stores)]
    assert_equal_outer_models(*(learner.end() for learner in both))
    assert next(asked) < 3 * versions + 100  # 100 for joining, saving and cleaning up


@pytest.mark.release_except("s3-../a")
@pytest.mark.parametrize("name", ["../a", "/etc/a", "a/../../b", ".a", "", "a//b"])
def test_blob_names_that_are_malformed_or_escape_the_folder_are_refused(stores, name):
    with pytest.raises(ValueError, match="a name must be words"):
        stores[0].put(name, b"")
    with pytest.raises(ValueError, match="a name must be words"):
        news(stores[0], "a", [], write=Write(name or "/", b""))
    with pytest.raises(ValueError, match="a name must be words"):
        drop_all(stores[0], [name])


def test_files_that_killed_programs_left_are_removed(tmp_path):
    for age_s, name in ((9999, "old"), (0, "new")):
        path = tmp_path / f".{name}.part"
        path.write_bytes(b"")
        os.utime(path, (time.time() - age_s,) * 2)
    Folder(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [".new.part"]


def test_a_wrong_hub_secret_is_refused_and_the_error_suggests_the_cause(tmp_path):
    pytest.importorskip("zmq")
    from bagua_jax.asynchrony.hub import Hub, Remote

    address = f"127.0.0.1:{free_ports(1)[0]}"
    with Hub(tmp_path, address, SECRET) as hub:
        stranger = Remote(address, SECRET[::-1], timeout_s=0.5)
        with pytest.raises(Unreachable, match=r"no answer from .*the same secret\?"):
            stranger.put("a", b"")
        stranger.close()
    assert sum(hub.strangers.values()) >= 1
    assert not (tmp_path / "a").exists()


@pytest.mark.release
def test_the_hub_command_serves_a_folder_and_reports_a_wrong_secret(tmp_path):
    pytest.importorskip("zmq")
    from bagua_jax.asynchrony.hub import Remote

    address = f"127.0.0.1:{free_ports(1)[0]}"
    words = [sys.executable, "-m", "bagua_jax.experiments", "hub", tmp_path, address]
    env = os.environ | {"BAGUA_JAX_SECRET": SECRET.hex()}
    with subprocess.Popen(words, env=env, stdout=subprocess.PIPE, text=True) as hub:
        deadline = threading.Timer(60.0, hub.kill)
        deadline.start()
        try:
            assert f"is served at {address}" in hub.stdout.readline()
            assert Remote(address, SECRET).put("a", b"mine")
            with pytest.raises(Unreachable):
                Remote(address, SECRET[::-1], timeout_s=0.5).put("a", b"theirs")
            assert "another secret, or none" in hub.stdout.readline()
        finally:
            deadline.cancel()
            hub.kill()
    assert (tmp_path / "a").read_bytes() == b"mine"


@pytest.mark.parametrize("size", [10, 1_000_000])
@pytest.mark.parametrize("stores", ["folder", "hub"], indirect=True)
def test_a_full_disk_is_a_temporary_error(stores, monkeypatch, size):
    def full(self):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(Folder, "_unfinished", full)
        with pytest.raises(Unreachable, match="No space left"):
            stores[0].put("a", bytes(size))
    assert stores[0].put("a", bytes(size))


def test_an_upload_survives_the_death_of_its_hub(tmp_path):
    """The new hub does not know the uploaded parts, so the client sends all again."""
    pytest.importorskip("zmq")
    from bagua_jax.asynchrony import hub as hubs

    address = f"127.0.0.1:{free_ports(1)[0]}"
    first = hubs.Hub(tmp_path, address, SECRET)
    store, data = hubs.Remote(address, SECRET, timeout_s=1.0), os.urandom(2_000_000)
    ask, asked, second = store._ask, [], []

    def killed_before_the_end(questions, *rest):
        asked.append(questions[0][0])
        if asked == ["part", "finish"]:
            first.close()
            second.append(hubs.Hub(tmp_path, address, SECRET))
        return ask(questions, *rest)

    store._ask = killed_before_the_end
    while True:
        try:
            assert store.put("a", data)
            break
        except Unreachable:
            pass
    assert asked.count("part") == 2 and store.get("a") == data
    second[0].close()
    assert [path.name for path in tmp_path.iterdir()] == ["a"]


@pytest.mark.release_except("s3")
def test_islands_train_in_every_store(stores):
    options = {"until": 7, "first_quorum": 2, "lease_s": 300.0}
    both = [Learner(store, k, **options) for k, store in enumerate(stores)]
    assert_equal_outer_models(*(learner.end() for learner in both))
    assert Learner(stores[0], until=0).end().first == 7
    assert [len(record.moves) for record in read_records(stores[1])] == [2] * 7


def test_an_unknown_url_is_not_taken_for_a_folder():
    with pytest.raises(ValueError, match="s3://BUCKET/PREFIX; got 'az://a/b'"):
        open_store("az://a/b")
