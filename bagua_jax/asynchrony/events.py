"""The log of an asynchronous run: its exchanges, their staleness, and a replay."""

import collections
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from bagua_jax.asynchrony.replica import Moment, Replica

__all__ = ["Event", "Log", "between", "event", "read", "replay", "staleness", "write"]


class Event(NamedTuple):
    """One exchange, as seen by one of its workers.

    A worker takes part in one exchange at a time. Its local steps and its events, in
    the order in which they were written, therefore determine every change of its
    parameters.
    """

    worker: int
    exchange: int  # the same number for all participants
    workers: tuple[int, ...]  # participants; in a pair the initiator comes first
    snapshot: int  # local steps that had ended when the snapshot was taken
    apply: int  # local steps that had ended when the correction was added
    in_step: bool  # whether a step was running when the correction was added
    snapshot_s: float = math.nan  # Unix time
    apply_s: float = math.nan


def between(
    worker: int, exchange: int, workers: tuple[int, ...], taken: Moment, added: Moment
) -> Event:
    """Return the event of an exchange.

    ``taken`` is when the snapshot was taken, and ``added`` is when the correction was
    added to the parameters.
    """
    return Event(
        worker,
        exchange,
        workers,
        snapshot=taken.steps,
        apply=added.steps,
        in_step=added.in_step,
        snapshot_s=taken.seconds,
        apply_s=added.seconds,
    )


class Log(Protocol):
    """The destination of events: a text file, or an object that acts like one."""

    def write(self, text: str, /) -> Any:
        """Append a text."""

    def flush(self) -> None:
        """Flush the written text."""


def write(file: Log, event: Event) -> None:
    """Append an event to a JSON Lines file, and flush it to the kernel."""
    file.write(json.dumps(event._asdict()) + "\n")
    file.flush()


def read(path: Path) -> list[Event]:
    """Read the events of one worker; an incomplete last line is ignored.

    Raises:
        ValueError: if another line is not an event; the message names it.
    """
    *lines, _ = path.read_text(encoding="utf-8").split("\n")
    events = []
    for number, line in enumerate(lines, 1):
        try:
            events.append(event(json.loads(line)))
        except (ValueError, TypeError, KeyError):
            raise ValueError(
                f"asynchrony.read: {path}, line {number}, is not a valid event, so the "
                "file was altered. Later lines cannot be trusted."
            ) from None
    return events


def event(fields: Mapping[str, Any]) -> Event:
    """Parse an event that :func:`write` wrote; other keys are ignored."""
    required = set(Event._fields) - set(Event._field_defaults)
    names = [name for name in Event._fields if name in fields or name in required]
    found = Event(**{name: fields[name] for name in names})
    return found._replace(workers=tuple(found.workers))


def staleness(events: Iterable[Event]) -> dict[int, int]:
    """Count the exchanges by their staleness.

    Args:
        events: the events of one or several workers.

    Returns:
        The number of exchanges for each staleness, in ascending order. The staleness is
        the number of steps that ended between taking the snapshot and adding the
        correction.

    Example:
        >>> late = Event(0, 1, (0, 1), snapshot=3, apply=5, in_step=True)
        >>> staleness([late, late._replace(apply=3)])
        {0: 1, 2: 1}
    """
    counts = collections.Counter(event.apply - event.snapshot for event in events)
    return dict(sorted(counts.items()))


def replay(
    events: Mapping[int, Sequence[Event]],
    replicas: Mapping[int, Replica],
    local_step: Callable[[int, Any], Any],
    exchange: Callable[[int, tuple[int, ...], list[Any]], list[Any]],
    steps: Mapping[int, int],
) -> None:
    """Repeat a run of many processes in one process, in the recorded order.

    Every local step, snapshot and correction happens in the recorded order, so the
    replicas end with the same values as in the run. They are equal bit for bit if
    ``exchange`` adds in the same order as the run did (a pair always does), and
    otherwise up to the rounding of its sums.

    Args:
        events: the events of each worker, in order.
        replicas: the replica of each worker, with the initial parameters; they are
            changed.
        local_step: ``(worker, params) -> new params``; called in each worker's order of
            steps, so that it can carry the optimizer's state.
        exchange: ``(number, workers, snapshots) -> corrections``, one for each of the
            workers; called in an order in which the exchanges can have happened.
        steps: local steps of each worker in the whole run.

    Raises:
        ValueError: if an exchange is missing from the log of a participant, for example
            after a fault. Only exchanges that all participants logged can be replayed.
    """
    running_steps: dict[int, Any] = {}  # worker -> parameters at the start of its step

    def advance_to(worker: int, count: int, in_step: bool) -> None:
        replica = replicas[worker]
        while replica.steps < count or (in_step and worker not in running_steps):
            start = running_steps.pop(worker, None)
            start = replica.begin() if start is None else start
            if replica.steps < count:
                replica.end(start, local_step(worker, start))
            else:
                running_steps[worker] = start

    queues = {worker: collections.deque(own) for worker, own in events.items()}
    snapshots: dict[int, dict[int, Any]] = collections.defaultdict(dict)
    corrections: dict[int, dict[int, Any]] = {}
    while any(queues.values()):
        made_progress = False
        for worker, queue in queues.items():
            while queue:
                event = queue[0]
                offered = snapshots[event.exchange]
                if worker not in offered:
                    advance_to(worker, event.snapshot, in_step=False)
                    offered[worker] = replicas[worker].snapshot()[0]
                    made_progress = True
                if len(offered) < len(event.workers):
                    break
                if event.exchange not in corrections:
                    models = [offered[w] for w in event.workers]
                    results = exchange(event.exchange, event.workers, models)
                    corrections[event.exchange] = dict(
                        zip(event.workers, results, strict=True)
                    )
                advance_to(worker, event.apply, event.in_step)
                replicas[worker].apply(corrections[event.exchange].pop(worker))
                queue.popleft()
                made_progress = True
        if not made_progress:
            stuck = next(queue[0] for queue in queues.values() if queue)
            raise ValueError(
                f"replay: worker {stuck.worker} was in exchange {stuck.exchange} with "
                f"workers {stuck.workers}, but not all of them logged that exchange. A "
                "run in which a worker died cannot be replayed."
            )
    for worker, count in steps.items():
        advance_to(worker, count, in_step=False)
