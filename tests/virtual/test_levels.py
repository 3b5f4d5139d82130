"""Compare two server levels with a plain loop, and one region with one server."""

import functools
import heapq

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import virtual
from bagua_jax.network import ShiftedExponential
from bagua_jax.virtual.levels import Rank

pytestmark = pytest.mark.quick

N, D = 6, 5000
RATE, OUTER = 0.05, 0.7


@pytest.fixture(scope="module")
def trip():
    return ShiftedExponential(0.5, 0.5).sample(np.random.default_rng(0), (N, 40))


@functools.partial(jax.jit, static_argnames="merge")
def train(levels, targets, merge):
    def gradient(x, own, worker, count):
        return x - targets[worker], own

    return virtual.simulate_levels(
        levels,
        gradient,
        params=jnp.zeros(D),
        inner=optax.sgd(RATE),
        outer=optax.sgd(OUTER),
        merge=merge,
    ).params


def loop(levels, targets, merge):
    regions = len(levels.sizes)
    model, read = np.zeros(D), np.zeros((N, D))
    x, base, sent, back = (np.zeros((regions, D)) for _ in range(4))
    for _, rank, r, worker, _, leaves in zip(*levels[:6], strict=True):
        if rank == Rank.REGION:
            x[r] -= RATE * (read[worker] - targets[worker])
            read[worker] = x[r]
            if leaves:
                sent[r] = x[r] - base[r]
                base[r] = x[r]
        elif rank == Rank.GLOBE:
            model = model + OUTER * sent[r]
            back[r] = model
        else:
            move = merge * (back[r] - x[r])
            x[r] += move
            base[r] += move
    return model


def test_training_with_two_server_levels_matches_a_reference_loop(trip):
    levels = virtual.two_levels(trip, [0, 0, 1, 1, 1, 2], between=3.0, every=4)
    assert (np.diff(levels.time) >= 0).all()
    assert np.bincount(levels.rank).min() > 10
    targets = np.random.default_rng(1).standard_normal((N, D)).astype(np.float32)
    found = train(levels, targets, 0.5)
    np.testing.assert_allclose(found, loop(levels, targets, 0.5), atol=2e-5)


def test_a_single_region_matches_the_single_server_asynchronous_schedule(trip):
    """With a single region, messages follow the asynchronous (ASP) schedule."""
    levels = virtual.two_levels(trip, [0] * N, between=3.0, every=4)
    workers = levels.worker[levels.rank == Rank.REGION]
    asp = virtual.asynchronous(trip)
    np.testing.assert_array_equal(workers, asp.worker[:, 0])
    np.testing.assert_allclose(levels.time[levels.rank == Rank.REGION], asp.time)


def test_a_region_sends_again_only_after_its_round_trip(trip):
    levels = virtual.two_levels(trip, [0, 0, 0, 1, 1, 1], between=2.0, every=2)
    for region in (0, 1):
        own = levels.region == region
        sent = levels.time[own & levels.leaves]
        assert (np.diff(sent) >= 4.0).all()


def halos_by_events(trip, home, between, every, merge, targets, until):
    """Simulate HALoS with a separate event queue, following the authors' code."""
    regions = max(home) + 1
    model = np.zeros(D)
    x, merged = np.zeros((regions, D)), np.zeros((regions, D))
    version, merged_at = [0] * regions, [0] * regions
    sent = 0
    events = [(trip[w, 0], w, ("worker", w, 0, np.zeros(D))) for w in range(N)]
    heapq.heapify(events)
    while events[0][0] <= until:
        now, _, (kind, who, count, read) = heapq.heappop(events)
        r = home[who] if kind == "worker" else who
        later = now + between, N + r
        if kind == "worker":
            x[r] -= RATE * (read - targets[who])
            version[r] += 1
            if version[r] == merged_at[r] + every:
                sent += every
                heapq.heappush(events, (*later, ("global", r, 0, x[r] - merged[r])))
            if count + 1 < trip.shape[1]:
                due = now + trip[who, count + 1]
                job = "worker", who, count + 1, x[r].copy()
                heapq.heappush(events, (due, who, job))
        elif kind == "global":
            model = model + OUTER * read
            heapq.heappush(events, (*later, ("region", r, 0, model)))
        else:
            x[r] = (1 - merge) * x[r] + merge * read
            merged[r], merged_at[r] = x[r], version[r]
    return model, sent


def test_halos_drops_the_same_messages_as_the_reference(trip):
    home = [0, 0, 1, 1, 1, 2]
    levels = virtual.halos(trip, home, between=3.0, every=4)
    targets = np.random.default_rng(1).standard_normal((N, D)).astype(np.float32)
    due, sent = halos_by_events(trip, home, 3.0, 4, 0.25, targets, levels.time[-1])
    np.testing.assert_allclose(train(levels, targets, 0.25), due, atol=2e-5)
    assert sent == 4 * levels.leaves.sum()

    ours = virtual.two_levels(trip, home, between=3.0, every=4)
    messages = (ours.rank == Rank.REGION).sum()
    assert messages == (levels.rank == Rank.REGION).sum()
    assert sent < 0.6 * messages
    assert np.linalg.norm(train(ours, targets, 0.25) - due) > 0.1 * np.linalg.norm(due)
