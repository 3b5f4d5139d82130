"""A hub serves a folder to programs on other hosts, over ZeroMQ.

The hub knows nothing about models, and its memory holds only unfinished transfers, so
it may be killed and restarted at any time. Connections are encrypted, and both sides
prove that they know the secret (:mod:`bagua_jax.processes._sockets`).

A request is ``[number, verb, name, arguments, data]``, and its reply is ``[number,
status, data]``. Blobs longer than ``PART`` are sent in parts, several at once. Every
request is safe to repeat, so a client sends it again if the reply is lost.

A list that is longer than ``PART`` is sent in pages.
"""

import contextlib
import hashlib
import io
import json
import os
import re
import secrets
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from bagua_jax._internal.system import durable
from bagua_jax.asynchrony._google import GoogleBucket
from bagua_jax.asynchrony.s3 import S3
from bagua_jax.asynchrony.stores import (
    Folder,
    News,
    Store,
    Unreachable,
    Write,
    drop_all,
    explained,
    put_if_allowed,
)
from bagua_jax.processes._sockets import (
    Server,
    UnknownHost,
    connect,
    endpoint,
    greets,
    require_secret,
    require_zmq,
)

__all__ = ["SECRET", "Hub", "Remote", "open_store", "secret_of_environment"]

SECRET = "BAGUA_JAX_SECRET"
"""The environment variable that holds the secret of a hub, in hexadecimal digits."""
PART = 1 << 19
"""Bytes in one piece of a large blob.

A piece is small enough to arrive within the timeout on a slow link.
"""

_IN_FLIGHT = 8  # requests in flight; ZeroMQ queues at most 16 replies per peer
_POLL_S = 0.02  # polling interval, for files that local programs write directly
_CONNECTIONS = 256
_ADDRESS = re.compile(r"([^/\\:]+|\[[0-9a-fA-F:.]+\]):\d+")
_SMALL = 1 << 16  # below this many bytes, copying is faster than a zero-copy send
_MORE = 2  # ZMQ_SNDMORE
_DOWNLOADS = ("get", "page", "news")  # verbs whose replies may be large
_DROPS_PER_REQUEST = 1000  # names in one request
_IDLE_UPLOAD_S = 600.0  # an upload that is idle for this long is deleted
_SYNC_EVERY = 1 << 25  # bytes; one sync of a whole upload would block all clients
_LONGEST_WAIT_S = 60.0
_MOST_PATIENCE = 16  # a slow link extends the timeout of a part by up to this factor
_LARGEST_MESSAGE = PART + 4096  # bytes
_PAGED = b"pages"  # status of a reply whose data are "ID SIZE STATUS"
_IDLE_LIST_S = 60.0  # a long list whose pages nobody reads for this long is forgotten
_YES, _NO, _NONE = b"yes", b"no", b"none"
_AGAIN, _FAILED, _REFUSED = b"again", b"failed", b"refused"


class _Upload(NamedTuple):
    """A blob that arrives in parts."""

    path: Path
    size: int  # bytes received so far
    at: float  # when the last part arrived
    failure: OSError | None = None  # why its file was deleted


class _Waiting(NamedTuple):
    """A request to list a directory; the hub replies when its names have changed."""

    place: str
    known: str  # digest of the list that the client has
    until: float
    # Makes the status and data of the reply from the directory's blob names.
    answer: Callable[[list[str]], tuple[bytes, bytes]]


def _digest(names: Sequence[str]) -> str:
    return hashlib.blake2b("\n".join(names).encode(), digest_size=8).hexdigest()


def _send(socket: Any, *frames: Any) -> None:
    """Send a message. Only its last frame may be large, and is then not copied."""
    for frame in frames[:-1]:
        socket.send(frame, _MORE)
    socket.send(frames[-1], copy=len(frames[-1]) < _SMALL)


def _receive(socket: Any) -> list[Any]:
    frames = [socket.recv(copy=False)]
    while frames[-1].more:
        frames.append(socket.recv(copy=False))
    return frames


