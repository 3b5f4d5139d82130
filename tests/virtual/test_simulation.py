"""Compare training on a schedule with plain loops and synchronous algorithms."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import Workers, algorithms, compressors, virtual, worker_local
from bagua_jax.network import ShiftedExponential

pytestmark = pytest.mark.quick

N, T, D = 8, 24, 5000
RATE = 0.25  # a power of two: products are exact, however XLA fuses them


@pytest.fixture(scope="module")
def targets():
    return np.random.default_rng(0).standard_normal((N, T, D)).astype(np.float32)


@pytest.fixture(scope="module")
def trip():
    return ShiftedExponential(0.3, 1.0).sample(np.random.default_rng(1), (N, T))


def gradient(targets, model, own, worker, count):
    """Return the gradient of |x - b|^2 / 2 for the batch b of (worker, count)."""
    return {"x": model["x"] - targets[worker, count]}, own


@functools.partial(jax.jit, static_argnames=("server", "local", "evaluate"))
def train(table, targets, own, server, local=gradient, evaluate=None):
    return virtual.simulate(
        table,
        functools.partial(local, targets),
        server=server,
        params={"x": jnp.zeros(D)},
        own=own,
        evaluate=evaluate,
    )


def loop(schedule, targets, learning_rate, momentum=0.0):
    """Replay a schedule, keeping every version of the model."""
    versions, velocity = [np.zeros(D)], np.zeros(D)
    for who, count, read, weight in zip(*schedule[1:], strict=True):
        merged = sum(
            w * (versions[r] - targets[i, c])
            for i, c, r, w in zip(who, count, read, weight, strict=True)
            if i >= 0
        )
        velocity = momentum * velocity + merged
        versions.append(versions[-1] - learning_rate * velocity)
    return np.stack(versions)


@pytest.mark.release_except("scheme2")
@pytest.mark.parametrize(
    "scheme",
    [
        virtual.asynchronous,
        functools.partial(virtual.asynchronous, buffer=3),
        functools.partial(virtual.quorum, q=5, grace=0.2),
    ],
)
def test_training_on_a_schedule_matches_a_reference_loop(scheme, trip, targets):
    schedule = scheme(trip)
    server = optax.sgd(0.1, momentum=0.5)
    report = np.array([0, 3, 3, len(schedule.time)])
    wanted = loop(schedule, targets, 0.1, 0.5)
    found = [
        train(
            virtual.turns(schedule, report, most), targets, None, server, gradient, _sum
        )
        for most in (1, 32)
    ]
    for each in found:
        np.testing.assert_allclose(each.params["x"], wanted[-1], atol=2e-5)
        sums = wanted[report].sum(1)
        np.testing.assert_allclose(each.losses, sums, rtol=1e-4, atol=2e-2)
    np.testing.assert_allclose(found[0].params["x"], found[1].params["x"], atol=1e-6)


def _sum(params):
    return params["x"].sum()


def synchronous(tx, targets):
    """Run an algorithm of the library on simulated workers; return models [N, D]."""

    def run(own):
        params = worker_local({"x": jnp.zeros(D)}, "workers")

        def step(carry, target):
            params, state = carry
            updates, state = tx.update({"x": params["x"] - target}, state, params)
            return (optax.apply_updates(params, updates), state), None

        return jax.lax.scan(step, (params, tx.init(params)), own)[0][0]["x"]

    workers = Workers.simulate(N)
    return np.asarray(workers.spmd(run, in_specs=workers.spec)(jnp.asarray(targets)))


def test_bsp_without_stragglers_is_gradient_allreduce_bit_for_bit(targets):
    mean = algorithms.gradient_allreduce(axis_name="workers")
    wanted = synchronous(optax.chain(mean, optax.sgd(RATE)), targets)
    table = virtual.turns(virtual.quorum(np.ones((N, T)), N))
    found = train(table, targets, None, optax.sgd(RATE)).params["x"]
    np.testing.assert_array_equal(wanted.reshape(-1, D)[0], found)


def local_steps(targets, model, last, worker, count):
    """Take two steps of local SGD; ``last`` is the worker's model before its last step.

    After an exchange, a worker of ``local_sgd`` holds x + (mean - x), which differs
    from the mean by rounding.
    """
    x = last + (model["x"] - last)

    def step(x, target):
        return x + -RATE * (x - target), x

    x, before = jax.lax.scan(step, x, targets[worker].reshape(-1, 2, D)[count])
    return {"x": x}, before[-1]


def test_bsp_without_stragglers_is_local_sgd_bit_for_bit(targets):
    exchange = algorithms.local_sgd(axis_name="workers", local_steps=2)
    wanted = synchronous(optax.chain(optax.sgd(RATE), exchange), targets)
    table = virtual.turns(virtual.quorum(np.ones((N, T // 2)), N))
    found = train(table, targets, jnp.zeros((N, D)), None, local_steps)
    mean, before = np.asarray(found.params["x"]), np.asarray(found.own)
    np.testing.assert_array_equal(wanted, before + (mean - before))


def summed(targets, model, own, worker, count):
    """Send the number of jobs so far, which requires per-worker state."""
    return {"x": jnp.ones(D) * (own + 1)}, own + 1


def test_worker_state_advances_per_message_even_within_one_server_update(targets):
    trip = np.full((N, T), 7.0)
    trip[0] = 1.0  # worker 0 is fast, so one buffer gets several of its messages
    schedule = virtual.asynchronous(trip, buffer=5)
    table = virtual.turns(schedule, most=32)
    assert table.passes > 1
    found = train(table, targets, jnp.zeros(N), optax.sgd(1.0), summed)
    sent = np.where(schedule.worker >= 0, schedule.count + 1, 0)
    moved = -(schedule.weight * sent).sum()
    np.testing.assert_allclose(found.params["x"][0], moved, rtol=1e-5)
    jobs = np.bincount(schedule.worker.ravel(), minlength=N)
    np.testing.assert_array_equal(found.own, jobs)


def test_residuals_keep_the_unsent_part_of_compressed_messages(trip, targets):
    """The sent messages and the residuals add up to the uncompressed messages."""

    def constant(targets, model, own, worker, count):
        return {"x": targets[worker, count]}, own

    def local(targets, *rest):
        send = functools.partial(constant, targets)
        return virtual.compressed(send, compressors.sign())(*rest)

    schedule = virtual.asynchronous(trip)
    own = None, {"x": jnp.zeros((N, D))}
    table = virtual.turns(schedule)
    found = train(table, targets, own, optax.sgd(1.0), local)
    total = targets[schedule.worker[:, 0], schedule.count[:, 0]].sum(0)
    unsent = found.own[1]["x"].sum(0)
    assert np.abs(unsent).max() > 1
    np.testing.assert_allclose(unsent - found.params["x"], total, atol=1e-3)


def test_delayed_nesterov_reduces_to_nesterov_and_to_plain_sgd():
    gradients = np.random.default_rng(0).standard_normal((12, 5)).astype(np.float32)

    def run(tx):
        x = jnp.zeros(5)
        state = tx.init(x)
        for g in gradients:
            updates, state = tx.update(jnp.asarray(g), state, x)
            x = optax.apply_updates(x, updates)
        return np.asarray(x)

    nesterov = optax.sgd(0.5, momentum=0.9, nesterov=True)
    delayed = virtual.delayed_nesterov(0.5, momentum=0.9, every=1)
    np.testing.assert_allclose(run(delayed), run(nesterov), rtol=1e-5)
    plain = virtual.delayed_nesterov(0.5, momentum=0.0, every=4)
    np.testing.assert_allclose(run(plain), -0.125 * gradients.sum(0), rtol=1e-5)
    # The shares of the momentum over four steps must not add up to more than 1.
    with pytest.raises(ValueError, match="apply it at most once"):
        virtual.delayed_nesterov(0.5, every=4, share=0.3)


def test_staleness_damping_in_the_server_matches_damped_schedule_weights(trip, targets):
    """Damping in the server's transform equals damping the schedule's weights."""
    schedule = virtual.asynchronous(trip)
    server = optax.chain(virtual.damped(0.5), optax.sgd(0.1))
    found = train(virtual.turns(schedule), targets, None, server).params["x"]
    scale = (1.0 + schedule.staleness) ** -0.5
    damped = schedule._replace(weight=schedule.weight * scale)
    np.testing.assert_allclose(found, loop(damped, targets, 0.1)[-1], atol=2e-5)
