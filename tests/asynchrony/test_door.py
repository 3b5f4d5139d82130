"""Test the connection gate ("door") of a gossip worker.

It limits the number and lifetime of unauthenticated connections ("strangers"), admits
authenticated peers, and leaves file descriptors free for files.
"""

import asyncio
import contextlib
import gc
import importlib
import resource
import select
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from asynchrony.processes import free_ports

from bagua_jax.processes import _connection_limit

zmq = pytest.importorskip("zmq")
from bagua_jax.processes._sockets import Server  # noqa: E402

ROOT = Path(__file__).parents[2]
SECRET = bytes(range(32))
LARGEST = 1 << 20
GREETING = b"\xff\0\0\0\0\0\0\0\x01\x7f\x03\x01CURVE".ljust(64, b"\0")


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    """Allow slow handshakes on a busy machine. Timeout tests set their own limit."""
    monkeypatch.setattr(_connection_limit, "PROOF_S", 300.0)


class Echo:
    """A server that sends every message back."""

    def __init__(self, most: int = 16):
        (port,) = free_ports(1)
        self.address = ("127.0.0.1", port)
        self.server = Server(f"127.0.0.1:{port}", SECRET, LARGEST, most)
        self.closed = self.server.door.closed
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self):
        while not self._stop.is_set():
            if self.server.socket.poll(20, zmq.POLLIN):
                self.server.socket.send_multipart(self.server.socket.recv_multipart())

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self._stop.set()
        self._thread.join()
        self.server.close()


@contextlib.contextmanager
def peer(echo: Echo, secret: bytes = SECRET):
    """Yield a function that sends data to ``echo`` and returns the reply, or None."""
    (port,) = free_ports(1)
    server = Server(f"127.0.0.1:{port}", secret, LARGEST)
    client = server.connect(f"{echo.address[0]}:{echo.address[1]}")

    def ask(data: bytes = b"hello", wait_ms: int = 300_000) -> bytes | None:
        if not client.poll(wait_ms, zmq.POLLOUT):
            return None
        client.send(data)
        return client.recv() if client.poll(wait_ms, zmq.POLLIN) else None

    try:
        yield ask
    finally:
        server.close()


@pytest.fixture
def strangers():
    """Yield a function that opens unauthenticated connections; close them later."""
    with contextlib.ExitStack() as stack:

        def connect(echo: Echo, says: bytes = b"") -> socket.socket:
            made = stack.enter_context(socket.create_connection(echo.address))
            made.settimeout(300)
            made.sendall(says)
            return made

        yield connect


def wait_for(condition):
    until = time.monotonic() + 1200
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.01)


def is_closed(connection: socket.socket) -> bool:
    """Read until the connection is closed. If it stays open, the read times out."""
    try:
        while connection.recv(1000):
            pass
    except ConnectionError:
        pass
    return True


# --- recognizing peers by their ZMTP messages ---


def test_an_authenticated_connection_counts_as_a_peer():
    with Echo() as echo, peer(echo) as ask:
        assert ask() == b"hello"
        assert len(echo.server.door._peers) == 1
        assert not echo.server.door._strangers and not echo.closed


