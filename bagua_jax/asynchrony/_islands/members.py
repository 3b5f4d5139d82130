"""Membership of islands: learners take numbers, and report their progress."""

import contextlib
import itertools
import json
import logging
import math
import os
import secrets
import sys
import threading
import time
from collections.abc import Callable, Container
from pathlib import Path
from typing import Any, NamedTuple

from bagua_jax.asynchrony._islands.room import making_room
from bagua_jax.asynchrony.stores import Store, Unreachable, patiently

_log = logging.getLogger("bagua_jax.asynchrony.members")  # users configure this name
_PREFIX = "learners"
_BEATS_PER_LEASE = 8  # heartbeats per lease
# A living learner hangs if it has taken no step for this many leases, and for this many
# times the longest step of any learner.
_HUNG_LEASES = 10
_HUNG_STEPS = 5


class Patience(threading.Event):
    """Ends the retries of :func:`patiently` when it is set, or after a time limit.

    Attributes:
        limit_s: seconds of retries, from the first one after :meth:`renew`.
    """

    limit_s = math.inf
    _until: float | None = None

    def renew(self) -> None:
        """Allow the full time again, because the store has worked in between."""
        self._until = None

    def wait(self, timeout: float | None = None) -> bool:
        """Pause before a retry; return whether to give up instead."""
        if self.limit_s < math.inf:
            self._until = until = self._until or time.monotonic() + self.limit_s
            if time.monotonic() >= until:
                return True
        return super().wait(timeout)


class _Pace(NamedTuple):
    """How long a learner's steps take, without its waits for other learners.

    Time is counted in heartbeats, so that it stands still while the store is down or
    the process is stopped.
    """

    steps: int = 0
    step_s: float = 0.0  # of the step that is running
    longest_step_s: float = 0.0  # of those that have ended

    def after(self, report: dict[str, Any], seconds: float) -> "_Pace":
        """Return the pace some seconds later, given the learner's report then."""
        steps = report.get("steps", 0)
        if steps != self.steps or report.get("waits"):
            return _Pace(steps, 0.0, max(self.longest_step_s, self.step_s))
        return self._replace(step_s=self.step_s + seconds)


