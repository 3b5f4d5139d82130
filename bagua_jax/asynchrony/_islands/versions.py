"""A chain of records decides which moves form the next version of an outer model.

A *move* is the difference between the outer model and a learner's parameters. Every
learner holds the outer model and its optimizer, and merges the same moves in the same
order. A *record* lists the moves of one version. Any waiting learner that sees enough
moves writes the next record with ``put(once=True)``, and the first write wins. So there
is no leader, and the other learners continue if one dies.

The blobs of fragment P of the model, with K a version::

    P/move.LEARNER.COUNT.BASE.SIZE   a compressed move from version BASE
    P/move.LEARNER.COUNT.BASE.SIZE.last   the final move of a learner that has left
    P/left.LEARNER.TOKEN             marks a learner that left before version 1
    P/round.K                        the record: which moves make version K + 1
    P/state.K                        outer model and optimizer, for learners that join
    P/arrays/K.TOKEN.I               the large arrays of that state, one blob each
    P/history.K                      records before K that were dropped

A state is written every ``save_every`` versions. Blobs from before the older of the two
newest states are dropped. Three rules keep the chain consistent:

- Records before the oldest state are not read and not written. A learner that needs one
  loads the newest state instead.
- A record holds the digest of the previous one. If a learner's history differs from the
  store's, because the store was lost and created again, the learner loads a state.
- A learner that is ahead of a new store writes its state there.
"""

import functools
import hashlib
import json
import logging
import os
import secrets
import threading
import time
from bisect import bisect
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax.asynchrony._islands.members import Members
from bagua_jax.asynchrony._messages import Kind, Layout, Message, decode, encode
from bagua_jax.asynchrony.hub import open_store
from bagua_jax.asynchrony.outer import OuterSteps, on_host
from bagua_jax.asynchrony.stores import (
    Store,
    Unreachable,
    Write,
    drop_all,
    news,
    patiently,
)

_log = logging.getLogger("bagua_jax.asynchrony.chain")  # users configure this name
_PAUSE_S = 0.02  # delay before a retry, if a blob was deleted or a request failed
_FIRST_STATE_S = 10.0  # longest wait for the first learner to write the initial state
# Arrays of a state with at least this many bytes are stored as separate blobs.
_SEPARATE_BYTES = 1 << 20
# Longest wait for the store to change, so that a request to stop is noticed.
_LONGEST_WAIT_S = 1.0


class Rules(NamedTuple):
    """The rules that decide when a new version is made, and from which moves.

    Attributes:
        quorum: number of learners to wait for; ``None`` for all that are training.
        grace_s: seconds to wait for more moves once the quorum is reached.
        first_quorum: number of learners that the first version waits for.
        discount: factor on a move's weight for each version that it is late.
        most_late: a move that is this many versions late is not sent.
        save_every: number of versions between two saved states.
    """

    quorum: int | None = None
    grace_s: float = 0.0
    first_quorum: int = 1
    discount: float = 1.0
    most_late: int = 8
    save_every: int = 20


class Move(NamedTuple):
    """A move (one learner's model update), as described by its name in the store."""

    learner: int
    count: int  # position among this learner's moves, from 1
    base: int  # the version that the learner started from
    size: int  # steps, samples or tokens in the move
    is_last: bool = False  # its learner has left, and waits for no version

    @staticmethod
    @functools.lru_cache(maxsize=1 << 14)  # the same names are listed repeatedly
    def of(name: str) -> "Move":
        """Parse the name of a move's blob."""
        learner, count, base, size = map(int, name.split(".")[1:5])
        return Move(learner, count, base, size, name.endswith(".last"))

    @property
    def name(self) -> str:
        """The name of the blob."""
        return ".".join(["move", *map(str, self[:4])]) + ".last" * self.is_last


class Record(NamedTuple):
    """The moves that turned one version of the outer model into the next."""

    version: int  # the version before the moves were merged
    moves: tuple[Move, ...]
    by: int  # the learner that wrote it
    seconds: float  # Unix time, by that learner's clock


