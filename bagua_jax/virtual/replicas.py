"""Simulate workers with their own models, which are averaged during local steps."""

import collections
import enum
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
import optax
from numpy.typing import ArrayLike

import bagua_jax
from bagua_jax._internal.arguments import require, require_within
from bagua_jax.topologies import Topology
from bagua_jax.virtual.simulation import Local, Trained

if TYPE_CHECKING:  # a run on a clock would import all of that package
    import bagua_jax.asynchrony
    from bagua_jax.asynchrony.events import Event

__all__ = ["Exchanges", "Kind", "pairs", "recorded", "rounds", "simulate_replicas"]


class Kind(enum.IntEnum):
    """The kind of an event that affects a worker's model."""

    SNAPSHOT = 0  # a copy of the model is sent to the other workers of an exchange
    MEET = 1  # the last snapshot of an exchange arrives
    APPLY = 2  # the correction (mean - own snapshot) is added to the model
    STEP = 3  # a local step ends, and the next one starts


class Exchanges(NamedTuple):
    """The E events of the workers' models, in order; G exchanges of M workers each.

    Attributes:
        time: [E] virtual seconds, not decreasing.
        kind: [E] the :class:`Kind` of each event.
        worker: [E] the worker whose model the event affects; -1 for ``MEET``.
        number: [E] index of the worker's step, or of the exchange, from 0.
        members: [G, M] the workers of each exchange.
    """

    time: np.ndarray
    kind: np.ndarray
    worker: np.ndarray
    number: np.ndarray
    members: np.ndarray

    @property
    def staleness(self) -> dict[int, int]:
        """Number of corrections by staleness, in local steps since the snapshot."""
        ended, sent = collections.Counter(), {}
        found = collections.Counter()
        for kind, worker in zip(self.kind.tolist(), self.worker.tolist(), strict=True):
            if kind == Kind.STEP:
                ended[worker] += 1
            elif kind == Kind.SNAPSHOT:
                sent[worker] = ended[worker]
            elif kind == Kind.APPLY:
                found[ended[worker] - sent[worker]] += 1
        return dict(sorted(found.items()))

    def events_by(self, seconds: ArrayLike) -> np.ndarray:
        """Return the number of events up to and including each time."""
        return np.searchsorted(self.time, seconds, side="right")

    def step_seconds(self, n: int) -> np.ndarray:
        """Return the duration of each worker's steps, [n, T], for use in other schemes.

        T is the number of steps that all workers have.
        """
        steps = self.kind == Kind.STEP
        ends = [self.time[steps & (self.worker == worker)] for worker in range(n)]
        least = min(map(len, ends))
        return np.diff(np.stack([own[:least] for own in ends]), prepend=0.0)


_EventRow = tuple[float, int, int, int]  # time, kind, worker, number


def rounds(trip: ArrayLike, seconds: float, rest: float = 0.0) -> Exchanges:
    r"""Average all models in the background, round after round.

    In a round every worker sends a snapshot y of its model x and continues to train.
    When the mean :math:`\bar y` of the snapshots arrives, the worker applies
    :math:`x \leftarrow x + \bar y - y`. ``bagua-jax async`` does the same.

    Args:
        trip: [n, T] seconds of local steps.
        seconds: duration of a round, such as ``network.all_reduce(...).seconds``.
        rest: seconds between rounds.

    Example (two steps end during each round):
        >>> rounds(np.ones((2, 6)), seconds=2.2, rest=0.3).staleness
        {2: 4}
    """
    trip = _checked_durations(trip)
    require_within("rounds", "seconds", seconds, 0)
    rule = "rounds: seconds + rest must be above 0"
    require(seconds + rest > 0, rule, seconds + rest)
    n, end = len(trip), trip.sum(1).min()
    all_workers = tuple(range(n))
    starts = np.arange(0, end - seconds, seconds + rest).tolist()
    return _interleave_events(trip, [(t, t + seconds, all_workers) for t in starts])


