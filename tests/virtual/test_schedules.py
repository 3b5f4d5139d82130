"""Compare schedules with plain recursions, and check identities between schemes."""

import itertools
import math

import numpy as np
import pytest

from bagua_jax import virtual
from bagua_jax.network import Link, Network, ShiftedExponential

pytestmark = pytest.mark.quick

N, T = 8, 60


@pytest.fixture(scope="module")
def trip():
    return ShiftedExponential(0.3, 1.0).sample(np.random.default_rng(0), (N, T))


def bounded_times(trip, staleness):
    """Return the start and end times [workers, steps] under bounded staleness.

    Step t of a worker starts when its own step t - 1 has ended and all workers have
    ended step t - 1 - staleness. It then lasts ``trip[worker, t]``.
    """
    start, end = np.zeros_like(trip), np.zeros_like(trip)
    for t in range(trip.shape[1]):
        if t:
            start[:, t] = end[:, t - 1]
        if t > staleness:
            start[:, t] = np.maximum(start[:, t], end[:, t - 1 - int(staleness)].max())
        end[:, t] = start[:, t] + trip[:, t]
    return start, end


def assert_equal(a, b, updates=None):
    for name in ("worker", "count", "read", "weight"):
        np.testing.assert_array_equal(
            getattr(a, name)[:updates], getattr(b, name)[:updates], name
        )
    np.testing.assert_allclose(a.time[:updates], b.time[:updates], rtol=1e-12)


@pytest.mark.parametrize("staleness", [0, 1, 3, math.inf])
def test_the_bounded_staleness_schedule_matches_a_reference_recursion(trip, staleness):
    start, end = bounded_times(trip, staleness)
    s = virtual.bounded(trip, staleness)
    worker, count = s.worker[:, 0], s.count[:, 0]
    np.testing.assert_allclose(s.time, end[worker, count], rtol=1e-12)
    read = (s.time[:, None] <= start[worker, count] * (1 + 1e-12)).sum(0)
    np.testing.assert_array_equal(s.read[:, 0], read)
    # Every job that ended by the last update is in the schedule.
    assert len(s.time) == (end <= s.time[-1] * (1 + 1e-12)).sum()


@pytest.mark.parametrize("staleness", [0, 1, 3])
def test_the_staleness_bound_is_reached_but_not_exceeded(trip, staleness):
    s = virtual.bounded_clocks(trip, staleness)
    assert s.staleness.max() == staleness
    s = virtual.bounded(trip, staleness)
    assert s.staleness.max() <= (2 * staleness + 1) * (N - 1)
    ended = np.zeros(N, int)
    for worker in s.worker[:, 0]:
        ended[worker] += 1
        assert ended.max() - ended.min() <= staleness + 1  # one job is under way


def test_special_cases_match_the_synchronous_and_asynchronous_schedules(trip):
    bsp = virtual.quorum(trip, N)
    assert_equal(bsp, virtual.bounded_clocks(trip, 0))
    assert_equal(bsp, virtual.participation(trip, np.ones((N, T))))
    assert_equal(bsp, virtual.quorum(trip, N, grace=1.0))
    np.testing.assert_allclose(bsp.time, np.cumsum(trip.max(0)))
    asp = virtual.asynchronous(trip)
    assert_equal(asp, virtual.bounded(trip, math.inf))
    assert_equal(asp, virtual.quorum(trip, 1))
    assert_equal(virtual.quorum(trip, N), virtual.quorum(trip, N, late="drop"))


def test_without_stragglers_only_the_last_worker_of_a_buffer_reads_its_update():
    same = virtual.asynchronous(np.ones((N, 5)), buffer=N)
    assert same.time.tolist() == virtual.quorum(np.ones((N, 5)), N).time.tolist()
    assert same.staleness.tolist() == [[0] * N] + [[1] * (N - 1) + [0]] * 4


SCHEMES = {
    "asp": lambda trip: virtual.asynchronous(trip),
    "fedbuff": lambda trip: virtual.asynchronous(trip, buffer=5),
    "ssp": lambda trip: virtual.bounded(trip, 2),
    "ssp by clocks": lambda trip: virtual.bounded_clocks(trip, 2),
    "quorum": lambda trip: virtual.quorum(trip, 5, grace=0.2),
    "backup": lambda trip: virtual.quorum(trip, 5, late="drop"),
    "cyclic": lambda trip: virtual.participation(trip, virtual.cyclic(N, 40, 3)),
}


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("busy", [False, True])
def test_every_message_is_used_once_and_after_the_model_it_is_based_on(
    trip, scheme, busy
):
    if busy:  # The server needs time to send and receive each message.
        nothing = np.zeros(N)
        trip = virtual.Trips(trip, nothing, nothing, sending=0.1, receiving=0.3)
    s = SCHEMES[scheme](trip)
    there = s.worker >= 0
    assert len(s.time) > 20
    assert (np.diff(s.time) >= 0).all()
    assert (s.read[there] >= 0).all() and (s.staleness[there] >= 0).all()
    for worker in range(N):
        count = s.count[s.worker == worker]
        assert (np.diff(count) > 0).all()
        if scheme != "backup":  # "backup" drops late messages, so its counts have gaps.
            np.testing.assert_array_equal(count, np.arange(len(count)))
    if busy:  # The server's port limits the message rate.
        assert s.messages <= s.time[-1] / 0.3 + 1
    np.testing.assert_allclose(s.weight.sum(1), 1, rtol=1e-6)


