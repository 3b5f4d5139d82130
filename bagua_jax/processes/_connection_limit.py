"""Limit unauthenticated connections to a worker of pair gossip.

ZeroMQ accepts every connection and keeps it during its handshake, without a limit. A
few hundred connections that never finish the handshake use all file descriptors of the
process. Then peers cannot connect and files cannot be opened. This module therefore
listens on the worker's address, and forwards bytes to ZeroMQ over a local socket. A
connection is called a *stranger* until ZeroMQ has accepted its key. The number of
strangers, how long they stay, and the bytes that they send are limited.
"""

import asyncio
import collections
import contextlib
import functools
import math
import os
import socket
import threading

MOST_STRANGERS = 64
"""Maximum number of unauthenticated connections; one more closes the oldest."""
PROOF_S = 5.0
"""Seconds that a connection has to prove that it knows the secret."""
RESERVE = 64
"""File descriptors kept free; at most a quarter of the process's limit."""

_PAUSE_S = 0.01  # pause between two connections, so that a flood costs little CPU time
# Number of connections that wait in the kernel, where they use no descriptor.
_BACKLOG = 128
# A connection of ZMTP 3.1, ZeroMQ's protocol, begins with 10 bytes, of which the first
# and the last are fixed. The server sends a greeting (64 bytes) and WELCOME (170) to
# every client, and READY once the client has shown the right key. Until then a client
# sends about 600 bytes.
_SIGNATURE = 10
_READY = slice(236, 242)
_MAX_HANDSHAKE_BYTES = 4096
_CHUNK = 1 << 18


