"""Test a hub with long lists, a new address, a full disk and a wrong secret."""

import errno
import os
import socket
import sys
import tempfile

import pytest

from bagua_jax._internal.system.children import free_addresses
from bagua_jax.asynchrony import Unreachable, hub
from bagua_jax.asynchrony.hub import Hub, Remote
from bagua_jax.asynchrony.stores import Write, news
from bagua_jax.experiments import cli

pytestmark = pytest.mark.quick

pytest.importorskip("zmq")

SECRET = bytes(range(32))
NAMES = [f"{k:0240}" for k in range(5000)]  # a list of three pages


@pytest.fixture
def address():
    return free_addresses(1)[0]


@pytest.fixture(scope="module")
def crowded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("crowded")
    (folder / "a").mkdir()
    for name in NAMES:
        (folder / "a" / name).touch()
    return folder


def test_a_list_may_be_longer_than_a_message(crowded, address, monkeypatch):
    sizes, send = [], hub._send
    monkeypatch.setattr(hub, "_send", lambda *x: (sizes.append(len(x[-1])), send(*x)))
    with Hub(crowded, address, SECRET) as server:
        store = Remote(address, SECRET, 60.0)
        assert store.names("a") == news(store, "a", []).names == NAMES
        found = news(store, "a", NAMES, 0.05, Write("x", b"mine", once=True))
        assert found.is_written and found.names == [*NAMES, "x"]
        store.drop("a/x")
        assert not server._long_lists and max(sizes) <= hub.PART


def test_a_hub_serves_with_a_long_temporary_folder(tmp_path, address, monkeypatch):
    (long := tmp_path / ("x" * 100)).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long))
    with Hub(tmp_path / "store", address, SECRET):
        assert Remote(address, SECRET, 60.0).put("a", b"mine")


@pytest.mark.skipif(sys.platform == "darwin", reason="a Mac has one loopback address")
def test_a_hub_is_found_again_at_another_address(tmp_path, monkeypatch):
    now, resolve = [], socket.getaddrinfo

    def look_up(host, port, *args, **options):
        if host == "hub" and not now:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        host, port = now[0].split(":") if host == "hub" else (host, port)
        return resolve(host, port, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    port = free_addresses(1)[0].partition(":")[2]
    now.append(f"127.0.0.1:{port}")
    with Hub(tmp_path, now[0], SECRET):
        store = Remote(f"hub:{port}", SECRET, 60.0)
        store.put("a", b"mine")
    now.clear()
    store._timeout_s = 0.1
    for why in ("no answer", "has no address now"):
        with pytest.raises(Unreachable, match=why):
            store.get("a")
    now.append(f"127.0.0.2:{port}")
    store._timeout_s = 60.0
    with Hub(tmp_path, now[0], SECRET):
        assert store.get("a") == b"mine"


def test_a_failed_upload_leaves_no_file_on_a_full_disk(tmp_path, address, monkeypatch):
    def full(file):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(hub, "_SYNC_EVERY", 2 * hub.PART)
    with Hub(tmp_path, address, SECRET):
        store = Remote(address, SECRET, 60.0)
        with monkeypatch.context() as patch:
            patch.setattr(hub.durable, "flush", full)
            with pytest.raises(Unreachable, match="No space left"):
                store.put("a", bytes(5 * hub.PART))
        assert os.listdir(tmp_path) == []
        assert store.put("a", bytes(5 * hub.PART))


def test_a_hub_that_is_not_there_yet_is_not_taken_for_a_wrong_secret(address):
    store = Remote(address, SECRET, 0.05)
    for _ in range(4):
        with pytest.raises(Unreachable):
            store.get("a")


@pytest.mark.parametrize(
    "words",
    ["watch {}", "async demo --exchange islands --worker 0 --store {}"],
)
def test_a_wrong_secret_ends_a_command_without_a_traceback(
    tmp_path, address, monkeypatch, capsys, words
):
    monkeypatch.setenv("BAGUA_JAX_SECRET", SECRET[::-1].hex())
    monkeypatch.setenv("NPROC", os.environ.get("NPROC", "2"))  # `async` sets it
    monkeypatch.setattr(Remote.__init__, "__defaults__", (0.5,))
    with Hub(tmp_path, address, SECRET):
        assert cli.main(words.format(address).split()) in (1, 2)
    said = capsys.readouterr().err
    assert "secret" in said.splitlines()[-1] and "Traceback" not in said
