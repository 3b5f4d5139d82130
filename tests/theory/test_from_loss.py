"""Test problems from a loss, against moments that enumerate every batch in NumPy."""

import functools
import itertools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from pytest import approx

from bagua_jax import algorithms, compressors, entries, theory
from bagua_jax.experiments.studies.measure import AXIS, average, simulate, with_sgd
from bagua_jax.theory._derived import directions, model, stability, target, timing
from bagua_jax.theory._derived.rows import Dense, Rows

N, D, L2, RATE = 4, 2, 0.1, 0.1
RNG = np.random.default_rng(0)
FEATURES = RNG.normal(size=(N, 3, D)) @ np.array([[1.0, 0.5], [0.0, 0.8]])
LABELS = FEATURES.sum(-1) + RNG.normal(size=(N, 3))
DATA = FEATURES, LABELS
START = np.array([3.0, -1.0])
RING = sum(np.roll(np.eye(N), k, 0) for k in (-1, 0, 1)) / 3


def later(*values):
    return pytest.param(*values, marks=pytest.mark.release)


@pytest.fixture
def quick(monkeypatch):
    """Shorten the tests of linearity, and solve small problems as large ones."""
    monkeypatch.setattr(model.Code, "_require_linear_when_large", lambda *_: None)
    monkeypatch.setattr(timing, "HORIZONS", (512, 1024))
    monkeypatch.setattr(directions, "_FEW", 0)


def squares(x, batch):
    return jnp.mean((batch[0] @ x - batch[1]) ** 2) / 2


def ridge(x, batch):
    return squares(x, batch) + L2 / 2 * x @ x


@functools.cache
def ridge_problem(batch_size=1):
    return theory.from_loss(ridge, START, DATA, batch_size)


class Moments:
    """The second moments of (x, state, 1) under a step on arrays [..., n, d].

    ``step(x, state, gradient, rate, t, draw)`` returns the next x and state.
    """

    def __init__(self, step, period=1, draws=(None,), batch_size=1, data=DATA):
        self.step, self.period, self.draws = step, period, draws
        a, y = data
        self.n, samples = y.shape
        hessians = a[..., None] * a[..., None, :] + L2 * np.eye(D)
        pulls = a * y[..., None]
        self.best = np.linalg.solve(hessians.mean((0, 1)), pulls.mean((0, 1)))
        batches = itertools.product(range(samples), repeat=batch_size or 1)
        batches = batches if batch_size else [range(samples)]
        at = np.arange(self.n)[:, None], [*itertools.product(batches, repeat=self.n)]
        self.batches = hessians[at].mean(2), pulls[at].mean(2)
        self.size = 2 * self.n * D + 1

    def _lifted(self, rate, t):
        units = np.tile(np.eye(self.size)[:, None], (1, len(self.batches[0]), 1))
        outer = units.shape[:2]
        x, state = np.moveaxis(units[..., :-1].reshape(*outer, 2, self.n, D), 2, 0)

        def gradient(y, is_full=False):
            h, pull = (a.mean(0) if is_full else a for a in self.batches)
            return (h @ y[..., None])[..., 0] - units[..., -1, None, None] * pull

        lifted = []
        for draw in self.draws:
            new = np.stack(self.step(x, state, gradient, rate, t, draw), 2)
            a = np.concatenate([new.reshape(*outer, -1), units[..., -1:]], -1)
            lifted.append(np.einsum("bka,dkc->acbd", a, a, optimize=True) / outer[1])
        return np.mean(lifted, 0)

    def errors(self, rate, steps):
        lifted = [self._lifted(rate, t) for t in range(self.period)]
        z = np.r_[np.tile(START, self.n), np.zeros(self.n * D), 1]
        away = np.eye(self.n * D, self.size)
        away[:, -1] = -np.tile(self.best, self.n)
        seconds = [np.outer(z, z)]
        for t in range(steps):
            seconds.append(np.tensordot(lifted[t % self.period], seconds[-1]))
        return np.tensordot(seconds, away.T @ away) / self.n

    def rate(self, rate):
        whole = np.eye((self.size - 1) ** 2)
        for t in range(self.period):
            whole = (
                self._lifted(rate, t)[:-1, :-1, :-1, :-1].reshape(whole.shape) @ whole
            )
        return abs(np.linalg.eigvals(whole)).max() ** (1 / self.period)


