"""Saved states of the outer model, and the deletion of the blobs that they replace.

A state is a line of JSON and a message with the small arrays. Each large array is a
blob of its own, which is written first. Nothing is dropped before the state that
replaces it is in the store.
"""

import contextlib
import dataclasses
import errno
import json
import secrets
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import jax
import numpy as np

from bagua_jax.asynchrony import _messages
from bagua_jax.asynchrony._islands.records import (
    Damaged,
    Dropped,
    Listing,
    numbered,
    read_fields,
    seal,
    unseal,
)
from bagua_jax.asynchrony._messages import Kind, Layout, Message
from bagua_jax.asynchrony.stores import Store, Unreachable, drop_all, news

# Arrays of a state with at least this many bytes are stored as separate blobs.
_SEPARATE_BYTES = 1 << 20
_TRIES_PER_ARRAY = 3  # so that one failed read does not repeat those before it


def is_full(error: Unreachable) -> bool:
    """Whether a write failed for lack of space. A hub sends the number as text."""
    return any(f"[Errno {x}]" in str(error) for x in (errno.ENOSPC, errno.EDQUOT))


def nbytes(arrays: Sequence[jax.ShapeDtypeStruct]) -> int:
    """Return the size of a state or a move with these arrays."""
    return sum(x.size * np.dtype(x.dtype).itemsize for x in arrays)


@dataclasses.dataclass
class _Upload:
    """The large arrays that all tries to save one state have sent.

    Attributes:
        token: makes the names of its arrays unique.
        names: of the arrays that may be in the store.
        may_be_saved: the state itself was sent, so its arrays must stay.
    """

    token: str = dataclasses.field(default_factory=lambda: secrets.token_hex(4))
    names: set[str] = dataclasses.field(default_factory=set)
    may_be_saved: bool = False


