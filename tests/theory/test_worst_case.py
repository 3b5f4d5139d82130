"""Worst-case rates: known values, methods that must get no proof, and real runs."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import bagua_jax
from bagua_jax import algorithms, compressors, primitives, theory
from bagua_jax.theory import rates
from bagua_jax.theory._by_name import AXIS, with_sgd
from bagua_jax.theory._proofs import certificate


def prove(algorithm, learning_rate=0.5, workers=2, mu=0.1, smoothness=1.0, **options):
    return theory.worst_case(
        algorithm,
        workers=workers,
        smoothness=smoothness,
        strong_convexity=mu,
        learning_rate=learning_rate,
        **options,
    )


def assert_tight(found, due):
    assert due <= found <= due + 1e-3 * (1 - due)


def mean(x):
    return jax.lax.pmean(x, AXIS)


def descent(change):
    """Descend along the mean of ``change(gradient, count, *compressor)``."""

    def make(rate, compressor=None):
        def update(grads, count, params):
            def move(g):
                return -rate * mean(change(g, count, *filter(None, [compressor])))

            return jax.tree.map(move, grads), count + 1

        return optax.GradientTransformation(lambda _: jnp.int32(0), update)

    return make


def send(compressor, v, *salts):
    key = jax.random.key(0)
    for salt in salts:
        key = jax.random.fold_in(key, salt)
    return compressor.decompress(compressor.compress(key, v, ())[0], v)


def worker():
    return jax.lax.axis_index(AXIS)


# --- known values ---


def test_gradient_descent_has_its_exact_rate_or_no_proof():
    found = prove("gradient_allreduce", [[1.0, 1.9], [2.1, 0.0]], workers=4)
    for rate, step in zip(found.rate[0], (1.0, 1.9), strict=True):
        assert_tight(rate, rates.gradient_descent_rate(step, 1.0, 0.1).value ** 2)
    assert np.isinf(found.rate[1]).all() and found.lyapunov[1, 0] is None
    for words in "numerical certificate", "4 workers", "does not mean that it diverges":
        assert words in str(found)


@pytest.mark.parametrize(
    ("delta", "k", "workers", "smoothness"),
    [(0.75, 10, 1, 1.0), (0.25, 10, 2, 1e-4), (0.25, 10_000, 2, 1e6)],
)
def test_ef21_has_the_tight_rate_of_berg_thomsen_et_al(delta, k, workers, smoothness):
    s, mu = (1 - delta) ** 0.5, smoothness / k
    step = 2 / (smoothness + mu) * (1 - s) / (1 + s)
    root = ((1 + s) ** 2 + 16 * s * k / (k - 1) ** 2) ** 0.5
    due = s + (1 - s) / 2 * ((k - 1) / (k + 1)) ** 2 * (1 - s + root)
    assert_tight(prove("ef21", step, workers, mu, smoothness, delta=delta).rate, due)


def test_heavy_ball_gets_no_proof_where_it_cycles_but_nesterov_gets_one():
    assert prove("gradient_allreduce", 25 / 9, 1, 0.04, momentum=4 / 9).rate == np.inf
    assert 0.81 < prove(lambda r: optax.sgd(r, 9 / 11, True), 1.0, 1, 0.01).rate < 0.9


def test_the_theorems_of_ef21_and_diana_promise_no_more_than_is_proved():
    step = rates.ef21_learning_rate(0.25, 1.0, 1.0, 0.1).value
    assert prove("ef21", step, delta=0.25).rate < rates.ef21_rate(step, 0.1).value
    step = rates.diana_learning_rate(1.0, 3.0, 2).value
    assert prove("diana", step, omega=3).rate < rates.diana_rate(step, 0.1, 0.25).value


def test_local_sgd_rests_only_at_a_shared_optimum():
    for step in 0.5, 1e-9:
        with pytest.raises(ValueError, match="does not rest.*shared_optimum=True"):
            prove("local_sgd", step, local_steps=3)
    found = prove("local_sgd", local_steps=3, warmup_steps=6, shared_optimum=True)
    assert found.lyapunov.period == 3
    assert_tight(found.rate, 0.9025)


@pytest.mark.parametrize(
    ("make", "due"),
    [
        (lambda r: optax.sgd(optax.linear_schedule(0, r, 10)), 0.9025),
        (optax.inject_hyperparams(optax.sgd), 0.9025),
        (lambda r: bagua_jax.accumulate(optax.sgd(r), 2), 0.95),
        (descent(lambda g, t: g * jnp.array([1.0, 2.0])[t // 2 & 1]), 0.95 * 0.9),
        (descent(lambda g, t: g * jnp.where(t < 40, 1, 0.2)), 0.99**2),
        (descent(lambda g, t: g.astype(jnp.float32)), 0.9025),
    ],
    ids=["warm-up", "injected", "accumulated", "cycle", "early switch", "float32"],
)
def test_the_rate_is_that_of_the_steps_that_repeat(make, due):
    assert_tight(prove(make, workers=1).rate, due)


def test_a_second_gradient_is_another_point_of_the_same_loss():
    def two_steps(rate):
        def update(g, state, x, *, gradient_fn):
            move = -rate * mean(g)
            return move - rate * mean(gradient_fn(x + move)), state

        return optax.GradientTransformationExtraArgs(lambda _: (), update)

    assert_tight(prove(two_steps).rate, 0.9025**2)


def from_server(g, t, compressor):
    key = jax.random.fold_in(jax.random.key(0), t)
    return primitives.from_server(mean(g), compressor, axis_name=AXIS, key=key)


@pytest.mark.parametrize(
    ("change", "variance"),
    [
        (lambda g, t, c: send(c, g, t, worker()), 1 / 2),
        (from_server, 1),
        (lambda g, t, c: sum(send(c, g, t, worker(), k) for k in (0, 1)) / 2, 1 / 4),
        (lambda g, t, c: sum(send(c, g, t, worker()) for _ in (0, 1)) / 2, 1 / 2),
        (lambda g, t, c: from_server(send(c, g, t, worker()), t, c), 2),
    ],
    ids=["workers", "server", "twice", "twice with one key", "both ways"],
)
def test_errors_average_out_only_if_they_are_independent(change, variance):
    found = prove(descent(change), mu=1.0, omega=1.0, shared_optimum=True)
    assert_tight(found.rate, 0.25 + 0.25 * variance)


def test_two_contractions_do_not_cancel():
    make = descent(lambda g, t, c: g + send(c, 2 * g) / 2 - send(c, g))
    assert_tight(prove(make, 1.0, 1, mu=1.0, delta=0.96).rate, 0.4**2)


def test_mixing_weights_may_be_rounded_to_float32():
    weights = np.full(3, 1 / 3, np.float32)

    def make(rate):
        mix = optax.stateless(
            lambda u, x: weights @ jax.lax.all_gather(x + u, AXIS) - x
        )
        return optax.chain(optax.sgd(rate), mix)

    assert_tight(prove(make, workers=3).rate, 0.9025)


# --- never a false proof ---

REFUSED = {
    "far clipping": (lambda g, t: jnp.clip(g, -1e30, 1e30), "not linear"),
    "faint sign": (lambda g, t: g + 1e-40 * jnp.sign(g), "not linear"),
    "dead zone": (lambda g, t: jnp.where(g == 0.125, 0, g), "not linear"),
    "late square": (lambda g, t: jnp.where(t > 10**8, g * g, g), "not linear"),
    "rounding": (lambda g, t: g.astype(jnp.bfloat16).astype(g.dtype), "not linear"),
    "bias": (lambda g, t: g + 1e-30, "adds a constant"),
    "slow decay": (lambda g, t: g / (1 + 1e-20 * t), "do not repeat"),
    "late switch": (lambda g, t: g * jnp.where(t > 10**9, 9, 1), "do not repeat"),
    "window": (lambda g, t: g * (abs(t * 1e-6 - 0.77) > 1e-5), "do not repeat"),
    "long period": (lambda g, t: g * (t % 70001 != 70000), "do not repeat"),
    "hash": (lambda g, t: g * (t * 1103515245 % 3 == 0), "do not repeat"),
    "rare coin": (
        lambda g, t: g * (jax.random.uniform(jax.random.key(t)) > 1e-12),
        "random",
    ),
    "one coordinate": (lambda g, t: g.at[0].set(0), "coordinates"),
    "far coordinates": (lambda g, t: g * (jnp.arange(g.size) < 999), "coordinates"),
    "two rates": (lambda g, t: g * jnp.array([1.0, 9.0]), "coordinates"),
    "mixing": (lambda g, t: g + 1e-6 * g.mean(), "coordinates"),
    "by rank": (lambda g, t: g * g.ndim, "size of the model"),
    "kernels": (lambda g, t: g * (2 if g.ndim == 4 else 1), "size of the model"),
    "scalars": (lambda g, t: g if g.ndim else g + g, "size of the model"),
    "tensor signs": (lambda g, t: jnp.sign(g) if g.ndim > 2 else g, "not linear"),
    "far mask": (
        lambda g, t: g * (jnp.arange(g.size) < 10**4).reshape(g.shape),
        "coordinates",
    ),
    "far table": (lambda g, t: g * (np.arange(g.shape[-1]) < 10**4), "coordinates"),
    "far slice": (
        lambda g, t: jnp.concatenate([g[:99999], 0 * g[99999:]]),
        "coordinates",
    ),
    "small models": (lambda g, t: g * (9 if g.size < 8 else 1), "size of the model"),
    "large models": (lambda g, t: -g if g.size > 10**7 else g, "size of the model"),
    "large signs": (lambda g, t: jnp.sign(g) if g.size > 10**7 else g, "not linear"),
    "callback": (
        lambda g, t: jax.pure_callback(lambda g: g, g, g, vmap_method="sequential"),
        "cannot be read",
    ),
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_the_argument_does_not_cover_is_refused(name):
    change, words = REFUSED[name]
    with pytest.raises(ValueError, match=f"worst_case: .* has no proof: .*{words}"):
        prove(descent(change))


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda g, t, c: send(c, g, t), "same random key"),
        (lambda g, t, c: send(c, g, worker()), "same random key"),
        (lambda g, t, c: send(c, g, t // 2, worker()), "same random key"),
        (lambda g, t, c: send(c, jnp.stack([g, 9 * g]), t, worker())[0], "as one"),
    ],
    ids=["shared mask", "fixed key", "key of two steps", "joint"],
)
def test_errors_that_depend_on_each_other_are_refused(change, words):
    with pytest.raises(ValueError, match=words):
        prove(descent(change), omega=1.0, shared_optimum=True)


def decayed(rate):
    return optax.chain(optax.add_decayed_weights(1e-8), optax.sgd(rate))


@pytest.mark.parametrize(
    ("algorithm", "given", "words"),
    [
        (optax.adam, {}, "not linear"),
        (decayed, {"workers": 1, "learning_rate": np.float32(0.1)}, "even if all"),
        (descent(lambda g, t: g * (1 + worker())), {}, "does not rest"),
        ("compressed_mean", {"delta": 0.5}, "plan='all_gather'"),
        ("compressed_mean", {"delta": 0.5, "plan": "all_gather"}, "does not rest"),
        ("ef21", {"compressor": "topk(0.5)"}, "not linear"),
        ("ef21", {"compressor": "topk(0.5)", "delta": 0.5}, "Leave out"),
        ("ef21", {}, "give delta= or omega="),
        (lambda rate: optax.sgd(rate), {"delta": 0.5}, "give delta= or omega="),
        ("ef21", {"delta": 0.5, "omega": 1}, "at most one"),
        ("ef21", {"delta": 0}, "delta must be"),
        ("ef12", {}, "did you mean 'ef21'"),
        (optax.sgd, {"mu": 2.0}, "strong_convexity must be"),
        (optax.sgd, {"workers": 10**6}, "too large"),
        ("local_sgd", {"local_steps": 30}, "too large"),
        (lambda _: algorithms.gradient_allreduce(axis_name="w"), {}, "axis"),
    ],
)
def test_a_refusal_says_why(algorithm, given, words):
    with pytest.raises(ValueError, match=words):
        prove(algorithm, **given)


def test_a_faint_unstable_state_is_not_taken_for_rounding():
    def make(rate):
        def update(g, state, _):
            return -rate * g + state, 1.01 * state + 1e-14 * g

        return optax.GradientTransformation(jnp.zeros_like, update)

    assert prove(make, workers=1).rate == np.inf


def test_the_answer_of_the_solver_is_checked(monkeypatch):
    solve = certificate._solve
    monkeypatch.setattr(certificate, "_solve", lambda *args: (solve(*args)[0], 1.0))
    assert prove(lambda r: optax.sgd(r, 4 / 9), 25 / 9, 1, 0.04).rate == np.inf
    one, good = (
        np.ones(1),
        certificate.Conditions(*[np.eye(2)[None]] * 2, np.ones((1, 1))),
    )
    bad = np.array([[[1.0, 2.0], [2.0, 1.0]]])
    assert good.hold(one)
    for change in {"positive": bad}, {"falls": bad}, {"numbers": -1e-30 * good.numbers}:
        assert not good._replace(**change).hold(one)


def test_a_missing_extra_and_an_unused_compressor_are_named(monkeypatch):
    with pytest.warns(UserWarning, match="nothing is compressed"):
        prove(lambda rate, c: optax.sgd(rate), workers=1, delta=0.5)
    monkeypatch.setitem(sys.modules, "cvxpy", None)
    with pytest.raises(ImportError, match=r"bagua-jax\[proofs\]"):
        prove(optax.sgd)


# --- drawn methods on drawn problems ---

METHODS = [  # name, options, whether it compresses, whether the optimum is shared
    ("ef21", {}, True, False),
    ("choco_sgd", {"consensus_step_size": 0.4}, True, True),
    ("scaffold", {"local_steps": 2}, False, False),
    ("ef21_sgdm", {"momentum": 0.5}, True, False),
    ("compressed_mean", {"plan": "all_gather"}, True, True),
    ("exact_diffusion", {}, False, False),
    ("delayed_gradients", {"staleness": 1}, False, False),
]


@pytest.mark.sampled(4)
@pytest.mark.parametrize("seed", range(2 * len(METHODS)))
def test_a_proof_holds_on_drawn_quadratics_and_along_real_runs(seed):
    rng = np.random.default_rng(seed)
    name, options, compresses, shared = METHODS[seed % len(METHODS)]
    n, d, kept = int(rng.integers(2, 4)), 8, rng.integers(5, 8) / 8
    smoothness = 10 ** rng.uniform(-2, 2)
    mu, step = smoothness * rng.uniform(0.05, 0.3), rng.uniform(0.1, 0.4) / smoothness
    beta = rng.choice([0, 0.2]) if name in ("ef21", "delayed_gradients") else 0

    def make(rate, compressor=None):
        more = {"compressor": compressor} if compresses else {}
        return with_sgd(name, options | more, rate, beta or None)

    given = {"delta": kept if compresses else None, "shared_optimum": shared}
    found = prove(make, step, n, mu, smoothness, **given)
    assert found.rate < 1

    def run(losses, compressor, steps):
        """Yield the models, the state, and the errors of the next step."""
        errors = []

        def compress(key, v, state):
            payload, state = compressor.compress(key, v, state)
            errors.append(compressor.decompress(payload, v) - v)
            return payload, state

        def update(*args):
            return *tx.update(*args), errors[-1:]

        @jax.jit
        def advance(x, state):
            g = jax.grad(lambda x: losses(x).sum())(x)
            return jax.vmap(update, axis_name=AXIS)(g, state, x)

        tx = make(step, compressor._replace(compress=compress))
        x = np.tile(rng.normal(0, 3, d), (n, 1))
        state = jax.vmap(tx.init, axis_name=AXIS)(x)
        for _ in range(steps):
            move, new, made = advance(x, state)
            yield x, state, made
            x, state = x + np.asarray(move), new

    h = np.clip(rng.uniform(-smoothness, 2 * smoothness, (n, d)), mu, smoothness)
    h[:, 0] = mu
    optimum, shift, slope = rng.normal(size=d), *rng.normal(size=(2, n, d))
    slope = (slope - slope.mean(0)) * smoothness * (not shared)
    turn = np.linalg.qr(rng.normal(size=(n, d, d)))[0]

    def wavy(x):
        """Losses with curvatures from mu to L, and the gradients `slope` at rest."""
        y = jnp.einsum("ijk,ik->ij", turn, x - optimum[None])
        waves = (smoothness - mu) / 2 * (jnp.cos(y + shift) + np.sin(shift) * y)
        return ((smoothness + mu) / 4 * y**2 + waves + slope * x).sum(1)

    with jax.enable_x64():
        path = run(lambda x: (h * x**2).sum(1) / 2, compressors.identity(), 121)
        squares = [(x**2).sum() for x, _, _ in path]
        assert (squares[120] / squares[80]) ** (1 / 40) <= found.rate + 1e-6
        proof = found.lyapunov
        path = [*run(wavy, compressors.topk(kept), 36)][
            proof.first_step :: proof.period
        ]
        values = np.array([proof(x, state, wavy, optimum, e) for x, state, e in path])
    assert (values > 0).all()
    assert (values[1:] <= found.rate**proof.period * values[:-1]).all()