def mean(x):
    return x.mean(-2, keepdims=True) + 0 * x


def fedavg(x, state, gradient, rate, t, _):
    y = x - rate * gradient(x)
    return mean(y) if t == 2 else y, 0 * state


def scaffold(x, state, gradient, rate, t, _):
    """The state is c - c_i, in units of updates."""
    correction = state - mean(state)
    y = x - rate * gradient(x) + correction
    return (mean(y), correction + (mean(y) - y) / 3) if t == 2 else (y, correction)


def gossip(x, state, gradient, rate, *_):
    return RING @ x - rate * gradient(x), 0 * state


def one_peer(x, state, gradient, rate, t, _):
    return (x + np.roll(x, 2**t, -2)) / 2 - rate * gradient(x), 0 * state


def tracking(x, state, gradient, rate, *_):
    """The state is the mixed tracker minus the last gradient."""
    tracker = state - mean(state) + gradient(x)
    return RING @ (x - rate * tracker), RING @ tracker - gradient(x)


def local_momentum(x, state, gradient, rate, t, _):
    velocity = 0.5 * state + gradient(x)
    y = x - rate * velocity
    return mean(y) if t == 2 else y, velocity


def decay(x, state, gradient, rate, *_):
    return mean(x - rate * (gradient(x) + 0.3 * x)), 0 * state


def diana(x, shift, gradient, rate, t, masks):
    message = 2 * np.array(masks) * (gradient(x) - shift)
    return mean(x - rate * (shift + message)), shift + message / 2


def extragradient(x, state, gradient, rate, *_, is_full=False):
    ahead = mean(x - rate * gradient(x))
    return mean(x - rate * gradient(ahead, is_full)), 0 * state


def make_momentum(rate):
    local = algorithms.local_sgd(axis_name=AXIS, local_steps=3)
    return optax.chain(optax.sgd(rate, 0.5), local)


def make_decay(rate):
    return optax.chain(
        optax.add_decayed_weights(0.3), with_sgd("gradient_allreduce")(rate)
    )


def make_extragradient(rate, second="gradient_fn"):
    def update(g, state, x, **extra):
        ahead = x - rate * jax.lax.pmean(g, AXIS)
        return -rate * jax.lax.pmean(extra[second](ahead), AXIS), state

    return optax.GradientTransformationExtraArgs(lambda _: (), update)


EXACT = {
    "fedavg": (with_sgd("local_sgd", local_steps=3), fedavg, 3),
    "scaffold": (with_sgd("scaffold", local_steps=3), scaffold, 3),
    "gossip": ("decentralized", gossip, 1),
    "one peer": (
        with_sgd("decentralized", topology="one_peer_exponential"),
        one_peer,
        2,
    ),
    "tracking": (algorithms.gradient_tracking, tracking, 1),
    "momentum": (make_momentum, local_momentum, 3),
    "decay": (make_decay, decay, 1),
    "second gradient": (make_extragradient, extragradient, 1),
    "full gradient": (
        functools.partial(make_extragradient, second="full_gradient_fn"),
        functools.partial(extragradient, is_full=True),
        1,
    ),
}