class Listing(NamedTuple):
    """The blobs that the store holds for one fragment of the model, by kind."""

    moves: list[Move]
    rounds: set[int]
    states: list[int]

    @classmethod
    def of(cls, names: Sequence[str]) -> "Listing":
        """Group blob names by their first word."""
        names = sorted(names)

        # "/" follows "." in ASCII, so the slice has all names that start with "word."
        def of_kind(word: str) -> list[str]:
            return names[bisect(names, f"{word}.") : bisect(names, f"{word}/")]

        rounds, states = (map(_version_of, of_kind(x)) for x in ("round", "state"))
        return cls(sorted(map(Move.of, of_kind("move"))), set(rounds), sorted(states))

    @property
    def newest(self) -> int:
        """The newest version that can be built from these blobs; -1 if none."""
        return max([*self.states, max(self.rounds, default=-2) + 1])


@functools.lru_cache(maxsize=1 << 10)
def _version_of(name: str) -> int:
    return int(name.partition(".")[2])


class _Dropped(Exception):
    """A blob is no longer in the store."""


def _shapes(tree: Any) -> tuple[jax.ShapeDtypeStruct, ...]:
    return tuple(jax.ShapeDtypeStruct(x.shape, x.dtype) for x in jax.tree.leaves(tree))


def _nbytes(arrays: Sequence[jax.ShapeDtypeStruct]) -> int:
    return sum(x.size * np.dtype(x.dtype).itemsize for x in arrays)


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=8).hexdigest()