def test_large_messages_pass_both_ways_unchanged():
    data = bytes(range(256)) * (LARGEST // 256)
    with Echo() as echo, peer(echo) as ask:
        assert ask(data) == data


# --- unauthenticated connections ---


@pytest.mark.parametrize("says", [b"", GREETING, GREETING[:10]])
def test_too_many_unauthenticated_connections_close_the_oldest(strangers, says):
    """A connected peer stays connected, and a new peer can still connect."""
    with Echo() as echo, peer(echo) as old:
        assert old() == b"hello"
        held = [
            strangers(echo, says) for _ in range(_connection_limit.MOST_STRANGERS + 20)
        ]
        wait_for(lambda: echo.closed["too many strangers"] == 20)
        assert all(map(is_closed, held[:20]))
        assert old() == b"hello"
        with peer(echo) as new:
            assert new() == b"hello"
        assert echo.closed == {"too many strangers": 21}
        assert len(echo.server.door._strangers) == _connection_limit.MOST_STRANGERS - 1


@pytest.mark.parametrize("says", [b"", GREETING[:7], GREETING])
def test_a_slow_handshake_is_closed(strangers, monkeypatch, says):
    monkeypatch.setattr(_connection_limit, "PROOF_S", 0.2)
    with Echo() as echo:
        assert is_closed(strangers(echo, says))
        wait_for(lambda: echo.closed == {"no proof within 0.2 s": 1})


def test_occasional_bytes_do_not_extend_the_handshake_timeout(strangers, monkeypatch):
    monkeypatch.setattr(_connection_limit, "PROOF_S", 0.5)
    with Echo() as echo:
        slow = strangers(echo)
        with pytest.raises(ConnectionError):
            for byte in GREETING * 100:
                slow.sendall(bytes([byte]))
                time.sleep(0.02)
        wait_for(lambda: echo.closed == {"no proof within 0.5 s": 1})


def test_the_handshake_timeout_does_not_apply_to_authenticated_peers(monkeypatch):
    for proof_s in (1.0, 10.0, 100.0):
        monkeypatch.setattr(_connection_limit, "PROOF_S", proof_s)
        with Echo() as echo, peer(echo) as ask:
            assert ask() == b"hello"
            if echo.closed:  # the machine is busy, and the handshake timed out
                continue
            time.sleep(1.2 * proof_s)
            assert ask() == b"hello"
            assert not echo.closed
        return
    pytest.skip("no handshake ended within 100 s: the machine is too busy")


def test_a_client_that_has_closed_its_side_is_closed(strangers):
    with Echo() as echo:
        for says in (b"", GREETING):
            half = strangers(echo, says)
            half.shutdown(socket.SHUT_WR)
            assert is_closed(half)
        wait_for(lambda: echo.closed == {"left": 2})


@pytest.mark.parametrize(
    "says", [b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01" + bytes(99)]
)
def test_a_connection_with_the_wrong_protocol_is_closed_at_once(strangers, says):
    with Echo() as echo:
        assert is_closed(strangers(echo, says))
        wait_for(lambda: echo.closed == {"another protocol": 1})


@pytest.mark.parametrize("size", [2**63 - 1, 2**62, LARGEST + 10_000])
def test_a_frame_that_claims_to_be_huge_is_closed(strangers, size):
    with Echo() as echo:
        huge = strangers(echo, GREETING)
        huge.sendall(b"\x06" + size.to_bytes(8, "big") + bytes(100))
        assert is_closed(huge)
        wait_for(lambda: echo.closed == {"another secret, or none": 1})


def test_an_unauthenticated_client_cannot_fill_memory_with_a_legal_frame(strangers):
    """Only authenticated peers may send frames as large as a model."""
    with Echo() as echo:
        endless = strangers(echo, GREETING)
        endless.sendall(b"\x06" + LARGEST.to_bytes(8, "big") + bytes(5000))
        assert is_closed(endless)
        wait_for(lambda: echo.closed == {"sent too much": 1})


def test_a_wrong_secret_is_counted_as_the_reason_for_closing():
    with Echo() as echo, peer(echo, b"another secret than theirs") as ask:
        assert ask(wait_ms=300) is None
        wait_for(lambda: echo.closed["another secret, or none"] > 0)
        assert not echo.server.door._peers


def test_a_replayed_handshake_does_not_authenticate(strangers, monkeypatch):
    """Replay all that a peer sent: its greeting, HELLO, INITIATE and a message."""
    heard = []

    def between(listener, echo):
        client, _ = listener.accept()
        with client, socket.create_connection(echo.address) as server:
            answers = threading.Thread(target=pass_on, args=(server, client, []))
            answers.start()
            pass_on(client, server, heard)
            server.shutdown(socket.SHUT_RDWR)
            answers.join()

    def pass_on(source, sink, record):
        with contextlib.suppress(OSError):
            while data := source.recv(1000):
                record.append(data)
                sink.sendall(data)

    with Echo() as echo, socket.create_server(("127.0.0.1", 0)) as tap:
        tapping = threading.Thread(target=between, args=(tap, echo))
        tapping.start()
        (port,) = free_ports(1)
        honest = Server(f"127.0.0.1:{port}", SECRET, LARGEST)
        client = honest.connect(f"127.0.0.1:{tap.getsockname()[1]}")
        assert client.poll(300_000, zmq.POLLOUT)
        client.send(b"hello")
        assert client.poll(300_000, zmq.POLLIN)
        honest.close()
        tapping.join()
        said = b"".join(heard)
        assert b"HELLO" in said and b"INITIATE" in said
        monkeypatch.setattr(_connection_limit, "PROOF_S", 1.0)
        assert is_closed(strangers(echo, said))
        # Replay only the greeting and HELLO, like a client that waits for WELCOME.
        assert is_closed(strangers(echo, said[: 64 + 202]))
        wait_for(lambda: sum(echo.closed.values()) == 2)
        assert not echo.server.door._peers


def test_a_flood_of_connections_leaves_room_for_a_peer():
    with Echo() as echo, peer(echo) as old:
        assert old() == b"hello"
        stop = threading.Event()

        def flood():
            while not stop.is_set():
                with contextlib.suppress(OSError), socket.socket() as one:
                    one.settimeout(0.1)
                    one.connect(echo.address)

        flooding = threading.Thread(target=flood)
        flooding.start()
        try:
            wait_for(lambda: echo.closed["left"] > 100)
            for _ in range(20):
                assert old() == b"hello"
        finally:
            stop.set()
            flooding.join()
        with peer(echo) as new:
            assert new() == b"hello"


def test_idle_peers_do_not_evict_an_active_one():
    """Authenticated connections are limited too: the longest idle one is closed."""
    with Echo(most=3) as echo, peer(echo) as speaking, contextlib.ExitStack() as stack:
        assert speaking() == b"hello"
        for _ in range(6):
            silent = stack.enter_context(peer(echo))
            silent(b"", wait_ms=20)  # this peer may fail to connect
            assert speaking() == b"hello"
            assert len(echo.server.door._peers) <= 3
        # The closed peers keep reconnecting.
        wait_for(lambda: echo.closed["too many of peers"] >= 10)
        assert speaking() == b"hello"


# --- descriptors ---

STARVED = """
import resource, sys, tempfile, time
from bagua_jax.processes._sockets import Server
resource.setrlimit(resource.RLIMIT_NOFILE, (160, 160))
server = Server(sys.argv[1], bytes(range(32)), 1000)
print("listens", flush=True)
until = time.monotonic() + 1200
while server.door.closed["no descriptor left"] < 50 and time.monotonic() < until:
    files = [tempfile.TemporaryFile() for _ in range(30)]
    for file in files:
        file.close()
print(dict(server.door.closed), flush=True)
server.close()
"""


@pytest.mark.release
def test_connections_leave_descriptors_free_for_files():
    """With this low limit, descriptors run out before MOST_STRANGERS is reached."""
    (port,) = free_ports(1)
    command = [sys.executable, "-c", STARVED, f"127.0.0.1:{port}"]
    with (
        subprocess.Popen(
            command, stdout=subprocess.PIPE, cwd=ROOT, text=True
        ) as server,
        contextlib.ExitStack() as stack,
    ):
        stack.callback(server.kill)
        held = []
        assert server.stdout.readline() == "listens\n"
        for _ in range(200):
            with contextlib.suppress(OSError):
                one = socket.create_connection(("127.0.0.1", port), timeout=10)
                held.append(stack.enter_context(one))
            # Send on 20 connections at once, so that the server needs more descriptors.
            if len(held) % 20 == 0:
                for one in held[-20:]:
                    with contextlib.suppress(OSError):
                        one.sendall(GREETING[:10])
        said = server.stdout.readline()
        assert "no descriptor left" in said and server.wait(1200) == 0


def test_an_unlimited_number_of_descriptors_is_handled(monkeypatch):
    limit = resource.RLIM_INFINITY
    monkeypatch.setattr(resource, "getrlimit", lambda which: (limit, limit))
    assert _connection_limit._free_descriptors() > 10**6


# --- the benchmark ---


def test_the_benchmark_records_a_valid_greeting_and_hello(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    strangers = importlib.import_module("benchmarks.strangers")
    data = strangers.recorded(SECRET)
    assert data[:64] == GREETING and data[66:72] == b"\x05HELLO"


@pytest.mark.filterwarnings("error")
def test_a_client_that_arrives_while_the_door_closes_leaves_no_open_socket():
    listener = socket.create_server(("127.0.0.1", 0))
    door = _connection_limit.Door(listener, "unused", most=1)

    async def arrive(client):  # in the door's thread, so that both happen in one turn
        await asyncio.sleep(0.01)
        client.connect(listener.getsockname())
        select.select([listener], [], [])
        door._loop.call_soon(door._closing.set)

    with socket.socket() as client:
        asyncio.run_coroutine_threadsafe(arrive(client), door._loop)
        door._thread.join()
    gc.collect()  # an open socket would warn
    assert listener.fileno() == -1
