"""Invariants and special cases of the algorithms published from 2023 to 2026."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from oracles import dion
from scipy import fft
from stepping import AXIS, exact_problem, half, per_worker, record, steps_of

from bagua_jax import Workers, compressors, primitives, varying, wire
from bagua_jax import algorithms as alg
from bagua_jax.experiments._config import load

PROBLEM = exact_problem(4)
LR = PROBLEM.lr


def simulated(make):
    """Return the parameters after each step, as [steps, workers, elements]."""
    with jax.enable_x64(True):
        return record("vmap", make(), PROBLEM)["x"][1:]


def before(*transforms):
    return optax.chain(optax.sgd(LR), *transforms)


@pytest.mark.release
@pytest.mark.parametrize("beta", [0.0, 0.5, 0.9])
def test_the_stability_limit_of_eager_diloco_with_many_workers(beta):
    """Eager DiLoCo is stable if eta^2 beta^2 + eta (1 - beta^2) < 1 - beta.

    Here eta is the outer learning rate and beta the outer momentum. The condition
    assumes that the local steps of every round reach the optimum.
    """
    roots = np.roots([beta**2, 1 - beta**2, beta - 1])
    limit = roots[roots > 0].min()

    def growth(eta):
        """Return the size of x in the last 50 rounds relative to the 50 before them."""
        tx = alg.eager_diloco(
            axis_name=AXIS, local_steps=1, outer_learning_rate=eta, outer_momentum=beta
        )

        def run(x):
            def step(carry, _):
                x, state = carry
                updates, state = tx.update(-x, state, x)  # the local step reaches 0
                return (x + updates, state), x

            return jax.lax.scan(step, (x, tx.init(x)), length=600)[1]

        x = jax.jit(jax.vmap(run, axis_name=AXIS))(jnp.ones((2000, 1)))
        size = jnp.abs(x[0, :, 0])
        return float(size[-50:].max() / size[-100:-50].max())

    assert growth(0.98 * limit) < 1 < growth(1.02 * limit)


# --- sparse_loco ---------------------------------------------------------------------


class TestSparseLoCo:
    """Test how SparseLoCo sends vectors, such as biases and gains of scanned layers."""

    def moved(self, **options):
        """Return the unsent share of each leaf's squared norm, and the bytes sent."""
        layer = {"gain": (64, 64), "widen": (64, 64, 64)}
        shapes = {"layers": layer, "bias": (8192,)}
        is_shape = lambda x: isinstance(x, tuple)  # noqa: E731
        rng = np.random.default_rng(3)
        updates = jax.tree.map(
            lambda s: rng.normal(size=(2, *s)).astype("f4"), shapes, is_leaf=is_shape
        )
        tx = alg.sparse_loco(axis_name=AXIS, local_steps=1, **options)
        workers = Workers.devices(2)

        def step(u):
            x = primitives.worker_local(jax.tree.map(jnp.zeros_like, u), AXIS)
            return tx.update(u, tx.init(x), x)

        program = workers.spmd(step, in_specs=workers.spec).lower(updates).compile()
        sent = wire.count(program.as_text()).bytes_per_worker
        errors = program(updates)[1].error.worker
        left = jax.tree.map(lambda e, u: np.sum(e**2) / np.sum(u**2), errors, updates)
        return left, sent

    def test_all_elements_of_vectors_are_sent_in_two_bits(self):
        left, sent = self.moved()
        assert left["bias"] < 0.3 and left["layers"]["gain"] < 0.3
        assert left["layers"]["widen"] > 0.7
        assert sent == 64 * 112 + 16 + 12 * 1024 // 4 + 16

    def test_vectors_may_be_sparse_and_other_compressors_leave_them_exact(self):
        left, sent = self.moved(sparse_vectors=True)
        assert min(jax.tree.leaves(left)) > 0.7 and sent == (64 + 3) * 112 + 16
        left, _ = self.moved(compressor=compressors.topk(0.01))
        assert left["bias"] == left["layers"]["gain"] == 0 < left["layers"]["widen"]


