"""Worst-case rates: known values, methods that must get no proof, and real runs."""

import functools
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import bagua_jax
from bagua_jax import algorithms, compressors, primitives, theory
from bagua_jax.algorithms import weights
from bagua_jax.theory import rates
from bagua_jax.theory._by_name import AXIS, with_sgd
from bagua_jax.theory._proofs import certificate, symmetry

VECTOR = np.zeros(5, np.float32)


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


def key_of(*salts):
    return functools.reduce(jax.random.fold_in, salts, jax.random.key(0))


def send(compressor, v, *salts):
    return compressor.decompress(compressor.compress(key_of(*salts), v, ())[0], v)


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


@pytest.mark.release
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


@pytest.mark.release
def test_the_theorems_of_ef21_and_diana_promise_no_more_than_is_proved():
    step = rates.ef21_learning_rate(0.25, 1.0, 1.0, 0.1).value
    assert prove("ef21", step, delta=0.25).rate < rates.ef21_rate(step, 0.1).value
    step = rates.diana_learning_rate(1.0, 3.0, 2).value
    assert prove("diana", step, omega=3).rate < rates.diana_rate(step, 0.1, 0.25).value


@pytest.mark.release
def test_local_sgd_rests_only_at_a_shared_optimum():
    for step in 0.5, 1e-9:
        with pytest.raises(ValueError, match="does not rest.*shared_optimum=True"):
            prove("local_sgd", step, local_steps=3)
    found = prove("local_sgd", local_steps=3, warmup_steps=6, shared_optimum=True)
    assert found.lyapunov.period == 3
    assert_tight(found.rate, 0.9025)


@pytest.mark.release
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
    assert_tight(prove(make, workers=1, params=VECTOR).rate, due)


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


@pytest.mark.release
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

    found = prove(make, workers=3)
    assert_tight(found.rate, 0.9025)
    assert "rounded constants are ignored" in found.assumptions
    with pytest.raises(ValueError, match="does not rest.*rounded to float32"):
        prove(make, workers=3, mu=1e-4)


def test_a_stored_rounding_error_is_no_part_of_the_method():
    def make(rate):
        def update(g, lost, x):
            move = lost - rate * mean(g) / 3
            new = x + move
            return new - x, (move / 7 + x / 7 - new / 7) * 7

        return optax.GradientTransformation(jnp.zeros_like, update)

    assert_tight(prove(make, 1.5, 100, params=VECTOR).rate, 0.9025)


def storm(rate):
    def update(g, state, x, *, gradient_fn):
        count, v, last = state
        v = 0.9 * v + mean(g - 0.9 * (count > 0) * gradient_fn(last))
        return -rate * v, (count + 1, v, x)

    return optax.GradientTransformationExtraArgs(lambda x: (0, 0 * x, 0 * x), update)


def test_storm_has_the_rate_of_gradient_descent():
    found = prove(storm, 1.0)
    assert_tight(found.rate, 0.81)
    assert "second_gradient[1]" in found.lyapunov.names


# --- any number of workers, coins, and two compressors ---


@pytest.mark.release
@pytest.mark.filterwarnings("error::UserWarning")
def test_a_thousand_independent_errors_average_out():
    options = {"plan": "all_gather", "error_feedback": "none", "shared_optimum": True}
    found = prove("compressed_mean", 0.5, 1000, 1.0, omega=99, **options)
    assert_tight(found.rate, 0.25 + 0.25 * 99 / 1000)
    assert "each worker draws independently" in found.assumptions


def test_the_code_is_read_at_the_number_of_workers_that_is_asked_for():
    make = descent(lambda g, t: jax.lax.psum(g, AXIS) / 2000)
    assert_tight(prove(make, 1.0, 1000).rate, 0.9025)


def ef21p_diana(rate, up, down):
    """The server's model is `ahead` of the one that the workers have."""

    def update(move, state, _):
        count, ahead = state
        sent = from_server(ahead + move, count, down)
        return sent, (count + 1, ahead + move - sent)

    server = optax.GradientTransformation(lambda x: (0, 0 * x), update)
    return optax.chain(algorithms.diana(up, axis_name=AXIS), optax.sgd(rate), server)


