"""Test predictions that are read off the code, against recursions in NumPy."""

import functools
import math
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from pytest import approx

from bagua_jax import algorithms, compressors, theory, topologies

AXIS = "workers"
N = 3
PROBLEM = theory.quadratic(
    N, [[0.5, 1.0], [2.0, 0.3], [1.0, 0.6]], zeta=1.0, sigma=[0.2, 1.0, 0.5]
)
SMALL = theory.quadratic(2, [[1.0, 0.5], [2.0, 0.7]], zeta=1.0, sigma=0.3)
GIVEN = {"learning_rate": 0.1, "start": 3.0}
W = np.array([[0.7, 0.3, 0.0], [0.3, 0.5, 0.2], [0.0, 0.2, 0.8]])
ONE, ZERO, MEAN = np.eye(N), np.zeros((N, N)), np.full((N, N), 1 / N)


class Recursion:
    """z' = A z + B g for each element, with the gradients g of all workers.

    ``steps(rate, t)`` lists the equally likely (A, B) of step t. The first N entries
    of z are the parameters, and the others start at 0.
    """

    def __init__(self, steps, period=1, conserved=0):
        self.steps, self.period, self.conserved = steps, period, conserved

    def _closed(self, rate, t, j):
        """Yield the matrix for (z, 1), and the factor of the noise."""
        h, b = PROBLEM.curvature[:, j], PROBLEM.target[:, j]
        for a, push in self.steps(rate, t):
            whole = np.eye(len(a) + 1)
            whole[:-1, :-1] = a + push * h @ np.eye(N, len(a))
            whole[:-1, -1] = -push @ (h * b)
            yield whole, np.vstack([push * PROBLEM.sigma.T, np.zeros(N)])

    def errors(self, rate, steps):
        """Return the total error and the consensus, [steps + 1, 2]."""
        found = np.zeros((steps + 1, 2))
        for j, optimum in enumerate(PROBLEM.optimum):
            size = len(self.steps(rate, 0)[0][0])
            z = np.r_[np.full(N, 3.0), np.zeros(size - N), 1]
            second, away = np.outer(z, z), np.eye(N, size + 1)
            away[:, -1] = -optimum
            for t in range(steps + 1):
                found[t] += [
                    np.trace(r @ second @ r.T) / N for r in (away, away - MEAN @ away)
                ]
                each = [a @ second @ a.T + b @ b.T for a, b in self._closed(rate, t, j)]
                second = np.mean(each, 0)
        return found

    def rate(self, rate):
        """Return the factor of the second moments per step, in a late period."""
        factors = []
        for j in range(PROBLEM.d):
            late = range(600 * self.period, 601 * self.period)
            each = [[a[:-1, :-1] for a, _ in self._closed(rate, t, j)] for t in late]
            if self.conserved:
                product = functools.reduce(np.matmul, [a for (a,) in each[::-1]])
                values = np.linalg.eigvals(product)
                values = values[np.argsort(abs(values - 1))[self.conserved :]] ** 2
            else:
                lifted = [np.mean([np.kron(a, a) for a in step], 0) for step in each]
                values = np.linalg.eigvals(functools.reduce(np.matmul, lifted[::-1]))
            factors.append(abs(values).max() ** (1 / self.period))
        return max(factors)

    def largest_learning_rate(self):
        low, high = 0.1, 0.11
        while self.rate(high) < 1:
            low, high = high, 1.1 * high
        for _ in range(30):
            middle = (low + high) / 2
            low, high = (middle, high) if self.rate(middle) < 1 else (low, middle)
        return high


def mix(x, matrix=W):
    return jnp.asarray(matrix, x.dtype)[jax.lax.axis_index(AXIS)] @ jax.lax.all_gather(
        x, AXIS
    )


def extra(rate):
    """EXTRA (Shi et al., 2015), which remembers the last model and gradient."""

    def init(x):
        return {"count": jnp.zeros((), int), "x": 0 * x, "gradient": 0 * x}

    def update(g, state, x):
        old = state["x"]
        later = x + mix(x) - (old + mix(old)) / 2 - rate * (g - state["gradient"])
        new = jnp.where(state["count"] == 0, mix(x) - rate * g, later)
        return new - x, {"count": state["count"] + 1, "x": x, "gradient": g}

    return optax.GradientTransformation(init, update)


def extra_steps(rate, t):
    first = [ONE + W, -(ONE + W) / 2, rate * ONE] if t else [W, ZERO, ZERO]
    a = np.block([first, [ONE, ZERO, ZERO], [ZERO, ZERO, ZERO]])
    return [(a, np.vstack([-rate * ONE, ZERO, ONE]))]