# --- dion ----------------------------------------------------------------------------


class TestDion:
    def test_worker_momenta_differ_but_their_mean_matches_the_reference(self):
        """The momenta of the workers differ, but their mean matches the reference."""
        with jax.enable_x64(True):
            see = lambda state: {"momentum": state.momentum["a"].ravel()}  # noqa: E731
            tx = alg.dion(**dion.OPTIONS, axis_name=AXIS)
            found = record("vmap", tx, PROBLEM, False, see)["momentum"][-1]
            oracle = dion.RUNS[""].oracle(PROBLEM)
        state = oracle.init(PROBLEM.x0)
        for t in range(PROBLEM.steps):
            state = oracle.step(state, PROBLEM.gradient(state["x"], t), t, None)
        np.testing.assert_allclose(found.mean(0), state["M"][0].ravel(), atol=1e-9)
        assert np.ptp(found, axis=0).max() > 0.5

    def test_full_rank_updates_converge_to_the_orthonormalized_gradient(self):
        """The result is Muon's step, computed exactly instead of with a polynomial."""
        g = np.random.default_rng(0).standard_normal((7, 5)).astype("f4")
        tx = alg.dion(1.0, axis_name=AXIS, rank_fraction=1.0, weight_decay=0.0)

        @functools.partial(jax.vmap, axis_name=AXIS)
        def last_step(g):
            step = lambda state, _: tx.update(g, state)[::-1]  # noqa: E731
            return jax.lax.scan(step, tx.init(g), length=300)[1][-1]

        u, _, v = np.linalg.svd(g, full_matrices=False)
        found = np.asarray(jax.jit(last_step)(jnp.asarray(g)[None]))[0]
        np.testing.assert_allclose(found, -np.sqrt(5 / 7) * u @ v, atol=1e-3)

    def test_updates_are_zero_until_the_first_nonzero_gradient(self):
        tx = alg.dion(0.1, axis_name=AXIS, weight_decay=0.0)
        g = jnp.ones((2, 30, 20))

        @functools.partial(jax.vmap, axis_name=AXIS)
        def two_steps(g):
            still, state = tx.update(0 * g, tx.init(g))
            return still, tx.update(g, state)[0]

        still, moved = jax.jit(two_steps)(g)
        assert not np.asarray(still).any() and np.asarray(moved).all()

    def test_leaves_not_marked_as_matrices_use_the_fallback_optimizer(self):
        tx = alg.dion(
            axis_name=AXIS,
            matrices=lambda params: {"embedding": False, "w": True},
            others=optax.sgd(0.5),
            weight_decay=0.0,
        )
        g = {"embedding": jnp.ones((2, 9, 4)), "w": jnp.ones((2, 9, 4))}
        step = lambda g: tx.update(g, tx.init(g))  # noqa: E731
        updates, state = jax.vmap(step, axis_name=AXIS)(g)
        np.testing.assert_array_equal(updates["embedding"], -0.5)
        assert state.momentum["embedding"] is None
        assert np.abs(np.asarray(updates["w"])).max() < 0.01


# --- special cases and invariants ----------------------------------------------------


def same(one, other):
    """Assert that two transforms give the same trajectory when chained after SGD."""
    pair = [simulated(lambda make=make: before(make())) for make in (one, other)]
    assert np.ptp(pair[0], axis=0).max() > 0.5
    np.testing.assert_allclose(*pair, rtol=0, atol=1e-12)