@pytest.mark.release
@pytest.mark.parametrize(
    ("algorithm", "given"),
    [
        ("diana", {"omega": 2.3}),
        ("ef21", {"delta": 0.68}),
        ("scaffnew", {"local_steps": 1, "probability": 0.2}),
        ("marina", {"omega": 3.3, "probability": 0.3}),
        (ef21p_diana, {"omega": 1.5, "delta": 0.9}),
    ],
)
def test_reduced_workers_have_the_rate_of_all(algorithm, given, monkeypatch):
    def refuse(*_):
        raise symmetry.UnlikeWorkersError("not tried")

    reduced = prove(algorithm, workers=3, params=VECTOR, **given)
    monkeypatch.setattr(symmetry, "require_alike", refuse)
    whole = prove(algorithm, workers=3, params=VECTOR, **given)
    assert 0.9026 < reduced.rate < 1  # slower than gradient descent
    assert 1 - reduced.rate == pytest.approx(1 - whole.rate, rel=1e-3)
    assert reduced.lyapunov.names == whole.lyapunov.names


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda g, t, c: g * (worker() != 777), "alike .it uses axis_index"),
        (lambda g, t, c: jax.lax.all_gather(g, AXIS)[:999].mean(0), "weights"),
        (lambda g, t, c: send(c, g, t, worker() % 512), "same random key"),
        (lambda g, t, c: send(c, g, t + worker()), "same random key"),
    ],
    ids=["one rests", "one is left out", "keys wrap", "keys overlap"],
)
def test_a_difference_between_many_workers_is_seen(change, words):
    with pytest.raises(ValueError, match=words):
        prove(descent(change), workers=1000, omega=1.0, shared_optimum=True)


def test_opposite_deviations_do_not_share_an_error():
    make = descent(lambda g, t, c: g + send(c, g - mean(g)) - send(c, mean(g) - g))
    given = {"delta": 0.5, "shared_optimum": True, "params": VECTOR}
    assert_tight(prove(make, **given).rate, 0.9025)  # two workers only swap messages
    assert prove(make, workers=3, **given).rate > 0.91


@pytest.mark.release
def test_the_matrix_of_reduced_workers_is_that_of_their_function():
    proof = prove(ef21p_diana, 0.2, 3, omega=1, delta=0.8, params=VECTOR).lyapunov
    rng = np.random.default_rng(0)
    x, tracker, mean_tracker, ahead, h = rng.uniform(0.1, 1, (5, 3, 5))
    errors = rng.normal(size=(4, 5))
    codecs = [compressors.identity()] * 2
    of_diana, *_ = jax.vmap(ef21p_diana(0.2, *codecs).init, axis_name=AXIS)(x)
    state = of_diana._replace(tracker=tracker, mean_tracker=mean_tracker), 0, ahead

    def losses(x):
        return (h * x**2).sum(1) / 2

    w = np.vstack([x, tracker, mean_tracker, ahead, h * x, errors])
    due = np.vdot(w, proof.matrix @ w) + proof.weights @ losses(x)
    with jax.enable_x64():
        assert proof(x, state, losses, np.zeros(5), errors) == pytest.approx(due)


@pytest.mark.release
def test_each_compressor_gets_its_class():
    def make(rate, up, down):
        return descent(lambda g, t: from_server(send(up, g, t, worker()), t, down))(
            rate
        )

    given = {"mu": 1.0, "workers": 4, "shared_optimum": True, "params": VECTOR}
    assert_tight(prove(make, omega=1, delta=1, **given).rate, 0.25 + 0.25 / 4)
    assert_tight(prove(make, omega={"down": 1}, delta=1, **given).rate, 0.5)
    assert_tight(prove(make, omega=0, delta=0.75, **given).rate, 0.75**2)
    assert_tight(prove(make, omega=1, **given).rate, 0.25 + 0.25 * 1.5)


