"""Compare workers that have their own models with a plain loop over the same events."""

import collections
import functools
import typing

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import asynchrony, topologies, virtual
from bagua_jax.asynchrony import Event, staleness
from bagua_jax.network import ShiftedExponential
from bagua_jax.virtual.replicas import Kind

pytestmark = pytest.mark.quick

N, D = 6, 5000


@pytest.fixture(scope="module")
def trip():
    return ShiftedExponential(0.5, 0.5).sample(np.random.default_rng(0), (N, 40))


@functools.partial(jax.jit, static_argnames="evaluate")
def train(exchanges, targets, report, evaluate):
    def local(x, own, worker, count):
        return 0.25 * (targets[worker] - x), own + 1

    models = jnp.zeros((N, D))
    return virtual.simulate_replicas(
        exchanges,
        local,
        params=models,
        own=jnp.zeros(N, jnp.int32),
        report=report,
        evaluate=evaluate,
    )


def loop(exchanges, targets):
    x = np.zeros((N, D))
    start, sent, correction = x.copy(), {}, {}
    path = [x.copy()]
    for _, kind, worker, number in zip(*exchanges[:4], strict=True):
        if kind == Kind.SNAPSHOT:
            sent[worker] = x[worker].copy()
        elif kind == Kind.MEET:
            group = exchanges.members[number]
            mean = np.mean([sent[i] for i in group], 0)
            correction.update({i: mean - sent[i] for i in group})
        elif kind == Kind.APPLY:
            x[worker] += correction.pop(worker)
        else:
            x[worker] += 0.25 * (targets[worker] - start[worker])
            start[worker] = x[worker]
        path.append(x.copy())
    return path


def mean_of_first(models):
    return models[:, 0].mean()


@pytest.mark.release_except("<lambda>2")
@pytest.mark.parametrize(
    "scheme",
    [
        lambda trip: virtual.rounds(trip, seconds=1.3, rest=0.4),
        lambda trip: virtual.pairs(trip, np.random.default_rng(1)),
        lambda trip: virtual.pairs(trip, np.random.default_rng(1), 0.7, rest=0.5),
    ],
)
def test_training_of_replicas_matches_a_reference_loop(scheme, trip):
    exchanges = scheme(trip)
    targets = np.random.default_rng(2).standard_normal((N, D)).astype(np.float32)
    report = exchanges.events_by([0.0, 5.0, 20.0])
    found = train(exchanges, targets, report, mean_of_first)
    path = loop(exchanges, targets)
    np.testing.assert_allclose(found.params, path[-1], atol=1e-5)
    wanted = [path[k][:, 0].mean() for k in report]
    np.testing.assert_allclose(found.losses, wanted, atol=1e-5)
    steps = exchanges.worker[exchanges.kind == Kind.STEP]
    np.testing.assert_array_equal(found.own, np.bincount(steps))


def test_workers_pair_only_with_neighbours_and_one_at_a_time(trip):
    ring = topologies.ring(N)
    found = virtual.pairs(trip, np.random.default_rng(0), 0.4, 0.3, topology=ring)
    assert len(found.members) > 50
    apart = np.abs(np.diff(found.members, axis=1)) % N
    assert set(apart.ravel()) == {1, N - 1}
    busy = set()
    for kind, worker in zip(found.kind, found.worker, strict=True):
        if kind == Kind.SNAPSHOT:
            assert worker not in busy
            busy.add(worker)
        elif kind == Kind.APPLY:
            busy.remove(worker)


def test_a_replayed_run_keeps_its_recorded_staleness(trip):
    """Rebuild the schedule from logged events, which hold step counts and times."""
    made = virtual.rounds(trip, seconds=1.3, rest=0.4)
    ended = collections.Counter()
    sent, events = {}, {worker: [] for worker in range(N)}
    for time, kind, worker, number in zip(*made[:4], strict=True):
        worker = int(worker)
        if kind == Kind.STEP:
            ended[worker] += 1
        elif kind == Kind.SNAPSHOT:
            sent[worker] = ended[worker], 1e9 + time
        elif kind == Kind.APPLY:
            steps, then = sent[worker]
            event = Event(
                worker, int(number), tuple(range(N)), steps, ended[worker], True
            )
            events[worker].append(event._replace(snapshot_s=then, apply_s=1e9 + time))
    found = virtual.recorded(events)
    assert found.staleness == made.staleness
    assert found.staleness == staleness(e for own in events.values() for e in own)
    # The recorded step times can drive other schemes, and have about the original mean.
    seconds = found.step_seconds(N)
    assert (seconds > 0).all()
    assert seconds.mean() == pytest.approx(trip.mean(), rel=0.1)

    with pytest.raises(ValueError, match="logged by all"):
        virtual.recorded(events | {0: events[0][:-1]})
    with pytest.raises(ValueError, match="must have its times"):
        virtual.recorded({0: [events[0][0]._replace(apply_s=float("nan"))]})
    with pytest.raises(ValueError, match="once"):
        virtual.recorded(events | {0: events[0][:1] * 2 + events[0][2:]})


def test_the_annotations_of_recorded_runs_resolve():
    (events,) = typing.get_type_hints(virtual.recorded)["events"].__args__[1:]
    records = typing.get_type_hints(virtual.recorded_islands)["records"]
    assert events.__args__ + records.__args__ == (asynchrony.Event, asynchrony.Record)