class Members:
    """A learner's number, and the other learners that are training.

    A learner writes the heartbeat ``learners/NUMBER.TERM`` eight times per lease. It
    shows that the process is alive, and how many steps it has taken. TERM is a counter
    that increases when another program takes the number, so that if two programs
    request the same number, exactly one gets it.

    Other learners watch its heartbeats, using their own clocks. They stop waiting for a
    learner that is silent for a lease, or that only waits for other learners itself. A
    learner that is alive but slow is waited for, until it counts as hung.

    Args:
        store: the store that the learners share.
        number: the number to take; ``None`` for the first free one.
        lease_s: the length of a lease: the seconds without a heartbeat after which
            others stop waiting for a learner.
        report: returns statistics for the heartbeat, such as ``steps``, and ``waits``,
            which is true while the learner waits for the moves of others.
        make_room: is called if the store is too full for the first heartbeat.

    Raises:
        ValueError: if another learner trains with that number.

    Attributes:
        token: this program's ID. A program that later takes over its number has a
            different token.
        is_named: whether the program asked for a specific number.
        gone: tokens of the programs that have left, or have been silent for a lease.
        lease_s: the length of a lease.
        patience: decides how long this learner retries a store that does not answer.
    """

    def __init__(
        self,
        store: Store,
        number: int | None,
        lease_s: float,
        report: Callable[[], dict[str, Any]],
        make_room: Callable[[], Any] = bool,
    ):
        self._store, self._report = store, report
        self.token, self.gone = secrets.token_hex(4), frozenset[str]()
        # Maps each token to its last heartbeat count, and to the number of polls since
        # that count changed.
        self._silent_polls: dict[str, tuple[Any, int]] = {}
        self.lease_s, self.patience = lease_s, Patience()
        # Maps tokens to the number of the last poll that saw a new heartbeat.
        self._polls, self._seen_at = 0, dict[str, int]()
        self._write_lock, self.is_named = threading.Lock(), number is not None
        self._identity = {
            "token": self.token,
            "process": _process_identity(),
            "lease_s": lease_s,
        }
        self._beats, self._is_counted = 0, False
        self._progress: dict[int, tuple[Any, float]] = {}  # learner -> (progress, time)
        self._pace = _Pace()
        self._hung: set[str] = set()  # tokens
        self.failure: BaseException | None = None
        self._stop = threading.Event()

        def begin(act: Callable[[], Any]) -> Any:
            return patiently(lambda: making_room(act, make_room), self._stop)

        self.number, self._term = begin(lambda: self._claim(number))
        begin(self._poll)
        self._thread = threading.Thread(target=self._run, name="members", daemon=True)
        self._thread.start()

    def count_me(self) -> None:
        """Make the others wait for this learner from now on, in every round."""
        if not self._is_counted:
            self._is_counted = True
            with contextlib.suppress(Unreachable):  # the next heartbeat retries
                # Write it now, because a round may end before the next heartbeat.
                self._write_heartbeat()

    def stable_s(self) -> float:
        """Return the seconds until a learner may drop out of :meth:`training`."""
        since = time.monotonic() - self.lease_s * (1 - 1 / _BEATS_PER_LEASE)
        left = [at - since for _, at in self._progress.copy().values() if at > since]
        return min([self.lease_s / _BEATS_PER_LEASE, *left])

    def training(self) -> set[int]:
        """Return the numbers of the learners that made progress within a lease."""
        since = time.monotonic() - self.lease_s * (1 - 1 / _BEATS_PER_LEASE)
        return {who for who, (_, at) in self._progress.copy().items() if at > since}

    def heard(self, who: int) -> None:
        """Restart a learner's lease, because its model update was just merged.

        The learner only begins its next steps now.
        """
        self._progress[who] = self._progress.get(who, (None,))[0], time.monotonic()

    def has_lapsed(self, token: str) -> bool:
        """Whether a program has written no heartbeat for a lease."""
        seen_at = self._seen_at.setdefault(token, self._polls)
        return token != self.token and self._polls - seen_at >= _BEATS_PER_LEASE

    def is_alone(self) -> bool:
        """Find out whether no other learner is running; see :func:`running`."""
        return running(self._store, self.lease_s, self.gone | {self.token}) is None

    def leave(self) -> None:
        """Release the number, so that the others no longer wait for this learner."""
        if self._stop.is_set():  # another program may have the number by now
            return
        self._stop.set()
        self._thread.join()
        name = f"{_PREFIX}/{self.number}.{self._term}"
        retries = self.patience if self.patience.limit_s < math.inf else self._stop
        with contextlib.suppress(Unreachable):
            patiently(lambda: self._store.drop(name), retries)

    # --- the thread ---

    def _run(self) -> None:
        while not self._stop.wait(self.lease_s / _BEATS_PER_LEASE):
            try:
                self._poll()
            except Unreachable as error:
                _log.debug("learner %d: %s", self.number, error)
            except BaseException as error:
                self.failure = error
                return

    def _poll(self) -> None:
        """Write this learner's heartbeat, and read the progress of the others."""
        begun, terms = time.monotonic(), _list_terms(self._store)
        if terms.get(self.number, self._term) > self._term:
            raise RuntimeError(
                f"Island: learner {self.number} was silent for so long that another "
                "program took its number. Start it again with an unused number."
            )
        self._pace = self._pace.after(self._report(), self.lease_s / _BEATS_PER_LEASE)
        self._write_heartbeat()
        terms.pop(self.number, None)
        others = _read_beats(self._store, terms)
        counted = {who: beat for who, beat in others.items() if beat.get("counts")}
        now = time.monotonic()
        self._update_hung(counted)
        for who, beat in counted.items():
            is_idle = beat.get("waits") or beat["token"] in self._hung
            sign_of_work = None if is_idle else beat.get("beats")
            progress = beat["token"], beat.get("steps"), sign_of_work
            if self._progress.get(who, (None,))[0] != progress:
                self._progress[who] = progress, now
        if self._is_counted:
            self._progress[self.number] = self._beats, now
        for who, (_, at) in self._progress.copy().items():
            # Keep a learner whose model update was merged during this poll.
            if who not in counted and at < begun:
                del self._progress[who]
        self._update_gone(others)

    def _write_heartbeat(self) -> None:
        with self._write_lock:
            self._beats += 1
            beat = self._identity | {"beats": self._beats, "counts": self._is_counted}
            text = json.dumps(beat | self._pace._asdict() | self._report()).encode()
            self._store.put(f"{_PREFIX}/{self.number}.{self._term}", text)

    def _update_hung(self, others: dict[int, dict[str, Any]]) -> None:
        """Find the learners whose process is alive, but has stopped to take steps."""
        steps_s = [beat.get("longest_step_s", 0.0) for beat in others.values()]
        longest_s = max([self._pace.longest_step_s, *steps_s])
        limit_s = max(_HUNG_LEASES * self.lease_s, _HUNG_STEPS * longest_s)
        hung = {k: x for k, x in others.items() if x.get("step_s", 0.0) > limit_s}
        for who, beat in hung.items():
            if beat["token"] not in self._hung:
                _log.warning(
                    "learner %d has taken no step for %.0f s, so the others go on "
                    "without it. A larger lease_s allows longer pauses.",
                    *(who, beat["step_s"]),
                )
        self._hung = {beat["token"] for beat in hung.values()}

    def _update_gone(self, others: dict[int, dict[str, Any]]) -> None:
        """Find silent learners.

        Silence is counted in polls, not seconds, because the store may be down.
        """
        living, self._polls = set(), self._polls + 1
        for who, said in others.items():
            beat, polls = self._silent_polls.get(said["token"], (-1, 0))
            polls = polls + 1 if beat == said.get("beats") else 0
            self._silent_polls[said["token"]] = said.get("beats"), polls
            if polls == 0:
                self._seen_at[said["token"]] = self._polls
            if polls < _BEATS_PER_LEASE:
                living.add(said["token"])
            elif polls == _BEATS_PER_LEASE:
                _log.warning("learner %d is silent. %s", who, describe_unsent(said))
        self.gone = frozenset(self._silent_polls.keys() - living)

    # --- numbers ---

    def _claim(self, wanted: int | None) -> tuple[int, int]:
        """Claim a learner number; return it with its term, which counts takeovers."""
        numbers = itertools.count() if wanted is None else itertools.repeat(wanted)
        for number in numbers:
            term = _list_terms(self._store).get(number, -1)
            holder = _read_beat(self._store, number, term) if term >= 0 else None
            if holder and holder["token"] == self._identity["token"]:
                # The number is already ours: an earlier reply was lost.
                return number, term
            if term >= 0 and not self._is_free(number, term, wait=wanted is not None):
                if wanted is None:
                    continue
                break
            name, text = f"{_PREFIX}/{number}.{term + 1}", json.dumps(self._identity)
            if not self._store.put(name, text.encode(), once=True):
                continue  # another program was quicker
            if _list_terms(self._store).get(number) == term + 1:
                if term >= 0:
                    self._store.drop(f"{_PREFIX}/{number}.{term}")
                if holder:
                    lost = describe_unsent(holder)
                    _log.warning("the previous learner %d died. %s", number, lost)
                return number, term + 1
        raise ValueError(
            f"Island: another learner {wanted} is training. Leave the number out, or "
            "choose a free one."
        )

    def _is_free(self, number: int, term: int, wait: bool) -> bool:
        """Find out whether the learner that has a number is gone."""
        before = _read_beat(self._store, number, term)
        if before is None or _has_died(before.get("process", "")):
            return True
        if not wait:
            return False
        deadline = time.monotonic() + self.lease_s / 2
        while time.monotonic() < deadline:
            time.sleep(self.lease_s / 50)
            current = _read_beat(self._store, number, term)
            if current != before:
                return current is None
        return True


