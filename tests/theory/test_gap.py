"""The gap and the gradient of problems and predictions, and average consensus."""

import itertools
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import compressors, theory
from bagua_jax._internal.text import slow_loops
from bagua_jax.algorithms import decentralized
from bagua_jax.theory._derived import model, probes, timing

RNG = np.random.default_rng(0)
N, RATE = 4, 0.2
RING = (np.eye(N) + np.roll(np.eye(N), 1, 0) + np.roll(np.eye(N), -1, 0)) / 3
TARGETS = RNG.normal(size=(N, 2))
A = RNG.normal(size=(3, 10, 4)) * RNG.uniform(0.5, 2, (3, 1, 4))
Y = RNG.normal(size=(3, 10))
ROWS = A.reshape(-1, 4)


def squares(x, batch):
    return ((batch[0] @ x - batch[1]) ** 2).mean() / 2


def gossip_in_numpy(h, steps):
    """Return the gap and the squared gradient, [steps + 1, 2], on a ring with noise."""
    found = np.zeros((steps + 1, 2))
    for own, b in zip(h.T, TARGETS.T, strict=True):
        a = RING - RATE * np.diag(own)
        x, spread = np.full(N, 2.0), np.zeros((N, N))
        for t in range(steps + 1):
            error = (x.mean() - own @ b / own.sum()) ** 2 + spread.mean()
            found[t] += own.mean() * error / 2, own.mean() ** 2 * error
            x = a @ x + RATE * own * b
            spread = a @ spread @ a.T + (RATE * 0.5) ** 2 * np.eye(N)
    return found


@pytest.mark.release_except("closed form")
@pytest.mark.parametrize(
    "h",
    [np.tile([1.0, 0.3], (N, 1)), RNG.uniform(0.3, 2, (N, 2))],
    ids=["closed form", "code"],
)
def test_predictions_have_the_gap_of_numpy(h):
    problem = theory.quadratic(N, h, targets=TARGETS, sigma=0.5)
    given = {"learning_rate": [RATE, 9.0], "start": 2.0}
    due = gossip_in_numpy(h, 600)
    path = theory.trajectory("decentralized", problem, steps=9, **given)
    found = np.c_[path.gap[:, 0], path.gradient_norm_sq[:, 0]]
    np.testing.assert_allclose(found, due[:10], 1e-9)
    assert path.standard_errors is None and np.array(path).shape == (10, 4, 2)
    limit = pickle.loads(
        pickle.dumps(theory.predict("decentralized", problem, **given))
    )
    np.testing.assert_allclose(limit.gap, [due[-1, 0], np.inf])
    np.testing.assert_allclose(limit.gradient_norm_sq, [due[-1, 1], np.inf])
    assert type(limit) is theory.Prediction and "gap=" in repr(limit)
    assert limit._replace(rate=0)._asdict()["gap"] is limit.gap


@pytest.mark.release
def test_an_estimate_of_the_gap_has_its_error(monkeypatch):
    problem = theory.quadratic(N, [1.0, 0.3], targets=TARGETS, sigma=0.5)
    monkeypatch.setattr(model.Code, "_require_linear_when_large", lambda *_: None)
    monkeypatch.setattr(timing, "HORIZONS", (512, 1024))
    options = {"compressor": compressors.randk(0.5, mask="private")}
    given = {"options": options, "learning_rate": RATE, "start": 2.0}
    unequal = problem._replace(sigma=np.full((N, 1), 0.5))  # it has no closed form
    due, found = (theory.predict("diana", x, **given) for x in (problem, unequal))
    assert 0 < abs(found.gap - due.gap) < 4 * found.standard_error.gap < due.gap / 4
    due, found = (
        theory.trajectory("diana", x, steps=5, **given) for x in (problem, unequal)
    )
    for name, error in found.standard_errors.items():
        assert (
            abs(getattr(found, name) - getattr(due, name)) <= 4 * error + 1e-12
        ).all()


# --- a problem's own metrics ---


def test_a_problem_measures_models_with_any_leading_axes():
    problem = theory.from_loss(squares, np.zeros(4), (A, Y))
    best = np.linalg.lstsq(ROWS, Y.ravel())[0]
    least = squares(best, (ROWS, Y.ravel()))
    x = RNG.normal(size=(2, 5, 4))
    residuals = x @ ROWS.T - Y.ravel()
    gap = (residuals**2).mean(-1) / 2 - least
    np.testing.assert_allclose(problem.gap(x), gap, 1e-10)
    np.testing.assert_allclose(jax.jit(problem.gap)(x), gap, 1e-5)
    gradient = ((residuals @ ROWS / 30) ** 2).sum(-1)
    np.testing.assert_allclose(problem.gradient_norm_sq(x), gradient, 1e-10)
    np.testing.assert_allclose(jax.jit(problem.gradient_norm_sq)(x), gradient, 1e-5)
    assert problem.least_loss == pytest.approx(least, 1e-12)
    assert problem.gap(best + 1e-9) == pytest.approx(
        1e-18 * problem.gap(best + 1), 1e-4
    )
    assert problem.smoothness == pytest.approx(np.linalg.eigvalsh(A.mT @ A / 10).max())
    mu = np.linalg.eigvalsh(ROWS.T @ ROWS / 30)[0]
    assert problem.strong_convexity == pytest.approx(mu)
    with pytest.raises(ValueError, match="must be like the problem's params"):
        problem.gap(x[..., :3])


