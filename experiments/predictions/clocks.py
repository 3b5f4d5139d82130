"""Workers with simulated clocks: step times, staleness, and stability on quadratics.

A job is the computation of one gradient. In most rows it takes the time a + b Exp,
where Exp is an exponential random variable with mean 1. SSP(s) is stale synchronous
parallel training, in which a worker may be s jobs ahead of the slowest.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import virtual
from bagua_jax.experiments.studies.measure import Estimate, average
from bagua_jax.network import ShiftedExponential
from bagua_jax.theory import asynchrony, moments
from bagua_jax.virtual.replicas import Kind
from experiments.predictions.rows import (
    AT_MOST,
    SIDES,
    Rule,
    add,
    exact,
    join,
    row,
)

__all__: list[str] = []

MONTE_CARLO = Rule("equal", 1e-5)
EXPONENTIAL = ShiftedExponential(0.0, 1.0)
SHIFTED = ShiftedExponential(1.0, 0.5)


def draw(times: ShiftedExponential, n: int, jobs: int, seed: int = 0) -> np.ndarray:
    """Draw job times of n workers, [n, jobs]."""
    return times.sample(np.random.default_rng(seed), (n, jobs))


def in_blocks(series: np.ndarray, blocks: int = 40) -> Estimate:
    """Estimate the mean of an autocorrelated series from the means of blocks."""
    size = len(series) // blocks
    return average(series[-size * blocks :].reshape(blocks, size).mean(1))


def seconds_per_update(schedule: virtual.Schedule) -> Estimate:
    """Measure the mean time between updates after the first tenth of the run."""
    times = schedule.time[len(schedule.time) // 10 :]
    return in_blocks(np.diff(times))


# --- times ----------------------------------------------------------------------------

for _n, _q in ((8, 8), (128, 128), (8, 6)):
    add(
        f"step time, the first {_q} of {_n} workers",
        "D",
        "a + b (H_n - H_{n-q}), a = 1, b = 0.5; late workers start again",
        MONTE_CARLO,
        functools.partial(SHIFTED.synchronous, _n, _q),
        lambda effort, n=_n, q=_q: seconds_per_update(
            virtual.quorum(draw(SHIFTED, n, 2000 * effort), q, late="drop")
        ),
    )


@row("D", MONTE_CARLO)
def round_time_of_local_steps():
    """With job times a + b Exp, 4 local steps take 4a + b E[max of 8 Erlang(4)]."""
    n, h = 8, 4

    def predict():
        t = np.linspace(0, 60, 200_001)
        below = 1 - np.exp(-t) * sum(t**k / math.factorial(k) for k in range(h))
        return SHIFTED.shift * h + SHIFTED.scale * np.trapezoid(1 - below**n, t)

    def measure(effort):
        jobs = draw(SHIFTED, n, 2000 * h * effort).reshape(n, -1, h).sum(-1)
        return seconds_per_update(virtual.quorum(jobs, n))

    return predict, measure


@row("D", MONTE_CARLO, lambda: 8 / 1.5)
def rate_of_asynchronous_workers(effort):
    """Eight workers that never wait send 8/(mean job time) messages per second."""
    s = virtual.asynchronous(draw(SHIFTED, 8, 4000 * effort))
    edges = np.linspace(0.1, 1, 41) * s.time[-1]
    counts = np.diff(s.updates_by(edges)) / np.diff(edges)
    return average(counts)


@row("D", Rule("equal", 1e-3), lambda: 10.0)
def rate_of_a_busy_server(effort):
    """64 workers send 10 messages per second if the server takes 0.1 s for each."""
    nothing = np.zeros(64)
    jobs = draw(SHIFTED, 64, 40)
    trip = virtual.Trips(jobs, nothing, nothing, receiving=0.1)
    times = virtual.asynchronous(trip).time[200:]
    return exact((len(times) - 1) / (times[-1] - times[0]))


@row("D", MONTE_CARLO, lambda: [(2 * s + 3) / (2 * s + 2) for s in (0, 1, 4)])
def step_time_of_two_bounded_workers(effort):
    """A step of 2 workers takes (2s + 3)/(2s + 2) mean job times.

    Job times are exponential, and the staleness bound is s = 0, 1, 4.
    """
    jobs = draw(EXPONENTIAL, 2, 20_000 * effort)
    return join(
        [seconds_per_update(virtual.bounded_clocks(jobs, s)) for s in (0, 1, 4)]
    )


@row("D", MONTE_CARLO, lambda: [asynchrony.bounded_seconds(8, s) for s in (1, 3)])
def step_time_of_bounded_workers(effort):
    """Step times of 8 workers with staleness bounds 1 and 3 match a Markov chain.

    Job times are exponential. The chain for bound 3 has 330 states.
    """
    jobs = draw(EXPONENTIAL, 8, 10_000 * effort)
    return join([seconds_per_update(virtual.bounded_clocks(jobs, s)) for s in (1, 3)])


@row("D", AT_MOST, lambda: 1 + 0.5 * asynchrony.bounded_seconds(8, 1))
def step_time_of_bounded_workers_with_a_constant_part(effort):
    """With job times a + b Exp, a step takes at most a + b (step time with Exp).

    The staleness bound is 1, and Exp is an exponential random variable with mean 1.
    """
    jobs = draw(SHIFTED, 8, 4000 * effort)
    return seconds_per_update(virtual.bounded_clocks(jobs, 1))


# --- staleness ------------------------------------------------------------------------


@row("D", MONTE_CARLO, lambda: [7.0] * 3)
def mean_staleness(effort):
    """The mean staleness is n - 1 for exponential, shifted and lognormal job times."""
    lognormal = np.random.default_rng(0).lognormal(0, 1, (8, 4000 * effort))
    jobs = [draw(x, 8, 4000 * effort) for x in (EXPONENTIAL, SHIFTED)]
    return join(
        [
            in_blocks(virtual.asynchronous(x).staleness[:, 0].astype(float))
            for x in (*jobs, lognormal)
        ]
    )


@row("D", MONTE_CARLO)
def staleness_is_geometric():
    """P(staleness k) = (1 - 1/n)^k / n, n = 8, k = 0, 3, 10, exponential times."""
    late = np.array([0, 3, 10])

    def measure(effort):
        s = virtual.asynchronous(draw(EXPONENTIAL, 8, 8000 * effort))
        return join([in_blocks((s.staleness[:, 0] == k).astype(float)) for k in late])

    return lambda: asynchrony.staleness_probability(8, late), measure


@row("D", Rule("at most"), lambda: [35, 2])
def largest_staleness(effort):
    """With bound s = 2, staleness is at most (2s + 1)(n - 1) updates and s steps.

    There are n = 8 workers.
    """
    jobs = np.random.default_rng(0).lognormal(0, 2, (8, 2000 * effort))
    by_message = virtual.bounded(jobs, 2).staleness.max()
    return exact([by_message, virtual.bounded_clocks(jobs, 2).staleness.max()])


# --- training -------------------------------------------------------------------------


def train(
    schedules: Sequence[virtual.Schedule],
    learning_rate: Any,
    sigma: float,
    draws: int = 1,
) -> np.ndarray:
    """Minimize x^2/2 from x = 1 with each schedule; all must have the same shape.

    Returns:
        x after each update, [schedules, updates, draws].
    """
    steps = range(1, len(schedules[0].time) + 1)
    tables = [virtual.turns(s, report=steps, most=1) for s in schedules]
    slots = max(table.slots for table in tables)
    tables = [dataclasses.replace(table, slots=slots) for table in tables]
    stacked = jax.tree.map(lambda *x: np.stack(x), *tables)
    return np.asarray(_train(stacked, learning_rate, sigma, draws), np.float64)


@functools.partial(jax.jit, static_argnames="draws")
def _train(tables, learning_rate, sigma, draws):
    def run(table, key):
        def local(x, own, worker, count):
            noise = jax.random.fold_in(jax.random.fold_in(key, worker), count)
            return x + sigma * jax.random.normal(noise, x.shape), own

        server = optax.sgd(learning_rate)
        start = jnp.ones(draws)
        found = virtual.simulate(
            table, local, params=start, server=server, evaluate=lambda x: x
        )
        return found.losses

    keys = jax.random.split(jax.random.key(0), len(tables.done))
    return jax.vmap(run)(tables, keys)


def add_given(name: str, scheme: Any) -> None:
    """Register a check of the mean squared model E x^2 for one fixed order of events.

    ``scheme`` turns the workers' job times into that order.
    """

    @functools.cache
    def schedule():
        return scheme(draw(EXPONENTIAL, 8, 60)).first(60)

    marks = [4, 19, 59]

    def predict():
        s = schedule()
        return asynchrony.second_moments(s.read, s.weight, 0.15, 0.15 * 0.5)[1:][marks]

    def measure(effort):
        x = train([schedule()], 0.15, 0.5, 20_000 * effort)[0, marks]
        return average(x.T**2)

    claim = "E x^2 after 5, 20 and 60 updates, n = 8, gamma h = 0.15, sigma = 0.5"
    add(f"{name}, given the schedule", "D", claim, MONTE_CARLO, predict, measure)


add_given("asynchronous SGD", virtual.asynchronous)
add_given("FedBuff of 3", functools.partial(virtual.asynchronous, buffer=3))
add_given("SSP(1)", functools.partial(virtual.bounded, staleness=1))
add_given("quorum of 5 of 8", functools.partial(virtual.quorum, q=5))


@functools.cache
def _async_trajectories(n: int, step: float, sigma: float, replicas: int, updates: int):
    """Train with many schedules of exponential times; return times and models."""
    schedules = [
        virtual.asynchronous(draw(EXPONENTIAL, n, 40 + 3 * updates // n, seed))
        for seed in range(replicas)
    ]
    schedules = [s.first(updates) for s in schedules]
    return [s.time for s in schedules], train(schedules, step, sigma)[..., 0]


@row("D", MONTE_CARLO)
def asynchronous_sgd_on_average():
    """E x^2 after 5, 20 and 60 gradients matches a recursion of four second moments."""
    marks = [4, 19, 59]

    def measure(effort):
        _, x = _async_trajectories(8, 0.1, 0.5, 1500 * effort, 60)
        return average(x[:, marks] ** 2)

    return lambda: asynchrony.Arrivals(8, 0.1, 0.05).energies(60)[1:][marks], measure


@row("D", MONTE_CARLO, lambda: asynchrony.Arrivals(8, 0.1, 0.05).at(3.0))
def asynchronous_sgd_in_virtual_time(effort):
    """E x^2 of 8 workers after t = 3 mean job times follows from exp(n t (M - I)).

    M is the linear map that one gradient applies to the second moments.
    """
    times, x = _async_trajectories(8, 0.1, 0.5, 1500 * effort, 60)
    chosen = np.array([np.sum(t <= 3.0) - 1 for t in times])
    return average(x[np.arange(len(x)), chosen] ** 2)


@row("D", MONTE_CARLO, lambda: asynchrony.Arrivals(16, 0.1, 0.1).steady())
def floor_of_asynchronous_sgd(effort):
    """Steady E x^2 with gradient noise, n = 16, gamma h = 0.1."""
    s = virtual.asynchronous(draw(EXPONENTIAL, 16, 400 * effort))
    x = train([s], 0.1, 1.0, 64)[0]
    return in_blocks((x[400:] ** 2).mean(1), 20)


@row("D", SIDES)
def largest_step_of_asynchronous_sgd():
    """Largest gamma h that is stable in mean square, n = 2, exponential times."""
    threshold = asynchrony.Arrivals(2, 0.0).largest_step()

    def measure(effort):
        found = []
        for side in (0.8, 1.2):
            _, x = _async_trajectories(2, side * threshold, 0.0, 1500 * effort, 24)
            energy = (x**2).mean(0)
            found.append((energy[-8:].sum() / energy[-16:-8].sum()) ** (1 / 8))
        return exact(found)

    return lambda: threshold, measure


@row("D", SIDES)
def largest_step_of_workers_in_turn():
    """At the fixed delay n - 1 = 7, SGD is stable for gamma h < 2 sin(pi/(4n - 2))."""
    threshold = asynchrony.largest_fixed_delay_step(7)

    def measure(effort):
        jobs = np.ones((8, 100))
        jobs[:, 0] = np.arange(1, 9) / 8  # stagger the first jobs of the workers
        found = []
        for side in (0.97, 1.03):
            x = np.abs(train([virtual.asynchronous(jobs)], side * threshold, 0.0)[0])
            found.append(x[-200:].sum() / x[-400:-200].sum())
        return exact(found)

    return lambda: threshold, measure


@row("D", MONTE_CARLO)
def averages_in_pairs():
    """Squared mean model, and squared distance to it, after 25 AD-PSGD steps, n = 4."""
    n, steps, step = 4, 25, 0.3
    start = np.array([3.0, 1.0, 1.0, 1.0])

    def predict():
        matrices = []
        for i, j in itertools.permutations(range(n), 2):
            matrix = np.eye(2 * n)  # state: n models, then n stale copies of them
            matrix[j] = (matrix[i] + matrix[j]) / 2
            matrix[i] = matrix[j]
            matrix[i, n + i] -= step
            matrix[n + i] = matrix[i]
            matrices.append(matrix)
        lifted = moments.lift_mixture(matrices, [1 / len(matrices)] * len(matrices))
        second = lifted.trajectory(np.tile(start, 2), steps)[-1][:n, :n]
        return [second.mean(), np.trace(second) / n - second.mean()]

    def measure(effort):
        found = []
        for seed in range(1500 * effort):
            rng = np.random.default_rng(seed)
            exchanges = virtual.pairs(EXPONENTIAL.sample(rng, (n, 30)), rng)
            events = np.flatnonzero(exchanges.kind == Kind.STEP)[steps - 1] + 1
            short = [column[:events] for column in exchanges[:-1]]
            found.append(virtual.Exchanges._make([*short, exchanges.members[:steps]]))
        stacked = virtual.Exchanges._make(map(np.stack, zip(*found, strict=True)))
        x = np.asarray(_run_ad_psgd(stacked, jnp.asarray(start, jnp.float32), step))
        mean = x.mean(1, keepdims=True)
        return average(np.stack([mean[:, 0] ** 2, ((x - mean) ** 2).mean(1)], 1))

    return predict, measure


@jax.jit
def _run_ad_psgd(exchanges, start, step):
    def local(x, own, worker, count):
        return -step * x, own

    def run(events):
        return virtual.simulate_replicas(events, local, params=start).params

    return jax.vmap(run)(exchanges)


# --- participation --------------------------------------------------------------------


@row("D", MONTE_CARLO)
def variance_of_partial_participation():
    """A mean over 3 of 8 workers has (1/3 - 1/8) times the sample variance of all 8."""
    data = np.random.default_rng(1).standard_normal(8)

    def measure(effort):
        mask = virtual.sampled(np.random.default_rng(0), 8, 4000 * effort, 3)
        s = virtual.participation(np.ones((8, 4000 * effort)), mask)
        means = (s.weight * data[s.worker]).sum(1)
        return average((means - data.mean()) ** 2)

    return lambda: (1 / 3 - 1 / 8) * data.var(ddof=1), measure


@row("D", MONTE_CARLO, lambda: 1 / 22)
def share_of_a_slow_worker(effort):
    """A worker 3 times slower sends 1/(1 + 3(n - 1)) of the messages, n = 8."""
    jobs = draw(SHIFTED, 8, 4000 * effort)
    jobs[0] *= 3
    from_slow = virtual.asynchronous(jobs).worker[:, 0] == 0
    return in_blocks(from_slow.astype(float))