class Hub:
    """Serve a folder to other hosts, in a thread.

    Programs on this host may use the folder directly at the same time.

    Args:
        folder: the folder to serve; it is created if it is missing.
        address: ``host:port`` to listen on, loopback or private.
        secret: at least 16 random bytes; clients must use the same secret.

    Raises:
        ImportError: if pyzmq is not installed.
        ValueError: if the address or the secret is unusable.
        OSError: if the address is taken.

    Attributes:
        strangers: how many connections were closed before they proved that they know
            the secret, by reason.

    Example:
        >>> import tempfile
        >>> from bagua_jax._internal.system.children import free_addresses
        >>> [address], secret = free_addresses(1), bytes(range(32))
        >>> with Hub(tempfile.mkdtemp(), address, secret):
        ...     store = Remote(address, secret)
        ...     store.put("greeting", b"hello"), store.get("greeting")
        (True, b'hello')
    """

    def __init__(self, folder: str | os.PathLike[str], address: str, secret: bytes):
        self._server = Server(address, secret, _LARGEST_MESSAGE, _CONNECTIONS, "Hub")
        self._folder, self.strangers = Folder(folder), self._server.door.closed
        self._uploads: dict[str, _Upload] = {}
        self._long_lists: dict[str, tuple[bytes, float]] = {}  # data, and last use
        self._waiting: dict[tuple[bytes, bytes], _Waiting] = {}
        # Cache of each directory's blob names; cleared for each request.
        self._lists: dict[str, list[str]] = {}
        verbs = self._put, self._part, self._finish, self._get, self._names, self._drop
        verbs += self._news, self._drop_all, self._page
        self._verbs: dict[bytes, Callable[..., Any]] = {
            act.__name__[1:].encode(): act for act in verbs
        }
        self._end = threading.Event()
        self._thread = threading.Thread(target=self._run, name="hub", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop serving. Clients wait for another hub at this address."""
        self._end.set()
        self._thread.join()

    def __enter__(self) -> "Hub":
        return self

    def __exit__(self, *error: Any) -> None:
        self.close()

    def _run(self) -> None:
        import zmq

        socket, look_at = self._server.socket, 0.0
        socket.rcvtimeo = round(1000 * _POLL_S)
        try:
            while not self._end.is_set():
                self._lists.clear()
                with contextlib.suppress(zmq.Again):
                    client, number, *question = _receive(socket)
                    asked = client.bytes, number.bytes
                    if answer := self._answer(asked, question):
                        self._reply(asked, *answer)
                    if question and question[0].bytes in (b"put", b"finish", b"news"):
                        look_at = 0.0
                if time.monotonic() > look_at:
                    self._answer_waiting()
                    look_at = time.monotonic() + _POLL_S / 2
        finally:
            for upload in self._uploads.values():
                upload.path.unlink(missing_ok=True)
            self._server.close()

    def _answer(self, asked: tuple[bytes, bytes], question: Sequence[Any]) -> Any:
        """Return the reply to a request, or ``None`` if the reply has to wait."""
        try:
            verb, name, arguments, data = question
            act = self._verbs[verb.bytes]
            with explained():
                return act(
                    asked, name.bytes.decode(), *json.loads(arguments.bytes), data
                )
        except Unreachable as error:
            return _FAILED, str(error).encode()
        except (ValueError, TypeError, KeyError, OSError) as error:
            return _REFUSED, f"{type(error).__name__}: {error}".encode()

    def _reply(self, asked: tuple[bytes, bytes], status: bytes, data: bytes) -> None:
        """Send a reply; keep a long list, so that the client can read it in pages."""
        now = time.monotonic()
        for key, (_, used_at) in [*self._long_lists.items()]:
            if used_at < now - _IDLE_LIST_S:
                del self._long_lists[key]
        if len(data) > PART:
            key = secrets.token_hex(8)
            self._long_lists[key] = data, now
            status, data = _PAGED, b"%s %d %s" % (key.encode(), len(data), status)
        _send(self._server.socket, *asked, status, data)

    def _list(self, place: str) -> list[str]:
        if place not in self._lists:
            self._lists[place] = self._folder.names(place)
        return self._lists[place]

    def _reply_on_change(self, asked, place: str, known: str, wait_s: float, answer):
        """Reply now if the directory's names differ from the client's, else later."""
        if wait_s <= 0 or _digest(self._list(place)) != known:
            return answer(self._list(place))
        until = time.monotonic() + min(wait_s, _LONGEST_WAIT_S)
        self._waiting[asked] = _Waiting(place, known, until, answer)
        return None

    def _answer_waiting(self) -> None:
        for asked, waiting in list(self._waiting.items()):
            with contextlib.suppress(OSError):
                found = self._list(waiting.place)
                if _digest(found) != waiting.known or time.monotonic() > waiting.until:
                    self._reply(asked, *waiting.answer(found))
                    del self._waiting[asked]

    def _small_blobs(self, place: str, names: Iterable[str]) -> dict[str, bytes]:
        """Read the small blobs among ``names``, up to ``PART // 2`` bytes in total."""
        blobs, room = {}, PART // 2
        for name in names:
            # A blob may be gone, and a user's file may have a name that is not valid.
            with contextlib.suppress(FileNotFoundError, ValueError):
                with open(self._folder.path_of(f"{place}/{name}"), "rb", 0) as file:
                    if os.fstat(file.fileno()).st_size <= min(_SMALL, room):
                        blobs[name] = file.readall()
                        room -= len(blobs[name]) + len(name)
        return blobs

    # --- request handlers, one for each verb of the protocol ---

    def _put(self, asked, name: str, once: bool, data: Any):
        return _YES if self._folder.put(name, data.bytes, once) else _NO, b""

    def _part(self, asked, name: str, start: int, data: Any):
        """Store one piece of an upload; ``name`` is the client's random upload ID."""
        now = time.monotonic()
        for old in [k for k, v in self._uploads.items() if v.at < now - _IDLE_UPLOAD_S]:
            self._uploads.pop(old).path.unlink(missing_ok=True)
        found = self._uploads.get(name) or _Upload(self._folder.unfinished(), 0, now)
        if found.failure:
            raise OSError(*found.failure.args)
        try:
            with open(found.path, "r+b" if found.size else "wb") as file:
                file.seek(start)
                size = file.write(data.buffer)
                if (start + size) % _SYNC_EVERY == 0:
                    durable.flush(file)
        except OSError as error:  # free the room, because the client starts again
            found.path.unlink(missing_ok=True)
            self._uploads[name] = found._replace(at=now, failure=OSError(*error.args))
            raise
        self._uploads[name] = _Upload(found.path, found.size + size, now)
        return _YES, b""

    def _finish(self, asked, name: str, upload: str, size: int, once: bool, data: Any):
        found = self._uploads.pop(upload, None)
        if found is None or found.size != size:  # the hub restarted during the upload
            return _AGAIN, b""
        try:
            return _YES if self._folder.finish(found.path, name, once) else _NO, b""
        finally:
            found.path.unlink(missing_ok=True)

    def _get(self, asked, name: str, start: int, data: Any):
        """Return the size of the blob, and its part from ``start`` on."""
        try:
            with open(self._folder.path_of(name), "rb") as file:
                file.seek(start)
                return b"%d" % os.fstat(file.fileno()).st_size, file.read(PART)
        except FileNotFoundError:
            return _NONE, b""

    def _names(self, asked, place: str, known: str, wait_s: float, data: Any):
        def answer(found: list[str]) -> tuple[bytes, bytes]:
            return _YES, "\n".join(found).encode()

        return self._reply_on_change(asked, place, known, wait_s, answer)

    def _news(self, asked, place: str, known: list, wait_s: float, how: list, data):
        """Write a blob, if the request names one, and list the directory ``place``.

        The reply is a JSON line with names and sizes, followed by the small blobs that
        the client does not have yet.
        """
        write = Write(how[0], data.bytes, *how[1:])
        is_written = (
            write.name
            and write.is_allowed(
                lambda x: self._folder.path_of(f"{place}/{x}").exists()
            )
            and self._folder.put(f"{place}/{write.name}", write.data, write.once)
        )
        has = {*known, write.name} if is_written else {*known}

        def answer(found: list[str]) -> tuple[bytes, bytes]:
            blobs = self._small_blobs(place, (x for x in found if x not in has))
            head = json.dumps([found, {k: len(x) for k, x in blobs.items()}]).encode()
            return _YES if is_written else _NO, b"".join([head, b"\n", *blobs.values()])

        return self._reply_on_change(asked, place, _digest(sorted(has)), wait_s, answer)

    def _page(self, asked, key: str, start: int, data: Any):
        if key not in self._long_lists:
            raise Unreachable("it was restarted while it sent a list")
        whole, _ = self._long_lists.pop(key)
        if start + PART < len(whole):
            self._long_lists[key] = whole, time.monotonic()
        return _YES, whole[start : start + PART]

    def _drop(self, asked, name: str, data: Any):
        self._folder.drop(name)
        return _YES, b""

    def _drop_all(self, asked, _: str, names: list[str], data: Any):
        drop_all(self._folder, names)
        return _YES, b""


class Remote:
    """A store for programs on other hosts: the folder that a hub serves.

    It makes only outgoing connections, one for each thread that sends requests. After
    a failure it resolves the hub's name again, so the hub may return on another host.

    Args:
        address: ``host:port`` of the hub.
        secret: the hub's secret.
        timeout_s: seconds to wait for a reply, or for its next part. If blobs need
            longer although the hub is there, their limit doubles, up to 16 times this.

    Raises:
        ImportError: if pyzmq is not installed.
        ValueError: if the address or the secret is unusable. The methods raise it if a
            hub that has never answered refuses the secret for a second request.

    Attributes:
        close: closes all connections; garbage collection also calls it.
    """

    def __init__(self, address: str, secret: bytes, timeout_s: float = 5.0):
        zmq = require_zmq("Remote")
        require_secret(secret, "Remote")
        self._where, self._secret = endpoint(address, "Remote"), secret
        self._address, self._has_failed = address, False
        self._was_admitted = self._was_refused = False
        self._timeout_s, self._context = timeout_s, zmq.Context()
        self._patience = 1  # factor of the timeout of requests that carry blobs
        self._idle: list[Any] = []  # connections that no thread uses now
        self.close = weakref.finalize(self, _close, self._context, self._idle)

    def put(self, name: str, data: bytes, once: bool = False) -> bool:
        """Write a blob; see :class:`~bagua_jax.asynchrony.stores.Store`."""
        if len(data) <= PART:
            [(status, _)] = self._ask([("put", name, (once,), data)])
            return status == _YES
        view, upload = memoryview(data), secrets.token_hex(8)
        starts = range(0, len(data), PART)
        self._ask([("part", upload, (at,), view[at : at + PART]) for at in starts])
        end = ("finish", name, (upload, len(data), once), b"")
        [(status, _)] = self._ask([end])
        if status == _AGAIN:
            return self.put(name, data, once)
        return status == _YES

    def get(self, name: str) -> bytes | None:
        """Read a blob; see :class:`~bagua_jax.asynchrony.stores.Store`."""
        [(size, first)] = self._ask([("get", name, (0,), b"")])
        if size == _NONE:
            return None
        if len(first) == int(size) or not first:
            return first
        # Preallocate, because joining the pieces would need twice the memory.
        whole = io.BytesIO(bytes(int(size)))
        whole.write(first)
        starts = range(len(first), int(size), PART)
        rest = self._ask([("get", name, (at,), b"") for at in starts], 0.0, whole.write)
        if any(status != size for status, _ in rest):  # the blob was deleted meanwhile
            return None
        return whole.getvalue()

    def names(
        self, place: str, known: Sequence[str] | None = None, wait_s: float = 0.0
    ) -> list[str]:
        """List a directory; see :class:`~bagua_jax.asynchrony.stores.Store`."""
        wait_s = 0.0 if known is None else min(wait_s, _LONGEST_WAIT_S)
        arguments = _digest(known or ()), wait_s
        _, found = self._ask_for_list(("names", place, arguments, b""), wait_s)
        return found.decode().split()

    def drop(self, name: str) -> None:
        """Delete a blob; see :class:`~bagua_jax.asynchrony.stores.Store`."""
        self._ask([("drop", name, (), b"")])

    def news(
        self,
        place: str,
        known: Sequence[str],
        wait_s: float = 0.0,
        write: Write | None = None,
    ) -> News:
        """Write and list in one round trip; see :func:`~.stores.news`."""
        if len(json.dumps(list(known))) > PART - _SMALL:  # too many for one request
            is_written = write is not None and put_if_allowed(self, place, write)
            known = sorted({*known, write.name}) if write and is_written else known
            return News(self.names(place, known, wait_s), {}, is_written)
        if write and len(write.data) > PART:
            is_written = put_if_allowed(self, place, write)
            known = [*known, write.name] if is_written else known
            return self.news(place, known, wait_s)._replace(is_written=is_written)
        name, data, *how = write or Write("", b"")
        wait_s = min(wait_s, _LONGEST_WAIT_S)
        arguments = list(known), wait_s, [name, *how]
        status, found = self._ask_for_list(("news", place, arguments, data), wait_s)
        answer = io.BytesIO(found)
        names, sizes = json.loads(answer.readline())
        blobs = {name: answer.read(size) for name, size in sizes.items()}
        return News(names, blobs, status == _YES)

    def drop_all(self, names: Sequence[str]) -> None:
        """Delete blobs in one round trip; see :func:`~.stores.drop_all`."""
        groups = (
            names[at : at + _DROPS_PER_REQUEST]
            for at in range(0, len(names), _DROPS_PER_REQUEST)
        )
        self._ask([("drop_all", "", (group,), b"") for group in groups])

    def _ask_for_list(self, question: tuple, wait_s: float) -> tuple[bytes, bytes]:
        """Send one request, and return the status and all pages of its reply."""
        [(status, data)] = self._ask([question], wait_s)
        if status != _PAGED:
            return status, data
        key, size, status = data.split()
        starts = range(0, int(size), PART)
        pages = self._ask([("page", key.decode(), (at,), b"") for at in starts])
        return status, b"".join(page for _, page in pages)

    def _ask(
        self,
        questions: Sequence[tuple],
        wait_s: float = 0.0,
        keep: Callable[[Any], Any] = bytes,
    ) -> list[tuple]:
        """Send several requests at once.

        Args:
            questions: verb, name, arguments and data of each request.
            wait_s: seconds that the hub may wait before it replies.
            keep: converts the data of each reply to the returned value, in order.

        Returns:
            Status and data of the replies, in the order of the requests.

        Raises:
            Unreachable: if a reply does not arrive in time.
            ValueError: if the hub refuses a request.
        """
        try:
            client = self._idle.pop()
        except IndexError:
            client = self._connect()
        try:
            answers = self._exchange(client, questions, wait_s, keep)
        except BaseException:
            client.close()  # otherwise the next request would get late replies
            self._has_failed = True
            with contextlib.suppress(IndexError):  # they may lead to a former address
                while True:
                    self._idle.pop().close()
            raise
        self._idle.append(client)
        for status, data in answers:
            if status == _FAILED:
                raise Unreachable(f"the hub at {self._where}: {data.decode()}")
            if status == _REFUSED:
                raise ValueError(f"the hub at {self._where} refused: {data.decode()}")
        return answers

    def _connect(self) -> Any:
        if self._has_failed:
            try:
                self._where = endpoint(self._address, "Remote")
            except UnknownHost as error:
                raise Unreachable(f"{self._address} has no address now") from error
            self._has_failed = False
        return connect(self._context, self._where, self._secret, _LARGEST_MESSAGE)

    def _require_right_secret(self) -> None:
        """Raise if a hub was there before and after a handshake that failed."""
        was_refused = self._was_refused
        self._was_refused = not self._was_admitted and greets(
            self._where, self._timeout_s
        )
        if was_refused and self._was_refused:
            raise ValueError(
                f"Remote: the hub at {self._address} refuses this secret. Set {SECRET} "
                "to the value that the hub was started with."
            ) from None

    def _exchange(
        self, client: Any, questions: Sequence[tuple], wait_s: float, keep: Callable
    ) -> list[tuple]:
        """Send requests and collect the replies, a few at a time."""
        import zmq

        answers, sent = [], 0
        is_large = any(x[0] in _DOWNLOADS or len(x[3]) >= _SMALL for x in questions)
        timeout_s = self._timeout_s * (self._patience if is_large else 1) + wait_s
        client.set(zmq.SNDTIMEO, round(1000 * self._timeout_s))
        client.set(zmq.RCVTIMEO, round(1000 * timeout_s))
        try:
            while len(answers) < len(questions):
                while sent < min(len(questions), len(answers) + _IN_FLIGHT):
                    verb, name, arguments, data = questions[sent]
                    words = b"%d" % sent, verb.encode(), name.encode()
                    _send(client, *words, json.dumps(arguments).encode(), data)
                    # ZeroMQ takes a message only after the handshake.
                    sent, self._was_admitted = sent + 1, True
                number, status, data = _receive(client)
                if int(number.bytes) != len(answers):
                    raise Unreachable(f"the connection to {self._where} was cut")
                is_error = status.bytes in (_FAILED, _REFUSED)
                answers.append((status.bytes, (bytes if is_error else keep)(data)))
        except zmq.Again:
            self._require_right_secret()
            if is_large and sent:  # one part may take longer than the timeout
                is_there = greets(self._where, self._timeout_s)
                longer = min(2 * self._patience, _MOST_PATIENCE)
                self._patience = longer if is_there else 1
            raise Unreachable(
                f"no answer from {self._where} within {timeout_s:g} s. Is the hub "
                "running, and does it use the same secret?"
            ) from None
        return answers


def _close(context: Any, sockets: list[Any]) -> None:
    for socket in sockets:  # a context waits forever for an open socket
        socket.close()
    context.destroy(linger=0)


def open_store(
    where: "str | os.PathLike[str] | Store", secret: bytes | None = None
) -> Store:
    """Return the store at a path, an address or a URL.

    Args:
        where: a directory, ``host:port`` of a hub, ``s3://BUCKET/PREFIX``,
            ``gs://BUCKET/PREFIX``, or a store, which is returned.
        secret: the hub's secret; by default it is read from the environment variable
            ``BAGUA_JAX_SECRET``, in hexadecimal digits.

    Raises:
        ValueError: if the address or the secret is unusable.

    Example:
        >>> import tempfile
        >>> open_store(tempfile.mkdtemp()).names("rounds")
        []
    """
    if not isinstance(where, str | os.PathLike):
        return where
    if os.fspath(where).startswith("s3://"):
        return S3(os.fspath(where))
    if os.fspath(where).startswith("gs://"):
        return GoogleBucket(os.fspath(where))
    if "://" in os.fspath(where):  # do not mistake a URL for a local folder
        raise ValueError(
            "open_store: a store must be a folder, HOST:PORT of a hub, "
            f"gs://BUCKET/PREFIX or s3://BUCKET/PREFIX; got {where!r}."
        )
    if not _ADDRESS.fullmatch(os.fspath(where)):
        return Folder(where)
    secret = secret_of_environment() if secret is None else secret
    return Remote(os.fspath(where), secret)


def secret_of_environment() -> bytes:
    """Read the secret of a hub from ``BAGUA_JAX_SECRET``; empty if it is not set.

    Raises:
        ValueError: if the variable does not hold hexadecimal digits.
    """
    try:
        return bytes.fromhex(os.environ.get(SECRET, ""))
    except ValueError:
        raise ValueError(
            f"{SECRET} must hold hexadecimal digits, such as those of `python -c "
            "'import secrets; print(secrets.token_hex(32))'`."
        ) from None
