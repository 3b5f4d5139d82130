"""A proved bound is above the exact worst case of each step, and falls at its rate."""

import itertools
import math

import cvxpy as cp
import jax
import numpy as np
import optax
import pytest

from bagua_jax import compressors, theory
from bagua_jax.theory._bounds import chain, proof
from bagua_jax.theory._by_name import with_sgd
from bagua_jax.theory._nonconvex import semidefinite
from bagua_jax.theory._proofs.period import Problems

MODEL = jax.ShapeDtypeStruct((8,), np.float64)
MU = 0.1
START = chain.Start(distance=1.0, optimum=1.0, gradients=4.0, change=0.5, gap=0.3)
TOPK = {"compressor": compressors.topk(0.5)}
RANDK = {"compressor": compressors.randk(0.25, mask="private")}


def prove(name, rate, options, workers=3, mu=MU, start=START):
    def make(replace):
        own = {k: replace(k, x) if k == "compressor" else x for k, x in options.items()}
        return with_sgd(name, own, rate)

    return proof.prove(make, MODEL, 1.0, Problems(workers, 1.0, mu, False), start)


def at(bound, step):
    return bound.constant * math.exp(-bound.speed * step)


class Adversary:
    """Chooses losses and errors for three workers, by the Gram matrix of all vectors.

    This is performance estimation, and shares no code with the proofs. The optimum is
    0, and a vector is a row of coefficients.
    """

    SIZE = 24

    def __init__(self):
        self.gram = cp.Variable((self.SIZE, self.SIZE), PSD=True)
        self.rules = []
        self.vectors = []
        self.start = np.tile(self.new(), (3, 1))
        a, b = self.new(), self.new()
        self.slopes = np.array([a, b, -a - b])
        self.points = [[(0 * a, slope, 0)] for slope in self.slopes]

    def new(self):
        self.vectors.append(np.eye(self.SIZE)[len(self.vectors)])
        return self.vectors[-1]

    def dot(self, a, b):
        return a @ self.gram @ b

    def mean_square(self, rows):
        return sum(self.dot(x, x) for x in rows) / len(rows)

    def gradients(self, models):
        for own, x in zip(self.points, models, strict=True):
            own.append((x, self.new(), cp.Variable()))
        return np.array([own[-1][1] for own in self.points])

    def compressed(self, vectors, error, is_unbiased):
        for v in vectors:
            earlier = [*self.vectors] * is_unbiased
            e = self.new()
            self.rules += [self.dot(e, e) <= error * self.dot(v, v)]
            self.rules += [self.dot(e, each) == 0 for each in earlier]
        return vectors + self.vectors[-3:]

    def worst(self, models):
        for own in self.points:
            for (x, g, f), (y, h, at_y) in itertools.permutations(own, 2):
                d, c = x - y, g - h
                least = self.dot(c, c) + MU * (self.dot(d, d) - 2 * self.dot(c, d))
                self.rules += [f >= at_y + self.dot(h, d) + least / (2 - 2 * MU)]
        _, first, values = zip(*(own[1] for own in self.points), strict=True)
        self.rules += [
            self.mean_square(self.start) <= START.distance,
            self.mean_square(self.slopes) <= START.gradients,
            self.mean_square(first - self.slopes) <= START.change,
            sum(values) / 3 <= START.gap,
        ]
        goal = cp.Maximize(self.mean_square([models.mean(0)]))
        return cp.Problem(goal, self.rules).solve("CLARABEL")


def with_trackers(error, alpha, rate):
    def run(world, steps):
        x, h = world.start, 0 * world.start
        for _ in range(steps):
            sent = world.compressed(world.gradients(x) - h, error, alpha < 1)
            x, h = x - rate * (h + sent).mean(0), h + alpha * sent
        return x

    return run


def scaffnew(rates):
    def run(world, steps):
        x, c = world.start, 0 * world.start
        for t in range(steps):
            x = x - rates(t) * world.gradients(x) + c
            if t % 3 == 2:
                x, c = 0 * x + x.mean(0), c + (x.mean(0) - x) / 3
        return x

    return run


