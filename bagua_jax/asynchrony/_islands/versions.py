"""A chain of records decides which moves form the next version of an outer model.

A *move* is the difference between the outer model and a learner's parameters. Every
learner holds the outer model and its optimizer, and merges the same moves in the same
order. A *record* lists the moves of one version. Any waiting learner that sees enough
moves writes the next record with ``put(once=True)``, and the first write wins. So there
is no leader, and the other learners continue if one dies.

The blobs of fragment P of the model, with K a version::

    P/move.LEARNER.COUNT.BASE.SIZE.STEP.NORM   a compressed move from version BASE
    P/move.[...].last                the final move of a learner that has left
    P/joined.LEARNER.TOKEN           marks a learner that joined before version 1
    P/left.LEARNER.TOKEN             marks a learner that left before version 1
    P/round.K                        the record: which moves make version K + 1
    P/state.K                        outer model and optimizer, for learners that join
    P/arrays/K.TOKEN.I               the large arrays of that state, one blob each
    P/history.K                      records before K that were dropped
    P/kept.K, P/keep.N               an older state; asks to keep N of them
    P/every.N                        asks for a state every N versions, to save space

A state is written at versions 0 and 1, every ``save_every`` versions, and when the last
learner leaves. Blobs from before the older of the two newest states are dropped. Four
rules keep the chain consistent:

- Records before the oldest state are not read and not written. A learner that needs one
  loads the newest state instead.
- A record holds the digest of the previous one. If a learner's history differs from the
  store's, because the store was lost and created again, the learner loads a state.
- A learner that is ahead of a new store writes its state there.
- If a blob that the next version needs is damaged, and there is no later state, the
  chain is cut there. The store then counts as new.

:mod:`.room` repairs a store that is full.
"""

import contextlib
import hashlib
import logging
import math
import secrets
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax._internal.old_versions.islands import todays_head
from bagua_jax.asynchrony._islands.arithmetic import Arithmetic, host_arrays, is_linear
from bagua_jax.asynchrony._islands.blocks import reopen_blocks
from bagua_jax.asynchrony._islands.members import Members
from bagua_jax.asynchrony._islands.outliers import Norms, outliers
from bagua_jax.asynchrony._islands.records import (
    Damaged,
    Dropped,
    Listing,
    Move,
    Record,
    numbered,
    read_records,
    seal,
    unseal,
)
from bagua_jax.asynchrony._islands.room import Room
from bagua_jax.asynchrony._islands.states import States, is_full, nbytes
from bagua_jax.asynchrony._messages import (
    Kind,
    Layout,
    Message,
    Refused,
    decode,
    encode,
)
from bagua_jax.asynchrony.stores import Store, Unreachable, Write, news, patiently

__all__ = ["Chain", "Listing", "Move", "Record", "Rules", "read_records"]

REWOUND = b"rewound."
"""The start of the blob ``run`` after a return to an older version."""