def assert_simulated(make, problem, errors):
    x = simulate(make, problem=problem, steps=30, replicas=1000, knobs=(RATE,))
    value, error = average(((x - problem.optimum) ** 2).sum(3).mean(2))
    assert (abs(value - errors[:31]) < 4.5 * error + 1e-4).all()


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "batch_size"),
    [
        ("fedavg", 1),
        later("fedavg", 2),
        later("scaffold", 1),
        later("one peer", 1),
        later("tracking", 1),
        later("decay", 1),
        later("gossip", 1),
        later("momentum", 1),
        later("full gradient", 1),
        later("scaffold", None),
        later("second gradient", None),
    ],
)
def test_predictions_are_exact_and_simulations_agree(name, batch_size, quick):
    make, step, period = EXACT[name]
    problem = ridge_problem(batch_size)
    moments = Moments(step, period, batch_size=batch_size)
    errors = moments.errors(RATE, 900)
    goal = 2 * errors[-1] + 1e-9
    found = theory.predict(make, problem, learning_rate=[RATE, 3.0], target=goal)
    assert problem.optimum == approx(moments.best, 1e-12)
    assert found.standard_error is None
    assert found.rate == approx([moments.rate(RATE), moments.rate(3.0)], 1e-6)
    assert found.floor == approx([errors[-1], math.inf], 1e-6)
    assert moments.rate(found.largest_learning_rate[0]) == approx(1, 5e-6)
    steps = period * np.argmax(errors[::period] <= goal)
    assert found.steps_to_target.tolist() == [steps, math.inf]
    path = theory.trajectory(make, problem, learning_rate=RATE, steps=30)
    assert path.total == approx(errors[:31], 1e-6)
    assert_simulated(make, problem, errors)


@pytest.mark.release
@pytest.mark.parametrize("name", ["diana", "second gradient"])
def test_estimates_have_honest_errors(name, quick):
    make, moments = make_extragradient, Moments(extragradient)
    if name == "diana":
        make = with_sgd(name, compressor=compressors.randk(0.5, mask="private"))
        moments = Moments(diana, draws=[*itertools.product(np.eye(D), repeat=N)])
    errors = moments.errors(RATE, 600)
    found = theory.predict(make, ridge_problem(), learning_rate=RATE)
    error = found.standard_error
    assert abs(found.floor - errors[-1]) < 4 * error.floor < 0.2 * errors[-1]
    assert abs(found.rate - moments.rate(RATE)) < 4 * error.rate < 0.02
    margin = 4 * error.largest_learning_rate
    assert margin < 0.25 * found.largest_learning_rate
    assert moments.rate(found.largest_learning_rate - margin) < 1
    assert moments.rate(found.largest_learning_rate + margin) > 1
    assert_simulated(make, ridge_problem(), errors)


@pytest.mark.release
def test_controls_that_cancel_in_the_mean_still_change_the_noise(quick):
    data = FEATURES[[0] * N], 3 * LABELS  # all workers have one Hessian
    problem = theory.from_loss(ridge, START, data, 1)
    found = theory.predict("scaffold", problem, local_steps=3, learning_rate=0.5)
    due = Moments(scaffold, 3, data=data).errors(0.5, 900)[-1]
    assert found.floor == approx(due, 1e-6)


@pytest.mark.release
def test_features_of_very_unequal_scales(quick):
    data = FEATURES * [300, 0.1], LABELS
    moments = Moments(scaffold, 3, data=data)
    problem = theory.from_loss(ridge, START, data, 1)
    found = theory.predict("scaffold", problem, local_steps=3, learning_rate=1e-6)
    assert 1 - found.rate == approx(1 - moments.rate(1e-6), 1e-5)
    assert moments.rate(0.99999 * found.largest_learning_rate) < 1
    assert moments.rate(1.00001 * found.largest_learning_rate) > 1