def pairs(
    trip: ArrayLike,
    rng: np.random.Generator,
    seconds: float = 0.0,
    rest: float | None = None,
    topology: Topology | None = None,
) -> Exchanges:
    """Average two models at a time, while all workers train (AD-PSGD).

    A worker that starts an exchange picks a random neighbour that is not busy with
    another exchange. If there is none, it continues without an exchange.

    Args:
        trip: [n, T] seconds of local steps.
        rng: the random generator that draws the pairs.
        seconds: duration of an exchange; 0 is the atomic average of the paper.
        rest: mean seconds between the exchanges that a worker starts (exponentially
            distributed). By default a worker starts an exchange at the end of each
            step, and averages before it adds that step, as in the paper.
        topology: a fixed graph of the neighbours. By default all workers are
            neighbours.

    References:
        Lian et al., `Asynchronous Decentralized Parallel Stochastic Gradient Descent`,
        2018.

    Example:
        >>> found = pairs(np.ones((4, 3)), np.random.default_rng(0))
        >>> len(found.members), found.staleness
        (12, {0: 24})
    """
    trip = _checked_durations(trip)
    require_within("pairs", "seconds", seconds, 0)
    n, ends = len(trip), np.cumsum(trip, 1)
    end = ends[:, -1].min()
    if rest is None:
        attempts = ends
    else:
        require(rest > 0, "pairs: rest must be above 0 seconds, or None", rest)
        total = int(end / rest + 10 * (end / rest) ** 0.5 + 20)
        attempts = np.cumsum(rest * rng.standard_exponential((n, total)), 1)
    linked = ~np.eye(n, dtype=bool)
    if topology is not None:
        rule = f"pairs: topology must have as many workers as the trip, {n}"
        require(topology.n == n, rule, topology.n)
        require(
            len({*topology.steps}) <= 1,
            "pairs: topology must have the same graph in every step",
            topology.name,
            "Pass a fixed graph, such as topologies.ring(n), or None for any pair.",
        )
        linked &= topology.mixing_matrix(0) > 0
    neighbours = [np.flatnonzero(row) for row in linked]
    # free[i] is the time at which worker i's last exchange ends.
    free, exchanges = np.zeros(n), []
    who, which = np.nonzero(attempts <= end)
    times = attempts[who, which]
    for k in np.lexsort((who, times)).tolist():
        now, worker = float(times[k]), int(who[k])
        others = neighbours[worker][free[neighbours[worker]] <= now]
        if free[worker] <= now and len(others):
            other = int(rng.choice(others))
            free[[worker, other]] = now + seconds
            exchanges.append((now, now + seconds, (worker, other)))
    return _interleave_events(trip, exchanges)


def recorded(events: Mapping[int, Sequence["bagua_jax.asynchrony.Event"]]) -> Exchanges:
    """Replay a run of ``bagua-jax async`` in virtual time, from its events.

    Each worker's steps, snapshots and corrections keep their order, so the replay has
    the staleness that was measured. Between two events a worker's steps get equal
    durations.

    Args:
        events: the events of each worker, with their times.

    Raises:
        ValueError: if an exchange is missing in the log of one of its workers, if
            events have no times, or if a correction comes before its snapshots: then
            the clocks of the hosts differ.
    """
    logged = [event for own in events.values() for event in own]
    rule = "virtual.recorded: there must be events, and each must have its times"
    times = np.array([(event.snapshot_s, event.apply_s) for event in logged])
    timed = bool(logged) and bool(np.isfinite(times).all())
    require(timed, rule, logged[:1], "Logs of older versions have no times.")
    begun = min(event.snapshot_s for event in logged)
    groups: dict[int, dict[int, Event]] = collections.defaultdict(dict)
    for event in logged:
        groups[event.exchange][event.worker] = event
    rule = "virtual.recorded: a worker must be in each exchange once"
    times = len(logged) - sum(map(len, groups.values()))
    require(not times, rule, times, "An interrupted run logs some exchanges twice.")
    number = {exchange: k for k, exchange in enumerate(groups)}
    rows: list[tuple[float, int, _EventRow]] = []  # (time, order in worker, row)
    for exchange, found in groups.items():
        members = next(iter(found.values())).workers
        rule = (
            f"virtual.recorded: exchange {exchange} must be logged by all of its "
            "workers"
        )
        require(set(found) == set(members), rule, sorted(found))
        ready = max(event.snapshot_s for event in found.values()) - begun
        applied = min(event.apply_s for event in found.values()) - begun
        rule = "virtual.recorded: corrections must come after all snapshots"
        require(applied > ready, rule, applied - ready, "The hosts' clocks may differ.")
        rows.append((ready, 2**62, (ready, Kind.MEET, -1, number[exchange])))
    for worker, own in events.items():
        order = 0
        for at in _worker_rows(worker, own, begun, number):
            rows.append((at[0], order, at))
            order += 1
    table = [row for *_, row in sorted(rows, key=lambda row: row[:2])]
    members = [next(iter(found.values())).workers for found in groups.values()]
    return _from_rows(table, members)