REDUCTIONS = {
    "scaffnew of one step is local SGD of one step": (
        lambda: alg.scaffnew(axis_name=AXIS, local_steps=1),
        lambda: alg.local_sgd(axis_name=AXIS, local_steps=1),
    ),
    "scaffold with every worker is scaffnew": (
        lambda: alg.scaffold(axis_name=AXIS, local_steps=3),
        lambda: alg.scaffnew(axis_name=AXIS, local_steps=3),
    ),
    "noloco with everybody is DiLoCo with heavy-ball momentum": (
        lambda: alg.noloco(axis_name=AXIS, topology="complete", local_steps=3),
        lambda: alg.diloco(
            axis_name=AXIS, local_steps=3, outer_optimizer=optax.sgd(0.7, momentum=0.5)
        ),
    ),
    "sparta of everything is local SGD of one step": (
        lambda: alg.sparta(axis_name=AXIS, ratio=1.0),
        lambda: alg.local_sgd(axis_name=AXIS, local_steps=1),
    ),
}


@pytest.mark.release
@pytest.mark.parametrize("name", REDUCTIONS)
def test_special_cases_match_simpler_algorithms(name):
    same(*REDUCTIONS[name])


def test_the_mean_of_noloco_follows_diloco_for_any_pairs():
    """NoLoCo's mean model equals DiLoCo's model if both get the same updates."""
    rng = np.random.default_rng(1)
    x, u = rng.standard_normal((6, 9)), 0.1 * rng.standard_normal((6, 24, 9))

    def mean_of(tx):
        with jax.enable_x64(True):

            def run(x, u):
                def step(carry, u):
                    x, state = carry
                    moves, state = tx.update(u, state, x)
                    return (x + moves, state), x + moves

                return jax.lax.scan(step, (x, tx.init(x)), u)[1]

            return np.asarray(jax.jit(jax.vmap(run, axis_name=AXIS))(x, u)).mean(0)

    start = np.tile(x.mean(0), (6, 1))
    found = mean_of(alg.noloco(axis_name=AXIS, local_steps=4))
    x = start  # DiLoCo's workers start from equal models
    outer = optax.sgd(0.7, momentum=0.5)
    due = mean_of(alg.diloco(axis_name=AXIS, local_steps=4, outer_optimizer=outer))
    np.testing.assert_allclose(found[3::4], due[3::4], atol=1e-12)


