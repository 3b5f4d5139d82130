"""Membership of islands: learners take numbers, and report their progress."""

import contextlib
import itertools
import json
import logging
import os
import secrets
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bagua_jax.asynchrony.stores import Store, Unreachable, patiently

_log = logging.getLogger("bagua_jax.asynchrony.members")  # users configure this name
_PREFIX = "learners"
_BEATS_PER_LEASE = 8  # heartbeats per lease


class Members:
    """A learner's number, and the other learners that are training.

    A learner writes the heartbeat ``learners/NUMBER.TERM`` eight times per lease. It
    shows that the process is alive, and how many steps it has taken. TERM is a counter
    that increases when another program takes the number, so that if two programs
    request the same number, exactly one gets it.

    Other learners watch its step count, using their own clocks. They stop waiting for a
    learner that takes no step for a lease, even if its process is alive.

    Args:
        store: the store that the learners share.
        number: the number to take; ``None`` for the first free one.
        lease_s: the length of a lease: the seconds without a step after which others
            stop waiting for a learner.
        report: returns statistics for the heartbeat, such as the steps taken.

    Raises:
        ValueError: if another learner trains with that number.

    Attributes:
        token: this program's ID. A program that later takes over its number has a
            different token.
        is_named: whether the program asked for a specific number.
        gone: tokens of the programs that have left, or have been silent for a lease.
    """

    def __init__(
        self,
        store: Store,
        number: int | None,
        lease_s: float,
        report: Callable[[], dict[str, Any]],
    ):
        self._store, self._lease_s, self._report = store, lease_s, report
        self.token, self.gone = secrets.token_hex(4), frozenset[str]()
        # Maps each token to its last heartbeat count, and to the number of polls since
        # that count changed.
        self._silent_polls: dict[str, tuple[Any, int]] = {}
        self._write_lock, self.is_named = threading.Lock(), number is not None
        self._identity = {"token": self.token, "process": _process_identity()}
        self._beats, self._is_counted = 0, False
        self._progress: dict[int, tuple[Any, float]] = {}  # learner -> (progress, time)
        self.failure: BaseException | None = None
        self._stop = threading.Event()
        self.number, self._term = patiently(lambda: self._claim(number), self._stop)
        patiently(self._poll, self._stop)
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
        since = time.monotonic() - self._lease_s * (1 - 1 / _BEATS_PER_LEASE)
        left = [at - since for _, at in self._progress.copy().values() if at > since]
        return min([self._lease_s / _BEATS_PER_LEASE, *left])

    def training(self) -> set[int]:
        """Return the numbers of the learners that made progress within a lease."""
        since = time.monotonic() - self._lease_s * (1 - 1 / _BEATS_PER_LEASE)
        return {who for who, (_, at) in self._progress.copy().items() if at > since}

    def heard(self, who: int) -> None:
        """Restart a learner's lease, because its model update was just merged.

        The learner only begins its next steps now.
        """
        self._progress[who] = self._progress.get(who, (None,))[0], time.monotonic()

    def leave(self) -> None:
        """Release the number, so that the others no longer wait for this learner."""
        self._stop.set()
        self._thread.join()
        with contextlib.suppress(Unreachable):
            self._store.drop(f"{_PREFIX}/{self.number}.{self._term}")

    # --- the thread ---

    def _run(self) -> None:
        while not self._stop.wait(self._lease_s / _BEATS_PER_LEASE):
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
        self._write_heartbeat()
        terms.pop(self.number, None)
        read = {who: _read_beat(self._store, who, term) for who, term in terms.items()}
        others = {who: beat for who, beat in read.items() if beat is not None}
        counted = {who: beat for who, beat in others.items() if beat.get("counts")}
        now = time.monotonic()
        for who, beat in counted.items():
            progress = beat["token"], beat.get("steps")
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
            text = json.dumps(beat | self._report()).encode()
            self._store.put(f"{_PREFIX}/{self.number}.{self._term}", text)

    def _update_gone(self, others: dict[int, dict[str, Any]]) -> None:
        """Find silent learners.

        Silence is counted in polls, not seconds, because the store may be down.
        """
        living = set()
        for who, said in others.items():
            beat, polls = self._silent_polls.get(said["token"], (-1, 0))
            polls = polls + 1 if beat == said.get("beats") else 0
            self._silent_polls[said["token"]] = said.get("beats"), polls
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
        deadline = time.monotonic() + self._lease_s / 2
        while time.monotonic() < deadline:
            time.sleep(self._lease_s / 50)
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


def _read_beat(store: Store, number: int, term: int) -> dict[str, Any] | None:
    found = store.get(f"{_PREFIX}/{number}.{term}")
    return None if found is None else json.loads(found)


def read_members(store: Store) -> dict[int, dict[str, Any]]:
    """Return the last heartbeat of every learner, by its number."""
    found = {
        who: _read_beat(store, who, term) for who, term in _list_terms(store).items()
    }
    return {who: beat for who, beat in found.items() if beat is not None}


def _process_identity() -> str:
    """Identify this process on its host; empty if others cannot look it up."""
    if not sys.platform.startswith("linux"):
        return ""
    if os.readlink("/proc/self") != str(os.getpid()):  # /proc of another namespace
        return ""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    start_time = Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19]
    return f"{boot} {os.readlink('/proc/self/ns/pid')} {os.getpid()} {start_time}"


def _has_died(process: str) -> bool:
    """Whether a process ran on this host and has ended."""
    if not process or process.split()[:2] != _process_identity().split()[:2]:
        return False
    *_, pid, start_time = process.split()
    try:
        stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return True
    return stat[19] != start_time or stat[0] == "Z"
