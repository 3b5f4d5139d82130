"""Test `simulate`, `with_sgd` and `mean_square_rate`."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.experimental import io_callback
from table import ROWS, ids

from bagua_jax import algorithms, compressors, primitives, topologies
from bagua_jax._internal import compiling
from bagua_jax._internal.jaxprs import forms, rewriting
from bagua_jax._internal.text import slow_loops
from bagua_jax.experiments.studies.measure import (
    AXIS,
    average,
    mean_square_rate,
    simulate,
    with_sgd,
)
from bagua_jax.experiments.studies.predictions.channels import bernoulli
from bagua_jax.theory import mixing, modes, moments
from bagua_jax.theory._simulation import engine
from bagua_jax.theory.compression import Message
from bagua_jax.topologies import _drawn


def choco(keep):
    tx = algorithms.choco_sgd(
        bernoulli(keep, scaled=False), axis_name=AXIS, consensus_step_size=0.5
    )
    return optax.chain(optax.sgd(0.2), tx)


@pytest.mark.release
def test_rounding_errors_of_replicas_do_not_distort_the_rate():
    """The measured rate matches theory while the state shrinks by a factor of 1e19.

    The rounding error in the sum of the neighbours' copies does not shrink with the
    state, so it could distort the measurement.
    """
    n, q = 4, 0.75
    model = modes.choco_sgd(
        mixing.spectrum(topologies.ring(n)).eigenvalues,
        1.0,
        0.2,
        consensus_step_size=0.5,
        message=Message(q, q * (1 - q)),
    )
    value, error = mean_square_rate(
        choco, n=n, knobs=(q,), replicas=32, populations=4, steps=200, burn=100
    )
    predicted = moments.ModeMoments(model).rate
    assert abs(value[0] - predicted) < 4 * error[0] + 3e-4


def test_too_short_a_burn_in_is_refused():
    with pytest.raises(ValueError, match="burn must be at least 8"):
        mean_square_rate(choco, n=4, knobs=(0.5,), burn=3)


START = np.full((4, 1), 3.0)
TARGET = np.random.default_rng(0).normal(size=(4, 8))
TARGET -= TARGET.mean(0)


@pytest.mark.release_except("<lambda>")
@pytest.mark.parametrize("kind", [float, np.float32, lambda r: np.full(1, r)])
def test_simulate_runs_the_function_as_it_is_now(kind):
    def make():
        return optax.stateless(lambda g, _: -rate * g)

    def observe(x, _):
        return x + shift

    for rate, shift in [(kind(0.2), 0), (kind(0.05), 0), (kind(0.05), 1)]:
        x = simulate(make, steps=5, start=START, observe=observe)
        np.testing.assert_allclose(x[0, -1, 0], 3 * (1 - rate) ** 5 + shift, rtol=1e-6)


def test_simulate_compiles_an_equal_program_once_unless_it_has_callbacks():
    simulate(with_sgd("gradient_allreduce", 0.1), steps=3, start=START)
    before = dict(compiling._programs)
    simulate(with_sgd("gradient_allreduce", 0.1), steps=3, start=2 * START)
    assert before == compiling._programs
    for rate in (0.5, 0.25):

        def update(g, _, rate=rate):
            return jax.pure_callback(
                lambda g: -rate * g, g, g, vmap_method="expand_dims"
            )

        x = simulate(lambda: optax.stateless(update), steps=1, start=START)  # noqa: B023
        assert x[0, 1, 0, 0] == 3 * (1 - rate)


def test_simulate_keeps_float64_in_parameters_knobs_and_results():
    with jax.enable_x64():
        x = simulate(optax.sgd, steps=9, start=START / 7, knobs=(0.1,), curvature=0.3)
        single = simulate(optax.sgd, steps=1, start=np.float32(START), knobs=(0.1,))
    np.testing.assert_allclose(x[0, -1], 3 / 7 * 0.97**9, rtol=1e-14)
    assert single.dtype == np.float32


def test_each_worker_may_have_its_own_noise():
    sigma = np.array([[0.0], [1.0], [2.0], [3.0]])
    x = simulate(optax.sgd, steps=1, start=START, knobs=(1,), sigma=sigma, replicas=900)
    np.testing.assert_allclose(x[:, 1].std(0), sigma, rtol=0.1)


@pytest.mark.release_except("gradient_tracking-options4")
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("gradient_allreduce", {}),
        ("slowmo", {"local_steps": 2}),
        ("signum", {"momentum": 0.0}),
        ("gradient_tracking", {}),
        ("gradient_tracking", {"learning_rate": 0.1}),
    ],
)
def test_with_sgd_descends_in_every_placement(name, options):
    x = simulate(with_sgd(name, 0.1, **options), steps=60, start=START)
    assert abs(x[0, -1]).max() < 0.11


def test_with_sgd_refuses_two_rates_for_an_optimizer():
    with pytest.raises(ValueError, match="Drop the option"):
        with_sgd("gradient_tracking", 0.1, learning_rate=0.2)()


OUTSIDE = jax.random.PRNGKey(3)
KEYS = {
    "counter": lambda count: jax.random.fold_in(jax.random.key(0), count),
    "seed": jax.random.key,
    "raw key from outside": lambda count: jax.random.fold_in(OUTSIDE, count),
}


def sparse_mean(keys, mask="private"):
    def update(grads, count, params=None):
        def mean():
            codec, key = compressors.randk(0.25, mask=mask), keys(count)
            return primitives.mean_and_own(grads, codec, axis_name=AXIS, key=key)[0]

        return -0.1 * jax.lax.cond(count >= 0, mean, lambda: grads), count + 1

    return optax.GradientTransformation(lambda _: jnp.zeros([], jnp.int32), update)


@pytest.mark.release_except("counter")
@pytest.mark.parametrize("keys", KEYS.values(), ids=KEYS)
def test_replicas_with_keys_from_a_counter_have_the_right_mean(keys):
    given = {"steps": 60, "start": 0 * TARGET, "target": TARGET, "replicas": 200}
    x = simulate(lambda: sparse_mean(keys), **given)
    value, error = average((x[:, -1, 0] ** 2).sum(1))
    right = 0.03 * (TARGET**2).sum(1).mean() / 4 / (1 - 0.81 - 0.03 / 4)
    assert abs(value - right) < 4 * error < 0.2 * right


@pytest.mark.release
def test_mean_square_rate_reseeds_keys_from_a_counter():
    def make(_):
        return sparse_mean(KEYS["counter"])

    value, error = mean_square_rate(make, n=4, knobs=(0,), d=4, replicas=32)
    assert abs(value[0] - (0.81 + 0.03 / 4)) < 4 * error[0] < 0.005


def test_a_gradient_function_keeps_the_problem_that_it_draws():
    def gradient(x, h, b, noise):
        return x - jax.random.normal(jax.random.key(1), x.shape)

    def make():
        return optax.chain(optax.sgd(1.0), optax.add_noise(1e-8, 0.0, key=0))

    x = simulate(make, steps=1, start=START, replicas=3, gradient=gradient)[:, 1]
    assert 0 < np.ptp(x) < 1e-3


def draws_numbers(row) -> bool:
    """Return whether the parameters depend on a random draw or a random graph."""

    def step(x):
        tx = row.chain(AXIS)

        def update(state, _):
            return tx.update(x, state, x, gradient_fn=lambda x: x)[::-1]

        return jax.lax.scan(update, tx.init(x), length=30)[1]

    with _drawn.watching() as graphs:
        closed = jax.make_jaxpr(jax.vmap(step, axis_name=AXIS))(jnp.ones((8, 8, 8)))
    eqns = rewriting.without_dead_code(closed).jaxpr.eqns
    inside = [inner for eqn in eqns for inner in forms.equations_in(eqn)]
    return bool(graphs.drawn) or any(map(forms.is_draw, [*eqns, *inside]))


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.*guarantee")
@pytest.mark.parametrize("row", ROWS, ids=ids(ROWS))
def test_replicas_differ_for_every_algorithm_that_draws(row):
    rng = np.random.default_rng(list(row.id.encode()))
    shape = 8, 16, 12  # a matrix, which low-rank algorithms compress

    def make():
        tx = row.chain(AXIS)

        def update(g, state, x):
            g, x = g.reshape(shape[1:]), x.reshape(shape[1:])
            updates, state = tx.update(g, state, x, gradient_fn=lambda y: g + y - x)
            return updates.ravel(), state

        return optax.GradientTransformation(
            lambda x: tx.init(x.reshape(shape[1:])), update
        )

    target = rng.normal(size=shape).reshape(8, -1)
    given = {"start": 0 * target, "target": target, "seed": int(rng.integers(1000))}
    x = simulate(make, steps=30, replicas=3, **given)
    assert len(np.unique(x, axis=0)) == (3 if draws_numbers(row) else 1)


def test_each_replica_draws_its_own_random_graph():
    make = with_sgd("decentralized", 0.0, topology="random_matching")
    x = simulate(make, steps=1, start=np.eye(8), replicas=4)[:, 1]
    np.testing.assert_array_equal(x[0], topologies.random_matching(8).mixing_matrix())
    assert len(np.unique(x, axis=0)) == 4
    np.testing.assert_array_equal(x @ x, x)  # each is a matching


@pytest.mark.release_except("<lambda>1")
@pytest.mark.parametrize(
    "graph",
    [
        lambda: topologies.erdos_renyi(8, 0.3, seed=3),
        lambda: topologies.erdos_renyi(8, 0.3, seed=0),
        lambda: topologies.random_matching(8, 1, 0),
    ],
)
def test_a_graph_with_a_written_seed_is_not_drawn_again(graph):
    def make():
        return with_sgd("decentralized", 0.0, topology=graph())()

    for x in simulate(make, steps=1, start=np.eye(8), replicas=3, seed=1)[:, 1]:
        np.testing.assert_allclose(x, graph().mixing_matrix(), atol=1e-6)


def test_matchings_share_a_compilation_and_show_progress(monkeypatch, capsys):
    monkeypatch.setattr(compiling, "_programs", {})
    monkeypatch.setattr(slow_loops, "QUIET_SECONDS", 0)
    make = with_sgd("decentralized", 0.0, topology="random_matching")
    simulate(make, steps=1, start=np.eye(8), replicas=4)
    assert len(compiling._programs) == 2  # the first replica's, and that of the others
    assert capsys.readouterr().err.endswith("3 of 3\n")


def test_a_jitted_update_gets_the_graph_of_each_replica():
    make = with_sgd("decentralized", 0.0, topology="random_matching")
    update = jax.jit(make().update)
    jitted = optax.GradientTransformation(make().init, lambda *args: update(*args))
    given = {"steps": 1, "start": np.eye(8), "replicas": 3}
    right = simulate(make, **given)
    for _ in range(2):
        np.testing.assert_array_equal(simulate(lambda: jitted, **given), right)


def test_simulate_runs_without_jit():
    with jax.disable_jit():
        x = simulate(lambda: optax.sgd(0.5), steps=2, start=np.ones((1, 1)))
    assert x.ravel().tolist() == [1.0, 0.5, 0.25]


def test_with_sgd_explains_an_unknown_name():
    with pytest.raises(ValueError, match="did you mean 'local_sgd'.*as keywords"):
        with_sgd("local_sgd(local_steps=5)")


def test_randomness_that_cannot_be_reseeded_is_named():
    graph = topologies.erdos_renyi(4, 0.7)
    given = {"steps": 1, "start": START, "replicas": 2}
    with pytest.warns(UserWarning, match="replicas share the graph erdos_renyi"):
        simulate(with_sgd("decentralized", 0.1, topology=graph), **given)
    with warnings.catch_warnings(action="error"):
        simulate(with_sgd("decentralized", 0.1, topology="erdos_renyi"), **given)

    def noise(g, _):
        return g * jax.lax.rng_bit_generator(jnp.ones(4, jnp.uint32), g.shape)[1]

    with pytest.warns(UserWarning, match="rng_bit_generator, which cannot be reseeded"):
        simulate(lambda: optax.stateless(noise), **given)


def hashed_noise(keys):
    """Add noise from the bits of a key, without a draw of jax.random."""

    def update(grads, count, params=None):
        bits = jax.random.key_data(keys(count))
        return grads * 0 + (bits[0] ^ bits[1]) / 2.0**32, count + 1

    return optax.GradientTransformation(lambda _: jnp.zeros([], jnp.int32), update)


@pytest.mark.release_except("key")
@pytest.mark.parametrize("make", [jax.random.key, jax.random.PRNGKey])
def test_a_generator_on_the_bits_of_a_key_is_reseeded_or_named(make):
    def run(keys):
        x = simulate(lambda: hashed_noise(keys), steps=2, start=0 * START, replicas=5)
        assert (x == x[:, :, :1]).all()  # the workers still share their numbers
        return len(np.unique(x[:, -1, 0, 0]))

    with warnings.catch_warnings(action="error"):
        assert run(lambda count: jax.random.fold_in(make(0), count)) == 5
    outside = make(0)
    with pytest.warns(UserWarning, match="reads the bits of a key"):
        assert run(lambda count: jax.random.fold_in(outside, count)) == 1


def test_a_raw_key_in_a_state_is_reseeded_without_a_warning():
    def update(grads, key, params=None):
        key, now = jax.random.split(key)
        return jax.random.normal(now, grads.shape), key

    for init in (lambda _: jax.random.PRNGKey(0), lambda _: OUTSIDE):
        tx = optax.GradientTransformation(init, update)
        with warnings.catch_warnings(action="error"):
            x = simulate(lambda tx=tx: tx, steps=2, start=START, replicas=5)
        assert len(np.unique(x[:, -1, 0, 0])) == 5


def test_numbers_from_the_host_are_named():
    def noise(g, _):
        return io_callback(lambda: np.ones(g.shape, g.dtype), jax.typeof(g))

    with pytest.warns(UserWarning, match="io_callback, which cannot be reseeded"):
        simulate(lambda: optax.stateless(noise), steps=1, start=START, replicas=2)


@pytest.mark.parametrize(("room", "parts"), [(1000, 1), (100, 3), (16, 15)])
def test_parts_and_blocks_have_the_noise_of_one_draw(room, parts, monkeypatch, capsys):
    monkeypatch.setattr(engine, "_NUMBERS_PER_PART", room)
    monkeypatch.setattr(slow_loops, "QUIET_SECONDS", 0)
    sigma = np.array([1.0, 0.0, 2.0, 1.0, 4.0])
    given = {"start": START, "curvature": 0.0, "sigma": sigma, "seed": 7}
    x = simulate(optax.sgd, steps=10, replicas=5, knobs=(1.0,), **given)
    noise = np.zeros((5, 11, 4, 1))
    rng = np.random.default_rng([7, 5, 10])
    noise[sigma > 0, 1:] = rng.standard_normal((4, 10, 4, 1), np.float32)
    np.testing.assert_allclose(x, 3 - (sigma * noise.cumsum(1).T).T, atol=1e-5)
    assert capsys.readouterr().err.endswith(f"{parts} of {parts}\n")


def test_parts_keep_the_graph_of_each_replica(monkeypatch):
    make = with_sgd("decentralized", 0.5, topology="random_matching")
    given = {"steps": 2, "start": START, "sigma": 1.0, "replicas": 3}
    whole = simulate(make, **given)
    monkeypatch.setattr(engine, "_NUMBERS_PER_PART", 16)
    np.testing.assert_allclose(simulate(make, **given), whole, atol=1e-6)