@pytest.mark.release
def test_a_transform_sees_the_tree_and_a_loss_may_add_its_rows(quick):
    def loss(params, batch):
        x = jnp.append(params["a"], params["b"])
        return len(batch["y"]) * ridge(x, (batch["x"], batch["y"]))

    def make(rate):
        masked = optax.add_decayed_weights(0.6, mask={"a": True, "b": False})
        return optax.chain(masked, with_sgd("gradient_allreduce")(rate / 2))

    def step(x, state, gradient, rate, *_):
        return mean(x - rate * (gradient(x) + [0.3, 0] * x)), 0 * state

    params = {"a": jnp.full((1, 1), 3.0), "b": -1.0}
    problem = theory.from_loss(loss, params, {"x": FEATURES, "y": LABELS}, 2)
    errors = Moments(step, batch_size=2).errors(RATE, 20)
    path = theory.trajectory(make, problem, learning_rate=RATE, steps=20)
    assert path.total == approx(errors, 1e-9)

    def distance(x, _):  # the first use of the optimum is traced
        return optax.tree.norm(optax.tree.sub(x, problem.optimum), squared=True)

    given = {"problem": problem, "steps": 20, "knobs": (RATE,)}
    value, error = average(simulate(make, replicas=500, observe=distance, **given))
    assert abs(value[-1, 0] - errors[-1]) < 4 * error[-1, 0]
    x = simulate(make, start=0.0, **given)
    assert x["a"].shape == (1, 21, N, 1, 1) and not x["b"][:, 0].any()
    with pytest.raises(ValueError, match="start must"):
        theory.predict(make, problem, learning_rate=RATE, start=START)


def test_a_logistic_loss_is_simulated_as_it_was_and_has_no_trajectory():
    def loss(x, batch):
        return jnp.mean(jax.nn.softplus(-batch[1] * (batch[0] @ x))) + l2 / 2 * x @ x

    l2, signs = 0.1, np.sign(LABELS).astype(int)
    best = theory.problems.Logistic(
        FEATURES.reshape(-1, D), signs.ravel(), l2
    ).optimum()
    problem = theory.from_loss(loss, START, (FEATURES, signs))
    l2, signs[:] = 5.0, 1
    assert problem.optimum == approx(best, 1e-12)
    with jax.enable_x64():
        x = simulate("gradient_allreduce", problem=problem, steps=300, knobs=(1.0,))
    assert x[0, -1, 0] == approx(best, 1e-12)
    with pytest.raises(ValueError, match=r"loss is not linear.*simulate"):
        theory.trajectory("gradient_allreduce", problem, learning_rate=RATE, steps=1)
    with pytest.raises(ValueError, match="target= needs the whole way"):
        theory.predict("gradient_allreduce", problem, learning_rate=RATE, target=0.1)


@pytest.mark.release
@pytest.mark.parametrize(
    ("loss", "message"),
    [
        (lambda x, b: abs(b[0] @ x - b[1]).mean() + x @ x / 20, "smooth"),
        (lambda x, b: ridge(x, b) + 1e-6 * abs(x).sum(), "not linear"),
        (lambda x, b: squares(x.sum() + 0 * x, b), "not unique.* 1 of 2"),
        (lambda x, b: jnp.var(b[0] @ x - b[1]), "not a sum"),
        (lambda x, b: squares(x, (b[0], jnp.nan * b[1])), "missing values"),
    ],
)
def test_a_loss_without_a_prediction_is_refused_with_the_reason(loss, message):
    problem = theory.from_loss(loss, START, DATA, batch_size=2)
    with pytest.raises(ValueError, match=message):
        theory.predict("gradient_allreduce", problem, learning_rate=RATE)


def test_separable_classes_have_no_optimum():
    def loss(x, a):
        return jnp.mean(jax.nn.softplus(-jnp.sign(a[:, 0]) * (a @ x)))

    with pytest.raises(ValueError, match="ridge term"):
        _ = theory.from_loss(loss, START, FEATURES).optimum