@pytest.mark.release
def test_proxskip_has_the_rate_of_its_worst_quadratic():
    p, mu = 0.1, 0.01
    radii = []
    for h in (mu, mu), (mu, 1), (1, 1):
        local = np.c_[np.diag(1 - np.array(h)), [1, -1]]
        average, control = local.mean(0), np.eye(3)[2]
        heads = np.array([average, average, control + p * (average - local[0])])
        tails = np.vstack([local, control])
        moments = p * np.kron(heads, heads) + (1 - p) * np.kron(tails, tails)
        radii.append(abs(np.linalg.eigvals(moments)).max())
    found = prove("scaffnew", 1.0, 1000, mu, local_steps=1, probability=p)
    assert_tight(found.rate, max(radii))
    assert "coins" in found.assumptions


@pytest.mark.release
def test_marina_has_the_rate_of_gradient_descent_at_the_step_of_its_theorem():
    found = prove("marina", 0.44, 100, 0.01, omega=9, probability=0.1, params=VECTOR)
    assert_tight(found.rate, (1 - 0.0044) ** 2)


def draw(*salts):
    return jax.random.uniform(key_of(*salts))


@pytest.mark.release_except("one coin twice")
@pytest.mark.parametrize(
    ("moves", "probability"),
    [
        (
            lambda t: jax.lax.cond(t > 0, lambda u: u > 0.3, lambda _: True, draw(t)),
            0.7,
        ),
        (lambda t: (draw(t) > 0.3) & (draw(t) <= 0.5), 0.2),
        (lambda t: (draw(t, 0) > 0.3) & (draw(t, 1) <= 0.5), 0.35),
        (lambda t: jax.random.bernoulli(jax.random.PRNGKey(t), 0.4), 0.4),
    ],
    ids=["above", "one coin twice", "two coins", "untyped key"],
)
def test_a_coin_has_its_probability(moves, probability):
    found = prove(descent(lambda g, t: g * moves(t)), params=VECTOR)
    assert_tight(found.rate, 1 - probability * (1 - 0.9025))


@pytest.mark.release
@pytest.mark.parametrize("new_key", [jax.random.key, jax.random.PRNGKey])
def test_a_key_may_be_carried_but_a_coin_may_not(new_key):
    def make(rate, is_sticky):
        def update(g, state, _):
            key, used = jax.random.split(state[0])
            moves = jax.random.bernoulli(used) & (state[1] if is_sticky else True)
            return -rate * moves * mean(g), (key, moves)

        return optax.GradientTransformation(lambda _: (new_key(0), True), update)

    assert_tight(prove(make, is_sticky=False).rate, (1 + 0.9025) / 2)
    with pytest.raises(ValueError, match="remembers a coin"):
        prove(make, is_sticky=True)


# --- the user's model ---


def test_the_proof_is_for_the_model_that_is_given():
    def make(rate):
        def is_decayed(params):
            return {name: name == "lora" for name in params}

        decay = optax.add_decayed_weights(1e-6, mask=is_decayed)
        faster = optax.stateless_with_tree_map(lambda g, _: g * (1 + (len(g) == 5)))
        return optax.chain(decay, faster, with_sgd("gradient_allreduce", {}, rate))

    huge = jax.ShapeDtypeStruct((5, 10**8), np.float32)
    found = prove(make, params={"a": huge, "b": VECTOR})
    assert_tight(found.rate, 0.81)
    assert "params: 2 leaves, 500,000,005 numbers" in found.assumptions
    for other in {"lora": VECTOR}, {"b": np.zeros(6)}:
        with pytest.raises(ValueError, match="leaves get different steps"):
            prove(make, params={"a": huge, **other})


def test_the_function_of_a_tree_is_that_of_its_leaves_in_a_row():
    def as_tree(x):
        return {"a": x[..., 0], "b": x[..., 1:].reshape(*x.shape[:-1], 2, 2)}

    def losses(x):
        return sum((a**2).reshape(2, -1).sum(1) for a in jax.tree.leaves(x)) / 4

    x, trace = np.random.default_rng(0).normal(size=(2, 2, 5)).astype(np.float32)
    values = []
    for form in as_tree, np.asarray:
        given = {"shared_optimum": True, "params": form(VECTOR)}
        proof = prove(lambda rate: optax.sgd(rate, 0.2), **given).lyapunov
        values.append(proof(form(x), form(trace), losses, form(VECTOR)))
    assert values[0] == pytest.approx(values[1], rel=1e-5)


