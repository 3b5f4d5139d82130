"""Special cases and invariants of MARINA, Adasum, CocktailSGD and delay traces."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from oracles.adasum import tree_of_pairs
from oracles.marina import coins
from stepping import (
    AXIS,
    feed,
    gradients,
    per_worker,
)

from bagua_jax import Workers, compressors
from bagua_jax import algorithms as alg
from bagua_jax.compressors import identity, qsgd, randk, topk

N = 4
one = {"axis_name": AXIS}


# --- shared helpers ------------------------------------------------------------------


def once(tx, grads):
    """Return the update of each worker on the first step."""
    grads = jnp.asarray(grads, jnp.float32)
    step = lambda g: tx.update(g, tx.init(g), g)[0]  # noqa: E731
    return np.asarray(per_worker(step, len(grads))(grads))


def on_nodes(step):
    """Map a per-device function over the two leading axes [node, local, ...]."""
    mapped = jax.vmap(jax.vmap(step, axis_name="local"), axis_name="node")
    return jax.jit(mapped)


# --- marina --------------------------------------------------------------------------


class TestMarina:
    def test_a_shared_coin_flip_selects_the_steps_with_an_exact_mean(self):
        steps, p = 40, 0.3
        out, means, _ = feed(alg.marina(randk(0.3), **one, probability=p), steps)
        np.testing.assert_array_equal(out, np.broadcast_to(out[:, :1], out.shape))
        exact = np.abs(out[:, 0] - means).max(1) < 1e-6
        np.testing.assert_array_equal(exact, coins(p, steps))
        assert exact[0] and 0.1 < exact.mean() < 0.5

    def test_marina_with_only_dense_steps_matches_gradient_allreduce(self):
        out, _, _ = feed(alg.marina(qsgd(2), **one, probability=1.0), 5)
        expected, _, _ = feed(alg.gradient_allreduce(**one), 5)
        np.testing.assert_array_equal(out, expected)

    def test_the_identity_compressor_gives_the_exact_mean(self):
        out, means, _ = feed(alg.marina(identity(), **one, probability=1e-6), 20)
        np.testing.assert_allclose(out[:, 0], means, atol=5e-6)

    def test_mean_squared_distance_to_the_optimum_follows_its_recursion(self):
        """The mean of |y|^2 follows the linear recursion of (E|y|^2, E|e|^2, E<y, e>).

        Here y = x - x*, and e is the error of the gradient estimate.
        """
        n, d, runs, steps = 2, 4, 4000, 8
        h, lr, p, omega = 1.0, 0.3, 0.3, 1.0
        targets = jnp.float32(np.random.default_rng(5).standard_normal((n, d)))
        tx = alg.marina(randk(0.5, mask="private"), **one, probability=p)

        def run(key, target):
            x = 2 + targets.mean(0)

            def step(carry, _):
                x, state = carry
                updates, state = tx.update(h * (x - target), state, x)
                x = x - lr * updates
                return (x, state), jnp.sum((x - targets.mean(0)) ** 2)

            state = tx.init(x)._replace(key=key)
            return jax.lax.scan(step, (x, state), length=steps)[1]

        keys = jax.random.split(jax.random.key(1), runs)
        workers = jax.vmap(run, in_axes=(None, 0), axis_name=AXIS)
        measured = np.asarray(
            jax.jit(jax.vmap(workers, in_axes=(0, None)))(keys, targets)
        )[:, 0].astype(float)

        a = lr * h
        yy, ee, ye = 4.0 * d, 0.0, 0.0  # the first step is dense: e is 0
        for t in range(steps):
            uu = ee + 2 * h * ye + h**2 * yy
            yy, ee, ye = (
                (1 - a) ** 2 * yy - 2 * lr * (1 - a) * ye + lr**2 * ee,
                (1 - p) * (ee + omega / n * a**2 * uu),
                (1 - p) * ((1 - a) * ye - lr * ee),
            )
            error = measured[:, t].std() / np.sqrt(runs)
            assert abs(measured[:, t].mean() - yy) < 4.5 * error + 1e-6, t
        assert yy > 1.5 * 4.0 * d * (1 - a) ** (2 * steps), "noise counts"

    def test_gradient_fn_needs_params(self):
        tx = alg.marina(qsgd(2), **one, probability=0.5)
        step = lambda g: tx.update(g, tx.init(g), gradient_fn=lambda x: x)  # noqa: E731
        with pytest.raises(ValueError, match="marina: gradient_fn .* params is None"):
            per_worker(step)(jnp.ones((N, 3)))

    def test_gradient_fn_must_not_sum_over_the_workers(self):
        tx = alg.marina(qsgd(2), **one, probability=0.5)

        def step(g):
            x = jnp.zeros(3)
            return tx.update(g, tx.init(x), x, gradient_fn=lambda _: jnp.ones(3))[0]

        with pytest.raises(ValueError, match="marina's gradient_fn: .* already summed"):
            Workers.devices(N).spmd(step, in_specs=P(AXIS))(jnp.ones((N, 3)))


# --- adasum --------------------------------------------------------------------------


class TestAdasum:
    def test_orthogonal_gradients_are_added(self):
        g = np.diag([1.0, -2.0, 3.0, 7.0, 0.1, 5.0, 1e-6, 1e6])
        out = once(alg.adasum(**one), g)
        np.testing.assert_array_equal(out, np.tile(np.float32(np.diag(g)), (8, 1)))

    def test_parallel_gradients_are_averaged(self):
        """Opposite gradients are averaged too. Powers of two keep the result exact."""
        base = np.float32([1, -3, 0.5, 2])
        step = per_worker(lambda g: alg.adasum(**one).update(g, optax.EmptyState())[0])
        for scales in ([1, 1, 1, 1], [1, -2, 4, -8], [2, 8, 0.5, 1]):
            out = step(np.float32(np.outer(scales, base)))
            expected = np.float32(np.mean(scales)) * base
            np.testing.assert_array_equal(out, np.tile(expected, (4, 1)))

    def test_the_result_norm_matches_its_closed_form_at_intermediate_angles(self):
        """Check the squared norm of the result for two gradients a and b at any angle.

        It is (1 - 3/4 rho^2) (|a|^2 + |b|^2) + 1/2 rho^3 |a| |b|, where rho is the
        cosine of their angle.
        """
        step = per_worker(lambda g: alg.adasum(**one).update(g, optax.EmptyState())[0])
        rng = np.random.default_rng(0)
        for angle in np.linspace(0, np.pi, 7):
            u, v = np.linalg.qr(rng.standard_normal((9, 2)))[0].T
            a, b = 1.5 * u, 0.4 * (np.cos(angle) * u + np.sin(angle) * v)
            pair = np.float32([a, b, 0 * a, 0 * b])  # the zero gradients have no effect
            squared = (np.asarray(step(pair)[0], float) ** 2).sum()
            rho, aa, bb = np.cos(angle), 1.5**2, 0.4**2
            norm = (1 - 0.75 * rho**2) * (aa + bb) + 0.5 * rho**3 * np.sqrt(aa * bb)
            assert squared == pytest.approx(norm, rel=1e-5)

    def test_angles_are_computed_per_scope_and_do_not_depend_on_buckets(self):
        """Only scope="leaf" adds the orthogonal leaf and averages the parallel one."""
        g = {"cross": jnp.eye(2, 3), "same": jnp.ones((2, 5))}

        def run(**options):
            tx = alg.adasum(**one, **options)
            out = per_worker(lambda g: tx.update(g, tx.init(g))[0], 2)(g)
            return {name: np.asarray(x) for name, x in out.items()}

        leaves, whole = run(), run(scope="whole")
        np.testing.assert_array_equal(leaves["cross"], [[1, 1, 0]] * 2)
        np.testing.assert_array_equal(leaves["same"], np.ones((2, 5)))
        share = 1 - 5 / (2 * 6)
        np.testing.assert_allclose(whole["cross"], share * leaves["cross"], rtol=1e-6)
        np.testing.assert_allclose(whole["same"], 2 * share, rtol=1e-6)
        for name, x in run(scope="whole", bucket_bytes=1).items():
            np.testing.assert_array_equal(x, whole[name])

    def test_all_zero_gradients_give_a_zero_update(self):
        np.testing.assert_array_equal(once(alg.adasum(**one), np.zeros((4, 3))), 0)

    @pytest.mark.release_except("8-leaf-float32")
    @pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
    @pytest.mark.parametrize(("n", "scope"), [(2, "leaf"), (4, "whole"), (8, "leaf")])
    def test_angles_do_not_depend_on_the_magnitude(self, n, scope, dtype):
        """Adasum works at 1e-25 and 1e25, although float32 cannot hold their squares.

        The magnitudes also differ between workers and between leaves.
        """
        rng = np.random.default_rng(n)
        shared = rng.standard_normal((1, 4500))
        base = jnp.asarray(shared + rng.standard_normal((n, 4500)), "float32")
        tx = alg.adasum(**one, scope=scope, bucket_bytes=5000)
        step = per_worker(lambda g: tx.update(g, tx.init(g))[0], n)
        for first, others in [(0, 0), (-83, -83), (83, 83), (83, -83)]:
            own = np.r_[first, np.full(n - 1, others)]  # 2^83 is about 1e25
            g = {
                name: (base * 2.0 ** np.broadcast_to(power, n)[:, None]).astype(dtype)
                for name, power in {"own": own, "tiny": -83, "huge": 83}.items()
            }
            exact = {k: np.asarray(x, float) for k, x in g.items()}
            if scope == "whole":
                due = tree_of_pairs(np.hstack(list(exact.values())))
                due = dict(zip(exact, np.split(due, 3), strict=True))
            else:
                due = {k: tree_of_pairs(x) for k, x in exact.items()}
            for name, found in step(g).items():
                off = np.asarray(found[0], float) - due[name]
                limit = 1e-5 if dtype == "float32" else 1e-2
                assert np.linalg.norm(off) < limit * np.linalg.norm(due[name]), name

    @pytest.mark.parametrize("n", [3, 6])
    def test_a_worker_count_that_is_not_a_power_of_two_is_refused(self, n):
        with pytest.raises(ValueError, match=f"adasum: .* power of two, got n={n}: "):
            once(alg.adasum(**one), np.ones((n, 3)))

    @pytest.mark.release_except("leaf")
    @pytest.mark.parametrize("scope", ["leaf", "whole"])
    def test_a_hierarchy_applies_adasum_to_the_means_of_its_nodes(self, scope):
        g = np.random.default_rng(3).standard_normal((4, 2, 11)).astype("f4")
        tx = alg.adasum(axis_name=("node", "local"), scope=scope)
        out = on_nodes(lambda g: tx.update(g, tx.init(g))[0])(g)
        expected = tree_of_pairs(g.astype(float).mean(1))
        np.testing.assert_allclose(out, np.broadcast_to(expected, out.shape), atol=2e-6)


# --- cocktail_sgd --------------------------------------------------------------------


class TestCocktailSGD:
    def walk(self, tx, steps=12, d=37, n=(N,)):
        """Apply updates; return params [n, d], the total mean update and the state."""
        mapped = per_worker if len(n) == 1 else on_nodes
        x = jnp.zeros((*n, d))
        state = mapped(tx.init)(x)
        step = mapped(lambda u, s, x: tx.update(u, s, x))
        due = np.zeros(d)
        for t in range(steps):
            u = gradients(t, int(np.prod(n)), d).reshape(*n, d)
            updates, state = step(u, state, x)
            x, due = x + updates, due + np.asarray(u, float).reshape(-1, d).mean(0)
        return np.asarray(x), due, state

    def test_uncompressed_cocktail_sgd_matches_averaging_at_every_step(self):
        x, _, _ = self.walk(alg.cocktail_sgd(compressor=identity(), **one, ratio=1.0))
        expected, _, _ = self.walk(alg.local_sgd(**one, local_steps=1))
        np.testing.assert_allclose(x, expected, atol=5e-6)

    @pytest.mark.release_except("0")
    @pytest.mark.parametrize("staleness", [0, 1])
    def test_shared_copies_are_equal_and_residuals_keep_the_unsent_updates(
        self, staleness
    ):
        """With the default compressor, the shared copies are equal bit for bit."""
        tx = alg.cocktail_sgd(**one, staleness=staleness)
        x, due, state = self.walk(tx)
        shared = np.asarray(state.shared)
        for copy in shared:
            assert copy.tobytes() == shared[0].tobytes()
        assert (np.ptp(x, axis=0).max() > 0.5) == bool(staleness)
        held = np.asarray(state.error.worker, float).mean(0)
        held = held + np.asarray(state.error.owner, float).sum(0)
        if staleness:
            held = held + np.asarray(state.pending[0], float)
        assert np.abs(held).max() > 0.5
        np.testing.assert_allclose(shared[0] + held, due, atol=2e-5)

    def test_residuals_keep_the_unsent_updates_in_a_hierarchy(self):
        tx = alg.cocktail_sgd(topk(0.5), axis_name=("node", "local"), ratio=0.3)
        x, due, state = self.walk(tx, n=(2, 2))
        # Each device holds a shard of its node's residual, so sum over the devices and
        # average over the nodes.
        held = np.asarray(state.error.worker, float).sum(1).mean(0)
        held = held + np.asarray(state.error.owner, float).sum((0, 1))
        np.testing.assert_allclose(x[0, 0] + held, due, atol=2e-5)

    def test_the_random_mask_is_the_same_for_all_workers_and_vector_parts(self):
        """The 40 entries form 4 parts of 10, and the same 3 positions move in each.

        The next step chooses other positions.
        """
        tx = alg.cocktail_sgd(identity(), **one, ratio=0.3)
        first, _, state = self.walk(tx, steps=1, d=40)
        places = (first[0] != 0).reshape(N, 10)
        assert (places == places[0]).all() and places[0].sum() == 3
        later = np.asarray(self.walk(tx, steps=2, d=40)[0])[0] != first[0]
        assert (later.reshape(N, 10)[0] != places[0]).any()
        sent = np.asarray(state.error.worker) == 0
        assert (sent == (first[0] != 0)).all()

    def test_a_nan_reaches_all_workers_even_from_outside_the_mask(self):
        tx = alg.cocktail_sgd(identity(), **one, ratio=0.1)
        step = per_worker(lambda u: tx.update(u, tx.init(u), u)[0])
        for place in range(3):
            u = jnp.zeros((N, 40)).at[1, place].set(jnp.nan)
            assert np.isnan(step(u)).any(1).all()


# --- delayed_gradients ---------------------------------------------------------------


class TestTracesOfDelays:
    @pytest.mark.parametrize("trace", [[2, 2], [[2] * N]], ids=["steps", "workers"])
    def test_a_constant_trace_is_a_fixed_staleness(self, trace):
        out, _, _ = feed(alg.delayed_gradients(**one, staleness=trace), 6)
        expected, _, _ = feed(alg.delayed_gradients(**one, staleness=2), 6)
        np.testing.assert_allclose(out, expected, atol=2e-7)

    @pytest.mark.parametrize("trace", [[0, 0], [[0] * N]], ids=["steps", "workers"])
    def test_zero_delays_match_gradient_allreduce(self, trace):
        out, _, state = feed(alg.delayed_gradients(**one, staleness=trace), 4)
        expected, _, _ = feed(alg.gradient_allreduce(**one), 4)
        np.testing.assert_array_equal(out, expected)
        assert state.pending == ()

    def test_devices_of_nodes_have_delays_in_row_major_order(self):
        tx = alg.delayed_gradients(
            axis_name=("node", "local"), staleness=[[1, 0, 0, 0]]
        )
        g = jnp.array([[8.0, 0.0], [4.0, 0.0]])

        def two_steps(g):
            first, state = tx.update(g, tx.init(g))
            return first, tx.update(g, state)[0]

        first, second = on_nodes(two_steps)(g)
        np.testing.assert_array_equal(first, np.full((2, 2), 1.0))
        np.testing.assert_array_equal(second, np.full((2, 2), 3.0))

    def test_a_delay_trace_for_the_wrong_number_of_workers_is_refused(self):
        tx = alg.delayed_gradients(**one, staleness=[[0, 1, 2]])
        with pytest.raises(ValueError, match="3 entries, and the axis 'workers' has 4"):
            once(tx, np.ones((N, 3)))


def test_the_default_compressor_of_cocktail_sgd_chains_topk_and_blockwise():
    parameters = inspect.signature(alg.cocktail_sgd).parameters
    expected = compressors.chain(topk(0.5), compressors.blockwise(8, 128))
    assert parameters["compressor"].default.facts.name == expected.facts.name
