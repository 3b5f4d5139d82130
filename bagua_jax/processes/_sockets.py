"""Sockets for pair gossip and hubs: addresses, authentication, and message sizes.

Sockets are ZeroMQ's, encrypted and authenticated by CURVE in both directions. The key
is derived from a secret that all programs of a run share, and is never sent.
"""

import contextlib
import hashlib
import ipaddress
import os
import shutil
import socket
import tempfile
import time
from pathlib import Path
from typing import IO, Any
from urllib.parse import urlsplit

from bagua_jax._internal.system import extras, locks, windows
from bagua_jax.processes import addresses
from bagua_jax.processes._connection_limit import PROOF_S, Door

_FOLDER = "bagua-jax-"  # prefix of our folders in the system's temporary directory
# The path of a Unix socket has at most 103 bytes on a Mac, and 107 on Linux.
_LONGEST_PARENT = 103 - len(f"/{_FOLDER}12345678/pairs")
_MIN_SECRET_BYTES = 16
_ENVELOPE = 256  # upper bound on the bytes that CURVE adds to a message


class UnknownHost(ValueError):
    """A host's name has no address, perhaps only for now."""


def require_zmq(caller: str = "PairGossip") -> Any:
    """Import pyzmq, or say how to get it."""
    try:
        import zmq
    except ModuleNotFoundError as error:
        raise ImportError(extras.missing(error, caller)) from None
    return zmq


def require_secret(secret: bytes, caller: str = "PairGossip") -> None:
    """Refuse a secret that could be guessed."""
    if not isinstance(secret, bytes) or len(secret) < _MIN_SECRET_BYTES:
        found = f"{len(secret)} bytes" if isinstance(secret, bytes) else type(secret)
        raise ValueError(
            f"{caller}: secret must be at least {_MIN_SECRET_BYTES} random bytes, got "
            f"{found}. `python -c 'import secrets; print(secrets.token_hex(32))'` "
            "makes one; give every worker the same secret."
        )


def endpoint(address: str, caller: str = "PairGossip") -> str:
    """Check an address, and return it as a ZeroMQ endpoint.

    Args:
        address: ``host:port``; a host name is resolved here.
        caller: named in errors.

    Raises:
        ValueError: if it is not an address, or is a public one. Only loopback and
            private addresses are allowed.

    Example:
        >>> endpoint("127.0.0.1:5555")
        'tcp://127.0.0.1:5555'
        >>> endpoint("8.8.8.8:5555")
        Traceback (most recent call last):
        ...
        ValueError: PairGossip: only loopback and private addresses are used, and \
8.8.8.8:5555 is at 8.8.8.8. Give the worker's address in the cluster's own network, \
or set BAGUA_JAX_NETWORK=closed if a firewall closes it to others.
    """
    try:
        parts = urlsplit(f"//{address}")
        host, port = parts.hostname, parts.port
        if not host or not port or parts.path or parts.username is not None:
            raise ValueError("expected host:port")
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][4][0]
        ip = ipaddress.ip_address(found)
    except (ValueError, OSError) as error:
        raise (UnknownHost if isinstance(error, OSError) else ValueError)(
            f"{caller}: invalid address {address!r} ({error}). Write it as host:port, "
            "such as 10.0.0.3:5555."
        ) from None
    if not addresses.is_private(str(ip)) or ip.is_unspecified or ip.is_multicast:
        raise ValueError(
            f"{caller}: only loopback and private addresses are used, and {address} "
            f"is at {ip}. Give the worker's address in the cluster's own network, or "
            f"set {addresses.CLOSED}=closed if a firewall closes it to others."
        )
    return f"tcp://[{ip}]:{port}" if ip.version == 6 else f"tcp://{ip}:{port}"


class _KeyCheck:
    """Admits clients that hold one public key."""

    def __init__(self, public: bytes):
        self._public = public

    def callback(self, domain: str, key: bytes) -> bool:
        return key == self._public


