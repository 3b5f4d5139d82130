"""What the stores in buckets share: few billed requests, and patience with a server."""

import abc
import contextlib
import errno
import random
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus

from bagua_jax.asynchrony.stores import Unreachable, checked

AT_ONCE = 32
"""Maximum number of requests that one call sends at the same time."""
TEMPORARY = {408, 409, 429, 499, *range(500, 600)} - {501, 505}
"""HTTP statuses after which a retry may succeed; 409 reports concurrent writes."""
SILENCE_S = 30.0
"""A request fails if no byte moves for this long. Its total time has no limit."""

_BUFFERED_BYTES = 2**23  # what sockets and proxies may hold after the last send
_SLOWEST_RATE = 2**15  # bytes per second
_POLL_S = 0.05, 2.0  # shortest and longest pause between two lists of a place
_POLL_SHARE = 0.1  # the pause is this share of the time since the place changed
_RETRY_S = 0.1, 8.0  # shortest and longest pause after a temporary error
_PROBE = "written_once"


class Bucket(abc.ABC):
    """A store below a prefix of a bucket. A subclass makes the requests.

    Args:
        url: ``SCHEME://BUCKET/PREFIX``.
        scheme: the scheme that the URL must have.
        condition: name of the condition with which a blob is written only once.

    Raises:
        ValueError: if the URL has no bucket.
    """

    def __init__(self, url: str, scheme: str, condition: str):
        self._bucket, _, prefix = url.removeprefix(f"{scheme}://").partition("/")
        if not url.startswith(f"{scheme}://") or not self._bucket:
            raise ValueError(
                f"{type(self).__name__}: url must be {scheme}://BUCKET/PREFIX, got "
                f"{url!r}."
            )
        self._url, self._prefix = url, f"{prefix.strip('/')}/".lstrip("/")
        self._condition, self._is_probed = condition, False
        # For each place: its last list, when that was read, and when the place changed.
        self._lists: dict[str, tuple[list[str], float, float]] = {}
        self._fails_since: float | None = None
        self._retry_at = 0.0
        # Once credentials have worked, a failure to renew their token is temporary.
        self._has_worked = False

    def put(self, name: str, data: bytes, once: bool = False) -> bool:
        """Write a blob; see :class:`~bagua_jax.asynchrony.stores.Store`."""
        key = self._key(name)
        self._lists.pop(name.rpartition("/")[0], None)  # others may answer soon
        with self._request():
            if once:
                self._require_conditional_writes()
            return self._write(key, data, once) or self._read(key) == data

    def get(self, name: str) -> bytes | None:
        """Read a blob; see :class:`~bagua_jax.asynchrony.stores.Store`."""
        with self._request():
            return self._read(self._key(name))

    def get_all(self, names: Sequence[str]) -> list[bytes | None]:
        """Read blobs at the same time."""
        with self._request():
            return at_once(self._read, [*map(self._key, names)])

    def names(
        self, place: str, known: Sequence[str] | None = None, wait_s: float = 0.0
    ) -> list[str]:
        """List blob names; see :class:`~bagua_jax.asynchrony.stores.Store`.

        Providers charge for each list. So the pauses grow while a place is unchanged,
        also from one call to the next.
        """
        prefix = f"{self._key(place)}/" if place else self._prefix
        until = time.monotonic() + wait_s
        while True:
            last, read_at, changed_at = self._lists.get(place, (None, 0.0, 0.0))
            if known is not None and last == list(known):
                pause = _clamp(_POLL_SHARE * (read_at - changed_at), _POLL_S)
                _sleep_until(min(read_at + pause, until))
            with self._request():
                keys = self._list(prefix)
            found = sorted(key.removeprefix(prefix) for key in keys if key != prefix)
            now = time.monotonic()
            self._lists[place] = found, now, changed_at if found == last else now
            if known is None or found != list(known) or now >= until:
                return list(found)

    def drop(self, name: str) -> None:
        """Delete a blob; see :class:`~bagua_jax.asynchrony.stores.Store`."""
        self.drop_all([name])

    def drop_all(self, names: Sequence[str]) -> None:
        """Delete blobs in the given order."""
        if keys := [*map(self._key, names)]:
            with self._request():
                self._delete(keys)

    def _key(self, name: str) -> str:
        return self._prefix + checked(name)

    def _require_conditional_writes(self) -> None:
        """Reject a server that ignores the condition: learners would diverge."""
        if self._is_probed:
            return
        if all(self._write(self._key(_PROBE), b"yes", True) for _ in range(2)):
            raise ValueError(
                f"{type(self).__name__}: the server of {self._url} ignores "
                f"{self._condition}, so it cannot decide which learner wrote a record "
                "first. Use a server with conditional writes, or `bagua-jax hub`."
            )
        self._is_probed = True

    @contextlib.contextmanager
    def _request(self) -> Iterator[None]:
        """Translate errors, and wait the longer the longer the server has failed."""
        _sleep_until(self._retry_at)
        try:
            with self._translate_errors():
                yield
        except Unreachable:
            now = time.monotonic()
            self._fails_since = since = self._fails_since or now
            # The pause is random, so that learners do not return at the same moment.
            pause = _clamp(now - since, _RETRY_S) * random.SystemRandom().uniform(
                0.5, 1
            )
            self._retry_at = now + pause
            raise
        self._fails_since, self._has_worked = None, True

    def _unreachable(self, error: Exception, status: int | None) -> Unreachable:
        """Describe a temporary error. Learners make room if the server is full."""
        number = [errno.ENOSPC] * (status == HTTPStatus.INSUFFICIENT_STORAGE)
        return Unreachable(*number, f"{self._url}: {error}")

    @abc.abstractmethod
    def _write(self, key: str, data: bytes, once: bool) -> bool:
        """Write an object; return ``False`` if ``once`` is set and it exists."""

    @abc.abstractmethod
    def _read(self, key: str) -> bytes | None:
        """Read an object; ``None`` if there is none."""

    @abc.abstractmethod
    def _list(self, prefix: str) -> list[str]:
        """Return the keys that have this prefix, and no ``/`` after it."""

    @abc.abstractmethod
    def _delete(self, keys: Sequence[str]) -> None:
        """Delete the objects that exist, in the given order."""

    @abc.abstractmethod
    def _translate_errors(self) -> contextlib.AbstractContextManager[None]:
        """Raise ``Unreachable`` for temporary errors, and ``ValueError`` for others."""


def reply_s(sent_bytes: int) -> float:
    """Return how long to wait for a reply, while buffers drain into a slow link."""
    return SILENCE_S + min(sent_bytes, _BUFFERED_BYTES) / _SLOWEST_RATE


def at_once[Item, Result](
    request: Callable[[Item], Result], items: Sequence[Item], most: int = AT_ONCE
) -> list[Result]:
    """Make a request for each item, in up to ``most`` threads."""
    if len(items) < 2:
        return [*map(request, items)]
    with ThreadPoolExecutor(most) as pool:
        return [*pool.map(request, items)]


def _clamp(seconds: float, bounds: tuple[float, float]) -> float:
    return min(max(seconds, bounds[0]), bounds[1])


def _sleep_until(moment: float) -> None:
    if (seconds := moment - time.monotonic()) > 0:
        time.sleep(seconds)
