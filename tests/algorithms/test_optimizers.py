"""Special cases and invariants of the optimizers that communicate."""

import importlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from oracles import topologies as matrices
from oracles.zero_one_adam import sync_steps, variance_steps
from scipy import fft
from stepping import AXIS, per_worker

import bagua_jax
from bagua_jax import algorithms as alg
from bagua_jax import topologies
from bagua_jax.algorithms._cosine_exchange import _mean_over_senders
from bagua_jax.compressors import dct, identity, randk

N, LR = 4, 0.03
axis = {"axis_name": AXIS}


# --- shared helpers ------------------------------------------------------------------


def gradients(t, n=N, d=37):
    rng = np.random.default_rng([7, t])
    return (rng.standard_normal((n, d)) + np.linspace(-1, 1, d)).astype("f4")


def feed(tx, steps, make=gradients, n=N, d=37):
    """Feed gradients from common params; return params [T + 1, n, d] and all states."""
    x = jnp.ones((n, d))
    state = jax.vmap(tx.init, axis_name=AXIS)(x)
    step = per_worker(tx.update, n)
    xs, states = [x], [state]
    for t in range(steps):
        updates, state = step(make(t, n, d), state, x)
        x = x + updates
        xs.append(x)
        states.append(state)
    return np.asarray(jnp.stack(xs)), states


def float64(x):
    return np.asarray(x, float)


# --- zero_one_adam -------------------------------------------------------------------


class TestZeroOneAdam:
    def test_closed_form_variance_and_sync_schedules_match_the_papers_loops(self):
        """The closed-form schedules match the loops that the paper describes."""
        module = importlib.import_module("bagua_jax.algorithms.zero_one_adam")
        t = jnp.arange(600)
        for kappa in (1, 3, 16):
            found = np.flatnonzero(module._is_variance_update(t, kappa))
            assert found.tolist() == variance_steps(kappa, 600)
        for start, scaler, clipper in ((1, 100, 1), (20, 50, 12), (9, 7, 16)):
            found = np.flatnonzero(module._is_sync(t, start, scaler, clipper))
            assert found.tolist() == sync_steps(start, scaler, clipper, 600)
            assert np.diff(found).max() == clipper
            assert found[:start].tolist() == list(range(start))

    def test_exact_sync_at_every_step_is_adam_with_a_delayed_variance(self):
        tx = alg.zero_one_adam(
            LR,
            **axis,
            var_freeze_step=100,
            var_update_scaler=100,
            local_step_clipper=1,
            b2=0.9,
            compressor=identity(),
            revise_variance=False,
        )
        xs, _ = feed(tx, 12)
        x, m, v = np.ones(37), np.zeros(37), np.zeros(37)
        for t in range(12):
            g = float64(gradients(t)).mean(0)
            m = 0.9 * m + 0.1 * g
            x = x - (LR * m / (np.sqrt(v) + 1e-8) if t else 0)
            v = 0.9 * v + 0.1 * g**2
            np.testing.assert_allclose(xs[t + 1], np.tile(x, (N, 1)), atol=2e-5)

    def test_workers_agree_at_each_synchronization_and_lose_no_momentum(self):
        """Workers drift apart, agree at each synchronization, and lose no momentum."""
        start, steps = 6, 30
        tx = alg.zero_one_adam(
            LR,
            **axis,
            var_freeze_step=start,
            local_step_scaler=4,
            local_step_clipper=4,
            b2=0.5,
        )
        xs, states = feed(tx, steps)
        syncs = sync_steps(start, 4, 4, steps)
        sent = due = np.zeros(37)
        for t in range(steps):
            old, new = states[t], states[t + 1]
            np.testing.assert_array_equal(new.anchor[0], new.anchor[1])
            assert np.ptp(new.nu, axis=0).max() == 0
            if t not in syncs:
                assert np.ptp(xs[t + 1], axis=0).max() > 1e-3
                np.testing.assert_array_equal(new.anchor, old.anchor)
                continue
            np.testing.assert_allclose(xs[t + 1], new.anchor, rtol=2e-7, atol=1e-7)
            for zero in (new.moved, new.rates, np.ptp(new.mu, axis=0)):
                np.testing.assert_array_equal(zero, 0)
            m = 0.9 * float64(old.mu) + 0.1 * float64(gradients(t))
            due = due + (float64(old.moved) + LR * m).mean(0)
            sent = sent + float64(new.mu[0]) * (float(old.rates[0]) + LR)
        error = states[-1].error
        held = float64(error.worker).mean(0) + float64(error.owner).sum(0)
        assert np.abs(held).max() > 1e-2
        np.testing.assert_allclose(sent + held, due, atol=1e-5)
        frozen = [states[t].nu for t in (start, steps)]
        np.testing.assert_array_equal(*frozen)

    def test_weights_without_a_gradient_decay_as_in_adamw(self):
        options = {"var_freeze_step": 3, "local_step_scaler": 2, "weight_decay": 2.0}
        tx = alg.zero_one_adam(LR, **axis, **options)
        xs, _ = feed(tx, 12, lambda t, n, d: gradients(t) * (np.arange(d) > 4))
        np.testing.assert_allclose(xs[-1, :, :5], (1 - 2 * LR) ** 12, rtol=1e-5)

    def test_the_model_moves_only_once_the_learning_rate_is_nonzero(self):
        """While the rate is 0, nothing moves and the momentum is not sent."""
        rate = lambda t: jnp.where(t < 2, 0.0, LR)  # noqa: E731
        xs, states = feed(alg.zero_one_adam(rate, **axis), 4)
        np.testing.assert_array_equal(xs[2], 1)
        assert np.ptp(states[2].mu, axis=0).max() > 0.01
        assert np.isfinite(xs).all() and np.abs(xs[3] - 1).max() > 0.01

    def test_entries_without_a_gradient_do_not_move(self):
        alive = (np.arange(37) != 5).astype("f4")
        make = lambda t, n, d: alive * gradients(t, n, d)  # noqa: E731
        xs, _ = feed(alg.zero_one_adam(LR, **axis), 5, make)
        np.testing.assert_array_equal(xs[:, :, 5], 1)
        assert np.abs(xs[-1, :, :5] - 1).min() > 1e-3