def test_a_quadratic_measures_models_in_float64():
    h = RNG.uniform(0.2, 2, (N, 2))
    problem = theory.quadratic(N, h, targets=TARGETS)
    x = jnp.ones((3, 2), jnp.float32)
    assert problem.gap(x).dtype == np.float64
    np.testing.assert_allclose(problem.gap(x), problem.loss(1) - problem.least_loss)
    gradient = problem.gradient(np.ones(2)).mean(0)
    np.testing.assert_allclose(problem.gradient_norm_sq(x), gradient @ gradient)
    with pytest.raises(ValueError, match=r"shape \[..., d\] with d=2"):
        problem.gap(x[:, :1])


@pytest.mark.release
def test_a_convex_loss_has_a_gap_without_an_optimum_or_constants():
    def loss(x, batch):  # only the sum of the two leaves matters
        return jax.nn.softplus(batch[1] * (batch[0] @ (x["a"] + x["b"]))).mean()

    problem = theory.from_loss(loss, {"a": np.zeros(4), "b": np.zeros(4)}, (A, Y))
    x = theory.simulate("gradient_allreduce", problem, learning_rate=1.0, steps=400)
    gap = problem.gap(x)
    assert gap.shape == (1, 401, 3) and abs(gap[0, -1, 0]) < 1e-9
    assert gap[0, 0, 0] == pytest.approx(np.log(2) - problem.least_loss)
    given = {"learning_rate": 1.0, "steps": 3, "observe": lambda x, _: problem.gap(x)}
    observed = theory.simulate("gradient_allreduce", problem, **given)
    np.testing.assert_allclose(observed, gap[:, :4], atol=1e-6)
    with pytest.raises(ValueError, match="L and mu are not known, as the loss is not"):
        _ = problem.smoothness


@pytest.mark.release
def test_a_gradient_that_is_not_of_the_loss_predicts_no_gap():
    def loss(x, batch):
        return squares(x, batch) + jax.lax.stop_gradient(squares(x, batch))

    problem = theory.from_loss(loss, np.zeros(4), (A, Y))
    path = theory.trajectory("gradient_allreduce", problem, learning_rate=0.1, steps=2)
    assert np.isnan(path.gap).all() and np.isfinite(path.total).all()


# --- average consensus ---


def second_eigenvalue(n):
    return (1 + 2 * np.cos(2 * np.pi / n)) / 3


@pytest.mark.parametrize("n", [8, 1100])  # the code of the larger one is not read
def test_average_consensus_converges(n):
    start = np.cos(2 * np.pi * np.arange(n) / n)[:, None] + 2
    problem = theory.quadratic(n, [1.0], sigma=1.0)
    given = {"learning_rate": 0, "start": start, "target": 4.001}
    found = theory.predict("decentralized", problem, **given)
    rate = second_eigenvalue(n) ** 2
    assert found.rate == pytest.approx(rate, 1e-12) and found.consensus == 0
    assert (found.floor, found.gap) == pytest.approx((4, 2))
    assert found.steps_to_target == np.ceil(np.log(0.001 / 0.5) / np.log(rate))


def test_compressed_consensus_is_exact():
    eye = np.eye(N)
    mix = np.block([[eye, 0.3 * (RING - eye)], [0 * eye, eye]])  # of (x, public copy)
    masks = itertools.product((0, 1), repeat=N)  # in gossip, each worker draws its own
    sent = [eye * kept for kept in masks]
    steps = np.array([mix @ np.block([[eye, 0 * eye], [m, eye - m]]) for m in sent])
    second = np.pad(TARGETS @ TARGETS.T, (0, N))
    errors = []
    for _ in range(60):
        errors.append(second[:N, :N].trace() / N)
        second = (steps @ second @ steps.mT).mean(0)
    floor = (TARGETS.mean(0) ** 2).sum()
    left = np.array(errors) - floor

    found = theory.predict(
        "choco_sgd",
        theory.quadratic(N, [1.0, 1.0], sigma=1.0),
        compressor=compressors.randk(0.5, scaled=False),
        consensus_step_size=0.3,
        learning_rate=0,
        start=TARGETS,
        target=floor + 1e-4,
    )
    assert found.standard_error is None and found.consensus == 0
    assert (found.floor, found.gap) == pytest.approx((floor, floor / 2))
    assert found.rate == pytest.approx(left[-1] / left[-2], 1e-2)
    assert found.steps_to_target == np.argmax(left <= 1e-4)