class Door:
    """Listen in a thread, and pass admitted connections on to ZeroMQ.

    Args:
        listener: a bound TCP socket; this object closes it.
        inner: path of the Unix socket on which ZeroMQ listens.
        most: maximum number of authenticated connections; one more closes the
            connection that has been silent for longest.

    Attributes:
        closed: how many connections were closed before authentication, by reason.
    """

    def __init__(self, listener: socket.socket, inner: str, most: int):
        self.closed = collections.Counter[str]()
        self._listener, self._inner, self._most = listener, inner, most
        # For each connection, the time of its last data after authentication, or 0. The
        # oldest connection comes first.
        self._strangers: dict[asyncio.Task, float] = {}
        self._peers: dict[asyncio.Task, float] = {}
        self._linger_s = 0.0
        listener.setblocking(False)
        listener.listen(_BACKLOG)
        self._loop = asyncio.new_event_loop()
        self._closing = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="door", daemon=True)
        self._thread.start()

    def close(self, linger_s: float) -> None:
        """Close every connection, once ZeroMQ has closed its end or the time is up."""
        self._linger_s = linger_s
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join()

    def _run(self) -> None:
        with self._listener, asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._stay_open())

    async def _stay_open(self) -> None:
        accepting = self._loop.create_task(self._accept())
        await self._closing.wait()
        accepting.cancel()
        if self._peers:
            await asyncio.wait(self._peers, timeout=self._linger_s)

    async def _accept(self) -> None:
        while True:
            try:
                visitor = await self._next_visitor()
            except OSError:  # the client has left, or no descriptor is free
                self._close_one(self._strangers, "no descriptor left")
                await asyncio.sleep(_PAUSE_S)
                continue
            task = self._loop.create_task(self._serve(visitor))
            # Clean up in a callback: a task that is cancelled at once never starts.
            task.add_done_callback(functools.partial(self._forget, visitor))
            self._strangers[task] = 0.0
            # Each unauthenticated connection may need two more descriptors: a local
            # socket and ZeroMQ's end of it.
            if _free_descriptors() < 2 * len(self._strangers):
                self._close_one(self._strangers, "no descriptor left")
            elif len(self._strangers) > MOST_STRANGERS:
                self._close_one(self._strangers, "too many strangers")
            await asyncio.sleep(_PAUSE_S)

    async def _next_visitor(self) -> socket.socket:
        """Accept a connection; ``sock_accept`` can lose one if it is cancelled."""
        while True:
            with contextlib.suppress(BlockingIOError):
                visitor, _ = self._listener.accept()
                visitor.setblocking(False)
                return visitor
            arrival = asyncio.Event()
            self._loop.add_reader(self._listener, arrival.set)
            try:
                await arrival.wait()
            finally:
                self._loop.remove_reader(self._listener)

    def _close_one(self, among: dict[asyncio.Task, float], reason: str) -> None:
        """Close the connection that was silent for longest; if tied, the oldest."""
        if among:
            task = min(among, key=among.__getitem__)
            del among[task]
            task.cancel()
            self.closed[reason] += 1

    def _forget(self, visitor: socket.socket, task: asyncio.Task) -> None:
        visitor.close()
        self._strangers.pop(task, None)
        self._peers.pop(task, None)

    async def _serve(self, visitor: socket.socket) -> None:
        """Forward bytes in both directions, until one side closes the connection."""
        reason, proof = "left", asyncio.timeout(PROOF_S)
        try:
            async with proof:
                reason = await self._connect_client(visitor, proof)
        except OSError:  # either side reset the connection, or the handshake timed out
            if proof.expired():
                reason = f"no proof within {PROOF_S:g} s"
        if asyncio.current_task() in self._strangers:
            self.closed[reason] += 1

    async def _connect_client(
        self, visitor: socket.socket, proof: asyncio.Timeout
    ) -> str:
        """Connect a client to ZeroMQ; return why the connection ended."""
        visitor.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        first = b""
        while len(first) < _SIGNATURE:
            more = await self._loop.sock_recv(visitor, _SIGNATURE - len(first))
            if not more:
                return "left"
            first += more
        if (first[0], first[-1]) != (0xFF, 0x7F):
            return "another protocol"
        task = asyncio.current_task()
        assert task is not None
        with socket.socket(socket.AF_UNIX) as inner:
            inner.setblocking(False)
            await self._loop.sock_connect(inner, self._inner)
            await self._loop.sock_sendall(inner, first)
            ways = [
                self._loop.create_task(self._from_client(task, visitor, inner)),
                self._loop.create_task(self._to_client(task, visitor, inner, proof)),
            ]
            try:
                ended, _ = await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
                return ended.pop().result()
            finally:
                for way in ways:
                    way.cancel()
                await asyncio.gather(*ways, return_exceptions=True)

    async def _from_client(
        self, task: asyncio.Task, visitor: socket.socket, inner: socket.socket
    ) -> str:
        buffer, heard = memoryview(bytearray(_CHUNK)), _SIGNATURE
        while count := await self._loop.sock_recv_into(visitor, buffer):
            heard += count
            if task in self._peers:
                self._peers[task] = self._loop.time()
            elif heard > _MAX_HANDSHAKE_BYTES:
                return "sent too much"
            await self._loop.sock_sendall(inner, buffer[:count])
            if task in self._peers:
                await self._relay(visitor, inner, buffer, task)
        return "left"

    async def _to_client(
        self,
        task: asyncio.Task,
        visitor: socket.socket,
        inner: socket.socket,
        proof: asyncio.Timeout,
    ) -> str:
        buffer, told = memoryview(bytearray(_CHUNK)), b""
        while count := await self._loop.sock_recv_into(inner, buffer):
            if task in self._strangers:
                told += buffer[:count]
                if told[_READY] == b"\x05READY":
                    proof.reschedule(None)
                    self._peers[task] = self._strangers.pop(task)
                    if len(self._peers) > self._most:
                        self._close_one(self._peers, "too many of peers")
            await self._loop.sock_sendall(visitor, buffer[:count])
            if task in self._peers:
                await self._relay(inner, visitor, buffer)
        return "another secret, or none"

    async def _relay(
        self,
        source: socket.socket,
        sink: socket.socket,
        buffer: memoryview,
        speaker: asyncio.Task | None = None,
    ) -> None:
        """Forward an admitted peer's bytes, until a socket is full or closed.

        This is the fast path: it neither wakes a task nor registers a socket for each
        message. After an error or the end of the stream, the caller's loop runs into
        the same condition and handles it.
        """
        paused, unsent = asyncio.Event(), buffer[:0]

        def pass_on() -> None:
            nonlocal unsent
            if speaker is not None and speaker in self._peers:
                self._peers[speaker] = self._loop.time()
            with contextlib.suppress(OSError):
                if unsent := buffer[: source.recv_into(buffer)]:
                    if not (unsent := unsent[sink.send(unsent) :]):
                        return
            self._loop.remove_reader(descriptor)
            paused.set()

        descriptor = source.fileno()
        self._loop.add_reader(descriptor, pass_on)
        try:
            await paused.wait()
        finally:
            self._loop.remove_reader(descriptor)
        if unsent:
            await self._loop.sock_sendall(sink, unsent)


def _free_descriptors() -> float:
    """Count the free file descriptors, minus the reserve."""
    try:
        import resource
    except ImportError:  # Windows
        return math.inf
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        return math.inf
    try:
        used = len(os.listdir("/dev/fd"))
    except OSError:  # listing the directory needs a descriptor, and none is left
        used = limit
    return limit - used - min(RESERVE, limit // 4)