# --- one_bit_lamb --------------------------------------------------------------------


class TestOneBitLamb:
    def test_the_warm_up_is_lamb(self):
        """Compare with optax.lamb, which does not clip the trust ratio."""
        tx = alg.one_bit_lamb(
            LR, **axis, weight_decay=0.1, max_coeff=1e9, min_coeff=0.0, eps=1e-6
        )
        xs, _ = feed(tx, 8)
        lamb = optax.lamb(LR, weight_decay=0.1)
        x = jnp.ones(37)
        state, update = lamb.init(x), jax.jit(lamb.update)
        for t in range(8):
            u, state = update(gradients(t).mean(0), state, x)
            x = x + u
            np.testing.assert_allclose(xs[t + 1], jnp.tile(x, (N, 1)), atol=2e-6)

    def test_each_layers_compression_error_is_proportional_to_its_momentum(self):
        """The compression error of each layer is proportional to its momentum."""

        def step(noise, carry):
            x, state = carry
            grads = {"big": noise[:20], "small": 1e-3 * noise[20:]}
            updates, state = tx.update(grads, state, x)
            return optax.apply_updates(x, updates), state

        tx = alg.one_bit_lamb(LR, **axis, warmup_steps=5)
        x = {"big": jnp.ones((N, 20)), "small": jnp.ones((N, 20))}
        carry = x, jax.vmap(tx.init, axis_name=AXIS)(x)
        run = per_worker(step)
        for t in range(12):
            carry = run(gradients(t, d=40), carry)
        mu, error = carry[1].mu, carry[1].error.worker
        ratio = np.abs(mu["small"]).mean() / np.abs(mu["big"]).mean()
        assert 0.3e-3 < ratio < 3e-3
        ratio = np.abs(error["small"]).mean() / np.abs(error["big"]).mean()
        assert 1 / 3 < ratio < 3

    def test_the_scaling_factor_grows_within_its_limits_as_gradients_shrink(self):
        """As gradients shrink, the factor grows by up to 10% per step to factor_max."""
        make = lambda t, n, d: gradients(t, n, d) * np.float32(1 if t < 10 else 1e-3)  # noqa: E731
        tx = alg.one_bit_lamb(LR, **axis, warmup_steps=10, b2=0.5, factor_max=2.0)
        _, states = feed(tx, 40, make)
        firsts = [jax.tree.leaves(state.layers)[0] for state in states]
        factor = np.stack(firsts)[:, 0, 2]  # the factor on worker 0
        np.testing.assert_array_equal(factor[:11], 1)
        change = factor[1:] / factor[:-1] - 1
        assert np.abs(change).max() <= 0.1 + 1e-6 and change.max() > 0.09
        assert factor.max() == 2 and factor[-1] == 2

    def test_an_update_without_params_is_refused(self):
        tx = alg.one_bit_lamb(LR, **axis)
        with pytest.raises(ValueError, match="one_bit_lamb: .* params is None"):
            jax.vmap(lambda g: tx.update(g, tx.init(g)), axis_name=AXIS)(jnp.ones(4))


