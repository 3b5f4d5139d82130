"""Moves and records as the store holds them, and checksums that reveal damage."""

import functools
import json
import logging
import os
import zlib
from bisect import bisect
from collections.abc import Sequence
from typing import Any, NamedTuple

from bagua_jax.asynchrony.hub import _ADDRESS, open_store
from bagua_jax.asynchrony.stores import Folder, Store

_log = logging.getLogger("bagua_jax.asynchrony.chain")  # users configure this name
_CHECK = "#crc32"  # the key of a JSON object's checksum


class Dropped(Exception):
    """A blob is not in the store. The argument is its name."""


class Damaged(ValueError):
    """A blob is empty, short or altered."""

    @classmethod
    def of(cls, name: str, data: Any) -> "Damaged":
        """Describe a blob that has failed a check."""
        fault = f"short or altered ({len(data):,} bytes)" if len(data) else "empty"
        return cls(f"{name} is {fault}")


class Move(NamedTuple):
    """A move (one learner's model update), as described by its name in the store."""

    learner: int
    count: int  # position among this learner's moves, from 1
    base: int  # the version that the learner started from
    size: float  # steps, samples or tokens in the move
    is_last: bool = False  # its learner has left, and waits for no version
    step: int | None = None  # the run's step at its end, if the name states that
    norm: float = 0.0  # per round of local steps; 0 if it is unknown

    @staticmethod
    @functools.lru_cache(maxsize=1 << 12)  # the same names are listed repeatedly
    def of(name: str) -> "Move":
        """Parse the name of a move's blob."""
        numbers: list[Any] = [
            int(word) if word.isdigit() else float(word.replace("p", "."))
            for word in name.removesuffix(".last").split(".")[1:]
        ]
        learner, count, base, size, *notes = numbers
        return Move(learner, count, base, size, name.endswith(".last"), *notes)

    @property
    def name(self) -> str:
        """The name of the blob."""
        notes = () if self.step is None else (self.step, self.norm)
        numbers = self.learner, self.count, self.base, self.size, *notes
        words = (str(x).replace(".", "p").replace("+", "") for x in numbers)
        return ".".join(["move", *words]) + ".last" * self.is_last


class Record(NamedTuple):
    """The moves that turned one version of the outer model into the next."""

    version: int  # the version before the moves were merged
    moves: tuple[Move, ...]  # empty if all moves were refused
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
        moves = sorted(map(Move.of, _of_kind(names, "move")))
        return cls(moves, set(numbered(names, "round")), numbered(names, "state"))

    @property
    def newest(self) -> int:
        """The newest version that can be built from these blobs; -1 if none."""
        return max([*self.states, max(self.rounds, default=-2) + 1])

    @property
    def awaits_state(self) -> bool:
        """Whether the older state was dropped for room, and a new one can be saved.

        Only then does a store have records from before its only state.
        """
        if len(self.states) != 1 or not self.rounds:
            return False
        return min(self.rounds) < self.states[0] < self.newest


def _of_kind(names: Sequence[str], word: str) -> Sequence[str]:
    # "/" follows "." in ASCII, so the slice has all names that start with "word."
    return names[bisect(names, f"{word}.") : bisect(names, f"{word}/")]


def numbered(names: Sequence[str], word: str) -> list[int]:
    """Return the sorted numbers K of the blobs ``word.K`` among sorted names."""
    ends = (name[len(word) + 1 :] for name in _of_kind(names, word))
    return sorted(int(end) for end in ends if end.isdigit())


def seal(fields: dict[Any, Any]) -> bytes:
    """Encode a JSON object with its checksum."""
    check = zlib.crc32(json.dumps(fields).encode())
    return json.dumps(fields | {_CHECK: check}).encode()


def unseal(name: str, data: bytes) -> dict[str, Any]:
    """Decode a JSON object, and verify its checksum if it has one.

    Raises:
        Damaged: naming the blob.
    """
    try:
        fields = json.loads(data)
        check = fields.pop(_CHECK, None)
    except (ValueError, AttributeError, TypeError):
        raise Damaged.of(name, data) from None
    if check not in (None, zlib.crc32(json.dumps(fields).encode())):
        raise Damaged.of(name, data)
    return fields


def open_for_reading(
    where: str | os.PathLike[str] | Store, secret: bytes | None = None
) -> Store:
    """Open a store like ``open_store``, but create and delete nothing."""
    if isinstance(where, str | os.PathLike):
        text = os.fspath(where)
        if "://" not in text and not _ADDRESS.fullmatch(text):
            return Folder(where, prepare=False)
    return open_store(where, secret)


def read_fields(store: Store, place: str) -> dict[int, dict[str, Any]]:
    """Read all whole records of a fragment, by version and in order."""
    found: dict[int, dict[str, Any]] = {}

    def read(name: str) -> dict[str, Any]:
        data = store.get(name)
        try:
            return {} if data is None else unseal(name, data)
        except Damaged as error:
            _log.warning("%s, so its records are left out.", error)
            return {}

    names = store.names(place)
    # Read the oldest history first, so that a record that was written again later is
    # ignored.
    for end in numbered(names, "history"):
        for version, record in read(f"{place}/history.{end}").items():
            found.setdefault(int(version), record)
    for version in numbered(names, "round"):
        if version not in found and (record := read(f"{place}/round.{version}")):
            found[version] = record
    return dict(sorted(found.items()))


def read_records(
    store: str | os.PathLike[str] | Store, fragment: int = 0
) -> list[Record]:
    """Read which moves made each version of a run, and when.

    Args:
        store: the run's store, as :class:`Island` takes it; the run may be active.
        fragment: the index of a fragment of the model.

    Returns:
        All records, in order. ``virtual.recorded_islands`` turns them into a schedule.
        If the store holds no run, the list is empty and a warning is logged.
    """
    opened = open_for_reading(store)
    found = read_fields(opened, str(fragment))
    if not found and opened.get("facts") is None:
        _log.warning("read_records: no islands have used %s.", store)
    return [
        Record(k, tuple(map(Move.of, x["moves"])), x["by"], x["seconds"])
        for k, x in found.items()
    ]
