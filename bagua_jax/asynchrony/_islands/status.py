"""The current status of a run of islands, read from its store alone.

No learner is contacted, so this also works while every learner hangs.
"""

import collections
import math
import os
import time
from typing import Any, Literal, NamedTuple

from bagua_jax.asynchrony._islands.members import read_members
from bagua_jax.asynchrony._islands.records import (
    Move,
    numbered,
    open_for_reading,
    read_fields,
)
from bagua_jax.asynchrony._islands.states import places
from bagua_jax.asynchrony.stores import Store

_RECENT_VERSIONS = 20


class LearnerStatus(NamedTuple):
    """The status of one learner.

    Attributes:
        learner: the learner's number.
        state: ``"trains"``; ``"waits"``: its process is alive but takes no step;
            ``"silent"``: it has not reported; ``"left"``: it released its number.
        steps: local steps since it joined.
        steps_per_s: its current speed.
        waited_s: seconds that its steps have waited for exchanges.
        moves: how many of its moves (parameter changes) were merged into the most
            recent versions of the outer model.
        latest: the largest delay of these moves, in versions.
        unsent_steps: steps that are not yet part of a move; lost if the learner has
            died.
        residual: norm of the unsent compression error; also lost if it has died.
        norm: norm of its newest move in the most recent versions; ``None`` if unknown.
        loss: the loss that it last passed to ``Island.step``; ``None`` if none.
        refused: how many of its moves in the most recent versions were refused.
    """

    learner: int
    state: Literal["trains", "waits", "silent", "left"]
    steps: int
    steps_per_s: float
    waited_s: float
    moves: int
    latest: int
    unsent_steps: int = 0
    residual: float = 0.0
    norm: float | None = None
    loss: float | None = None
    refused: int = 0


class RunStatus(NamedTuple):
    """The status of a run.

    Attributes:
        version: the version of the outer model.
        age_s: seconds since this version was decided.
        every_s: mean seconds between the most recent versions.
        recent: number of versions in this mean.
        learners: all learners that are present, or have moves in the most recent
            versions.
        saved: the versions of the saved states. ``read_model`` and ``rewind`` take
            these, and all versions from the second newest of them on.
    """

    version: int
    age_s: float
    every_s: float
    recent: int
    learners: list[LearnerStatus]
    saved: tuple[int, ...] = ()


def read_status(
    store: str | os.PathLike[str] | Store, wait_s: float = 3.0
) -> RunStatus:
    """Return the status of the learners and the progress of the outer model.

    Args:
        store: the run's store, as :class:`Island` takes it.
        wait_s: seconds to watch the learners. It should be longer than a step, and
            longer than an eighth of the learners' ``lease_s``, which is the time
            between their heartbeats.

    Example:
        >>> import tempfile
        >>> from bagua_jax.asynchrony import Folder
        >>> read_status(Folder(tempfile.mkdtemp()), wait_s=0.0).version
        0
    """
    store = open_for_reading(store)
    before, begun = read_members(store), time.monotonic()
    time.sleep(wait_s)
    now, passed_s = read_members(store), time.monotonic() - begun
    fragments = [_recent_records(store, place) for place in places(store)] or [{}]
    last, (norms, refused) = fragments[0], _norms_and_refusals(fragments)
    moves, latest = collections.Counter[int](), collections.Counter[int]()
    for version, record in last.items():
        for move in map(Move.of, record["moves"]):
            moves[move.learner] += 1
            latest[move.learner] = max(latest[move.learner], version - move.base)
    learners = []
    for who in sorted(now.keys() | moves.keys() | refused.keys()):
        heartbeat = now.get(who, {})
        earlier = before.get(who, {})
        steps = heartbeat.get("steps", 0)
        taken = steps - earlier.get("steps", 0)
        if not heartbeat:
            state = "left"
        elif heartbeat == earlier:
            state = "silent"
        else:
            state = "trains" if taken else "waits"
        # Measure the time with the learner's clock, because a heartbeat is read some
        # time after it was written.
        took_s = heartbeat.get("age_s", passed_s) - earlier.get("age_s", 0.0)
        rate = taken / took_s if taken > 0 and took_s > 0 else 0.0
        waited_s = heartbeat.get("waited_s", 0.0)
        facts = steps, rate, waited_s, moves[who], latest[who]
        unsent = heartbeat.get("unsent_steps", 0), heartbeat.get("residual", 0.0)
        health = norms.get(who), heartbeat.get("loss"), refused[who]
        learners.append(LearnerStatus(who, state, *facts, *unsent, *health))
    names = store.names("0")
    saved = tuple(sorted({*numbered(names, "kept"), *numbered(names, "state")}))
    if not last:
        return RunStatus(0, 0.0, 0.0, 0, learners, saved)
    times = [record["seconds"] for record in last.values()]
    age_s = max(time.time() - times[-1], 0.0)
    every_s = (times[-1] - times[0]) / max(len(last) - 1, 1)
    return RunStatus(max(last) + 1, age_s, every_s, len(last), learners, saved)


def _recent_records(store: Store, place: str) -> dict[int, dict[str, Any]]:
    return dict(list(read_fields(store, place).items())[-_RECENT_VERSIONS:])


def _norms_and_refusals(
    fragments: list[dict[int, dict[str, Any]]],
) -> tuple[dict[int, float], collections.Counter[int]]:
    """Return each learner's newest norm over all fragments, and its refused moves."""
    norms, refused = dict[int, float](), collections.Counter[int]()
    for records in fragments:
        newest = {}
        for record in records.values():
            outliers = [Move.of(name) for name in record.get("refused", ())]
            refused.update(move.learner for move in outliers)
            moves = [*map(Move.of, record["moves"]), *outliers]
            newest |= {x.learner: x.norm for x in moves if x.step is not None}
        norms |= {k: math.hypot(norms.get(k, 0.0), x) for k, x in newest.items()}
    return norms, refused
