"""The connection between the supervisor and the launchers of other hosts.

The launcher of another host sends its events and gets its orders in the reply. Requests
are numbered and repeated until they are answered, so a brief loss of the connection
neither loses nor duplicates a message. The sockets are authenticated and encrypted
(:mod:`bagua_jax.processes._sockets`).
"""

import contextlib
import json
import secrets
import time
from dataclasses import dataclass, field

from bagua_jax._internal.system.children import clock
from bagua_jax.elastic._hosts import Message
from bagua_jax.processes import _sockets

_CALLER = "launch"
_MAX_SIZE = 2**26  # maximum bytes of a message
_MAX_HOSTS = 512
_RESEND_AFTER_S = 1.0  # seconds after which a request is sent again


@dataclass
class _Peer:
    heard: float = 0.0
    number: int = 0  # the number of its last request
    reply: bytes = b""  # the reply to that request
    orders: list[Message] = field(default_factory=list)


class Listener:
    """The supervisor's end of the connection. Launchers have random names.

    Args:
        address: private ``host:port`` to listen on.
        secret: shared by all launchers.

    Raises:
        ValueError: if the address is public or invalid, or the secret is too short.
        OSError: if the address is in use.
    """

    def __init__(self, address: str, secret: bytes):
        self._server = _sockets.Server(address, secret, _MAX_SIZE, _MAX_HOSTS, _CALLER)
        self._peers: dict[str, _Peer] = {}

    def send(self, host: str, order: Message) -> None:
        """Add an order to the next reply to a launcher."""
        self._peers[host].orders.append(order)

    def events(self) -> list[tuple[str, Message]]:
        """Answer all requests; return their events, each with its launcher."""
        found, socket = [], self._server.socket
        while socket.poll(0):
            route, *frames = socket.recv_multipart()
            try:
                host, number, events = json.loads(frames[0])
            except (ValueError, TypeError):  # another program with the same secret
                continue
            peer = self._peers.setdefault(host, _Peer())
            peer.heard = clock()
            if number == peer.number + 1:
                found += [(host, event) for event in events]
                peer.reply = json.dumps([number, peer.orders]).encode()
                peer.number, peer.orders = number, []
            if number == peer.number:
                socket.send_multipart([route, peer.reply])
        return found

    def silence(self, host: str) -> float:
        """Return the seconds since a launcher's last request."""
        return clock() - self._peers[host].heard

    def close(self) -> None:
        """Close the socket."""
        self._server.close()


class Link:
    """A joining launcher's end of the connection.

    Args:
        address: the address on which the supervisor listens.
        secret: shared by all launchers.

    Attributes:
        answered: number of requests that were answered.

    Raises:
        ValueError: if the address is public or invalid, or the secret is too short.
    """

    def __init__(self, address: str, secret: bytes):
        self._zmq = _sockets.require_zmq(_CALLER)
        _sockets.require_secret(secret, _CALLER)
        where = _sockets.endpoint(address, _CALLER)
        self._context = self._zmq.Context()
        self._socket = _sockets.connect(self._context, where, secret, _MAX_SIZE)
        self._name, self.answered = secrets.token_hex(8), 0
        self._unsent_events: list[Message] = []
        self._request, self._send_at, self._reply_at = b"", 0.0, clock()

    def exchange(self, events: list[Message]) -> list[Message]:
        """Send events as soon as possible, and return new orders, without waiting."""
        self._unsent_events += events
        found, now = [], clock()
        while self._socket.poll(0):
            number, orders = json.loads(self._socket.recv())
            if number == self.answered + 1:
                found += orders
                self.answered, self._request, self._reply_at = number, b"", now
        if not self._request:
            request = [self._name, self.answered + 1, self._unsent_events]
            self._request, self._unsent_events = json.dumps(request).encode(), []
            self._send_at = now
        if now >= self._send_at:
            with contextlib.suppress(self._zmq.Again):  # not connected
                self._socket.send(self._request, self._zmq.NOBLOCK)
                self._send_at = now + _RESEND_AFTER_S
        return found

    def silence(self) -> float:
        """Return the seconds since the last reply."""
        return clock() - self._reply_at

    def close(self) -> None:
        """Tell the supervisor that this host leaves; wait up to 1 s for its reply."""
        last_request, deadline = self.answered + 2, time.monotonic() + _RESEND_AFTER_S
        self.exchange([{"bye": True}])
        while 0 < self.answered < last_request and time.monotonic() < deadline:
            self._socket.poll(10)
            self.exchange([])
        self._context.destroy(linger=0)