def late(world, steps):
    x, queue = world.start, [0, 0]
    for _ in range(steps):
        queue.append(world.gradients(x).mean(0))
        x = x - 0.4 * queue.pop(0)
    return x


WILD_START = optax.linear_schedule(5.0, 1.0, 2)
METHODS = {
    "ef21": (("ef21", 0.3, TOPK), with_trackers(0.5, 1, 0.3), 3),
    "diana": (("diana", 0.35, RANDK), with_trackers(3, 0.25, 0.35), 3),
    "period": (("scaffnew", 1.5, {"local_steps": 3}), scaffnew(lambda t: 1.5), 6),
    "warm-up": (
        ("scaffnew", WILD_START, {"local_steps": 3}),
        scaffnew(lambda t: float(WILD_START(t))),
        6,
    ),
    "delay": (("delayed_gradients", 0.4, {"staleness": 2}), late, 6),
}


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:Solution may be inaccurate")
@pytest.mark.parametrize("name", METHODS)
def test_no_adversary_crosses_the_bound_and_one_comes_near(name):
    method, run, steps = METHODS[name]
    bound = prove(*method)
    shares = []
    for step in range(1, steps + 1):
        world = Adversary()
        shares.append(world.worst(run(world, step)) / at(bound, step))
    assert 0.02 < max(shares) < 1, shares


@pytest.mark.parametrize("rate", [0.1, 1.0, 1.9])
def test_gradient_descent_has_the_bound_of_the_textbook(rate):
    any_start = START._replace(change=1.0, gap=0.5)
    bound = prove("gradient_allreduce", rate, {}, 16, start=any_start)
    speed = -2 * math.log(max(1 - rate * MU, rate - 1))
    assert 1 <= bound.constant < 1.02
    assert 0.97 * speed < bound.speed < speed
    assert not bound.is_random


RATES = {
    "ef21": (0.05, {"compressor": compressors.topk(0.25)}, {"delta": 0.25}),
    "diana": (0.5, RANDK, {"omega": 3}),
    "marina": (0.35, RANDK | {"probability": 0.25}, {"omega": 3}),
    "scaffnew": (1.9, {"local_steps": 5}, {}),
    "scaffold": (1.0, {"local_steps": 3}, {}),
    "exact_diffusion": (1.7, {}, {}),
}


@pytest.mark.release
@pytest.mark.parametrize("name", RATES)
@pytest.mark.parametrize("mu", [0.1, 1e-4])
def test_a_bound_falls_nearly_at_the_rate_of_worst_case(name, mu):
    rate, options, kind = RATES[name]
    losses = {"workers": 4, "smoothness": 1.0, "strong_convexity": mu}
    plain = {key: x for key, x in options.items() if key != "compressor"}
    best = theory.worst_case(name, plain, **losses, **kind, learning_rate=rate)
    bound = prove(name, rate, options, 4, mu)
    assert 0.9 < bound.speed / -math.log(best.rate) < 1.001
    assert bound.is_random == ("omega" in kind)


def test_a_constant_that_numpy_cannot_confirm_is_no_proof(monkeypatch):
    improved = semidefinite._improved

    def too_cheap(last, costs, conditions, **keywords):
        answer = improved(last, costs, conditions, **keywords)
        return answer and answer._replace(
            values=answer.values * np.where(costs, 0.5, 1)
        )

    monkeypatch.setattr(proof, "_known", {})
    monkeypatch.setattr(semidefinite, "_ROUNDS", 2)
    assert prove("gradient_allreduce", 1.0, {})
    proof._known.clear()
    monkeypatch.setattr(semidefinite, "_improved", too_cheap)
    assert prove("gradient_allreduce", 1.0, {}) is None


def test_equal_steps_and_constants_share_one_search(monkeypatch):
    first = prove("diana", 0.35, RANDK)
    monkeypatch.setattr(chain, "constant", lambda *_, **__: 7.0)
    monkeypatch.setattr(proof, "_known", dict(proof._known))
    assert prove("diana", 0.35, RANDK | {"seed": 1}) == first
    other = prove("diana", 0.35, RANDK, start=START._replace(gap=0.4))
    assert other.constant == 7 != first.constant