class Server:
    """The socket on which a worker answers requests from authenticated peers.

    Args:
        address: ``host:port`` to listen on.
        secret: shared by all workers.
        largest: bytes of the largest message; a connection on which a larger one
            arrives is closed before it is read.
        most: maximum number of simultaneous connections of peers.
        caller: named in errors.

    Raises:
        ValueError: if the secret is short, or the address cannot be listened on.
        OSError: if the address is in use.
    """

    def __init__(
        self,
        address: str,
        secret: bytes,
        largest: int,
        most: int = 16,
        caller: str = "PairGossip",
    ):
        windows.refuse(caller)
        zmq = require_zmq(caller)
        from zmq.auth.thread import ThreadAuthenticator

        require_secret(secret, caller)
        listener = _listener(endpoint(address, caller), caller)
        self.context = zmq.Context()
        public, private = _keys(secret)
        self._secret, self._largest = secret, largest
        self._authenticator = ThreadAuthenticator(self.context)
        self._authenticator.start()
        self._authenticator.configure_curve_callback("*", _KeyCheck(public))
        self.socket = _make_socket(zmq, self.context, zmq.ROUTER, largest)
        self.socket.curve_server = True
        self.socket.curve_publickey = public
        self.socket.curve_secretkey = private
        # ZeroMQ listens on a Unix socket in a folder that only this user can open.
        # `Door` forwards TCP connections to that socket.
        self._folder, self._lock = _make_locked_folder()
        inner = os.path.join(self._folder, "pairs")
        self.socket.handshake_ivl = round(1000 * PROOF_S)
        self.socket.bind(f"ipc://{inner}")
        self.door = Door(listener, inner, most)

    def connect(self, address: str) -> Any:
        """Make a new socket for requests to a peer."""
        return connect(self.context, endpoint(address), self._secret, self._largest)

    def close(self) -> None:
        """Close every socket; messages that are not sent within 0.2 s are dropped."""
        self._authenticator.stop()
        self.context.destroy(linger=200)
        self.door.close(linger_s=0.2)
        shutil.rmtree(self._folder, ignore_errors=True)
        self._lock.close()


def connect(context: Any, where: str, secret: bytes, largest: int) -> Any:
    """Make a socket for requests to a :class:`Server`; it reconnects by itself.

    Args:
        context: the ZeroMQ context.
        where: an address from :func:`endpoint`.
        secret: the server's secret.
        largest: bytes of the largest message.
    """
    zmq = require_zmq()
    client = _make_socket(zmq, context, zmq.DEALER, largest)
    public, private = _keys(secret)
    client.immediate = True  # queue messages only while the server is connected
    client.reconnect_ivl = 100
    client.curve_serverkey = public
    client.curve_publickey = public
    client.curve_secretkey = private
    client.connect(where)
    return client


def greets(where: str, timeout_s: float) -> bool:
    """Return whether a :class:`Server` listens at an endpoint, whatever its secret."""
    parts, signature = urlsplit(where), b"\xff" + bytes(8) + b"\x7f"  # ZMTP's greeting
    with contextlib.suppress(OSError):
        with socket.create_connection(
            (parts.hostname, parts.port or 0), timeout_s
        ) as end:
            end.sendall(signature)
            return end.recv(1) == signature[:1]
    return False


def _make_locked_folder() -> tuple[str, IO[str]]:
    """Make a folder that is locked as long as this process lives.

    Folders of killed processes are removed. A folder counts as abandoned if it is a
    minute old and not locked. If the system has no locks, no folder is removed.
    """
    parent = tempfile.gettempdir()
    if len(os.fsencode(parent)) > _LONGEST_PARENT:
        parent = "/tmp"
    for left in Path(parent).glob(f"{_FOLDER}*"):
        # An error means that the folder belongs to another user, or is in use.
        with contextlib.suppress(OSError):
            if left.stat().st_mtime < time.time() - 60:
                with open(left / "lock", "r+") as lock:
                    if locks.lock(lock, wait=False):
                        shutil.rmtree(left)
    folder = tempfile.mkdtemp(prefix=_FOLDER, dir=parent)
    lock = open(os.path.join(folder, "lock"), "w")  # noqa: SIM115
    risk = "Temporary folders of killed workers are not removed."
    locks.lock(lock, wait=True, risk=risk)
    return folder, lock


def _listener(where: str, caller: str) -> socket.socket:
    """Bind a socket to an address that :func:`endpoint` returned."""
    parts = urlsplit(where)
    family = socket.AF_INET6 if where.startswith("tcp://[") else socket.AF_INET
    made = socket.socket(family)
    try:
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.bind((parts.hostname, parts.port))
    except OSError as error:
        made.close()
        raise OSError(
            f"{caller}: cannot listen on {where}: {error.strerror}."
        ) from error
    return made


def _make_socket(zmq: Any, context: Any, kind: int, largest: int) -> Any:
    made = context.socket(kind)
    made.linger = 0
    made.ipv6 = True
    made.maxmsgsize = largest + _ENVELOPE
    made.rcvhwm = made.sndhwm = 16  # messages that wait in memory, for each peer
    return made


def _keys(secret: bytes) -> tuple[bytes, bytes]:
    """Derive the pair of keys that all workers share: public, private."""
    zmq = require_zmq()
    from zmq.utils import z85

    digest = hashlib.blake2b(secret, digest_size=32, person=b"bagua_jax pairs")
    private = z85.encode(digest.digest())
    return zmq.curve_public(private), private