def elastic(rate):
    """Elastic averaging every third step, in a branch; its counter is a float."""

    def update(g, state, x):
        count, centre = state
        pull, total = jax.lax.cond(
            count % 3 == 2,
            lambda: (0.2 * (x - centre), jax.lax.psum(0.2 * (x - centre), AXIS)),
            lambda: (0 * x, 0 * x),
        )
        return -rate * g - pull, (count + 1, centre + total)

    return optax.GradientTransformation(lambda x: (jnp.zeros(()), 0 * x), update)


def elastic_steps(rate, t):
    pull, ones = 0.2 * (t % 3 == 2), np.ones((N, 1))
    a = np.block([[(1 - pull) * ONE, pull * ones], [pull * ones.T, 1 - N * pull]])
    return [(a, -rate * np.eye(N + 1, N))]


def warming(rate):
    """Gossip whose learning rate rises for 20 steps."""
    schedule = optax.linear_schedule(0.0, 1.0, 20)
    gossip = optax.stateless(lambda u, x: mix(x + u) - x)
    return optax.chain(optax.sgd(lambda t: rate * schedule(t)), gossip)


def warming_steps(rate, t):
    return [(W, -rate * min(t / 20, 1) * W)]


PUSH = np.array([[0.5, 0.0, 0.4], [0.25, 0.5, 0.0], [0.25, 0.5, 0.6]])


def push_sum(rate):
    """Push-sum on a directed graph: it divides by weights that converge slowly."""

    def update(g, weight, x):
        new = mix(weight, PUSH)
        return mix(weight * x - rate * g, PUSH) / new - x, new

    return optax.GradientTransformation(lambda x: jnp.ones((), x.dtype), update)


def push_sum_steps(rate, t):
    weight = np.linalg.matrix_power(PUSH, t).sum(1)
    spread = PUSH / (PUSH @ weight)[:, None]
    return [(spread * weight, -rate * spread)]


PAIRS = [(ONE + ONE[list(order)]) / 2 for order in [(1, 0, 2), (0, 2, 1), (2, 1, 0)]]


def random_pairs(rate):
    """After each step a random pair of workers averages."""

    def update(g, key, x):
        key, now = jax.random.split(key)
        pair = jnp.asarray(np.stack(PAIRS))[jax.random.randint(now, (), 0, 3)]
        return mix(x - rate * g, pair) - x, key

    return optax.GradientTransformation(lambda _: jax.random.key(0), update)


EXACT = {  # the code, its recursion, and the bytes that a worker sends
    "extra": (extra, Recursion(extra_steps, conserved=1), 3 * 2 * 8),
    "elastic": (elastic, Recursion(elastic_steps, period=3), 2 * 2 / 3 * 8 / 3),
    "warming": (warming, Recursion(warming_steps), 2 * 8),
    "push_sum": (push_sum, Recursion(push_sum_steps), 2 * 12),
}


@pytest.mark.release
@pytest.mark.parametrize("name", EXACT)
def test_a_prediction_of_own_code_equals_its_recursion(name):
    make, recursion, sent = EXACT[name]
    errors = recursion.errors(0.1, 600)
    target = 2 * errors[-1, 0]
    found = theory.predict(
        make, PROBLEM, learning_rate=[0.1, 9.0], start=3.0, target=target
    )
    assert found.standard_error is None
    assert found.rate == approx([recursion.rate(0.1), recursion.rate(9.0)], 1e-6)
    assert found.floor == approx([errors[-1, 0], math.inf], 1e-6)
    assert found.consensus[0] == approx(errors[-1, 1], 1e-6)
    largest = recursion.largest_learning_rate()
    assert found.largest_learning_rate == approx([largest] * 2, 1e-6)
    period = recursion.period
    steps = period * np.argmax(errors[::period, 0] <= target)
    assert found.steps_to_target.tolist() == [steps, math.inf]
    assert found.bytes_to_target[0] == approx(steps * sent)


@pytest.mark.release
@pytest.mark.parametrize("name", EXACT)
def test_a_trajectory_of_own_code_equals_its_recursion(name):
    make, recursion, _ = EXACT[name]
    path = theory.trajectory(make, PROBLEM, steps=40, **GIVEN)
    assert path.steps.tolist() == [*range(41)] and path.standard_error is None
    found = np.column_stack([path.total, path.consensus])
    np.testing.assert_allclose(found, recursion.errors(0.1, 40), 1e-6, 1e-12)


