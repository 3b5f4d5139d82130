"""Bounds for nonconvex losses: known constants, refusals, and the certificate."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import algorithms, compressors, theory
from bagua_jax.theory._by_name import AXIS
from bagua_jax.theory._nonconvex import semidefinite, splitting
from bagua_jax.theory._proofs import symmetry
from tests.theory.test_worst_case import (
    VECTOR,
    decayed,
    descent,
    draw,
    extra,
    from_server,
    mean,
    send,
    unstable_tracker,
    worker,
)
from tests.theory.test_worst_case import prove as prove_rate

USUAL = {
    "workers": 4,
    "learning_rate": 0.02,
    "steps": 10_000,
    "smoothness": 1.0,
    "initial_gap": 1.0,
    "sigma": 1.0,
    "zeta": 1.0,
    "params": VECTOR,
}


def prove(algorithm, **given):
    return theory.nonconvex_bound(algorithm, **USUAL | given)


def right_side(found, steps, gap, sigma, zeta):
    return (
        found.gap_factor * gap / (found.learning_rate * steps)
        + (found.sigma_factor + found.sigma_transient / steps) * sigma**2
        + (found.zeta_factor + found.zeta_transient / steps) * zeta**2
    )


@pytest.mark.parametrize(("n", "smoothness"), [(1, 1.0), (3, 1e-9), (1000, 1e7)])
def test_sgd_has_the_constants_of_the_textbook(n, smoothness):
    step = np.array([1e-3, 0.5, 1.9])
    found = prove(
        "gradient_allreduce",
        workers=n,
        smoothness=smoothness,
        learning_rate=step / smoothness,
        initial_gap=2 / smoothness,
        sigma=30.0,
        steps=10**6,
    )
    floor = step / (n * (2 - step))  # a quadratic attains it
    assert (floor <= found.sigma_factor).all()
    np.testing.assert_allclose(found.sigma_factor, floor, 1e-3)
    np.testing.assert_allclose(found.gap_factor[0], 2 / (2 - step[0]), 1e-3)
    assert (found.zeta_factor < 1e-4 * found.bound).all()
    np.testing.assert_allclose(
        found.bound, right_side(found, 10**6, 2 / smoothness, 30, 1)
    )


@pytest.mark.parametrize(
    ("change", "variance"),
    [
        (lambda g, t, c: send(c, g, t, worker()), 1 / 4),
        (from_server, 1),
        (lambda g, t, c: sum(send(c, g, t, worker(), k) for k in (0, 1)) / 2, 1 / 8),
        (lambda g, t, c: sum(send(c, g, t, worker()) for _ in (0, 1)) / 2, 1 / 4),
    ],
    ids=["workers", "server", "twice", "twice with one key"],
)
def test_errors_average_out_only_if_they_are_independent(change, variance):
    found = prove(descent(change), omega=1, learning_rate=0.5, zeta=2, steps=10**9)
    compressed = 1 / 4 if change is from_server else 1 + 2**2
    floor = 0.5 * (1 / 4 + variance * compressed) / (2 - 0.5 * (1 + variance))
    assert floor <= found.bound <= 1.001 * floor


def test_a_coin_has_its_probability():
    found = prove(descent(lambda g, t: g * (draw(t) < 0.25)))
    assert found.gap_factor == pytest.approx(4 * 2 / 1.98, rel=1e-3)
    assert "coins" in found.assumptions


@pytest.mark.release_except("ef21")
@pytest.mark.parametrize("name", ["ef21", "marina"])
def test_the_theorems_of_ef21_and_marina_are_found(name):
    given = {"delta": 0.1}
    rate = theory.rates.ef21_learning_rate(0.1, 1, 1).value
    if name == "marina":
        given = {"omega": 99, "probability": 0.01}
        rate = theory.rates.marina_learning_rate(1, 99, 100, 0.01).value
    found = prove(name, workers=100, learning_rate=rate, sigma=0, zeta=0, **given)
    assert 1.9 < found.gap_factor <= 2
    assert np.isinf(found.sigma_factor) == (name == "marina")
    assert "inf " not in str(found)


def test_tracking_removes_the_cost_of_unequal_data():
    assert prove("decentralized", topology="ring").zeta_factor > 1e-3
    assert prove("gradient_tracking", topology="ring").zeta_factor < 1e-6


@pytest.mark.release
def test_the_search_does_not_stop_early():
    ring = prove("decentralized", topology="ring", workers=32, learning_rate=0.002)
    assert ring.bound < 0.11
    feedback = prove("compressed_mean", plan="all_gather", delta=0.25, workers=16)
    assert feedback.bound < 0.022
    slow = prove("local_sgd", local_steps=2, learning_rate=1e-6, steps=10**12)
    assert slow.bound == pytest.approx(1e-6 * (1 + 1 / 8), rel=0.01)  # that of SGD


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "given"), [("diana", {"omega": 2}), ("scaffold", {"local_steps": 3})]
)
def test_reduced_workers_have_the_bound_of_all(name, given, monkeypatch):
    def refuse(*_):
        raise symmetry.UnlikeWorkersError("not tried")

    reduced = prove(name, **given)
    monkeypatch.setattr(symmetry, "require_alike", refuse)
    assert prove(name, **given).bound == pytest.approx(reduced.bound, rel=1e-4)


@pytest.mark.release_except("ring")
@pytest.mark.parametrize("topology", ["ring", "shift_one"])
def test_modes_have_the_bound_of_unsplit_workers(topology, monkeypatch):
    given = {"topology": topology, "workers": 4 if topology == "ring" else 6}
    split = prove("decentralized", **given, zeta=0)
    monkeypatch.setattr(splitting, "_guessed_directions", lambda x: np.eye(x.shape[1]))
    whole = prove("decentralized", **given, zeta=0)
    assert split.bound == pytest.approx(whole.bound, rel=1e-4)


def test_the_printed_inequality_is_rounded_up_and_has_its_assumptions():
    found = prove("gradient_allreduce", sigma=3, zeta=2, momentum=0.5, params=None)
    printed = re.findall(r"(\d[-+.e\d]*) (?:initial_gap|sigma|zeta|for)", str(found))
    exact = [found.gap_factor, found.sigma_factor, found.zeta_factor]
    exact += [found.sigma_transient, found.zeta_transient, found.bound]
    for text, number in zip(printed, exact, strict=True):
        assert number <= float(text) <= 1.001 * number
    for words in "4 workers", "sigma^2 = 9", "zeta^2 = 4", "momentum 0.5", "params=":
        assert words in str(found)


def test_learning_rates_and_steps_are_broadcast():
    rates = np.array([[0.5], [2.01], [0.0]])
    found = prove("gradient_allreduce", learning_rate=rates, steps=[1, 1e3])
    one = prove("gradient_allreduce", learning_rate=0.5, steps=1000)
    assert found.bound[0, 1] == one.bound
    assert np.isinf([found.bound[1:], found.zeta_factor[1:]]).all()
    assert re.search(r"2.01 +1,000 +inf(?s:.*)does not mean that it div", str(found))


def faintly_unstable(rate):
    def update(g, state, _):
        return -rate * mean(g) + state, 1.01 * state + 1e-14 * mean(g)

    return optax.GradientTransformation(jnp.zeros_like, update)


@pytest.mark.parametrize(
    ("algorithm", "given"),
    [
        (optax.sgd, {}),
        (descent(lambda g, t: -g), {}),
        (descent(lambda g, t: g * (t < 3)), {}),
        (descent(lambda g, t: 0 * g), {}),
        (faintly_unstable, {}),
        ("delayed_gradients", {"staleness": 1, "learning_rate": 1.001}),
        (descent(from_server), {"omega": 3, "learning_rate": 0.501}),
    ],
    ids=["no messages", "ascent", "stops", "rests", "faint", "late", "compressed"],
)
def test_a_method_that_does_not_converge_has_no_bound(algorithm, given):
    assert prove(algorithm, **given).bound == np.inf


def louder(rate):
    """Without noise this is SGD."""

    def update(g, state, x, *, full_gradient_fn):
        return -rate * mean(g + 9 * (g - full_gradient_fn(x))), state

    return optax.GradientTransformationExtraArgs(lambda _: (), update)


def in_pairs(g, t, compressor):
    pair = worker() // 2
    rows = jax.lax.all_gather(g, AXIS)
    return send(compressor, (jnp.arange(4) // 2 == pair) @ rows / 2, t, pair)


OMEGA = {"omega": 1}
REFUSED = {
    "shared mask": (descent(lambda g, t, c: send(c, g, t)), OMEGA, "same random key"),
    "key of two steps": (
        descent(lambda g, t, c: send(c, g, t // 2, worker())),
        OMEGA,
        "same random key",
    ),
    "pairs": (descent(in_pairs), OMEGA, "only some of its workers share"),
    "old coin": (descent(lambda g, t: g * (draw(t // 2) < 0.5)), {}, "not fresh"),
    "bytes": (
        descent(lambda g, t, c: g * g.nbytes / c.facts.payload_bytes(g)),
        OMEGA,
        "depend on the bytes",
    ),
    "second gradient": (louder, {}, "second gradient.*sigma=0"),
    "weight decay": (decayed, {"workers": 1}, "Weight decay"),
    "float32 weights": (extra, {}, "rounded to float32"),
    "choco": ("choco_sgd", {"delta": 0.5, "consensus_step_size": 0.1}, "start at zero"),
    "weighted": (descent(lambda g, t: g * (1 + worker())), {}, "doubly stochastic"),
    "rounding": (unstable_tracker, {}, "only in exact arithmetic"),
    "push-sum": ("stochastic_gradient_push", {}, "not linear"),
    "qadam": ("qadam", {}, "not linear"),
    "ring": ("decentralized", {"topology": "ring", "workers": 65}, "64 workers"),
    "steps": (optax.sgd, {"steps": 0.5}, "steps must be"),
    "shapes": (optax.sgd, {"steps": [1, 2, 3], "learning_rate": [1, 2]}, "broadcast"),
    "sigma": (optax.sgd, {"sigma": [1, 2]}, "sigma must be"),
    "zeta": (optax.sgd, {"zeta": np.inf}, "zeta must be"),
    "gap": (optax.sgd, {"initial_gap": -1}, "initial_gap must be"),
    "smoothness": (optax.sgd, {"smoothness": 0}, "smoothness must be"),
}


@pytest.mark.release
@pytest.mark.parametrize("name", REFUSED)
def test_a_refusal_says_why(name):
    algorithm, given, words = REFUSED[name]
    with pytest.raises(ValueError, match=f"nonconvex_bound: .*{words}"):
        prove(algorithm, **given)


def with_topk(rate):
    tx = algorithms.ef_sgd(compressors.topk(0.5), axis_name=AXIS)
    return optax.chain(tx, optax.sgd(rate))


PARTICULAR = r"a particular compressor.*delta=c\.facts\.delta\(d\)"
PLAN = "'scatter_reduce'.*Pass plan='all_gather'"
CAUSES = {
    "500 steps": ("diloco", {"local_steps": 500}, "period has 500 steps.*fewer local"),
    "5000 steps": ("fedavg", {"local_steps": 5000}, "by 5,000.*fewer local steps"),
    "top-k": ("ef_sgd", {"compressor": "topk(0.1)"}, PARTICULAR),
    "rand-k": ("compressed_sgd", {"compressor": "randk(0.5)"}, PARTICULAR),
    "default": ("low_precision_decentralized", {}, PARTICULAR),
    "enclosed": (with_topk, {}, PARTICULAR),
    "no compressor": (descent(lambda g, t: jnp.sign(g)), {}, "It applies sign"),
    "FedAvg": ("FedAvg", {}, r"written CALLER\('fedavg', local_steps=10, \.\.\.\)"),
    "QSGD": ("qsgd", {}, r"written CALLER\('compressed_sgd', omega="),
    "FedAdam": ("FedAdam", {}, "second moment"),
    "plan": ("compressed_mean", {"omega": 3}, PLAN),
    "plan of many": ("diloco", {"omega": 3, "local_steps": 2, "workers": 100}, PLAN),
}


@pytest.mark.release
@pytest.mark.parametrize("name", CAUSES)
def test_both_proofs_name_the_true_cause(name):
    algorithm, given, words = CAUSES[name]
    for caller, call in ("nonconvex_bound", prove), ("worst_case", prove_rate):
        with pytest.raises(ValueError, match=words.replace("CALLER", caller)):
            call(algorithm, **given)


@pytest.mark.release
@pytest.mark.parametrize("local_steps", [33, 100])
def test_many_local_steps_get_a_bound_that_says_how_to_read_it(local_steps):
    problem = theory.quadratic(4, np.ones(9), zeta=1.0, sigma=1.0)
    run = {"local_steps": local_steps, "learning_rate": 0.002}
    path = theory.trajectory("fedavg", problem, **run, steps=1999, start=0.1)
    exact = np.mean([energy.total - energy.consensus for _, energy in path])
    sigma = problem.sigma * problem.d**0.5
    found = prove("fedavg", **run, steps=2000, initial_gap=0.045, sigma=sigma)
    assert 0.15 < exact / found.bound <= 1
    text = " ".join(found.assumptions.split())
    assert "pass problem.sigma * sqrt(problem.d)" in text
    assert "server's model, can be above the bound" in text


def test_a_large_proof_is_refused_before_the_search(monkeypatch):
    def make(rate):
        def update(g, queue, _):
            return -rate * queue[0], [*queue[1:], mean(g)]

        return optax.GradientTransformation(lambda x: [0 * x] * 80, update)

    monkeypatch.delattr(semidefinite, "minimize")
    with pytest.raises(ValueError, match="too large.*rows"):
        prove(make, workers=1)


def test_a_damaged_certificate_is_rejected(monkeypatch):
    improved = semidefinite._improved
    seen = []

    def too_cheap(last, costs, conditions, **keywords):
        answer = improved(last, costs, conditions, **keywords)
        seen.append((answer.values, costs, conditions))
        return answer._replace(values=answer.values * np.where(costs, factor, 1))

    monkeypatch.setattr(semidefinite, "_improved", too_cheap)
    monkeypatch.setattr(semidefinite, "_ROUNDS", 3)
    factor = 1
    assert prove("local_sgd", local_steps=2).bound < 1
    values, costs, conditions = seen[-1]
    assert conditions.hold(values)
    paid = np.flatnonzero(costs * values > 0.01 * costs @ values)
    assert len(paid) >= 3
    for unknown in semidefinite.ONE, *paid:
        for change in 0.99, np.nan:
            damaged = values.copy()
            damaged[unknown] *= change
            assert not conditions.hold(damaged)
    factor = 0.1
    assert prove("local_sgd", local_steps=2).bound == np.inf


def test_a_sum_that_only_rounding_makes_positive_is_rejected():
    conditions = semidefinite.Conditions()
    conditions.require_positive([semidefinite.ONE, conditions.unknown()], [-1.0, 1.0])
    assert conditions.hold(np.array([1, 1 + 1e-11]))
    assert not conditions.hold(np.array([1, 1 + 1e-14]))