def test_params_is_the_model_and_options_can_hold_that_keyword_for_make():
    def make(rate, **keywords):
        return optax.sgd(rate * float(keywords.get("params", [1.0])[0]))

    half = np.array([0.5])
    assert_tight(prove(make, 1.0, 1, params=half).rate, 0.9**2)
    assert_tight(prove(make, 1.0, 1, options={"params": half}).rate, 0.95**2)
    with pytest.raises(ValueError, match="params.* must be an array"):
        prove(make, 1.0, 1, params=[0.5])


# --- never a false proof ---


def in_16_bits(x):
    return x.astype(jnp.bfloat16).astype(x.dtype) if x.dtype == jnp.float32 else x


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
    "private coin": (lambda g, t: g * (draw(t, worker()) < 0.5), "do not share"),
    "fixed coin": (lambda g, t: g * (draw() < 0.5), "not fresh"),
    "coin of two steps": (lambda g, t: g * (draw(t // 2) < 0.5), "not fresh"),
    "coins that wrap": (lambda g, t: g * (draw(t.astype("u1")) < 0.5), "not fresh"),
    "fading coin": (lambda g, t: g * (draw(t) < 1 / (1 + t)), "do not repeat"),
    "random factor": (lambda g, t: g * draw(t), "random"),
    "normal coin": (lambda g, t: g * (jax.random.normal(key_of(t)) < 0), "random"),
    "random mask": (
        lambda g, t: g * jax.random.bernoulli(key_of(t), 0.5, g.shape),
        "random",
    ),
    "float32 rounding": (lambda g, t: in_16_bits(g), "float32 it is not linear"),
    "float32 factor": (lambda g, t: g * g.itemsize / 8, "than in float64"),
    "reversed": (lambda g, t: g[::-1], "coordinates"),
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


@pytest.mark.release
@pytest.mark.parametrize("name", REFUSED)
def test_what_the_argument_does_not_cover_is_refused(name):
    change, words = REFUSED[name]
    with pytest.raises(ValueError, match=f"worst_case: .* has no proof: .*{words}"):
        prove(descent(change))


@pytest.mark.release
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


def warmed_up_and_decayed(rate):
    sgd = optax.sgd(optax.linear_schedule(0, rate, 10))
    return optax.chain(optax.add_decayed_weights(5e-4), sgd)


def large_leaves_late(rate):
    def update(grads, old, _):
        used = jax.tree.map(lambda a, b: b if a.size >= 2**16 else a, mean(grads), old)
        return optax.tree.scale(-rate, used), mean(grads)

    return optax.GradientTransformation(optax.tree.zeros_like, update)


def unstable_tracker(rate):
    def update(g, state, _):
        tracker = g + 1.1 * (state[0] - state[1])
        return -rate * mean(tracker), (tracker, g)

    return optax.GradientTransformation(lambda x: (0 * x, 0 * x), update)


def inner_signs(rate):
    def signs(grads, _):
        leaves, tree = jax.tree.flatten(grads)
        leaves[1:-1] = map(jnp.sign, leaves[1:-1])
        return mean(tree.unflatten(leaves))

    return optax.chain(optax.stateless(signs), optax.sgd(rate))


def extra(rate, dtype=np.float32, by_differences=False):
    weights = ((1 - np.roll(np.eye(4), 2, 0)) / 3).astype(dtype)

    def mix(x):
        row = jnp.asarray(weights)[worker()]
        others = jax.lax.all_gather(x, AXIS)
        return x + row @ (others - x) if by_differences else row @ others

    def update(g, state, x):
        count, old_x, old_g = state
        later = x + mix(x) - (old_x + mix(old_x)) / 2 - rate * (g - old_g)
        return jnp.where(count == 0, mix(x) - rate * g, later) - x, (count + 1, x, g)

    return optax.GradientTransformation(lambda x: (jnp.int32(0), x, 0 * x), update)


def test_a_proof_says_if_its_constants_need_float64():
    found = prove(extra, 0.1, 4, dtype=np.float64, params=VECTOR)
    assert_tight(found.rate, 0.9801)
    assert "it trains in float64" in found.assumptions
    cured = prove(extra, 0.1, 4, 1e-3, by_differences=True, params=VECTOR)
    assert_tight(cured.rate, 0.9999**2)
    assert "float64" not in cured.assumptions


@pytest.mark.release
def test_predict_judges_rounding_too():
    def predict(make, curvature):
        problem = theory.Quadratic(np.full((4, 1), curvature), np.ones((4, 1)))
        return theory.predict(make, problem, learning_rate=0.1, start=0.0)

    with pytest.raises(ValueError, match="drifts away.*rounded to float32"):
        predict(extra, 1e-3)
    with pytest.warns(UserWarning, match="reaches the floor, but drifts"):
        assert predict(extra, 1.0).rate == pytest.approx(0.81)
    with pytest.raises(ValueError, match="in float32 it is not linear"):
        predict(descent(lambda g, t: in_16_bits(g)), 1.0)


def decayed(rate):
    return optax.chain(optax.add_decayed_weights(1e-8), optax.sgd(rate))


@pytest.mark.release_except("ef21-given16-at most one", "local_sgd-given21-too large")
@pytest.mark.parametrize(
    ("algorithm", "given", "words"),
    [
        (optax.adam, {}, "not linear"),
        (warmed_up_and_decayed, {"workers": 1, "learning_rate": 1e-3}, "weight decay"),
        (extra, {"workers": 4, "params": VECTOR}, "rounded to float32"),
        (large_leaves_late, {}, "size of the model"),
        (unstable_tracker, {"params": VECTOR}, "only in exact arithmetic"),
        (inner_signs, {}, "not linear"),
        (optax.sgd, {"params": [jnp.zeros(3, jnp.bfloat16)]}, r"params\[0\] must be"),
        ("exact_diffusion", {"workers": 1000}, "too large.*alike"),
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


@pytest.mark.release_except("own, by a coin")
@pytest.mark.parametrize("start", ["own", "own, by a coin", "the server's"])
def test_a_large_server_rate_needs_a_model_with_equal_bits(start):
    def make(rate):
        def step(g, x, y, plan, client):
            def server(y, x):
                return (x + 3 * (client.mean(y) - x),) * 2

            if start == "own, by a coin":
                factor = jnp.where(jax.random.bernoulli(key_of(client.count)), 3, 0)
                y = y - rate * g
                before = y + rate * g
                return before + factor * (client.mean(y) - before), x
            if start == "own":
                x = jnp.where(client.position == 0, y, x)
            return client.at_end(server, y - rate * g, x)

        return weights.transform_updates("f", jnp.copy, step, AXIS, local_steps=2)

    proved = functools.partial(prove, make, 0.2, 4, shared_optimum=True, params=VECTOR)
    if start == "the server's":
        found = proved()
        assert_tight(found.rate, 1 - 3 * (1 - 0.98**2))
        assert "all workers take part" in found.assumptions
    else:
        with pytest.raises(ValueError, match="only in exact arithmetic"):
            proved()


@pytest.mark.parametrize("source", ["facts", "payload"])
def test_steps_must_not_depend_on_the_bytes_of_a_compressor(source):
    def scaled(g, count, compressor):
        size = compressor.facts.payload_bytes(g)
        if source == "payload":
            size = (
                jax.eval_shape(compressor.compress, key_of(), g, ())[0].size
                * g.itemsize
            )
        return g * g.nbytes / size

    with pytest.raises(ValueError, match="depend on the bytes"):
        prove(descent(scaled), omega=3, params=VECTOR)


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


def test_a_missing_extra_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "cvxpy", None)
    with pytest.raises(ImportError, match=r"bagua-jax\[proofs\]"):
        prove(optax.sgd)


# --- drawn methods on drawn problems ---

METHODS = [  # name, options, its class of compressors, whether the optimum is shared
    ("ef21", {}, "delta", False),
    ("choco_sgd", {"consensus_step_size": 0.4}, "delta", True),
    ("scaffold", {"local_steps": 2}, "", False),
    ("ef21_sgdm", {"momentum": 0.5}, "delta", False),
    ("compressed_mean", {"plan": "all_gather"}, "delta", True),
    ("exact_diffusion", {}, "", False),
    ("delayed_gradients", {"staleness": 1}, "", False),
    ("diana", {}, "omega", False),
    ("scaffnew", {"local_steps": 2, "probability": 0.5}, "", False),
    ("marina", {"probability": 0.3}, "omega", False),
    (storm, {}, "", False),
    (ef21p_diana, {}, "omega delta", False),
]


@pytest.mark.release
@pytest.mark.parametrize("seed", range(2 * len(METHODS)))
def test_a_proof_holds_on_drawn_quadratics_and_along_real_runs(seed):
    rng = np.random.default_rng(seed)
    name, options, classes, shared = METHODS[seed % len(METHODS)]
    most = 4 if name in ("choco_sgd", "exact_diffusion") else 40
    n, d, kept = int(rng.integers(2, most)), 8, rng.integers(5, 8) / 8
    smoothness = 10 ** rng.uniform(-2, 2)
    mu, step = smoothness * rng.uniform(0.05, 0.3), rng.uniform(0.1, 0.4) / smoothness
    beta = rng.choice([0, 0.2]) if name in ("ef21", "delayed_gradients") else 0

    def make_named(rate, compressor=None):
        more = {"compressor": compressor} if classes else {}
        return with_sgd(name, options | more, rate, beta or None)

    make = name if callable(name) else make_named
    constants = {"delta": kept, "omega": 1 / kept - 1}
    given = {k: constants[k] for k in classes.split()}
    model = np.zeros(d, np.float32) if seed < len(METHODS) else None
    found = prove(
        make, step, n, mu, smoothness, shared_optimum=shared, params=model, **given
    )
    assert found.rate < 1

    def run(losses, codecs, steps):
        """Yield the models, the state, and the errors of the next step."""
        errors = []

        def watched(codec):
            def compress(key, v, state):
                payload, state = codec.compress(key, v, state)
                errors.append(codec.decompress(payload, v) - v)
                return payload, state

            return codec._replace(compress=compress) if classes == "delta" else codec

        def gradient(x):
            return jax.grad(lambda x: losses(jnp.tile(x, (n, 1)))[worker()])(x)

        def update(x, state):
            return *tx.update(gradient(x), state, x, gradient_fn=gradient), errors[-1:]

        tx = make(step, *(watched(codecs[k]) for k in given))
        advance = jax.jit(jax.vmap(update, axis_name=AXIS))
        x = np.asarray(jnp.tile(rng.normal(0, 3, d), (n, 1)))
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

    codecs = {
        "delta": compressors.topk(kept),
        "omega": compressors.randk(kept, mask="private"),
    }
    models = np.array([x for x, _, _ in run(wavy, codecs, int(40 / (1 - found.rate)))])
    squares = ((models - optimum) ** 2).mean((1, 2))
    assert models.dtype == np.float32
    assert (
        squares <= 10 * squares[0] * found.rate ** np.arange(len(squares)) + 1e-8
    ).all()
    if "omega" in given or "probability" in options:  # V falls only in the mean
        return
    with jax.enable_x64():
        path = run(
            lambda x: (h * x**2).sum(1) / 2, {"delta": compressors.identity()}, 121
        )
        squares = [(x**2).sum() for x, _, _ in path]
        assert (squares[120] / squares[80]) ** (1 / 40) <= found.rate + 1e-6
        proof = found.lyapunov
        path = [*run(wavy, codecs, 36)][proof.first_step :: proof.period]
        values = np.array([proof(x, state, wavy, optimum, e) for x, state, e in path])
    assert (values > 0).all()
    assert (values[1:] <= found.rate**proof.period * values[:-1]).all()


@pytest.mark.parametrize(("error", "is_definite"), [(0.04, True), (0.06, False)])
def test_a_certificate_must_hold_for_all_matrices_within_its_errors(error, is_definite):
    """The worst of them has the eigenvalue 0.1 - 2 * error."""
    matrix = np.array([[1.0, 0.9], [0.9, 1.0]])
    assert certificate.is_definite(matrix, np.full((2, 2), error)) == is_definite