def test_wrong_arguments_and_large_problems_are_refused():
    for args, message in [
        ((ridge, np.zeros(2, int), DATA), "floats"),
        ((ridge, START, (FEATURES[0], LABELS[0])), "workers, samples"),
        ((ridge, START, DATA, 0), "batch_size"),
        ((lambda x, b: b[0] @ x, START, DATA), "one number"),
    ]:
        with pytest.raises(ValueError, match=message):
            theory.from_loss(*args)
    with pytest.raises(ValueError, match="sigma"):
        simulate(make_decay, problem=ridge_problem(), steps=1, sigma=1.0)
    wide = theory.from_loss(ridge, np.zeros(600), (np.ones((N, 3, 600)), LABELS))
    with pytest.raises(ValueError, match=r"2,400 numbers.*2,048"):
        theory.predict(make_decay, wide, learning_rate=RATE)


@pytest.mark.release
def test_an_algorithm_function_keeps_its_code_if_another_takes_its_name(
    monkeypatch, quick
):
    def scaled(factor):
        @entries.algorithm("gradient")
        def mine(*, axis_name):
            return optax.stateless(lambda g, _: factor * jax.lax.pmean(g, axis_name))

        return mine

    monkeypatch.setitem(entries.REGISTRY, f"{__name__}:mine", None)
    given = {"problem": theory.quadratic(2, [1.0]), "steps": 1, "start": 1.0}
    for function, due in [(scaled(2), 0.8), (scaled(3), 0.7)]:
        path = theory.trajectory(function, learning_rate=0.1, **given)
        assert path.total[-1] == approx(due**2)
        assert simulate(with_sgd(function, 0.1), **given)[0, -1] == approx(due)


def test_many_rows_are_compressed_and_rare_ones_are_noticed():
    each = np.random.default_rng(0).normal(size=(2, 5000, 2, 3))
    away = each - each.mean(1, keepdims=True)
    second = np.stack([np.eye(3), np.ones((3, 3))])
    due = np.einsum("irab,ibd,ircd->iac", away, second, away) / (5000 * 2)
    rows = Rows(np.zeros(2), each.mean(1), Dense(each), 2)
    assert rows.covariance(second) == approx(due) and not rows.has_rare_rows(256)
    each[0, 0] *= 300
    assert Rows(np.zeros(2), each.mean(1), Dense(each), 2).has_rare_rows(256)


@pytest.mark.parametrize("size", [0.0, 1e-3, 0.05, 2.0])
@pytest.mark.parametrize(
    "matrix", [np.diag(1 - np.geomspace(1e-5, 1, 9)), np.eye(9, k=1)]
)
def test_the_iterations_agree_with_dense_algebra(matrix, size):
    random = size * np.random.default_rng(0).normal(size=(2, 9, 9))
    spread = functools.partial(stability.sandwich, random)
    whole = sum(np.kron(a, a) for a in (matrix, *random))
    factor = abs(np.linalg.eigvals(whole)).max()
    assert 1 - stability.factor(matrix, spread) == approx(1 - factor, 1e-6)
    with np.errstate(divide="ignore"):
        assert (stability.excess(matrix, spread) < 0) == (factor < 1)
    if factor < 1:
        due = np.linalg.solve(np.eye(81) - whole, np.eye(9).ravel())
        assert stability.limit(matrix, spread, np.eye(9)).trace() == approx(
            due[::10].sum()
        )


@pytest.mark.release
def test_a_target_below_the_floor_of_a_large_state_is_never_reached(monkeypatch, quick):
    monkeypatch.setattr(target._Products, "can_double", False)
    errors = Moments(decay).errors(RATE / 2, 600)
    goal = 1.02 * errors[-1]
    found = theory.predict(
        make_decay, ridge_problem(), learning_rate=[RATE / 2, 0.5], target=goal
    )
    assert found.steps_to_target.tolist() == [np.argmax(errors <= goal), math.inf]


@pytest.mark.parametrize("knobs", [0.1, {"learning_rate": 0.1}])
def test_knobs_that_are_no_tuple_are_refused(knobs):
    with pytest.raises(ValueError, match=r"Write knobs=\(learning_rate,\)"):
        simulate(optax.sgd, start=np.ones((2, 1)), steps=1, knobs=knobs)