# --- demo ----------------------------------------------------------------------------


class TestDeMo:
    @pytest.mark.release_except("shape5")
    @pytest.mark.parametrize("shape", [(), (13,), (30,), (6, 10), (2, 9, 4), (0, 3)])
    def test_block_dct_matches_scipy_and_is_invertible(self, shape):
        """Each block matches scipy's DCT, and the blocks tile the array."""
        x = np.random.default_rng(0).standard_normal(shape).astype("f4")
        y = np.asarray(dct.block_dct(x, 5))
        h, w = dct.block_sides(shape, 5)
        assert h <= 5 and w <= 5 and (shape != (6, 10) or (h, w) == (3, 5))
        rows = dct.split_blocks(jnp.asarray(x), 5)
        turned = np.asarray(dct.split_blocks(jnp.asarray(y), 5))
        expected = [fft.dctn(r.reshape(h, w), norm="ortho").ravel() for r in rows]
        np.testing.assert_allclose(
            turned, np.reshape(expected, turned.shape), atol=1e-6
        )
        np.testing.assert_array_equal(dct.join_blocks(rows, shape, 5), x)
        np.testing.assert_allclose(dct.block_dct(y, 5, inverse=True), x, atol=1e-6)

    def test_each_coefficient_is_averaged_over_the_workers_that_sent_it(self):
        rng = np.random.default_rng(1)
        n, rows, width, k = 5, 3, 8, 3
        chosen = np.stack([rng.permutation(width)[:k] for _ in range(n * rows)])
        values = rng.standard_normal((n, rows * k)).astype("f4")
        total, count = np.zeros((rows, width)), np.zeros((rows, width))
        for (i, r, j), place in np.ndenumerate(chosen.reshape(n, rows, k)):
            total[r, place] += values[i, r * k + j]
            count[r, place] += 1
        assert count.min() == 0 and count.max() > 1
        first = width * np.arange(rows)[:, None]
        places = jnp.asarray(chosen.reshape(n, rows, k) + first).reshape(n, -1)
        values, expected = jnp.asarray(values), (total / np.maximum(count, 1)).ravel()
        for sparse in (False, True):
            found = _mean_over_senders(
                lambda i: (places[i], values[i]), values, rows * width, sparse
            )
            np.testing.assert_allclose(found, expected, atol=1e-6)

    @pytest.mark.release_except("names1")
    @pytest.mark.parametrize("names", [AXIS, ("node", "local")])
    def test_sending_whole_blocks_gives_the_sign_of_the_mean_gradient(self, names):
        """If all coefficients are sent, the update is the sign of the mean gradient.

        No momentum is left over, and a node sends the mean of its devices.
        """
        tx = alg.demo(0.5, axis_name=names, topk=10**6)
        g = jax.random.normal(jax.random.key(0), (4, 6, 5))
        g = g.at[:, 1].set(0)
        step = lambda g: tx.update(g, tx.init(g))  # noqa: E731
        if names == AXIS:
            out, state = per_worker(step)(g)
        else:
            inner = jax.vmap(step, axis_name="local")
            outer = jax.jit(jax.vmap(inner, axis_name="node"))
            out, state = outer(g.reshape(2, 2, 6, 5))
        expected = -0.5 * np.sign(np.asarray(g).mean(0))
        close = np.abs(np.asarray(g).mean(0)) > 1e-6
        got = np.asarray(out).reshape(4, 6, 5)
        np.testing.assert_array_equal(got[:, close], np.tile(expected[close], (4, 1)))
        np.testing.assert_array_equal(state.momentum, 0)

    @pytest.mark.release_except("names1")
    @pytest.mark.parametrize("names", [AXIS, ("node", "local")])
    def test_all_workers_draw_the_same_elements(self, names):
        """All workers send the same random elements and clear them from their momentum.

        If all elements are drawn, the update is the sign of the mean gradient.
        """
        g = np.random.default_rng(5).standard_normal((4, 5000)).astype("f4")

        def run(ratio):
            c = randk(ratio, scaled=False)
            tx = alg.demo(0.5, axis_name=names, compressor=c)
            step = lambda g: tx.update(g, tx.init(g))  # noqa: E731
            if names == AXIS:
                return per_worker(step)(g)
            nodes = jax.vmap(jax.vmap(step, axis_name="local"), axis_name="node")
            out, state = jax.jit(nodes)(g.reshape(2, 2, -1))
            return out.reshape(4, -1), state

        expected = -0.5 * np.sign(g.mean(0))
        np.testing.assert_array_equal(run(1.0)[0], np.tile(expected, (4, 1)))
        out, state = run(0.1)
        out = np.asarray(out)
        sent = out[0] != 0
        assert sent.sum() == 500
        np.testing.assert_array_equal(out, np.tile(expected * sent, (4, 1)))
        if names == AXIS:
            np.testing.assert_allclose(state.momentum, 0.5 * g * ~sent, atol=1e-6)

    def test_randk_is_refused_with_signs_or_with_rescaling(self):
        with pytest.raises(ValueError, match="signs=True is for cosine"):
            alg.demo(0.1, **axis, signs=True, compressor=randk(0.1, scaled=False))
        with pytest.raises(ValueError, match="relative error must be below 1"):
            alg.demo(0.1, **axis, compressor=randk(0.1))

    def test_devices_of_a_node_share_its_message(self):
        """Two devices split a 7-byte message into 4-byte parts, with padding."""
        mean = jnp.arange(15, dtype=jnp.uint8).reshape(3, 5)
        payload = {"a": mean, "b": jnp.float16([1.5, -2, 3])}

        def run(node):
            message = {"a": node["a"][:4], "b": node["b"][None], "c": node["a"][4:]}
            names = ("node", "local")
            messages, unpack = bagua_jax.primitives.gather_messages(
                message, axis_name=names
            )
            return jax.vmap(unpack, (None, 0))(messages, jnp.arange(len(messages)))

        inner = jax.vmap(run, axis_name="local", axis_size=2, in_axes=None)
        got = jax.vmap(inner, axis_name="node")(payload)
        for name, expected in (("a", mean[:, :4]), ("b", payload["b"][:, None])):
            everywhere = jnp.broadcast_to(expected, (3, 2, *expected.shape))
            np.testing.assert_array_equal(got[name], everywhere)

    def test_a_gradient_of_zero_moves_nothing(self):
        xs, _ = feed(alg.demo(LR, **axis), 2, lambda t, n, d: jnp.zeros((n, d)))
        np.testing.assert_array_equal(xs, 1)

    def test_unsent_coefficients_stay_in_the_momentum(self):
        """Each worker's momentum is the DCT of its gradient minus the sent part."""
        tx = alg.demo(1.0, **axis, decay=0.0, topk=2, chunk=5)
        _, states = feed(tx, 1, d=35)
        spectrum = jax.vmap(lambda g: dct.block_dct(g, 5))(gradients(0, d=35))
        left = float64(states[1].momentum).reshape(N, 7, 5)
        spectrum = float64(spectrum).reshape(N, 7, 5)
        sent = left == 0
        np.testing.assert_array_equal(sent.sum(-1), 2)
        np.testing.assert_allclose(left[~sent], spectrum[~sent], atol=1e-6)
        assert np.abs(spectrum[sent]).min() > 0