@pytest.mark.release
def test_random_steps_are_estimated_with_an_error():
    recursion = Recursion(lambda rate, _: [(w, -rate * w) for w in PAIRS])
    errors = recursion.errors(0.1, 300)
    found = theory.predict(random_pairs, PROBLEM, **GIVEN)
    right = recursion.rate(0.1), *errors[-1], recursion.largest_learning_rate()
    for value, error, due in zip(found, found.standard_error, right, strict=False):
        assert abs(value - due) < 4 * error < 0.1 * due
    assert "standard_error=Prediction(" in repr(found)
    assert pickle.loads(pickle.dumps(found)).standard_error == found.standard_error
    path = theory.trajectory(random_pairs, PROBLEM, steps=30, **GIVEN)
    assert (abs(path.total - errors[:31, 0]) <= 4 * path.standard_error + 1e-9).all()


@pytest.mark.release
def test_rounding_errors_do_not_reach_the_conserved_difference_of_replicas():
    """They would outgrow a fast decay, and give the rate 1."""
    make, h = averaged(optax.add_noise(0.1, 0.0, key=0)), SMALL.curvature.mean(0)
    problem = theory.quadratic(6, h, zeta=1.0, sigma=0.3)
    rates = np.array([0.5, 0.7, 1.0])
    found = theory.predict(make, problem, learning_rate=rates, start=3.0)
    assert found.rate == approx(((1 - np.outer(rates, h)) ** 2).max(1))
    assert found.largest_learning_rate == approx(2 / h.max(), 2e-3)


STREAMING = {"local_steps": 4, "fragments": 1, "staleness": 1}
PRIVATE = compressors.randk(0.5, mask="private")


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "options", "equal", "unequal"),
    [
        ("gradient_allreduce", {}, 0.0194399, 0.01356),
        ("decentralized", {"topology": "ring"}, 0.111673, 0.1071),
        ("decentralized", {"topology": "one_peer_exponential"}, 0.0657143, 0.06366),
        ("gradient_tracking", {}, 0.0267149, 0.02068),
        ("diloco", {"local_steps": 4}, 0.0682834, 0.0426),
        ("streaming_diloco", STREAMING, 0.29931, 0.3010),
        ("diana", {"compressor": PRIVATE}, 0.05923, 0.04185),
    ],
)
def test_a_name_without_a_closed_form_is_read_off_its_code(
    name, options, equal, unequal
):
    """The values come from a separate program, and simulations confirm them."""
    alike = theory.quadratic(8, [1.0, 0.5], zeta=1.0, sigma=1.0)
    unlike = alike._replace(curvature=np.random.default_rng(2).uniform(0.2, 2, (8, 2)))
    for problem, due in (alike, equal), (unlike, unequal):
        path = theory.trajectory(name, problem, options, steps=120, **GIVEN)
        assert path.total[-1] == approx(due, 0.02 if name == "diana" else 5e-4)


def test_elements_that_depend_on_each_other_are_predicted_together():
    turn = np.array([[1.0, 0.5], [-0.3, 0.8]])

    def make(rate):
        return optax.stateless(lambda g, _: -rate * turn @ jax.lax.pmean(g, AXIS))

    found = theory.predict(make, SMALL, **GIVEN)
    values = np.linalg.eigvals(turn * SMALL.curvature.mean(0))
    assert found.rate == approx(abs(1 - 0.1 * values).max() ** 2)
    assert found.largest_learning_rate == approx(min(2 * (1 / values).real))


def averaged(*transforms):
    def make(rate):
        mean = algorithms.gradient_allreduce(axis_name=AXIS)
        return optax.chain(*transforms, mean, optax.sgd(rate))

    return make


def compressed(compressor):
    mean = algorithms.compressed_mean(compressor, axis_name=AXIS, plan="all_gather")
    return lambda rate: optax.chain(mean, optax.sgd(rate))


def signs_after(steps):
    def update(g, count, _):
        return jnp.where(count < steps, g, jnp.sign(g)), count + 1

    return optax.GradientTransformation(lambda _: jnp.zeros((), jnp.int32), update)


def signs_once_decayed(beta):
    def update(g, power, _):
        return jnp.where(power > 1e-3, g, jnp.sign(g)), beta * power

    return optax.GradientTransformation(lambda _: jnp.ones(()), update)


