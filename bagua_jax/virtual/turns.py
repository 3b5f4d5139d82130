"""Convert a schedule to the table that a compiled program scans."""

import dataclasses
from typing import Any

import jax
import numpy as np
from numpy.typing import ArrayLike

from bagua_jax._internal.arguments import require
from bagua_jax.virtual.schedules import Schedule

__all__ = ["Turns", "turns"]


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Turns:
    """A padded table: P turns, up to G updates per turn, up to W messages per update.

    A turn is one iteration of the scan. Its messages are computed at once, because none
    of them reads a version that the turn writes. Versions of the model are kept in a
    few reusable slots.

    Attributes:
        worker: [P, G, W] int32; -1 for padding.
        count: [P, G, W] int32, the worker's job.
        source: [P, G, W] int32, the slot of the version that is read.
        weight: [P, G, W] float32.
        staleness: [P, G, W] int32.
        again: [P, G, W] int32, number of earlier messages of that worker in the update.
        target: [P, G] int32, the slot for the new version; ``slots`` if it is not read
            again.
        updates: [P] int32, number of updates in the turn.
        done: [P] int32, total number of updates done when the turn ends.
        report: [R] int32, numbers of updates after which the loss is evaluated.
        slots: maximum number of versions that are stored at the same time; static.
        passes: maximum number of messages of one worker in an update; static.
        uniform: whether all updates have W messages of equal weight; static.
    """

    worker: Any
    count: Any
    source: Any
    weight: Any
    staleness: Any
    again: Any
    target: Any
    updates: Any
    done: Any
    report: Any
    slots: int = dataclasses.field(metadata={"static": True})
    passes: int = dataclasses.field(metadata={"static": True})
    uniform: bool = dataclasses.field(metadata={"static": True})


def turns(schedule: Schedule, report: ArrayLike = (), most: int = 1) -> Turns:
    """Group the updates of a schedule into turns, and assign a slot to each version.

    A turn is one iteration of the compiled scan. A slot is a reusable buffer that holds
    one version of the model.

    Args:
        schedule: a schedule of any scheme.
        report: numbers of updates after which the loss is evaluated, 0 to K, such as
            ``schedule.updates_by(seconds)``.
        most: maximum number of updates in a turn, whose messages are computed at once.
            It does not change the result. On CPU 1 is fastest, because the messages of
            several updates do not fit into the caches.

    Raises:
        ValueError: if a number in report is not in the schedule.

    Example (three workers, whose first messages are computed at once):
        >>> from bagua_jax import virtual
        >>> s = virtual.asynchronous(np.array([[2.0, 2.0], [2.5, 2.0], [3.0, 2.0]]))
        >>> table = turns(s, most=32)
        >>> table.updates.tolist(), table.slots
        ([3, 1], 1)
    """
    total, width = schedule.worker.shape
    report = np.asarray(report, np.int32).reshape(-1)
    valid = (report >= 0) & (report <= total)
    rule = f"turns: report must have numbers of updates from 0 to {total}"
    require(valid.all(), rule, report[~valid].tolist())
    require(most >= 1, "turns: most must be at least 1", most)

    present = schedule.worker >= 0
    bounds = _turn_boundaries(schedule, set(report.tolist()), most)
    sizes = np.diff(bounds)
    turn = np.repeat(np.arange(len(sizes)), sizes)
    slot, slots = _assign_slots(schedule, turn)
    again = _earlier_messages(schedule.worker)

    place = turn, np.arange(total) - bounds[turn]
    groups = len(sizes), int(sizes.max())

    def pad(column, fill=0):
        dtype = np.float32 if column.dtype.kind == "f" else np.int32
        out = np.full((*groups, *column.shape[1:]), fill, dtype)
        out[place] = column
        return out

    return Turns(
        worker=pad(schedule.worker, -1),
        count=pad(np.maximum(schedule.count, 0)),
        source=pad(np.where(present, slot[schedule.read], 0)),
        weight=pad(schedule.weight),
        staleness=pad(np.maximum(schedule.staleness, 0)),
        again=pad(again),
        target=pad(slot[1:], slots),
        updates=sizes.astype(np.int32),
        done=bounds[1:].astype(np.int32),
        report=report,
        slots=slots,
        passes=int(again.max()) + 1,
        uniform=bool((schedule.weight == np.float32(1 / width)).all()),
    )


def _turn_boundaries(schedule: Schedule, report: set[int], most: int) -> np.ndarray:
    """Group updates into scan iterations greedily, which gives the fewest iterations.

    A message may be computed at any time after its version of the model exists, and
    before it is merged. It must also come after the worker's previous message, because
    workers have their own state.
    """
    present = schedule.worker >= 0
    needs = np.where(present, schedule.read, 0).max(1)  # versions that must exist
    update, lane = np.nonzero(present)
    worker, count = schedule.worker[update, lane], schedule.count[update, lane]
    order = np.lexsort((count, worker))
    same = np.diff(worker[order]) == 0
    before, after = update[order][:-1][same], update[order][1:][same]
    np.maximum.at(needs, after, np.where(before < after, before + 1, 0))

    bounds, first = [0], 0
    for k, need in enumerate(needs.tolist()):
        if k > first and (need > first or k in report or k - first >= most):
            bounds.append(k)
            first = k
    return np.array([*bounds, len(needs)])


def _assign_slots(schedule: Schedule, turn: np.ndarray) -> tuple[np.ndarray, int]:
    """Assign a buffer (slot) to each model version, for as long as it is still read.

    Returns:
        The slot of each version, [K + 1], and the number of slots. A version that is
        never read gets an index one past the last slot.
    """
    total = len(turn)
    update, lane = np.nonzero(schedule.worker >= 0)
    last = np.full(total + 1, -1)  # the last turn that reads each version
    np.maximum.at(last, schedule.read[update, lane], turn[update])
    slot, free, used = np.full(total + 1, -1), [], 0
    ends: dict[int, list[int]] = {}
    # Version v is written in the scan iteration of update v - 1, after all reads of
    # that iteration. So it can reuse the slots that this iteration reads for the last
    # time.
    for version, end in enumerate(last.tolist()):
        if version:
            free += ends.pop(int(turn[version - 1]), ())
        if end >= 0:
            if not free:
                free, used = [used], used + 1
            slot[version] = free.pop()
            ends.setdefault(end, []).append(int(slot[version]))
    return np.where(slot < 0, used, slot), used


def _earlier_messages(worker: np.ndarray) -> np.ndarray:
    """Count a worker's earlier messages in an update; they are in adjacent columns."""
    again = np.zeros_like(worker)
    for lane in range(1, worker.shape[1]):
        same = (worker[:, lane] == worker[:, lane - 1]) & (worker[:, lane] >= 0)
        again[:, lane] = np.where(same, again[:, lane - 1] + 1, 0)
    return again