_log = logging.getLogger("bagua_jax.asynchrony.chain")  # users configure this name
_PAUSE_S = 0.02  # delay before a retry, if a blob was deleted or a request failed
_FIRST_STATE_S = 10.0  # longest wait for the first learner to write the initial state
# Seconds that a blob may be missing before it counts as lost. A network file system
# shows new files late.
_MISSING_S = 10.0
_REMIND_S = 60.0  # shortest time between two messages about the same kind of wait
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
        local_steps: steps in a round, for moves that do not state their step.
        refuse_above: the factor of :func:`outliers`.
        keep_states: number of older states to keep; ``None`` for the run's number.
    """

    quorum: int | None = None
    grace_s: float = 0.0
    first_quorum: int = 1
    discount: float = 1.0
    most_late: int = 8
    save_every: int = 20
    local_steps: int = 1
    refuse_above: float = math.inf
    keep_states: int | None = None


def _shapes(tree: Any) -> tuple[jax.ShapeDtypeStruct, ...]:
    return tuple(jax.ShapeDtypeStruct(x.shape, x.dtype) for x in jax.tree.leaves(tree))


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=8).hexdigest()


def _checksum(arrays: Iterable[np.ndarray]) -> int:
    found = 0
    for x in arrays:
        found = zlib.crc32(
            np.ascontiguousarray(x).reshape(-1).view(np.uint8).data, found
        )
    return found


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
        step: the run's step: the largest at the end of a move.
        refusal: why this learner's last move was refused; empty if it was not.
        lacks_moves: whether the next record waits for the moves of other learners.
        room: the space of this fragment in the store.
    """

    def __init__(
        self,
        store: Store,
        place: str,
        steps: Arithmetic,
        part: Any,
        facts: np.ndarray,
        members: Members,
        rules: Rules,
    ):
        self._store, self._place, self._steps = store, place, steps
        self._facts, self._members, self._rules = facts, members, rules
        self.outer, self.version = steps.start(part), 0
        self.merged: list[Move] = []
        self.step, self._norms, self.refusal = 0, Norms(), ""
        self._latest_norms: dict[int, float] = {}  # of each learner, accepted or not
        self._states, self._has_joined = States(store, place), False
        self._damaged: dict[int, str] = {}  # states that failed a check, and how
        # Where the chain could not be followed (version, digest), and since when.
        self._stuck: tuple[tuple[int, str], float] | None = None
        self._awaited: Move | None = None  # the move whose record this learner awaits
        self._awaited_since, self._remind_at = 0.0, 0.0
        self._was_late = False
        self.lacks_moves = False
        # Maps each learner to the count of its last merged move.
        self._merged_counts: dict[str, int] = {}
        self._last_digest = "start"  # digest of the last record
        self._count = 0
        # The last model update that this learner sent. It is None if the write had to
        # be repeated, because the blob may then remain in the store after its record
        # was deleted.
        self._last_move: Move | None = None
        self._quorum_since: float | None = None
        self._messages: dict[Move, bytes] = {}  # own moves, and those fetched early
        # The version at which this learner's outer state differed from the digest in a
        # record.
        self._differs_at: int | None = None
        # The ID of the store's content; it changes if the store is reset.
        self._run_id: bytes | None = None
        self._is_ahead = False  # whether the store has lost versions
        self._is_synced = False  # whether that ID was checked since the last error
        self._saving: threading.Thread | None = None
        self._stopped, self._leaves_at_once = members.patience, False
        self._names: list[str] = []  # the blob names that the store last listed
        # Whether `_names` came with the reply to a write, and is not processed yet.
        self._has_new_listing = False
        # Blobs that the store sent along with its lists of names during this exchange.
        self._blobs: dict[str, bytes] = {}
        self._layout = Layout(
            _shapes(self.outer), steps.message, 1 << 16, facts.tobytes()
        )
        self.room = Room(store, place, self._states, self._layout)
        # The memory budget for moves that are read before their record exists.
        self._prefetch_bytes = nbytes(_shapes(self.outer.model))
        self._is_last_move_exact = is_linear(steps)

    # --- methods that a learner calls ---

    def join(self) -> None:
        """Load the newest version, or start a new run with this learner's model.

        Raises:
            ValueError: if the store has no whole state.
        """
        self.retry(self._sync_with_store)
        self.retry(self._follow)
        self._names = self.retry(lambda: self._store.names(self._place))
        moves = Listing.of(self._names).moves
        own = [move.count for move in moves if move.learner == self._number]
        self._count = max([self._merged_counts.get(str(self._number), 0), *own])
        self.step = max([self.step, *(move.step or 0 for move in moves)])
        self.retry(self._update_marks)
        self._has_joined = True

    def send(
        self,
        message: list[Any],
        base: int,
        size: float,
        is_last: bool,
        step: int = 0,
        norm: float = 0.0,
    ) -> bool:
        """Write a move (this learner's model update) to the store.

        Args:
            message: arrays from :class:`OuterSteps`. The list is emptied, to free them.
            base: the version that the learner started from.
            size: steps, samples or tokens in the move.
            is_last: whether the learner leaves after it.
            step: the run's step at the end of the move.
            norm: the norm of the move, per round of local steps.

        Returns:
            Whether the move was sent. A move that would be too late is not sent, and
            neither is a last move that would be refused.

        Raises:
            Unreachable: if the store gives no answer after :meth:`stop`.
        """
        # Keep only the moves that a later record may need.
        waiting = {x.name for x in self._unmerged(Listing.of(self._names).moves)}
        self._blobs = {k: x for k, x in self._blobs.items() if k in waiting}
        move, self.refusal = self._offer(base, size, is_last, step, norm), ""
        if is_last and (refused := self._outliers([move])):
            self._report_refusal(move, refused[move])
            return False
        arrays = tuple(map(np.asarray, message))
        head = Message(Kind.GIVE, move.learner, move.count, base + 1)
        head = head._replace(steps=_checksum(arrays), finished=True)
        data = encode(head._replace(arrays=arrays), self._layout_of(move))
        del arrays, message[:]
        try:
            is_written, is_unknown = self._send_at_once(move, data), False
        except Unreachable:  # the move may have arrived, or may still arrive
            is_written, is_unknown, self._count = False, True, move.count
        if not is_written:
            self._is_synced = False
            self.retry(self._sync_with_store)
            found = self.retry(self._list)
            if found.newest < base + self._rules.most_late:
                self.retry(lambda: self._fetch_news(write=Write(move.name, data)))
            elif not (is_unknown and self._has_arrived(move, found)):
                self._report_late(move, found.newest)
                return False
        self._stopped.renew()
        self._count, self._messages[move] = move.count, data
        self._last_move = move if self._is_synced and not is_unknown else None
        while Listing.of(self._names).awaits_state:
            self.retry(lambda: self._give_way_to_state(move, data))
        if not is_last:
            self._awaited, self._awaited_since = move, time.monotonic()
        return True

    def follow(self, was_sent: bool, gives_up: Callable[[], bool] = bool) -> None:
        """Merge records until this learner's last update is in the outer model.

        Args:
            was_sent: if it is false, merge all records that are in the store.
            gives_up: returns whether to stop waiting for the other learners.

        Raises:
            Unreachable: if the store gives no answer after :meth:`stop`.
        """

        def is_done() -> bool:
            return not (self._awaited and self._unmerged([self._awaited])) or gives_up()

        if was_sent:
            self._follow_until(is_done)
        else:
            self.retry(self._follow)
        self._awaited, self.lacks_moves = None, False

    @property
    def newest(self) -> int:
        """The newest version in the store, when it was last listed."""
        return self._listing(self._names).newest

    def waiting(self) -> list[Move]:
        """Merge all records that are in the store; return the moves that have none."""
        self._is_synced = False
        self.retry(self._sync_with_store)
        self.retry(self._follow)
        return self._unmerged(Listing.of(self._names).moves)

    def merge_rest(self) -> bool:
        """Make a version of the moves that no learner waits for; return whether it did.

        Call it only if no other learner is running.
        """
        before = None
        while (moves := self.waiting()) and before in (None, self.version):
            before = self.version
            if self._missing_at_start(moves) > 0:
                return False
            self.retry(lambda moves=moves: self._write_record(moves))
        return before is not None

    def save_newest(self) -> None:
        """Save the current version if the store has no state of it."""
        self.finish_saving()
        if self.version > max(self.retry(self._list).states, default=-1):
            self.retry(self._save_unless_there)
            self.retry(self._states.tidy)

    def withdraw(self) -> None:
        """Tell others not to wait for this learner to complete the first quorum."""
        sent = [move for move in list(self._messages) if move.learner == self._number]
        counts_already = any(not move.is_last for move in sent)
        if self.version > 0 or self._rules.first_quorum == 1 or counts_already:
            return
        name = f"left.{self._number}.{self._members.token}"
        try:
            patiently(lambda: self._put(name, b""), self._stopped)
        except (OSError, ValueError) as error:
            _log.warning(
                "learner %d: others wait one lease for it: %s", self._number, error
            )

    def make_room(self) -> None:
        """Free space in a full store; no exchange may be running in another thread."""
        if self._run_id is not None:
            self.room.make(self)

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

    def _offer(
        self, base: int, size: float, is_last: bool, step: int, norm: float
    ) -> Move:
        size = int(size) if size == int(size) else size
        norm = float(f"{norm:.4g}")
        return Move(self._number, self._count + 1, base, size, is_last, step, norm)

    def _layout_of(self, move: Move) -> Layout:
        if move.is_last and self._is_last_move_exact:
            return self._layout._replace(compressed=_shapes(self.outer.model))
        return self._layout

    def _put(self, name: str, data: bytes, once: bool = False) -> bool:
        return self._store.put(f"{self._place}/{name}", data, once)

    def _get(self, name: str) -> bytes:
        """Read a blob, or raise ``Dropped``."""
        path = f"{self._place}/{name}"
        data = self._blobs.pop(name, None) or self._store.get(path)
        if data is None:
            raise Dropped(path)
        return data

    def _list(self) -> Listing:
        return self._listing(self._store.names(self._place))

    def _listing(self, names: Sequence[str]) -> Listing:
        """Group blob names, without the states that are known to be damaged."""
        found = Listing.of(names)
        return found._replace(
            states=[k for k in found.states if k not in self._damaged]
        )

    def _update_marks(self) -> None:
        """Write this learner's marks, and drop those that they replace."""
        replaced, marks = ["every.", f"joined.{self._number}."], []
        if self._members.is_named:  # the same learner returns: others must wait again
            replaced.append(f"left.{self._number}.")
        if self.version == 0 and self._rules.first_quorum > 1:
            marks.append(f"joined.{self._number}.{self._members.token}")
        if self._rules.keep_states is not None:
            replaced.append("keep.")
            marks.append(f"keep.{self._rules.keep_states}")
        for name in marks:
            self._put(name, b"")
        for name in self._names:
            if name.startswith(tuple(replaced)) and name not in marks:
                self._store.drop(f"{self._place}/{name}")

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

    def _give_way_to_state(self, move: Move, data: bytes) -> None:
        """Save the awaited state, if need be in the room that this move has taken."""
        self._last_move = None
        self._follow()
        if Listing.of(self._names).awaits_state:
            self.room.save_before(self, move)
        is_missing = self._unmerged([move]) and move.name not in self._names
        self._fetch_news(write=Write(move.name, data) if is_missing else None)

    def _has_arrived(self, move: Move, found: Listing) -> bool:
        """Whether this model update is in the store, although no reply confirmed it."""
        self.retry(self._follow)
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

    def retry(self, act: Callable[[], Any]) -> Any:
        """Retry until the store answers; after an error, sync with the store again.

        The store may then be a new hub with a different history.
        """

        def attempt() -> Any:
            try:
                return act()
            except Unreachable as error:
                self._after_failure(error)
                raise

        return patiently(attempt, self._stopped)

    def _after_failure(self, error: Unreachable) -> None:
        self._is_synced = False
        if is_full(error):
            self.make_room()

    def _sync_with_store(self) -> None:
        """Make sure that the store and this learner have the same history.

        A hub may have been restarted with an empty folder.
        """
        if self._is_synced:
            return
        run = self._store.get("run")
        if run is None:
            self._store.put("facts", self._facts.tobytes(), once=True)
            self._store.put("run", self._new_run_id(), once=True)
            run = self._store.get("run") or b""
        self._has_new_listing = False
        if run != self._run_id and run.startswith(REWOUND) and self._has_joined:
            raise RuntimeError(
                "Island: the run has returned to an older version since learner "
                f"{self._number} joined. Start it again."
            )
        if run != self._run_id or self._is_ahead:
            self._blobs, self._last_move, self._damaged = {}, None, {}
            if not run.startswith(b"%d." % self._number):  # wait for the run's creator
                self._store.names(self._place, [], _FIRST_STATE_S)
            found, is_own = self._list(), False
            if found.newest < self.version or found.newest < 0:  # the store is behind
                is_own = self._save(*self._state())
                found = self._list()
            if not (is_own and found.states[-1:] == [self.version]):
                self._load_first_state(found)
            for move, data in list(self._messages.items()):
                if move.learner == self._number:  # it was sent to the previous store
                    self._put(move.name, data)
        self._run_id, self._is_synced, self._is_ahead = run, True, False

    def _new_run_id(self) -> bytes:
        return f"{self._number}.{secrets.token_hex(8)}".encode()

    # --- following the chain ---

    def _follow(self) -> None:
        """Merge all records that are in the store."""
        self._names, self._has_new_listing = self._store.names(self._place), False
        newest = self.newest
        self._follow_until(lambda: self.version >= min(newest, self.newest))

    def _follow_until(self, done: Callable[[], bool]) -> None:
        """Merge records until ``done``, writing any that have enough moves."""
        wait_s = 0.0
        while not done():
            if self._leaves_at_once:
                raise Unreachable("this learner has left")
            self.retry(self._sync_with_store)
            try:
                if not self._has_new_listing:
                    self._fetch_news(wait_s)
                self._has_new_listing = False
                wait_s = self._advance(self._listing(self._names))
                self._stopped.renew()
            except Unreachable as error:
                self._after_failure(error)
                wait_s = 0.0
                if self._stopped.wait(_PAUSE_S):
                    raise

    def _advance(self, found: Listing) -> float:
        """Load a state, merge new records, or propose the next record.

        Return how many seconds the caller may wait for the store to change.
        """
        if found.newest > self.version:
            self.lacks_moves = False
        if self._must_load_state(found):
            self._load_newest_state(found)
        elif max(found.rounds, default=-1) >= self.version:
            self._merge_records(found)
        elif found.newest < self.version:  # the store was emptied, or its chain cut
            self._is_synced, self._is_ahead = False, True
        elif self._awaited and found.awaits_state:
            self.room.save_awaited_state(self)
        elif self._awaited and self._awaited not in found.moves:
            if data := self._messages.get(self._awaited):
                self._put(self._awaited.name, data)
            else:
                self._awaited = None
            self._is_synced = False
        elif self._awaited:
            return self._propose(found)
        return 0.0

    def _must_load_state(self, found: Listing) -> bool:
        """Whether this learner cannot continue from its own version."""
        if not found.states:
            return False
        is_left_behind = found.states[0] > self.version or (
            self.version not in found.rounds and found.states[-1] > self.version
        )
        drifted = self._differs_at is not None and found.states[-1] >= self._differs_at
        return is_left_behind or drifted

    def _merge_records(self, found: Listing) -> None:
        """Merge the listed records, or find a way past the first one that fails."""
        try:
            while self.version <= max(found.rounds):
                if not self._merge(self._get(f"round.{self.version}")):
                    name = f"{self._place}/round.{self.version}"
                    self._cut_if_stuck(f"{name} does not follow the record before it")
                    self._load_newest_state(self._list())
                    return
        except Dropped as error:
            if not self._load_newest_state(self._list(), after=self.version):
                self._cut_if_stuck(f"{error} is missing")
        except Damaged as error:
            if self._load_newest_state(self._list(), after=self.version):
                _log.warning("%s; a later state is used.", error)
            else:
                self._cut_if_stuck(str(error), patience_s=0.0)

    def _cut_if_stuck(self, fault: str, patience_s: float | None = None) -> None:
        """Cut the chain at this version, if it has failed here before, long enough."""
        here, now = (self.version, self._last_digest), time.monotonic()
        if self._stuck is None or self._stuck[0] != here:
            self._stuck = here, now  # read it again first: the read may have failed
        elif now - self._stuck[1] >= (_MISSING_S if patience_s is None else patience_s):
            _log.warning(
                "%s, so the run continues from version %d instead of %d.",
                fault,
                self.version,
                self.newest,
            )
            reopen_blocks(self._store, self.version)
            self._states.cut(self.version)
            self._store.put("run", run := self._new_run_id())
            self._run_id, self._stuck, self._last_move = run, None, None
            self._names, self._blobs = self._store.names(self._place), {}
            self._damaged = {k: x for k, x in self._damaged.items() if k <= here[0]}

    def _unmerged(self, moves: Iterable[Move]) -> list[Move]:
        heard = {int(learner): count for learner, count in self._merged_counts.items()}
        return [move for move in moves if move.count > heard.get(move.learner, 0)]

    def _missing_at_start(self, waiting: Sequence[Move]) -> int:
        """Count the learners that the first version still waits for."""
        if self.version > 0 or self._rules.first_quorum == 1:
            return 0
        senders = {move.learner for move in waiting if not move.is_last}
        marks = [
            x.split(".") for x in self._names if x.startswith(("left.", "joined."))
        ]
        gone = {
            token
            for kind, number, token in marks
            if kind == "left"
            or (int(number) not in senders and self._members.has_lapsed(token))
        }
        return self._rules.first_quorum - len(gone) - len(senders)

    def _has_quorum(self, waiting: Sequence[Move]) -> bool:
        senders = {move.learner for move in waiting if not move.is_last}
        here = self._members.training() | senders
        enough = max(min(self._rules.quorum or len(here), len(here)), 1)
        return len(senders) >= enough and self._missing_at_start(waiting) <= 0

    def _propose(self, found: Listing) -> float:
        """Write the next record if enough moves have arrived."""
        waiting = self._unmerged(found.moves)
        senders = {move.learner for move in waiting if not move.is_last}
        self.lacks_moves = not self._has_quorum(waiting)
        if self.lacks_moves:
            self._quorum_since = None
            self._explain_wait(self._missing_at_start(waiting), senders)
            return self._prefetch(waiting, _LONGEST_WAIT_S)
        now = time.monotonic()
        self._quorum_since = self._quorum_since or now
        left_s = self._quorum_since + self._rules.grace_s - now
        if left_s > 0 and self._members.training() - senders:
            return self._prefetch(waiting, min(left_s, _LONGEST_WAIT_S))
        self._write_record(waiting)
        return 0.0

    def _explain_wait(self, missing: int, senders: set[int]) -> None:
        """Say what this learner waits for, if it has waited for long."""
        now, lease_s = time.monotonic(), self._members.lease_s
        waited_s = now - self._awaited_since
        usual_s = min(lease_s / 2, 3.0) if missing > 0 else lease_s / 2
        if waited_s < usual_s or now < self._remind_at:
            return
        self._remind_at = now + _REMIND_S
        if missing > 0:
            what = f"{missing} more of first_quorum={self._rules.first_quorum} learners"
        else:
            late = sorted(self._members.training() - senders)
            what = f"a move of learner {', '.join(map(str, late))}"
        _log.warning(
            "learner %d has waited %.0f s for %s.", self._number, waited_s, what
        )

    def _write_record(self, waiting: Sequence[Move]) -> None:
        refused = self._outliers(waiting)
        moves = sorted(waiting, key=lambda move: move.is_last)
        # The count of each learner's last move.
        counts = {str(move.learner): move.count for move in waiting}
        record = {
            "moves": [move.name for move in moves if move not in refused],
            "heard": self._merged_counts | counts,
            "before": self._last_digest,
            "by": self._number,
            "seconds": time.time(),
        }
        if refused:
            record["refused"] = {move.name: usual for move, usual in refused.items()}
        if self._is_saved(self.version):
            record["state"] = self._steps.digest(self.outer)
        name, data = f"round.{self.version}", seal(record)
        if self._fetch_news(write=Write(name, data, once=True)):
            # Cache the record instead of merging it now: the list of names that came
            # with the write shows whether it has already been archived.
            self._blobs[name] = data

    def _outliers(self, moves: Sequence[Move]) -> dict[Move, float]:
        def model_norm() -> float:
            count = len(jax.tree.leaves(self.outer.model))
            arrays = zip(
                range(count), host_arrays(self._steps, self.outer), strict=False
            )
            return math.hypot(*(float(np.linalg.norm(x.ravel())) for _, x in arrays))

        others = self._members.training() - {move.learner for move in moves}
        absent = {who: self._latest_norms.get(who, 0.0) for who in others}
        return outliers(
            moves, self._norms, self._rules.refuse_above, model_norm, absent
        )

    def _report_refusal(self, move: Move, usual: float) -> None:
        why = (
            f"the move of learner {move.learner} up to step {move.step} has the norm "
            f"{move.norm:.3g}, and the usual norm is {usual:.3g}"
        )
        if move.learner == self._number:
            self.refusal = why
        _log.warning("learner %d: %s. It is refused as diverged.", self._number, why)

    def _report_late(self, move: Move, newest: int) -> None:
        """Log the first move that is too late, and a last one."""
        if move.is_last or not self._was_late:
            _log.warning(
                "learner %d: its %s is %d versions late, so its steps are lost. A "
                "larger most_late accepts such moves.",
                *(self._number, "last " * move.is_last + "move", newest - move.base),
            )
        self._was_late = True

    def _prefetch(self, moves: Sequence[Move], wait_s: float) -> float:
        """Fetch one move before its record exists, if the memory budget allows.

        Return how many seconds the caller may wait for the store to change.
        """
        room = self._prefetch_bytes - sum(map(len, self._messages.values()))
        for move in moves:
            if move in self._messages or move.name in self._blobs:
                continue
            if nbytes(self._layout_of(move).compressed) <= room:
                with contextlib.suppress(Dropped):
                    self._messages[move] = self._get(move.name)
                    return 0.0
        return min(wait_s, self._members.stable_s())

    def _merge(self, data: bytes) -> bool:
        """Merge the moves of a record; return whether it follows the previous one.

        Raises:
            Dropped: if a move is not in the store.
            Damaged: if the record or a move is not whole.
        """
        record = unseal(f"{self._place}/round.{self.version}", data)
        if record["before"] != self._last_digest:  # the store has another history
            return False
        if "state" in record:
            self._save_or_check_state(record)
        moves = [Move.of(name) for name in record["moves"]]
        refused = {Move.of(k): x for k, x in record.get("refused", {}).items()}
        if moves:
            last = sum(move.is_last for move in moves)
            exact = {"exact": last} if self._is_last_move_exact else {}
            messages, weights = self._read(moves), self._weights(moves)
            self.outer = self._steps.merge(self.outer, messages, weights, **exact)
        steps = [
            x.step or self.step + self._rules.local_steps for x in (*moves, *refused)
        ]
        self.step, self._norms = max([self.step, *steps]), self._norms.after(moves)
        self.version, self.merged = self.version + 1, moves
        self._merged_counts = record["heard"]
        self._last_digest, self._quorum_since = _digest(data), None
        self._forget_merged()
        for move in (*moves, *refused):
            if not move.is_last:
                self._members.heard(move.learner)
                self._latest_norms[move.learner] = move.norm
        for move, usual in refused.items():
            if self._has_joined:
                self._report_refusal(move, usual)
        return True

    def _weights(self, moves: Sequence[Move]) -> list[float]:
        """Weigh moves by size and delay. If all weigh the same, even 0, each gets 1."""
        delays = (max(self.version - move.base, 0) for move in moves)
        sizes = [
            move.size * self._rules.discount**delay
            for move, delay in zip(moves, delays, strict=True)
        ]
        total = sum(sizes)
        return [len(moves) * size / total if total else 1.0 for size in sizes]

    def _read(self, moves: Sequence[Move]) -> Iterator[tuple[np.ndarray, ...]]:
        """Yield the messages one by one, so that few are in memory at a time."""
        for move in moves:
            data = self._messages.get(move) or self._get(move.name)
            try:
                found = decode(data, self._layout_of(move))
            except Refused:
                found = None
            if found is None or (
                found.finished and found.steps != _checksum(found.arrays)
            ):
                self._messages.pop(move, None)
                raise Damaged.of(f"{self._place}/{move.name}", data)
            yield found.arrays

    def _forget_merged(self) -> None:
        for move in list(self._messages):
            if move.count <= self._merged_counts.get(str(move.learner), 0):
                del self._messages[move]

    # --- states ---

    def _is_saved(self, version: int) -> bool:
        # With a state of version 1 there are always two, so `make_room` can drop one.
        every = min([self._rules.save_every, *numbered(self._names, "every")])
        return version == 1 or (version > 0 and version % every == 0)

    def _save_or_check_state(self, record: dict[str, Any]) -> None:
        """Save the state before a record, or check this learner's state against it.

        Different kinds of processors round differently. Without this check, the outer
        models of such learners would never become equal again.
        """
        if record["by"] == self._number:
            is_new = self.version > max(numbered(self._names, "state"), default=-1)
            if is_new and (self._saving is None or not self._saving.is_alive()):
                saving = threading.Thread(
                    target=self._save_and_tidy, args=self._state(), name="save"
                )
                saving.start()
                self._saving = saving  # other threads can join it only from now on
        elif record["state"] != self._steps.digest(self.outer):
            self._differs_at = self.version

    def _state(self) -> tuple[int, dict[str, Any], Iterable[np.ndarray]]:
        head = {"heard": self._merged_counts, "before": self._last_digest}
        head |= {"step": self.step, "norms": self._norms}
        return self.version, head, host_arrays(self._steps, self.outer)

    def _save(self, version: int, head: dict, arrays: Iterable[np.ndarray]) -> bool:
        """Write a state; return whether no other learner has written it first."""

        def until_left() -> Iterator[np.ndarray]:
            for array in arrays:
                if self._leaves_at_once:
                    raise Unreachable("this learner has left")
                yield array

        return self._states.save(version, head, until_left(), self._layout)

    def _save_unless_there(self) -> None:
        if self.version in self._damaged:
            self._states.drop_if_damaged(self.version, self._layout.full)
            del self._damaged[self.version]
        if self.version not in Listing.of(self._store.names(self._place)).states:
            self._save(*self._state())

    def _save_and_tidy(self, *state: Any) -> None:
        try:
            self._save(*state)
            self._states.tidy()
        except Unreachable as error:  # a later save replaces this one
            _log.debug("learner %d: %s", self._number, error)

    def _load_first_state(self, found: Listing) -> None:
        """Load a state of a store that is new to this learner.

        Raises:
            Damaged: if this learner is joining, and the store has no whole state.
        """
        while not (self._load_newest_state(found) or self._has_joined):
            before, found = found, self._list()
            if found.states in ([], before.states):
                faults = "; ".join(self._damaged.values()) or "none fits its records"
                raise Damaged(
                    f"Island: the store has no whole state of the model: {faults}. "
                    "Restore the store from a copy, return to a kept state with "
                    "asynchrony.rewind, or start a new store."
                )

    def _load_newest_state(self, found: Listing, after: int = -1) -> bool:
        """Load the newest whole state that is consistent with the record after it.

        Return whether there was one with a version above ``after``.
        """
        for version in reversed([k for k in found.states if k > after]):
            try:
                name, layout = f"state.{version}", self._layout
                head, arrays = self._states.load(name, layout.full, layout)
                if version in found.rounds and not self._precedes(head, version):
                    continue
                self.outer = self._steps.place(self.outer, arrays)
            except Dropped:
                continue
            except Damaged as error:
                self._damaged[version] = str(error)
                _log.warning("%s, so that state is not used.", error)
                continue
            self.version, self._merged_counts = version, head["heard"]
            self._last_digest, self._quorum_since = head["before"], None
            head = todays_head(head, version, self._rules.local_steps)
            self.step, self._norms = head["step"], Norms(*head["norms"])
            self._differs_at, self._blobs = None, {}
            self._forget_merged()
            return True
        time.sleep(_PAUSE_S)
        return False

    def _precedes(self, head: dict[str, Any], version: int) -> bool:
        """Whether a state has the history that the next record continues."""
        try:
            return unseal("", self._get(f"round.{version}"))["before"] == head["before"]
        except (Dropped, Damaged):
            return True