class Chain:
    """One fragment of the outer model, as far as this learner has followed it.

    Args:
        store: the store that the learners share.
        place: the directory of this fragment's blobs in the store.
        steps: the computations on the outer model.
        part: this learner's parameters of the fragment; the first learner's become the
            outer model.
        facts: values that must be equal for all learners.
        members: tracks which learners are training.
        rules: when a version is made.

    Attributes:
        outer: the outer model and its optimizer's state.
        version: how many records have been merged into it.
        merged: the moves of the last merged record.
    """

    def __init__(
        self,
        store: Store,
        place: str,
        steps: OuterSteps,
        part: Any,
        facts: np.ndarray,
        members: Members,
        rules: Rules,
    ):
        self._store, self._place, self._steps = store, place, steps
        self._facts, self._members, self._rules = facts, members, rules
        self.outer, self.version = steps.start(part), 0
        self.merged: list[Move] = []
        # Maps each learner to the count of its last merged move.
        self._merged_counts: dict[str, int] = {}
        self._last_digest = "start"  # digest of the last record
        self._count = 0
        # The last model update that this learner sent. It is None if the write had to
        # be repeated, because the blob may then remain in the store after its record
        # was deleted.
        self._last_move: Move | None = None
        self._quorum_since: float | None = None
        self._messages: dict[Move, bytes] = {}  # moves that were fetched while waiting
        # The version at which this learner's outer state differed from the digest in a
        # record.
        self._differs_at: int | None = None
        # The ID of the store's content; it changes if the store is reset.
        self._run_id = b""
        self._is_synced = False  # whether that ID was checked since the last error
        self._saving: threading.Thread | None = None
        self._stopped, self._leaves_at_once = threading.Event(), False
        self._names: list[str] = []  # the blob names that the store last listed
        # Whether `_names` came with the reply to a write, and is not processed yet.
        self._has_new_listing = False
        # Blobs that the store sent along with its lists of names during this exchange.
        self._blobs: dict[str, bytes] = {}
        self._layout = Layout(
            _shapes(self.outer), steps.message, 1 << 16, facts.tobytes()
        )
        # The memory budget for moves that are read before their record exists.
        self._prefetch_bytes = _nbytes(_shapes(self.outer.model))
        self._is_last_move_exact = getattr(steps, "is_linear", False)
        self._on_host = getattr(steps, "arrays", on_host)

    # --- methods that a learner calls ---

    def join(self) -> None:
        """Load the newest version, or start a new run with this learner's model."""
        self._retry(self._sync_with_store)
        self._retry(self._follow)
        self._names = self._retry(lambda: self._store.names(self._place))
        moves = Listing.of(self._names).moves
        own = [move.count for move in moves if move.learner == self._number]
        self._count = max([self._merged_counts.get(str(self._number), 0), *own])
        if self._members.is_named:  # the same learner returns: others must wait again
            marks = [x for x in self._names if x.startswith(f"left.{self._number}.")]
            for mark in marks:
                self._retry(lambda x=mark: self._store.drop(f"{self._place}/{x}"))

    def send(self, message: list[Any], base: int, size: int, is_last: bool) -> bool:
        """Write a move (this learner's model update) to the store.

        Args:
            message: arrays from :class:`OuterSteps`. The list is emptied, to free them.
            base: the version that the learner started from.
            size: steps, samples or tokens in the move.
            is_last: whether the learner leaves after it.

        Returns:
            Whether the move was sent. A move that would be too late is not sent.

        Raises:
            Unreachable: if the store gives no answer after :meth:`stop`.
        """
        self._blobs = {k: x for k, x in self._blobs.items() if k.startswith("move.")}
        move = Move(self._number, self._count + 1, base, size, is_last)
        head = Message(Kind.GIVE, self._number, move.count, base + 1, size)
        arrays = tuple(map(np.asarray, message))
        data = encode(head._replace(arrays=arrays), self._layout_of(move))
        del arrays, message[:]
        try:
            is_written, is_unknown = self._send_at_once(move, data), False
        except Unreachable:  # the move may have arrived, or may still arrive
            is_written, is_unknown, self._count = False, True, move.count
        if not is_written:
            self._is_synced = False
            self._retry(self._sync_with_store)
            found = self._retry(self._list)
            if found.newest < base + self._rules.most_late:
                self._retry(lambda: self._fetch_news(write=Write(move.name, data)))
            elif not (is_unknown and self._has_arrived(move, found)):
                return False
        self._count, self._messages[move] = move.count, data
        self._last_move = move if self._is_synced and not is_unknown else None
        return True

    def follow(self, was_sent: bool) -> None:
        """Merge records until this learner's last update is in the outer model.

        If ``was_sent`` is false, merge all records that are in the store.

        Raises:
            Unreachable: if the store gives no answer after :meth:`stop`.
        """
        if was_sent:
            me = str(self._number)
            self._follow_until(lambda: self._merged_counts.get(me, 0) >= self._count)
        else:
            self._retry(self._follow)

    def withdraw(self) -> None:
        """Tell others not to wait for this learner to complete the first quorum."""
        sent = [move for move in list(self._messages) if move.learner == self._number]
        counts_already = any(not move.is_last for move in sent)
        if self.version > 0 or self._rules.first_quorum == 1 or counts_already:
            return
        try:
            self._put(f"left.{self._number}.{self._members.token}", b"")
        except (Unreachable, OSError, ValueError) as error:
            _log.warning("learner %d: others may wait for it: %s", self._number, error)

    def finish_saving(self) -> None:
        """Wait until a state that is being written is in the store."""
        if self._saving is not None:
            self._saving.join()

    def stop(self, at_once: bool) -> None:
        """Stop retrying a store that does not answer; ``at_once`` stops all waits."""
        self._leaves_at_once = at_once
        self._stopped.set()

    # --- the store ---

    @property
    def _number(self) -> int:
        return self._members.number

    def _layout_of(self, move: Move) -> Layout:
        if move.is_last and self._is_last_move_exact:
            return self._layout._replace(compressed=_shapes(self.outer.model))
        return self._layout

    def _put(self, name: str, data: bytes, once: bool = False) -> bool:
        return self._store.put(f"{self._place}/{name}", data, once)

    def _get(self, name: str) -> bytes | None:
        return self._blobs.pop(name, None) or self._store.get(f"{self._place}/{name}")

    def _list(self) -> Listing:
        return Listing.of(self._store.names(self._place))

    def _send_at_once(self, move: Move, data: bytes) -> bool:
        """Try to write a move in one round trip; return whether it was written.

        It is not written if it is too many versions late, if the store may have been
        reset, or if this learner has no previous move in the store.
        """
        if not (self._is_synced and self._last_move):
            return False
        # The move is too late if the record `too_late` exists. The write also requires
        # the previous move: while that is in the store, no later record has been
        # deleted.
        too_late = f"round.{move.base + self._rules.most_late - 1}"
        write = Write(move.name, data, needs=self._last_move.name, unless=too_late)
        waiting = self._unmerged([*Listing.of(self._names).moves, move])
        waits = not (move.is_last or self._has_quorum(waiting))
        return self._fetch_news(_PAUSE_S if waits else 0.0, write)

    def _has_arrived(self, move: Move, found: Listing) -> bool:
        """Whether this model update is in the store, although no reply confirmed it."""
        self._retry(self._follow)
        is_merged = self._merged_counts.get(str(move.learner), 0) >= move.count
        return is_merged or move in found.moves

    def _fetch_news(self, wait_s: float = 0.0, write: Write | None = None) -> bool:
        """Perform ``write``, if given, and refresh the list of blob names.

        Return whether the blob was written.
        """
        found = news(self._store, self._place, self._names, wait_s, write)
        self._names, self._has_new_listing = found.names, write is not None
        self._blobs |= found.blobs
        return found.is_written

    def _retry(self, act: Callable[[], Any]) -> Any:
        """Retry until the store answers; after an error, sync with the store again.

        The store may then be a new hub with a different history.
        """

        def attempt() -> Any:
            try:
                return act()
            except Unreachable:
                self._is_synced = False
                raise

        return patiently(attempt, self._stopped)

    def _sync_with_store(self) -> None:
        """Make sure that the store and this learner have the same history.

        A hub may have been restarted with an empty folder.
        """
        if self._is_synced:
            return
        run = self._store.get("run")
        if run is None:
            mine = f"{self._number}.{secrets.token_hex(8)}".encode()
            self._store.put("facts", self._facts.tobytes(), once=True)
            self._store.put("run", mine, once=True)
            run = self._store.get("run") or b""
        self._has_new_listing = False
        if run != self._run_id:
            self._blobs, self._last_move = {}, None
            if not run.startswith(b"%d." % self._number):  # wait for the run's creator
                self._store.names(self._place, [], _FIRST_STATE_S)
            found, is_own = self._list(), False
            if found.newest < self.version or found.newest < 0:  # the store is behind
                is_own = self._save(*self._state())
                found = self._list()
            if not (is_own and found.states == [self.version]):
                self._load_newest_state(found)
            for move, data in list(self._messages.items()):
                if move.learner == self._number:  # it was sent to the previous store
                    self._put(move.name, data)
        self._run_id, self._is_synced = run, True

    # --- following the chain ---

    def _follow(self) -> None:
        """Merge all records that are in the store."""
        newest = self._list().newest
        self._follow_until(lambda: self.version >= newest)

    def _follow_until(self, done: Callable[[], bool]) -> None:
        """Merge records until ``done``, writing any that have enough moves."""
        wait_s = 0.0
        while not done():
            if self._leaves_at_once:
                raise Unreachable("this learner has left")
            self._retry(self._sync_with_store)
            try:
                if not self._has_new_listing:
                    self._fetch_news(wait_s)
                self._has_new_listing = False
                wait_s = self._advance(Listing.of(self._names))
            except Unreachable:
                self._is_synced, wait_s = False, 0.0
                if self._stopped.wait(_PAUSE_S):
                    raise

    def _advance(self, found: Listing) -> float:
        """Load a state, merge new records, or propose the next record.

        Return how many seconds the caller may wait for the store to change.
        """
        if self._must_load_state(found):
            self._load_newest_state(found)
            return 0.0
        before = self.version
        while self.version in found.rounds:
            record = self._get(f"round.{self.version}")
            if record is None or not self._merge(record):
                self._load_newest_state(self._list())
                return 0.0
        if self.version != before:
            return 0.0
        if not found.states:  # the store was emptied
            self._is_synced = False
            return 0.0
        return self._propose(found)

    def _must_load_state(self, found: Listing) -> bool:
        """Whether this learner cannot continue from its own version."""
        if not found.states:
            return False
        is_left_behind = found.states[0] > self.version or (
            self.version not in found.rounds and found.states[-1] > self.version
        )
        drifted = self._differs_at is not None and found.states[-1] >= self._differs_at
        return is_left_behind or drifted

    def _unmerged(self, moves: Iterable[Move]) -> list[Move]:
        heard = {int(learner): count for learner, count in self._merged_counts.items()}
        return [move for move in moves if move.count > heard.get(move.learner, 0)]

    def _has_quorum(self, waiting: Sequence[Move]) -> bool:
        senders = {move.learner for move in waiting if not move.is_last}
        here = self._members.training() | senders
        enough = max(min(self._rules.quorum or len(here), len(here)), 1)
        if self.version == 0:
            left = sum(name.startswith("left.") for name in self._names)
            enough = max(enough, self._rules.first_quorum - left)
        return len(senders) >= enough

    def _propose(self, found: Listing) -> float:
        """Write the next record if enough moves have arrived."""
        waiting = self._unmerged(found.moves)
        if not self._has_quorum(waiting):
            self._quorum_since = None
            return self._prefetch(waiting, _LONGEST_WAIT_S)
        now = time.monotonic()
        self._quorum_since = self._quorum_since or now
        left_s = self._quorum_since + self._rules.grace_s - now
        senders = {move.learner for move in waiting if not move.is_last}
        if left_s > 0 and self._members.training() - senders:
            return self._prefetch(waiting, min(left_s, _LONGEST_WAIT_S))
        # The count of each learner's last move.
        counts = {str(move.learner): move.count for move in waiting}
        record = {
            "moves": [move.name for move in sorted(waiting, key=lambda m: m.is_last)],
            "heard": self._merged_counts | counts,
            "before": self._last_digest,
            "by": self._number,
            "seconds": time.time(),
        }
        if self._is_saved(self.version):
            record["state"] = self._steps.digest(self.outer)
        name, data = f"round.{self.version}", json.dumps(record).encode()
        if self._fetch_news(write=Write(name, data, once=True)):
            # Cache the record instead of merging it now: the list of names that came
            # with the write shows whether it has already been archived.
            self._blobs[name] = data
        return 0.0

    def _prefetch(self, moves: Sequence[Move], wait_s: float) -> float:
        """Fetch one move before its record exists, if the memory budget allows.

        Return how many seconds the caller may wait for the store to change.
        """
        room = self._prefetch_bytes - sum(map(len, self._messages.values()))
        for move in moves:
            if move in self._messages or move.name in self._blobs:
                continue
            fits = _nbytes(self._layout_of(move).compressed) <= room
            if fits and (data := self._get(move.name)):
                self._messages[move] = data
                return 0.0
        return min(wait_s, self._members.stable_s())

    def _merge(self, data: bytes) -> bool:
        """Merge the moves of a record; return whether that was possible."""
        record = json.loads(data)
        if record["before"] != self._last_digest:  # the store has another history
            return False
        if "state" in record:
            self._save_or_check_state(record)
        moves = [Move.of(name) for name in record["moves"]]
        sizes = [
            m.size * self._rules.discount ** (self.version - m.base) for m in moves
        ]
        # All weights are 1 if the sizes are equal.
        weights = [len(moves) * size / sum(sizes) for size in sizes]
        last = sum(move.is_last for move in moves)
        exact = {"exact": last} if self._is_last_move_exact else {}
        try:
            outer = self._steps.merge(self.outer, self._read(moves), weights, **exact)
        except _Dropped:
            return False
        self.outer, self.merged = outer, moves
        self.version, self._merged_counts = self.version + 1, record["heard"]
        self._last_digest, self._quorum_since = _digest(data), None
        self._forget_merged()
        for move in moves:
            if not move.is_last:
                self._members.heard(move.learner)
        return True

    def _read(self, moves: Sequence[Move]) -> Iterator[tuple[np.ndarray, ...]]:
        """Yield the messages one by one, so that few are in memory at a time."""
        for move in moves:
            data = self._messages.get(move) or self._get(move.name)
            if data is None:
                raise _Dropped
            yield decode(data, self._layout_of(move)).arrays

    def _forget_merged(self) -> None:
        for move in list(self._messages):
            if move.count <= self._merged_counts.get(str(move.learner), 0):
                del self._messages[move]

    # --- states ---

    def _is_saved(self, version: int) -> bool:
        return version > 0 and version % self._rules.save_every == 0

    def _save_or_check_state(self, record: dict[str, Any]) -> None:
        """Save the state before a record, or check this learner's state against it.

        Different kinds of processors round differently. Without this check, the outer
        models of such learners would never become equal again.
        """
        if record["by"] == self._number:
            if self._saving is None or not self._saving.is_alive():
                self._saving = threading.Thread(
                    target=self._save_and_tidy, args=self._state(), name="save"
                )
                self._saving.start()
        elif record["state"] != self._steps.digest(self.outer):
            self._differs_at = self.version

    def _state(self) -> tuple[int, dict[str, Any], Iterable[np.ndarray]]:
        head = {"heard": self._merged_counts, "before": self._last_digest}
        return self.version, head, self._on_host(self.outer)

    def _save(self, version: int, head: dict, arrays: Iterable[np.ndarray]) -> bool:
        """Write a state; return whether no other learner has written it first.

        Large arrays are sent one by one, so that the host never holds the whole state.
        """
        token, small, apart = secrets.token_hex(4), [], {}
        for k, array in enumerate(arrays):
            if self._leaves_at_once:
                raise Unreachable("this learner has left")
            if array.nbytes < _SEPARATE_BYTES:
                small.append(array)
            else:
                apart[k] = f"arrays/{version}.{token}.{k}"
                self._put(apart[k], array.tobytes())
        state = Message(Kind.STATE, self._number, version, arrays=tuple(small))
        text = json.dumps(head | {"apart": apart}).encode()
        data = b"\n".join([text, encode(state, self._layout_of_inline_arrays(apart))])
        if self._put(f"state.{version}", data, once=True):
            return True
        for name in apart.values():
            self._store.drop(f"{self._place}/{name}")
        return False

    def _layout_of_inline_arrays(self, apart: dict[int, str]) -> Layout:
        full = (x for k, x in enumerate(self._layout.full) if k not in apart)
        return self._layout._replace(full=tuple(full))

    def _load(self, head: dict[str, Any], data: Any) -> Iterator[np.ndarray]:
        """Read the arrays of a state, one at a time."""
        apart = {int(k): name for k, name in head.get("apart", {}).items()}
        small = iter(decode(data, self._layout_of_inline_arrays(apart)).arrays)
        for k, like in enumerate(self._layout.full):
            if k not in apart:
                yield next(small)
            elif (found := self._get(apart[k])) is None:
                raise _Dropped
            else:
                yield np.frombuffer(found, like.dtype).reshape(like.shape)

    def _save_and_tidy(self, *state: Any) -> None:
        try:
            self._save(*state)
            self._tidy()
        except Unreachable as error:  # a later save replaces this one
            _log.debug("learner %d: %s", self._number, error)

    def _tidy(self) -> None:
        """Keep the two newest states and later blobs; archive the older records."""
        place = self._place
        found = Listing.of(names := self._store.names(place))
        if len(found.states) < 2:
            return
        *old, oldest, _ = found.states
        unused = [f"{place}/state.{version}" for version in old]
        for name in self._store.names(f"{place}/arrays"):
            if int(name.split(".")[0]) < oldest:
                unused.append(f"{place}/arrays/{name}")
        drop_all(self._store, unused)
        rounds = {f"round.{k}": k for k in sorted(found.rounds) if k < oldest}
        blobs = news(self._store, place, [x for x in names if x not in rounds]).blobs
        records = {
            k: json.loads(data)
            for name, k in rounds.items()
            if (data := blobs.get(name) or self._store.get(f"{place}/{name}"))
        }
        self._put(f"history.{oldest}", json.dumps(records).encode(), once=True)
        done = (x for k, one in records.items() for x in (*one["moves"], f"round.{k}"))
        drop_all(self._store, [f"{place}/{name}" for name in done])

    def _load_newest_state(self, found: Listing) -> None:
        """Load the newest state that is consistent with the record after it."""
        for version in reversed(found.states):
            state = self._get(f"state.{version}")
            record = self._get(f"round.{version}") if version in found.rounds else None
            if state is None:
                continue
            end = state.index(b"\n")
            head, data = json.loads(state[:end]), memoryview(state)[end + 1 :]
            if record is not None and json.loads(record)["before"] != head["before"]:
                continue
            try:
                self.outer = self._steps.place(self.outer, self._load(head, data))
            except _Dropped:
                continue
            self.version, self._merged_counts = version, head["heard"]
            self._last_digest, self._quorum_since = head["before"], None
            self._differs_at, self._blobs = None, {}
            self._forget_merged()
            return
        time.sleep(_PAUSE_S)


def read_records(
    store: str | os.PathLike[str] | Store, fragment: int = 0
) -> list[Record]:
    """Read which moves made each version of a run, and when.

    Args:
        store: the run's store, as :class:`Island` takes it; the run may be active.
        fragment: the index of a fragment of the model.

    Returns:
        All records, in order. ``virtual.recorded_islands`` turns them into a schedule.
    """
    found: dict[int, dict[str, Any]] = {}
    store = open_store(store)

    def number(name: str) -> int:
        return int(name.split(".")[1])

    names = store.names(str(fragment))
    # Read the oldest history first, so that a record that was written again later is
    # ignored.
    for name in sorted((x for x in names if x.startswith("history.")), key=number):
        records = json.loads(store.get(f"{fragment}/{name}") or b"{}")
        for version, record in records.items():
            found.setdefault(int(version), record)
    for name in (x for x in names if x.startswith("round.")):
        if number(name) not in found and (data := store.get(f"{fragment}/{name}")):
            found[number(name)] = json.loads(data)
    return [
        Record(k, tuple(map(Move.of, x["moves"])), x["by"], x["seconds"])
        for k, x in sorted(found.items())
    ]