def describe_unsent(said: dict[str, Any]) -> str:
    """Describe the work that is lost with a learner, from its last report."""
    return (
        f"At its last report it had {said.get('unsent_steps', 0)} unsent steps and a "
        f"residual of norm {said.get('residual', 0.0):.3g}."
    )


def _list_terms(store: Store) -> dict[int, int]:
    """Map each learner number in use to its newest term (count of takeovers)."""
    pairs = [name.split(".") for name in store.names(_PREFIX)]
    return dict(sorted((int(number), int(term)) for number, term in pairs))


def _read_beats(store: Store, terms: dict[int, int]) -> dict[int, dict[str, Any]]:
    """Read heartbeats, at the same time if the store can; leave out damaged ones."""
    names = [f"{_PREFIX}/{number}.{term}" for number, term in terms.items()]
    at_once = getattr(store, "get_all", None)
    blobs, beats = at_once(names) if at_once else map(store.get, names), {}
    for who, data in zip(terms, blobs, strict=True):
        with contextlib.suppress(ValueError):
            if isinstance(beat := json.loads(data or b""), dict) and "token" in beat:
                beats[who] = beat
    return beats


def _read_beat(store: Store, number: int, term: int) -> dict[str, Any] | None:
    return _read_beats(store, {number: term}).get(number)


def read_members(store: Store) -> dict[int, dict[str, Any]]:
    """Return the last heartbeat of every learner, by its number."""
    return _read_beats(store, _list_terms(store))


def running(store: Store, lease_s: float, ignored: Container[str] = ()) -> int | None:
    """Return the number of a learner whose process is running; ``None`` if none is.

    A process on this host is looked up. Others are watched until one writes a
    heartbeat, for at most half a lease.

    Args:
        store: the store that the learners share.
        lease_s: the length of a lease, for heartbeats that do not state theirs.
        ignored: tokens of programs that do not count.
    """
    begun, first = time.monotonic(), None
    while True:
        beats = {
            who: beat
            for who, beat in read_members(store).items()
            if beat["token"] not in ignored and not _has_died(beat.get("process", ""))
        }
        first = first or beats
        for who, beat in beats.items():
            if _is_local(beat.get("process", "")) or beat != first.get(who):
                return who
        leases = [beat.get("lease_s", lease_s) for beat in beats.values()]
        if not beats or time.monotonic() > begun + max(leases) / 2:
            return None
        time.sleep(min(lease_s / 50, 1.0))


def _process_identity() -> str:
    """Identify this process on its host; empty if others cannot look it up."""
    if not sys.platform.startswith("linux"):
        return ""
    if os.readlink("/proc/self") != str(os.getpid()):  # /proc of another namespace
        return ""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    start_time = Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19]
    return f"{boot} {os.readlink('/proc/self/ns/pid')} {os.getpid()} {start_time}"


def _is_local(process: str) -> bool:
    """Whether a process ran on this host since it was booted."""
    return bool(process) and process.split()[:2] == _process_identity().split()[:2]


def _has_died(process: str) -> bool:
    """Whether a process ran on this host and has ended."""
    if not _is_local(process):
        return False
    *_, pid, start_time = process.split()
    try:
        stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return True
    return stat[19] != start_time or stat[0] == "Z"