NOT_LINEAR = {
    "top-k": compressed(compressors.topk(0.5)),
    "top-k that keeps all of a tiny model": averaged(
        optax.stateless(
            lambda g, _: g * (abs(g) >= jnp.sort(abs(g).ravel())[-2:].min())
        )
    ),
    "signs": averaged(optax.scale_by_sign()),
    "rounding": compressed(compressors.cast("bfloat16")),
    "bytegrad, exact for a tiny model": lambda rate: optax.chain(
        algorithms.bytegrad(axis_name=AXIS), optax.sgd(rate)
    ),
    "clipping far from zero": averaged(optax.clip_by_global_norm(1e4)),
    "adam": averaged(optax.scale_by_adam()),
    "signs after a warm-up": averaged(signs_after(100)),
    "signs after a long warm-up": averaged(signs_after(1_000_000)),
    "signs when a power has decayed": averaged(signs_once_decayed(0.9999)),
}


@pytest.mark.release_except("adam")
@pytest.mark.parametrize("name", NOT_LINEAR)
def test_what_is_not_linear_is_refused(name):
    with pytest.raises(ValueError, match=r"is not linear\. In step \d+.*simulate"):
        theory.predict(NOT_LINEAR[name], SMALL, **GIVEN)
    assert not jax.config.jax_enable_x64


@pytest.mark.release
def test_a_schedule_has_a_trajectory_but_no_limit():
    make = averaged(optax.scale_by_schedule(lambda t: 1 / (1 + t)))
    exact = SMALL._replace(sigma=0.0)
    with pytest.raises(ValueError, match=r"schedule.*theory\.trajectory"):
        theory.predict(make, exact, **GIVEN)
    factors = 1 - np.outer(0.1 / np.arange(1, 21), exact.curvature.mean(0))
    due = 9 * (factors.cumprod(0) ** 2).sum(1)
    assert theory.trajectory(make, exact, steps=20, **GIVEN).total[1:] == approx(due)


def test_a_problem_past_the_limit_is_refused():
    problem = theory.quadratic(2048, [1.0])
    with pytest.raises(ValueError, match=r"too large.*fewer workers"):
        theory.predict(averaged(), problem, **GIVEN)


@pytest.mark.release
def test_64_workers_in_10_dimensions_have_a_prediction():
    problem = theory.quadratic(64, np.linspace(0.1, 1, 10), zeta=1.0, sigma=1.0)
    graph = topologies.static_exponential(64)

    def make(rate):
        return algorithms.gradient_tracking(rate, axis_name=AXIS, topology=graph)

    due = theory.predict("gradient_tracking", problem, topology=graph, **GIVEN)
    assert theory.predict(make, problem, **GIVEN)[:5] == approx(due[:5], 1e-5)


@pytest.mark.release
def test_float64_stays_on_and_keywords_reach_the_function():
    def make(rate, beta):
        return optax.sgd(float(rate), beta)

    with jax.enable_x64():
        path = theory.trajectory(
            make, theory.quadratic(1, [1.0]), beta=0.5, steps=2, **GIVEN
        )
        assert jax.config.jax_enable_x64
    assert path.total == approx(np.array([3, 2.7, 2.7 - 0.1 * (1.5 + 2.7)]) ** 2)


@pytest.mark.parametrize(
    ("algorithm", "given", "message"),
    [
        (optax.sgd(0.1), {}, "a function of the learning rate"),
        (lambda: optax.sgd(0.1), {}, "make.learning_rate."),
        (lambda rate: None, {}, "an optax transform"),
        (optax.sgd, {"momentum": 0.9}, "momentum must be 0"),
        (optax.sgd, {"start": [1.0, 2.0, 3.0]}, "start must"),
        (
            lambda rate: algorithms.gradient_tracking(rate, axis_name="data"),
            {},
            "workers",
        ),
        (
            lambda rate: optax.stateless(lambda g, _: jax.lax.pmean(g, "data")),
            {},
            'axis "workers"',
        ),
    ],
)
def test_a_wrong_call_names_the_cure(algorithm, given, message):
    with pytest.raises(ValueError, match=message):
        theory.predict(algorithm, SMALL, learning_rate=0.1, **given)


@pytest.mark.release
def test_a_slow_prediction_says_so_before_it_samples(monkeypatch, capsys):
    def stop(*args):
        raise KeyboardInterrupt

    def make(rate):
        def update(g, count, x):
            key = jax.random.fold_in(jax.random.key(0), count)
            return -rate * g * jax.random.bernoulli(key), count + 1

        return optax.GradientTransformation(lambda x: jnp.int32(0), update)

    monkeypatch.setattr("bagua_jax.theory._derived.model.Model._sampled", stop)
    problem = theory.Quadratic(np.ones((64, 2)), np.ones((64, 2)))
    with pytest.raises(KeyboardInterrupt):
        theory.trajectory(make, problem, learning_rate=0.1, start=0.0, steps=5)
    assert "fewer workers (now 64) or dimensions (now 2)" in capsys.readouterr().err