@pytest.mark.release
@pytest.mark.parametrize("scale", [1, 0], ids=["rate 0", "without a gradient"])
def test_the_code_of_gossip_has_its_rate_from_equal_starts(scale):
    def make(learning_rate):
        gossip = decentralized(axis_name="workers")
        return optax.chain(optax.sgd(scale * learning_rate), gossip)

    found = theory.predict(make, theory.quadratic(8, [1.0]), learning_rate=1 - scale)
    assert found.rate == pytest.approx(second_eigenvalue(8) ** 2)
    assert found.floor == pytest.approx(0)


@pytest.mark.release
def test_the_rate_0_leaves_the_closed_form_of_other_rates():
    problem = theory.quadratic(8, [1.0], zeta=1.0, sigma=1.0)
    both, one = (
        theory.predict("gradient_tracking", problem, learning_rate=rates)
        for rates in ([0, 0.1], 0.1)
    )
    assert both.rate[0] == pytest.approx(1)
    assert [field[1] for field in both[:5]] == [*one[:5]]


def gossip(learning_rate):
    return optax.chain(
        optax.sgd(learning_rate, 0.5), decentralized(axis_name="workers")
    )


CHOCO = {"compressor": "randk(0.5, scaled=False)", "consensus_step_size": 0.3}


@pytest.mark.quick
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("gradient_allreduce", {}),
        ("decentralized", {"momentum": 0.5}),
        ("gradient_tracking", {}),
        ("fedavg", {"local_steps": 2}),
        ("choco_sgd", CHOCO),
        pytest.param(gossip, {}, marks=pytest.mark.release),
    ],
)
def test_the_rate_0_never_wins_a_scan(method, options):
    problem = theory.quadratic(N, [0.5, 1.0], zeta=1.0, sigma=1.0)
    given = {"learning_rate": [0, 0.1], "start": 0.6, "target": 0.5}
    found = theory.predict(method, problem, **options, **given)
    assert found.rate[0] == pytest.approx(1) and found.rate[1] < 0.99
    for never, later in found.floor, found.gap, found.steps_to_target:
        assert never == np.inf > later


def test_in_a_scan_the_rate_0_reaches_a_target_by_mixing():
    given = {"start": [[3.0], [0.0], [0.0], [-3.0]], "target": 1e-3}
    alone, scan = (
        theory.predict("decentralized", theory.quadratic(N, [1.0]), **given, **rates)
        for rates in ({"learning_rate": 0}, {"learning_rate": [0]})
    )
    assert alone.steps_to_target == scan.steps_to_target[0] == 4  # 4.5 / 9^4
    assert (alone.floor, scan.floor[0]) == pytest.approx((0, np.inf))


@pytest.mark.release
def test_a_scanned_0_that_still_trains_has_its_own_numbers():
    problem = theory.quadratic(N, [1.0], zeta=1.0, sigma=1.0)
    found = theory.predict(lambda x: gossip(x + 0.1), problem, learning_rate=[0, 0.1])
    due = theory.predict(
        "decentralized", problem, learning_rate=[0.1, 0.2], momentum=0.5
    )
    np.testing.assert_allclose(found[:3], due[:3], 1e-6)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.*within a million further steps")
def test_random_masks_need_few_runs_to_test_a_large_model(monkeypatch):
    sizes = []
    run = probes.Prober.run

    def counted(self, *args, **keywords):
        sizes.append(self.step.size)
        return run(self, *args, **keywords)

    monkeypatch.setattr(probes.Prober, "run", counted)
    given = {"learning_rate": 0, "start": TARGETS, **CHOCO}
    problem = theory.quadratic(N, [1.0, 1.0])
    found = theory.predict("choco_sgd", problem, momentum=0.9, **given)
    due = theory.predict("choco_sgd", problem, **given)
    assert found.rate == pytest.approx(due.rate, abs=4 * found.standard_error.rate)
    assert 0 < sum(size > 4096 for size in sizes) < 10


@pytest.mark.release
def test_a_mean_gradient_keeps_the_differences_of_unequal_starts():
    given = {"learning_rate": 0.5, "start": [[1.0], [3.0]]}
    found = theory.predict("gradient_allreduce", theory.quadratic(2, [1.0]), **given)
    assert (found.floor, found.consensus) == pytest.approx((1, 1))


# --- messages ---


def test_a_large_random_graph_is_announced_with_the_cure(capsys):
    code = model.Code(optax.sgd, theory.quadratic(50, [1.0]), 0.0)
    code._announce_if_slow(1, 50, random_round=0)
    assert not capsys.readouterr().err
    code._announce_if_slow(1, 50, random_round=1)
    assert "theory.simulate" in capsys.readouterr().err


def test_progress_is_shown_twice_in_a_second(monkeypatch, capsys):
    now = [0.0]
    with monkeypatch.context() as patch:
        patch.setattr(slow_loops.time, "monotonic", lambda: now[0])
        for k in slow_loops.counted(range(1280), "{} of {}"):
            now[0] = k / 128
    shown = capsys.readouterr().err
    assert shown.count("\r") == 11 and shown.endswith("1280 of 1280\n")