def _worker_rows(
    worker: int, events: Sequence["Event"], begun: float, number: Mapping[int, int]
) -> Iterator[_EventRow]:
    """Return the events of a worker, with steps spread evenly between exchanges."""
    now, steps = 0.0, 0
    for event in events:
        for kind, time, count in (
            (Kind.SNAPSHOT, event.snapshot_s, event.snapshot),
            (Kind.APPLY, event.apply_s, event.apply),
        ):
            then = max(now, time - begun)
            for k in range(count - steps):
                part = (k + 0.5) / (count - steps)
                yield now + part * (then - now), Kind.STEP, worker, steps + k
            now, steps = then, count
            yield now, kind, worker, number[event.exchange]


def _checked_durations(trip: ArrayLike) -> np.ndarray:
    trip = np.asarray(trip, np.float64)
    valid = trip.ndim == 2 and trip.size > 0 and bool((trip > 0).all())
    rule = "virtual: steps must be [n, T] seconds, all above 0"
    require(valid, rule, trip.shape if trip.ndim != 2 else trip.min(initial=np.inf))
    return trip


def _interleave_events(
    trip: np.ndarray, exchanges: Sequence[tuple[float, float, tuple[int, ...]]]
) -> Exchanges:
    """Merge local steps with exchanges: (start, end, members), in order of start."""
    rows = []
    for number, (start, end, members) in enumerate(exchanges):
        rows += [(start, Kind.SNAPSHOT, worker, number) for worker in members]
        rows.append((start, Kind.MEET, -1, number))
        rows += [(end, Kind.APPLY, worker, number) for worker in members]
    ends = np.cumsum(trip, 1)
    last = ends[:, -1].min()
    for worker, own in enumerate(ends):
        rows += [(t, Kind.STEP, worker, k) for k, t in enumerate(own.tolist())]
    # A step that ends at the same time as an exchange is added after it. Exchanges are
    # in order of their start, so that an exchange of zero duration ends before the next
    # exchange starts.
    rows = [row for row in rows if row[0] <= last]
    rows.sort(key=lambda row: (row[0], row[1] == Kind.STEP, row[3], row[1]))
    return _from_rows(rows, [members for *_, members in exchanges])


def _from_rows(
    rows: Sequence[_EventRow], members: Sequence[Sequence[int]]
) -> Exchanges:
    time, *columns = zip(*rows, strict=True)
    kind, worker, number = (np.array(column, np.int32) for column in columns)
    group = np.array(members, np.int32) if members else np.zeros((1, 1), np.int32)
    return Exchanges(np.array(time), kind, worker, number, group)


def _require_reached(report: ArrayLike, events: int) -> None:
    if any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(report)):
        return
    unreached = [x for x in np.ravel(report).tolist() if not 0 <= x <= events]
    rule = f"simulate_replicas: report must have numbers of events from 0 to {events:,}"
    require(not unreached, rule, unreached[:3], "Use exchanges.events_by(seconds).")