class States:
    """The saved states of one fragment of the model.

    Args:
        store: the store that the learners share.
        place: the directory of this fragment's blobs in the store.
    """

    def __init__(self, store: Store, place: str):
        self._store, self._place = store, place
        self._unfinished: dict[tuple[int, str], _Upload] = {}  # by version and head

    def save(
        self,
        version: int,
        head: dict[str, Any],
        arrays: Iterable[np.ndarray],
        layout: Layout,
    ) -> bool:
        """Write a state; return whether no other learner has written it first.

        Large arrays are sent one by one, so that the host never holds the whole state.
        After a failure, a retry sends only the arrays that the store lacks, and the
        saving of another state drops them.
        """
        key = version, json.dumps(head)
        upload = self._unfinished.pop(key, None) or _Upload()
        small, apart, checks = [], {}, {}
        try:
            self._drop_unfinished()
            sent = self._arrays(lambda k: k == version) if upload.names else []
            for k, array in enumerate(arrays):
                if array.nbytes < _SEPARATE_BYTES:
                    small.append(array)
                    continue
                checks[k] = zlib.crc32(data := array.tobytes())
                apart[k] = f"arrays/{version}.{upload.token}{checks[k]:08x}.{k}"
                upload.names.add(apart[k])
                if apart[k] not in sent:
                    self._store.put(self._path(apart[k]), data)
                del data
            state = Message(Kind.STATE, 0, version, arrays=tuple(small))
            body = _messages.encode(state, _without(layout, apart))
            head = head | {
                "apart": apart,
                "checks": checks | {"body": zlib.crc32(body)},
                "dtypes": [np.dtype(x.dtype).name for x in layout.full],
            }
            data = b"\n".join([seal(head), body])
            upload.may_be_saved = True
            if self._store.put(self._path(f"state.{version}"), data, once=True):
                return True
        except Unreachable as error:
            self._unfinished[key] = upload
            # After other errors the state may have been written.
            if is_full(error) and version not in self._listing().states:
                self._drop(upload.names)
            raise
        self._drop(upload.names)
        return False

    def _drop_unfinished(self) -> None:
        """Drop the arrays of saves that failed. ``tidy`` drops the uncertain ones."""
        for key, upload in self._unfinished.copy().items():
            if self._unfinished.pop(key, None) and not upload.may_be_saved:
                try:
                    self._drop(upload.names)
                except Unreachable:
                    self._unfinished[key] = upload
                    raise

    def load(
        self, name: str, likes: Sequence[Any], layout: Layout | None = None
    ) -> tuple[dict[str, Any], Iterator[np.ndarray]]:
        """Return the JSON object of a state, and read its arrays one at a time.

        Args:
            name: ``state.K`` or ``kept.K``.
            likes: shapes and dtypes of the arrays, or of the first ones.
            layout: if given, the state must have been written with this layout.

        Raises:
            Dropped: if the state is not in the store; also from the iterator.
            Damaged: if it is not whole; also from the iterator.
            ValueError: if it has another layout.
        """
        path = self._path(name)
        if (data := self._store.get(path)) is None:
            raise Dropped(path)
        end = data.find(b"\n")
        try:
            head, body = unseal(path, data[: max(end, 0)]), memoryview(data)[end + 1 :]
        except Damaged:
            raise Damaged.of(path, data) from None
        apart = {int(k): x for k, x in head.get("apart", {}).items()}
        checks = head.get("checks", {})
        if "body" in checks and checks["body"] != zlib.crc32(body):
            raise Damaged.of(path, data)
        if layout is not None:
            try:
                _messages.decode(body, _without(layout, apart))
            except _messages.Different:
                raise ValueError(
                    f"Island: {path} was written with another exchange, arithmetic or "
                    "outer optimizer than this learner's. Use the run's, or another "
                    "store."
                ) from None
            except _messages.Refused:
                raise Damaged.of(path, data) from None

        def arrays() -> Iterator[np.ndarray]:
            start, dtypes = _messages.HEADER_BYTES, head.get("dtypes")
            for k, like in enumerate(likes):
                dtype = np.dtype(dtypes[k] if dtypes else like.dtype)
                nbytes = like.size * dtype.itemsize
                if k in apart:
                    found = self._read_array(name, apart[k], nbytes, checks.get(str(k)))
                elif len(found := body[start : (start := start + nbytes)]) != nbytes:
                    raise Damaged.of(path, data)
                yield np.frombuffer(found, dtype).reshape(like.shape)

        return head, arrays()

    def _read_array(self, state: str, name: str, size: int, check: int | None) -> bytes:
        path = self._path(name)
        if (data := self._get_with_retries(path)) is None:
            if state in self._store.names(self._place):  # a state is dropped first
                raise Damaged(f"{path} is missing")
            raise Dropped(path)
        if len(data) != size or check not in (None, zlib.crc32(data)):
            raise Damaged.of(path, data)
        return data

    def _get_with_retries(self, path: str) -> bytes | None:
        for _ in range(_TRIES_PER_ARRAY - 1):
            with contextlib.suppress(Unreachable):
                return self._store.get(path)
        return self._store.get(path)

    def verify(self, name: str, likes: Sequence[Any]) -> dict[str, Any]:
        """Read a whole state, and return its JSON object; raise as :meth:`load`."""
        head, arrays = self.load(name, likes)
        for _ in arrays:
            pass
        return head

    def tidy(self) -> None:
        """Keep the two newest states and later blobs; archive the older records."""
        place, names = self._place, self._store.names(self._place)
        found = Listing.of(names)
        if len(found.states) < 2:
            return
        *old, oldest, _ = found.states
        count = max(numbered(names, "keep"), default=0)
        kept = sorted({*numbered(names, "kept"), *old}, reverse=True)[:count]
        for version in set(old) & set(kept):
            if state := self._store.get(self._path(f"state.{version}")):
                self._store.put(self._path(f"kept.{version}"), state)
        unused = [f"state.{k}" for k in old]
        unused += [f"kept.{k}" for k in numbered(names, "kept") if k not in kept]
        if oldest > 0:
            unused += [x for x in names if x.startswith(("joined.", "left."))]
        self._drop(unused + self._arrays(lambda k: k < oldest and k not in kept))
        rounds = {f"round.{k}": k for k in sorted(found.rounds) if k < oldest}
        if not rounds:
            return
        blobs = news(self._store, place, [x for x in names if x not in rounds]).blobs
        records = {}
        for name, k in rounds.items():
            if data := blobs.get(name) or self._store.get(self._path(name)):
                with contextlib.suppress(Damaged):
                    records[k] = unseal(name, data)
        self._store.put(self._path(f"history.{oldest}"), seal(records), once=True)
        self._drop(
            name
            for last, k in rounds.items()
            for name in (*_moves_of(records.get(k, {})), last)
        )

    def make_room(
        self, version: int, likes: Sequence[jax.ShapeDtypeStruct], save: Callable
    ) -> None:
        """Free space in a full store, without losing a version.

        The older state makes room for one of the current version. The moves before
        that state are then dropped. Their records stay, so that a learner that lags
        behind cannot write them again.

        Args:
            version: the version that this learner holds.
            likes: shapes and dtypes of the arrays of a state.
            save: writes this learner's state.
        """
        found = self._listing()
        if not found.states:
            return
        self._save_more_often(max((version - found.states[0]) // 4, 1))
        if version > found.states[-1]:
            self.keep_newest(likes)
            save()
        self._drop_moves_before(self._listing().states[-1], likes)

    def keep_newest(self, likes: Sequence[Any]) -> None:
        """Drop the states and moves before the newest state, if that one is whole."""
        states = self._listing().states
        if states and self._drop_moves_before(states[-1], likes):
            old, kept = states[:-1], numbered(self._store.names(self._place), "kept")
            arrays = self._arrays(lambda k: k in old and k not in kept)
            self._drop([f"state.{k}" for k in old] + arrays)

    def drop_if_damaged(self, version: int, likes: Sequence[Any]) -> None:
        """Drop a state that is not whole, so that it can be written again."""
        try:
            self.verify(f"state.{version}", likes)
        except (Damaged, Dropped):
            self._unfinished.clear()  # their arrays may be the damaged ones
            self._drop([f"state.{version}"])

    def _drop_moves_before(self, version: int, likes: Sequence[Any]) -> bool:
        """Drop the moves that a state contains if it is whole; return whether it is."""
        try:
            heard = self.verify(f"state.{version}", likes)["heard"]
        except (Damaged, Dropped):
            return False
        moves = self._listing().moves
        self._drop(x.name for x in moves if x.count <= heard.get(str(x.learner), 0))
        return True

    def _save_more_often(self, every: int) -> None:
        """Ask the learners to save all fragments at this interval or more often."""
        with contextlib.suppress(Unreachable):
            for place in places(self._store):
                self._store.put(f"{place}/every.{every}", b"")

    def cut(self, version: int) -> None:
        """Drop all that follows a version, which the remaining blobs must make.

        If this is interrupted, the store still opens.
        """
        names = self._store.names(self._place)
        records = read_fields(self._store, self._place)
        records = {k: record for k, record in records.items() if k < version}
        merged = {name for record in records.values() for name in _moves_of(record)}

        def later(word: str, than: int = version) -> list[str]:
            return [f"{word}.{k}" for k in reversed(numbered(names, word)) if k > than]

        moves = [x for x in names if x.startswith("move.") and x not in merged]
        states = later("state") + later("kept") + self._arrays(lambda k: k > version)
        self._drop(states + moves + later("round", version - 1))
        archived = max(
            [k for k in numbered(names, "history") if k < version], default=0
        )
        records = {k: record for k, record in records.items() if k >= archived}
        # This write also makes the deletions durable in a folder.
        self._store.put(self._path(f"history.{version}"), seal(records))
        self._drop(later("history"))

    def _path(self, name: str) -> str:
        return f"{self._place}/{name}"

    def _listing(self) -> Listing:
        return Listing.of(self._store.names(self._place))

    def _arrays(self, is_chosen: Callable[[int], bool]) -> list[str]:
        names = self._store.names(self._path("arrays"))
        return [f"arrays/{x}" for x in names if is_chosen(int(x.split(".")[0]))]

    def _drop(self, names: Iterable[str]) -> None:
        if paths := list(map(self._path, names)):
            drop_all(self._store, paths)


def places(store: Store) -> Iterator[str]:
    """Yield the directories of the fragments that the store holds."""
    fragment = 0
    while store.names(str(fragment)):
        yield str(fragment)
        fragment += 1


def _moves_of(record: dict[str, Any]) -> list[str]:
    return [*record.get("moves", ()), *record.get("refused", ())]


def _without(layout: Layout, apart: dict[int, str]) -> Layout:
    """Return the layout of the arrays that are not separate blobs."""
    full = (x for k, x in enumerate(layout.full) if k not in apart)
    return layout._replace(full=tuple(full))