# --- gradient_tracking ---------------------------------------------------------------


class TestGradientTracking:
    def test_the_mean_model_follows_the_mean_gradient(self):
        """The mean estimate equals the mean gradient, and the mean model follows it."""
        tx = alg.gradient_tracking(LR, **axis)
        xs, states = feed(tx, 20, n=5)
        for t in range(20):
            g = float64(gradients(t, n=5)).mean(0)
            moved = float64(xs[t + 1] - xs[t]).mean(0)
            np.testing.assert_allclose(moved, -LR * g, atol=2e-6)
            mean = float64(states[t + 1].correction).mean(0)
            np.testing.assert_allclose(mean, 0, atol=2e-6)
        assert np.ptp(xs[-1], axis=0).max() > 0.05

    def test_the_first_step_is_a_mixed_gradient_step(self):
        xs, _ = feed(alg.gradient_tracking(LR, **axis), 1)
        expected = 1 - LR * matrices.ring(N) @ float64(gradients(0))
        np.testing.assert_allclose(xs[1], expected, atol=1e-6)

    @pytest.mark.release_except("ring")
    @pytest.mark.parametrize("topology", ["ring", "one_peer_exponential"])
    def test_a_constant_step_size_reaches_the_optimum_unlike_plain_gossip(
        self, topology
    ):
        """Workers differ in curvature and optimum, so plain gossip is biased."""
        rng = np.random.default_rng(2)
        h = rng.uniform(0.3, 1.5, (8, 6)).astype("f4")
        b = rng.standard_normal((8, 6)).astype("f4")
        best = (h * b).sum(0) / h.sum(0)

        def end(tx):
            def run(h, b):
                def step(carry, _):
                    x, state = carry
                    updates, state = tx.update(h * (x - b), state, x)
                    return (x + updates, state), None

                x = jnp.zeros(6)
                return jax.lax.scan(step, (x, tx.init(x)), length=400)[0][0]

            return np.abs(np.asarray(per_worker(run, 8)(h, b)) - best).max()

        assert end(alg.gradient_tracking(0.3, **axis, topology=topology)) < 1e-5
        gossip = alg.decentralized(**axis, topology=topology)
        assert end(optax.chain(optax.sgd(0.3), gossip)) > 0.1

    def test_the_convergence_rate_matches_the_theory(self):
        """With equal curvatures, the convergence rate matches the theory.

        Each eigenvalue of the mixing matrix gives a characteristic polynomial. The rate
        is the largest magnitude of their roots.
        """
        n, gh = 8, 0.5
        roots = [
            np.abs(np.roots([1, -z * (2 - gh), z * (z - gh)])).max()
            for z in np.linalg.eigvalsh(matrices.ring(n))[:-1]
        ]
        slowest = max(*roots, 1 - gh)
        tx = alg.gradient_tracking(gh, **axis)
        b = jax.random.normal(jax.random.key(3), (n, 4))

        def run(b):
            def step(carry, _):
                x, state = carry
                updates, state = tx.update(x - b, state, x)
                return (x + updates, state), x

            x = jnp.zeros(4)
            return jax.lax.scan(step, (x, tx.init(x)), length=31)[1]

        x = float64(per_worker(run, n)(b))
        distance = np.linalg.norm(x - float64(b).mean(0), axis=(0, 2))
        rate = (distance[30] / distance[10]) ** (1 / 20)
        assert rate == pytest.approx(slowest, rel=0.03)

    def test_a_directed_graph_that_moves_the_mean_is_refused(self):
        graph = topologies.from_matrix([[0.5, 0], [0.5, 1]], stochastic="column")
        with pytest.raises(ValueError, match="gradient_tracking: rows and columns"):
            alg.gradient_tracking(LR, axis_name=AXIS, topology=graph)