def simulate_replicas(
    exchanges: Exchanges,
    local: Local,
    *,
    params: Any,
    own: Any = None,
    report: ArrayLike = (),
    evaluate: Any = None,
) -> Trained:
    r"""Train n models that are averaged during their local steps.

    .. math:: x_i \leftarrow x_i + \mathrm{local}_i(\text{model at the step's start})
              \quad\text{and}\quad
              x_i \leftarrow x_i + \tfrac1{|S|} \sum_{j \in S} y_j - y_i

    Here :math:`x_i` is the model of worker i, :math:`y_i` is its snapshot, and S is the
    set of workers in an exchange. The arithmetic is the same as in
    :class:`bagua_jax.asynchrony.Replica`. Averaging does not change the mean of all
    models.

    Args:
        exchanges: a result of :func:`rounds`, :func:`pairs` or :func:`recorded`.
        local: ``(model, own, worker, count) -> (update, own)``; the update is added to
            the model.
        params: the models, leaves [n, ...].
        own: other state of each worker, leaves [n, ...].
        report: numbers of events after which ``evaluate`` is called, such as
            ``exchanges.events_by(seconds)``. A number beyond the last event is refused;
            a traced one gives NaN.
        evaluate: models [n, ...] -> a tree of numbers.

    Returns:
        :class:`~bagua_jax.virtual.Trained`; ``params`` has a leading axis [n].
    """
    _require_reached(report, len(exchanges.kind))
    report = jnp.asarray(report, jnp.int32).reshape(-1)
    measure = evaluate or (lambda models: None)

    def at_the_start(x):
        is_first = (report == 0).reshape(-1, *[1] * jnp.ndim(x))
        is_float = jnp.issubdtype(jnp.result_type(x), jnp.inexact)
        return jnp.where(is_first, x, jnp.nan if is_float else x)

    losses = jax.tree.map(at_the_start, measure(params))
    members = jnp.asarray(exchanges.members)

    def take(tree, i):
        return jax.tree.map(lambda x: x[i], tree)

    def put(tree, i, new):
        return jax.tree.map(lambda x, y: x.at[i].set(y), tree, new)

    def snapshot(state, i, number):
        x, start, sent, own = state
        return x, start, put(sent, i, take(x, i)), own

    def average(state, i, number):
        x, start, sent, own = state
        group = members[number]
        corrections = jax.tree.map(
            lambda y: y.mean(0, keepdims=True) - y, take(sent, group)
        )
        return x, start, put(sent, group, corrections), own

    def apply(state, i, number):
        x, start, sent, own = state
        return put(x, i, optax.tree.add(take(x, i), take(sent, i))), start, sent, own

    def step(state, i, number):
        x, start, sent, own = state
        update, mine = local(take(start, i), take(own, i), i, number)
        new = optax.apply_updates(take(x, i), update)
        return put(x, i, new), put(start, i, new), sent, put(own, i, mine)

    def handle_event(carry, row):
        state, losses = carry
        kind, worker, number, done = row
        state = jax.lax.switch(
            kind, (snapshot, average, apply, step), state, worker, number
        )
        now = report == done
        if evaluate is not None:
            losses = jax.lax.cond(
                now.any(),
                lambda models, losses: jax.tree.map(
                    lambda new, old: jnp.where(
                        now.reshape(-1, *[1] * (old.ndim - 1)), new, old
                    ),
                    measure(models),
                    losses,
                ),
                lambda models, losses: losses,
                state[0],
                losses,
            )
        return (state, losses), None

    params = jax.tree.map(jnp.asarray, params)
    state = params, params, params, own
    rows = exchanges.kind, exchanges.worker, exchanges.number
    done = np.arange(1, len(exchanges.time) + 1, dtype=np.int32)
    (state, losses), _ = jax.lax.scan(handle_event, (state, losses), (*rows, done))
    return Trained(state[0], (), state[3], losses)