class TestNoiseOfSmallBatches:
    """EF21 with topk stalls away from the optimum at any step size; momentum helps."""

    # This noise has mean zero, but its top-1 compression does not (Fatkhullin et al.,
    # 2023, theorem 1).
    noise = np.array([[2.0, 0.0], [0.0, 1.0], [-2.0, -1.0]])

    def rest(self, tx, rate, workers=400):
        """Minimize |x|^2 / 2 with batch size 1 on many workers; return the bias."""
        tx = optax.chain(tx, optax.sgd(rate))
        steps = int(12 / rate)

        @functools.partial(jax.vmap, axis_name=AXIS)
        def run(key):
            def step(carry, key):
                x, state = carry
                drawn = jnp.asarray(self.noise, jnp.float32)[
                    jax.random.randint(key, (), 0, 3)
                ]
                updates, state = tx.update(x + drawn, state, x)
                return (x + updates, state), x + updates

            x = jnp.zeros(2)
            keys = jax.random.split(key, steps)
            return jax.lax.scan(step, (x, tx.init(x)), keys)[1][steps // 2 :].mean(0)

        keys = jax.random.split(jax.random.key(0), workers)
        return float(np.linalg.norm(jax.jit(run)(keys)[0]))

    def test_the_ef21_noise_floor_shrinks_with_momentum_not_with_step_size(self):
        top1 = compressors.topk(0.5)
        plain = alg.ef21(top1, axis_name=AXIS)
        assert [self.rest(plain, rate) for rate in (0.05, 0.02)] == pytest.approx(
            [0.065, 0.065], abs=0.01
        )
        smooth = alg.ef21_sgdm(top1, axis_name=AXIS, momentum=0.98)
        assert self.rest(smooth, 0.05) < 0.015


@pytest.mark.release
def test_chained_sparta_averages_some_parameters_and_diloco_all():
    """In a chain, sparta averages a few parameters per step and diloco all, rarely."""
    tx = lambda: optax.chain(  # noqa: E731
        optax.sgd(LR),
        alg.sparta(axis_name=AXIS, ratio=0.3),
        alg.diloco(axis_name=AXIS, local_steps=4),
    )
    spread = np.ptp(simulated(tx), axis=1)
    assert spread[3::4].max() < 1e-12 and spread[2::4].max() > 0.05
    assert 0.25 < np.mean(spread[2::4] < 1e-12) < 0.45


@pytest.mark.release
@pytest.mark.parametrize("place", [Workers.simulate, Workers.devices])
def test_demo_with_delayed_gradients_applies_updates_one_step_late(place):
    """Chaining delayed_gradients applies each update one step late, as Psyche does."""
    tx = alg.demo(0.1, axis_name=AXIS, topk=4, signs=True)
    late = optax.chain(varying(tx, AXIS), alg.delayed_gradients(axis_name=AXIS))

    def run(grads):
        def steps(tx):
            state, found = tx.init(grads[0]), []
            for g in grads:
                update, state = tx.update(g, state)
                found.append(update)
            return jnp.stack(found)

        return steps(tx), steps(late)

    grads = np.random.default_rng(0).standard_normal((2, 5, 70, 65)).astype("f4")
    soon, later = place(2).spmd(run, in_specs=P(AXIS))(grads)
    assert soon.shape == (5, 70, 65)  # replicated, so it has no worker axis
    for own in later:
        np.testing.assert_array_equal(own[0], 0)
        np.testing.assert_array_equal(own[1:], soon[:-1])
    assert np.mean(soon != 0) > 0.99  # signed coefficients can cancel exactly


def test_demo_with_signs_sends_only_the_signs_of_dct_coefficients():
    """Workers receive only signs, but the full values are removed from the momentum."""
    g = np.random.default_rng(3).standard_normal((3, 11)).astype("f4")
    tx = alg.demo(0.1, axis_name=AXIS, topk=4, signs=True)
    step = jax.jit(jax.vmap(lambda g: tx.update(g, tx.init(g)), axis_name=AXIS))
    updates, state = step(g)
    spectrum = fft.dct(0.1 * g.astype(float), norm="ortho")
    sent = np.zeros_like(spectrum)
    np.put_along_axis(sent, np.argsort(-np.abs(spectrum), 1)[:, :4], 1.0, 1)
    mean = (sent * np.sign(spectrum)).sum(0) / np.maximum(sent.sum(0), 1)
    due = -0.1 * np.sign(fft.idct(mean, norm="ortho"))
    np.testing.assert_allclose(updates, np.tile(due, (3, 1)), atol=1e-6)
    np.testing.assert_allclose(state.momentum, spectrum * (1 - sent), atol=1e-6)
    assert np.isnan(step(np.where(g > 2, np.nan, g).astype("f4"))[0]).any() == (
        (g > 2).any()
    )


def test_scaffnew_reaches_the_optimum_and_local_sgd_does_not():
    """Scaffnew reaches the optimum sum(h b) / sum(h), and local SGD misses it.

    The workers have unequal curvatures h and their own optima b.
    """
    h, b = jnp.array([0.5, 2.0, 1.0]), jnp.array([3.0, -1.0, 0.5])
    optimum = float(h @ b / h.sum())

    def rest(tx):
        tx = optax.chain(optax.sgd(0.2), tx)

        def run(h, b):
            def step(carry, _):
                x, state = carry
                updates, state = tx.update(h * (x - b), state, x)
                return (x + updates, state), None

            x = jnp.zeros(())
            return jax.lax.scan(step, (x, tx.init(x)), length=500)[0][0]

        return np.asarray(jax.jit(jax.vmap(run, axis_name=AXIS))(h, b))

    options = {"axis_name": AXIS, "local_steps": 5}
    np.testing.assert_allclose(rest(alg.scaffnew(**options)), optimum, atol=1e-5)
    assert np.abs(rest(alg.local_sgd(**options)) - optimum).min() > 0.1


@pytest.mark.release_except("muloco_bits-two-bits")
@pytest.mark.parametrize(
    ("config", "label"), [("frontier", "muloco"), ("muloco_bits", "two-bits")]
)
def test_the_muloco_recipe_matches_the_step_size_of_the_original_code(config, label):
    """MuLoCo's QuantizedOuterSGD applies its learning rate twice.

    See facebookresearch/MuLoCo, commit 15ee278.
    """
    (recipe,) = (a for a in load(config).algorithms if a.label == label)
    chosen = {**recipe.arguments, "compressor": half(), "local_steps": 1}
    tx = alg.diloco(**{**chosen, "memory": alg.Memory(0.9)}, axis_name=AXIS)
    moves = np.random.default_rng(0).standard_normal((12, 2, 9)).astype("f4")
    *_, found, _ = steps_of(tx, 2, 9, 12, moves, x=np.zeros((2, 9), "f4"))
    theta, error, v = np.zeros(9), np.zeros((2, 9)), np.zeros(9)
    for move, x in zip(moves, found, strict=True):
        # The pseudo-gradient is the old model minus the new one.
        error = 0.9 * error - 0.8 * move
        sent = error / 2
        error, v = error - sent, 0.9 * v + sent.mean(0)
        theta = theta - 0.8 * (sent.mean(0) + 0.9 * v)
        np.testing.assert_allclose(x, [theta, theta], atol=1e-4)


@pytest.mark.release
@pytest.mark.parametrize(
    "outer", [None, optax.chain(optax.clip_by_global_norm(1.0), optax.adam(0.1))]
)
def test_the_edit_algorithm_freezes_a_leaf_if_all_workers_are_outliers(outer):
    """A leaf and its outer momentum stay fixed while all workers are outliers in it.

    From the sixth exchange on, that is the case for one of the two leaves.
    """
    sizes = np.array([1.0, 1.1, 0.9, 1.0, 1.05, 50, 60, 70, 80], "f4")
    # Constant sizes would have no variance, so rounding could look like an outlier.
    calms = np.linspace(0.1, 0.06, len(sizes), dtype="f4")

    def train(threshold):
        tx = alg.edit(
            axis_name=AXIS,
            local_steps=1,
            threshold=threshold,
            watch_rounds=2,
            outer_optimizer=outer,
        )

        def run(share):
            def step(carry, both):
                (x, state), (calm, size) = carry, both
                moves = {"calm": jnp.full(7, calm), "jumps": share * jnp.full(5, size)}
                updates, state = tx.update(moves, state, x)
                x = optax.apply_updates(x, updates)
                return (x, state), (x, state.outer_state)

            x = {"calm": jnp.zeros(7), "jumps": jnp.zeros(5)}
            return jax.lax.scan(step, (x, tx.init(x)), (calms, sizes))[1]

        return per_worker(run, 2)(jnp.array([0.9, 1.1], "f4"))

    x, outer_state = train(3.0)
    before, after = (jax.tree.map(lambda s, t=t: s[:, t], outer_state) for t in (4, 8))
    momenta = [
        optax.tree.get(s, "trace" if outer is None else "mu") for s in (before, after)
    ]
    for resting in (x["jumps"][:, 4:], np.stack([m["jumps"] for m in momenta], 1)):
        assert np.abs(resting).min() > 0
        np.testing.assert_array_equal(
            resting, resting[:, :1].repeat(resting.shape[1], 1)
        )
    assert (np.diff(x["calm"], axis=1) > 0).all()
    assert (momenta[0]["calm"] != momenta[1]["calm"]).all()
    everyone, _ = train(math.inf)
    assert (np.diff(everyone["jumps"], axis=1) > 0).all()