def test_weights_are_normalized_and_can_debias_partial_participation():
    rng = np.random.default_rng(1)
    trip = np.ones((4, 4000))
    s = virtual.quorum(trip, 4).weighted([1, 2, 3, 4])
    np.testing.assert_allclose(s.weight[0], [0.1, 0.2, 0.3, 0.4], rtol=1e-6)
    # Worker i takes part with probability p_i; 1/(n p_i) keeps the mean unbiased.
    p = np.array([1.0, 0.7, 0.4, 0.2])
    mask = rng.random((4, 4000)) < p[:, None]
    s = virtual.participation(trip, mask, weights=1 / (4 * p))
    data = np.array([1.0, -2.0, 5.0, 3.0])
    means = (s.weight * data[s.worker]).sum(1)
    error = means.std() / math.sqrt(len(means))
    assert abs(means.mean() - data.mean()) < 4 * error
    plain = virtual.participation(trip, mask)
    biased = (plain.weight * data[plain.worker]).sum(1).mean()
    assert abs(biased - data.mean()) > 10 * error


@pytest.mark.parametrize("taking", [1, 3, 8])
def test_masks_select_the_requested_number_of_workers(taking):
    rng = np.random.default_rng(0)
    for mask in (virtual.sampled(rng, N, 24, taking), virtual.cyclic(N, 24, taking)):
        assert (mask.sum(0) == taking).all()
    # In the cyclic mask, every worker takes part equally often.
    assert (mask.sum(1) == 24 * taking / N).all()


def test_round_trip_times_follow_from_the_network():
    """A fast server has one slow link, which does not block the server's port."""
    bandwidth = np.full((3, 3), 1e6)
    bandwidth[1, 0] = bandwidth[0, 1] = 1e5
    net = Network.from_matrices(np.full((3, 3), 0.5), bandwidth)
    trip = virtual.round_trips(net, np.ones((2, 3)), up=1e6, down=1e5)
    np.testing.assert_allclose(trip.up, [10.5, 1.5])
    np.testing.assert_allclose(trip.down, [1.5, 0.6])
    assert (trip.sending, trip.receiving) == pytest.approx((0.1, 1.0))
    # The second worker finishes first. It waits 0.1 s for the server's port, downloads
    # for 0.6 s, computes for 1 s and uploads for 1.5 s.
    assert virtual.asynchronous(trip).time[0] == pytest.approx(3.2)


def test_the_servers_bandwidth_limits_the_update_rate():
    """Workers cannot send faster than their server can receive."""
    link = Link(latency=1e-4, bandwidth=1e8)
    net = Network.from_levels(65, 1, inside=link, between=link)
    compute = np.random.default_rng(0).uniform(0.01, 0.03, (64, 50))
    trip = virtual.round_trips(net, compute, up=1e6, down=1e6)  # 10 ms each
    s = virtual.asynchronous(trip)
    assert np.diff(s.time)[100:].mean() == pytest.approx(0.01, rel=1e-3)
    free = virtual.asynchronous(trip._replace(sending=0.0, receiving=0.0))
    assert free.messages / free.time[-1] > 10 * s.messages / s.time[-1]


def test_mean_step_time_with_backup_workers_matches_the_order_statistic():
    compute = ShiftedExponential(1.0, 0.5)
    trip = compute.sample(np.random.default_rng(3), (N, 4000))
    times = np.diff(virtual.quorum(trip, 6, late="drop").time)
    error = times.std() / math.sqrt(len(times))
    assert abs(times.mean() - compute.synchronous(N, 6)) < 4 * error


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: virtual.quorum(np.ones((4, 3)), 5), "from 1 to the 4 workers"),
        (lambda: virtual.bounded(np.ones((4, 3)), -1), "at least 0 jobs"),
        (lambda: virtual.bounded(np.zeros((4, 3)), 1), "above 0 seconds"),
        (lambda: virtual.asynchronous(np.ones(3)), "of n workers' jobs"),
        (lambda: virtual.asynchronous(np.ones((2, 1)), buffer=3), "one update"),
        (
            lambda: virtual.participation(np.ones((2, 3)), [[1, 0], [0, 0]]),
            "every round needs at least one worker",
        ),
        (lambda: virtual.sampled(np.random.default_rng(0), 3, 2, 4), "1 to the 3"),
    ],
)
def test_invalid_schedule_arguments_are_refused(make, text):
    with pytest.raises(ValueError, match=text):
        make()


def test_turns_use_few_slots_and_keep_every_needed_version():
    trip = ShiftedExponential(1.0, 1.0).sample(np.random.default_rng(5), (N, 40))
    for s in (virtual.asynchronous(trip), virtual.quorum(trip, 5, late="drop")):
        table = virtual.turns(s, report=[0, 7, 7, 30], most=10**6)
        assert table.slots <= N + 1
        kept, done = {}, 0  # slot -> the version in it
        starts = np.concatenate([[0], table.done[:-1]])
        kept[int(table.source[0, 0, 0])] = 0
        for turn, (first, size) in enumerate(zip(starts, table.updates, strict=True)):
            for k, lane in itertools.product(range(size), range(s.worker.shape[1])):
                if s.worker[first + k, lane] >= 0:
                    slot = table.source[turn, k, lane]
                    assert kept[int(slot)] == s.read[first + k, lane]
            for k in range(size):
                done += 1
                if table.target[turn, k] < table.slots:
                    kept[int(table.target[turn, k])] = done
        assert done == len(s.time)
        assert {7, 30} <= set(table.done.tolist())
