"""Test smooth losses, rows of rank one and unscaled tables, against NumPy."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from pytest import approx

from bagua_jax import theory
from bagua_jax.theory._derived import model, timing
from bagua_jax.theory._derived.rows import Dense, RankOne
from bagua_jax.theory._losses import linear

RNG = np.random.default_rng(0)
A = RNG.normal(size=(2, 40, 4))
Y = np.sign(A.sum(2) + RNG.logistic(size=(2, 40)))
SGD = "gradient_allreduce"


@pytest.fixture(autouse=True)
def short_probes(monkeypatch):
    monkeypatch.setattr(model.Code, "_require_linear_when_large", lambda *_: None)
    monkeypatch.setattr(timing, "HORIZONS", (512, 1024))


def sgd_by_hand(hessians, gradients, h, rate, batch_size):
    """Return floor and stability limit, in a basis where the Hessian is diag(h)."""
    n, m, d = gradients.shape
    hessians, gradients = (a - a.mean(1, keepdims=True) for a in (hessians, gradients))
    share = 1 / (m * batch_size * n**2)
    fourth = np.einsum("nmab,nmcd->acbd", hessians, hessians).reshape(d * d, -1)
    source = share * np.einsum("nma,nmb->ab", gradients, gradients).ravel()
    w = (h[:, None] + h).ravel() ** -0.5
    second = (np.diag(np.outer(h, h).ravel()) + share * fourth) * np.outer(w, w)
    moments = w * np.linalg.solve(np.eye(d * d) - rate * second, rate * w * source)
    return np.trace(moments.reshape(d, d)), 1 / np.linalg.eigvalsh(second)[-1]


@pytest.mark.release
def test_a_logistic_floor_is_that_of_the_expansion_and_near_a_simulation(monkeypatch):
    def loss(x, batch):
        return jnp.logaddexp(0, -batch[1] * (batch[0] @ x)).mean() + 0.05 * x @ x

    monkeypatch.setattr(linear, "_FEW_NUMBERS", 0)
    best = theory.problems.Logistic(A.reshape(-1, 4), Y.ravel(), 0.1).optimum()
    p = 1 / (1 + np.exp(Y * (A @ best)))
    hessians = np.einsum("nm,nma,nmb->nmab", p * (1 - p), A, A) + 0.1 * np.eye(4)
    h, axes = np.linalg.eigh(hessians.mean((0, 1)))
    gradients = -(p * Y)[..., None] * A @ axes
    due = sgd_by_hand(axes.T @ hessians @ axes, gradients, h, 0.1, 2)
    problem = theory.from_loss(loss, np.zeros(4), (A, Y), batch_size=2)
    with pytest.warns(UserWarning, match="not exact. It holds near the optimum"):
        found = theory.predict(SGD, problem, learning_rate=0.1)
    assert isinstance(problem._rows.each, RankOne)
    assert (found.floor, found.largest_learning_rate) == approx(due, 1e-6)
    x = theory.simulate(SGD, problem, learning_rate=0.1, steps=1500, replicas=100)
    assert ((x[:, 400:] - best) ** 2).sum(3).mean() == approx(found.floor, 0.04)


LOSSES = {
    "logistic": lambda z, y: optax.sigmoid_binary_cross_entropy(z, y > 0),
    "squares": lambda z, y: (z - 1e4 * y) ** 2,
    "huber": lambda z, y: optax.huber_loss(z, y, delta=0.5),
    "squared hinge": lambda z, y: jnp.maximum(0, 1 - y * z) ** 2,
    "poisson": lambda z, y: jnp.exp(z) - (y + 1) * z,
    "float32": lambda z, y: jax.nn.softplus((-y * z).astype("float32")),
}


@pytest.mark.release
@pytest.mark.parametrize("name", LOSSES)
def test_vectors_equal_matrices_with_an_intercept_and_own_penalties(name, monkeypatch):
    def loss(p, batch):
        a, y, l2 = batch
        return jnp.mean(LOSSES[name](a @ p["w"] + p["b"], y) + l2 * (p["w"] @ p["w"]))

    data = A * [1, 30, 0.1, 1], Y, np.broadcast_to([[0.1], [0.02]], Y.shape)
    problem = theory.from_loss(loss, {"w": np.zeros(4), "b": 0.0}, data, 3)
    dense = problem._rows
    del problem._rows
    monkeypatch.setattr(linear, "_FEW_NUMBERS", 0)
    vectors = problem._rows
    assert (type(dense.each), type(vectors.each)) == (Dense, RankOne)
    second = np.random.default_rng(1).normal(size=(2, 6, 6))
    for result in (
        lambda rows: rows.covariance(second + second.mT),
        lambda rows: rows.draw(np.random.default_rng(0), 4, 2),
        lambda rows: rows.each.energies(),
    ):
        error = (1e-5 if name == "float32" else 1e-10) * abs(result(dense)).max()
        np.testing.assert_allclose(result(vectors), result(dense), 0, error)


def test_one_row_of_a_higher_rank_keeps_the_matrices(monkeypatch):
    def loss(x, batch):
        return jnp.mean((batch[0] @ x - 1) ** 2 + batch[1] * x[0] ** 2)

    monkeypatch.setattr(linear, "_FEW_NUMBERS", 0)
    weights = np.zeros(Y.shape)
    weights[-1, -1] = 1e-4
    problem = theory.from_loss(loss, np.zeros(4), (A, weights), 1)
    assert isinstance(problem._rows.each, Dense)


@pytest.mark.release
def test_a_smooth_loss_that_couples_its_rows_is_refused():
    def loss(x, a):
        return jax.nn.logsumexp(a @ x) + x @ x

    with pytest.raises(ValueError, match="not a sum"):
        theory.predict(SGD, theory.from_loss(loss, A[0, 0], A, 2), learning_rate=0.1)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["scales", "offsets", "little noise"])
@pytest.mark.parametrize("decades", range(2, 14))
def test_an_unscaled_table_is_predicted_rightly_or_with_advice(decades, kind):
    def loss(x, batch):
        return jnp.mean((batch[0] @ x - batch[1]) ** 2) / 2

    a = A[..., :3] * np.logspace(0, decades / 2, 3)
    if kind == "offsets":  # as a year next to an intercept
        a = A[..., :3] * [0, 1, 1] + [1, 10 ** (decades / 4), 0]
    y = 50 * a[..., 0] + A[..., 1] + A[..., 3] * (1e-4 if kind == "little noise" else 1)
    table = a.reshape(-1, 3)
    residuals = a @ np.linalg.lstsq(table, y.ravel())[0] - y
    _, roots, axes = np.linalg.svd(table / np.sqrt(len(table)), full_matrices=False)
    rows = a @ axes.T
    rate = 0.2 / roots[0] ** 2
    hessians = rows[..., None] * rows[..., None, :]
    due = sgd_by_hand(hessians, rows * residuals[..., None], roots**2, rate, 8)
    problem = theory.from_loss(loss, np.zeros(3), (a, y), 8)
    try:
        with warnings.catch_warnings(action="error"):
            found = theory.predict(SGD, problem, learning_rate=rate)
    except (UserWarning, ValueError) as advice:
        assert "scale" in str(advice)
        assert decades >= (4 if kind == "little noise" else 7)
    else:
        assert (found.floor, found.largest_learning_rate) == approx(due, 1e-3, 0)


def test_a_loss_in_float32_gets_that_advice_sooner():
    def loss(x, batch):
        x, a, y = (each.astype("float32") for each in (x, *batch))
        return jnp.mean((a @ x - y) ** 2) / 2

    data = A[..., :2] * [0, 1] + [1, 30], 50 + A[..., 3]
    with pytest.warns(UserWarning, match="rounding may add .* similar scales"):
        found = theory.predict(
            SGD, theory.from_loss(loss, A[0, 0, :2], data, 8), learning_rate=1e-4
        )
    assert np.isnan([found.floor, found.gap]).all() and 0 < found.rate < 1


def test_curvatures_that_rounding_cannot_resolve_are_refused():
    problem = theory.quadratic(2, [[1e-11, 1.0], [2e-11, 2.0]])
    with pytest.raises(ValueError, match="differ by a factor of 1e.11.*similar scales"):
        theory.predict(SGD, problem, learning_rate=0.1)


def test_data_in_another_form_get_their_own_advice():
    from scipy.sparse import csr_array

    for data, advice in [
        (csr_array(A[0]), "todense"),
        (A.astype(object), r"np.asarray\(a, float\)"),
        ([(A[0], Y[0]), (A[1, 1:], Y[1, 1:])], "workers' shards"),
    ]:
        with pytest.raises(ValueError, match=advice):
            theory.from_loss(lambda x, batch: x, 0.0, data)
