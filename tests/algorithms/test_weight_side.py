"""Invariants and special cases of the algorithms that exchange parameters."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from stepping import (
    AXIS,
    NODES,
    PER_NODE,
    assert_mean_moves_by_mean_update,
    assert_no_mass_is_lost,
    assert_nodes_act_as_workers,
    distance_to_optimum,
    half,
    same,
    shares,
    steps_of,
)
from table import LEARNING_RATE, Row, run

from bagua_jax import Workers, compressors, topologies
from bagua_jax import algorithms as alg

# --- local steps ----------------------------------------------------------------------


class TestLocalSteps:
    local = alg.local_sgd(axis_name=AXIS, local_steps=4)

    def test_local_sgd_is_async_model_average_without_staleness(self):
        same(self.local, alg.async_model_average(axis_name=AXIS, local_steps=4))
        same(
            alg.local_sgd(axis_name=AXIS, local_steps=4, warmup_steps=6),
            alg.async_model_average(axis_name=AXIS, local_steps=4, warmup_steps=6),
        )

    def test_local_sgd_moves_the_mean_model_by_the_mean_update(self):
        assert_mean_moves_by_mean_update(self.local)

    def test_workers_agree_after_every_fourth_step_and_not_between(self):
        *_, later, _ = steps_of(self.local, 8, 5, 12)
        apart = np.ptp(later, axis=1).max(axis=1)
        assert (apart[3::4] < 1e-6).all()
        assert (np.delete(apart, [3, 7, 11]) > 0.05).all()

    def test_slowmo_without_momentum_is_local_sgd(self):
        slow = alg.slowmo(
            axis_name=AXIS, local_steps=4, learning_rate=0.1, outer_momentum=0.0
        )
        same(slow, self.local)

    def test_diloco_without_momentum_is_local_sgd(self):
        plain = {"outer_learning_rate": 1.0, "outer_momentum": 0.0}
        same(alg.diloco(axis_name=AXIS, local_steps=4, **plain), self.local)
        same(
            alg.diloco(
                axis_name=AXIS,
                local_steps=4,
                compressor=compressors.identity(),
                **plain,
            ),
            self.local,
        )

    def test_diloco_applies_a_custom_outer_optimizer_to_the_mean_gradient(self):
        """After one SGD step at rate 1, the outer optimizer gets the mean gradient."""
        x0, rng = np.zeros((8, 5), "f4"), np.random.default_rng(2)
        grads = rng.standard_normal((12, 8, 5)).astype("f4")
        outer = optax.chain(optax.clip_by_global_norm(0.5), optax.adam(0.1))
        tx = alg.diloco(axis_name=AXIS, local_steps=1, outer_optimizer=outer)
        _, _, later, _ = steps_of(tx, 8, 5, 12, -grads, x0)
        x, state = jnp.zeros(5), outer.init(jnp.zeros(5))
        for t in range(12):
            updates, state = outer.update(jnp.asarray(grads[t].mean(0)), state, x)
            x = x + updates
            np.testing.assert_allclose(later[t], np.tile(x, (8, 1)), atol=1e-5)

    def test_slow_velocity_survives_a_drop_of_the_learning_rate(self):
        """The velocity is in units of gradients, so its step scales with the rate."""
        tx = alg.slowmo(
            axis_name=AXIS,
            local_steps=1,
            learning_rate=lambda count: jnp.where(count < 1, 1.0, 0.1),
        )
        updates = np.zeros((3, 2, 1), "f4")
        updates[0] = 1.0
        x, _, later, _ = steps_of(tx, 2, 1, 3, updates, x=np.zeros((2, 1), "f4"))
        np.testing.assert_allclose(later[:, 0, 0], [1, 1.05, 1.075], atol=1e-6)

    def test_local_sgd_with_unequal_curvatures_reaches_a_biased_fixed_point(self):
        """Local SGD converges to sum(q b) / sum(q), with q = 1 - (1 - rate h)^steps.

        h holds the workers' curvatures and b their optima. The true optimum is sum(h b)
        / sum(h).
        """
        h, b, rate, steps = np.array([0.5, 2.0, 1.0]), np.array([3.0, -1, 0.5]), 0.2, 5
        tx = optax.chain(
            optax.sgd(rate), alg.local_sgd(axis_name=AXIS, local_steps=steps)
        )

        @functools.partial(jax.vmap, axis_name=AXIS)
        def train(h, b):
            def step(carry, _):
                x, opt = carry
                updates, opt = tx.update(h * (x - b), opt, x)
                return (x + updates, opt), None

            x = jnp.zeros(())
            return jax.lax.scan(step, (x, tx.init(x)), length=40 * steps)[0][0]

        q = 1 - (1 - rate * h) ** steps
        found = np.asarray(train(jnp.asarray(h, "f4"), jnp.asarray(b, "f4")))
        np.testing.assert_allclose(found, (q @ b) / q.sum(), atol=1e-5)
        assert abs((q @ b) / q.sum() - (h @ b) / h.sum()) > 0.1

    @pytest.mark.release_except("diloco-1.03-False")
    @pytest.mark.parametrize(("factor", "stable"), [(0.97, True), (1.03, False)])
    @pytest.mark.parametrize("name", ["slowmo", "diloco"])
    def test_outer_steps_converge_below_the_stability_limit_and_diverge_above(
        self, name, factor, stable
    ):
        """Test both sides of the stability limit of the outer learning rate.

        Let eta be that rate, beta the outer momentum, and s = 1 - (1 - rate)^steps.
        SlowMo needs eta s < 2 (1 + beta), and DiLoCo needs eta s < (2 + 2 beta) / (1 +
        2 beta).
        """
        rate, steps, beta = 0.3, 4, 0.5
        s = 1 - (1 - rate) ** steps
        if name == "slowmo":
            tx = alg.slowmo(
                axis_name=AXIS,
                local_steps=steps,
                learning_rate=rate,
                outer_momentum=beta,
                outer_learning_rate=factor * 2 * (1 + beta) / s,
            )
        else:
            tx = alg.diloco(
                axis_name=AXIS,
                local_steps=steps,
                outer_learning_rate=factor * (2 + 2 * beta) / (1 + 2 * beta) / s,
                outer_momentum=beta,
            )
        tx = optax.chain(optax.sgd(rate), tx)

        @functools.partial(jax.vmap, axis_name=AXIS)
        def train(x):
            def step(carry, _):
                x, opt = carry
                updates, opt = tx.update(x, opt, x)
                return (x + updates, opt), None

            return jax.lax.scan(step, (x, tx.init(x)), length=200 * steps)[0][0]

        left = np.abs(np.asarray(train(jnp.ones(2)))).max()
        assert left < 0.1 if stable else left > 10

    def test_compressed_diloco_keeps_the_unsent_part_in_its_residuals(self):
        tx = alg.diloco(
            axis_name=AXIS,
            local_steps=1,
            outer_learning_rate=1.0,
            outer_momentum=0.0,
            compressor=compressors.minmax_uint8(),
        )
        assert_no_mass_is_lost(tx, lambda states: states.error, 1e-4)


# --- gossip ---------------------------------------------------------------------------


def ring(n=8):
    return topologies.ring(n).mixing_matrix()


def lazy(n=8):
    return topologies.ring(n, self_weight=0.5)


after = alg.decentralized(axis_name=AXIS, combine="after")

MINMAX = compressors.minmax_uint8()
GOSSIP = {
    "choco_sgd": alg.choco_sgd(MINMAX, axis_name=AXIS, consensus_step_size=0.8),
    "choco_sgd-half": alg.choco_sgd(half(), axis_name=AXIS, consensus_step_size=0.4),
    "delayed_choco": alg.delayed_choco(
        MINMAX, axis_name=AXIS, consensus_step_size=0.3, staleness=2
    ),
    "exact_diffusion": alg.exact_diffusion(axis_name=AXIS),
    "d2": alg.d2(axis_name=AXIS, topology=lazy()),
    "deep_squeeze": alg.deep_squeeze(MINMAX, axis_name=AXIS, consensus_step_size=0.8),
    "stochastic_gradient_push": alg.stochastic_gradient_push(axis_name=AXIS),
}


@pytest.mark.release_except("stochastic_gradient_push")
@pytest.mark.parametrize("name", GOSSIP)
def test_gossip_moves_the_mean_model_by_the_mean_update(name):
    """The mean is preserved despite compression and delays."""
    assert_mean_moves_by_mean_update(GOSSIP[name], atol=1e-5)


IS_DECENTRALIZED = {
    "choco_sgd": alg.choco_sgd(
        compressors.identity(), axis_name=AXIS, consensus_step_size=1.0
    ),
    "delayed_choco": alg.delayed_choco(
        compressors.identity(), axis_name=AXIS, consensus_step_size=1.0, staleness=0
    ),
    "deep_squeeze": alg.deep_squeeze(
        compressors.identity(), axis_name=AXIS, consensus_step_size=1.0
    ),
    "stochastic_gradient_push": alg.stochastic_gradient_push(
        axis_name=AXIS, topology="ring"
    ),
}


@pytest.mark.release_except("choco_sgd")
@pytest.mark.parametrize("name", IS_DECENTRALIZED)
def test_uncompressed_gossip_matches_decentralized_with_combine_after(name):
    same(IS_DECENTRALIZED[name], after)


@pytest.mark.release
def test_delayed_choco_without_delay_is_choco_sgd():
    options = {"axis_name": AXIS, "consensus_step_size": 0.4}
    same(
        alg.choco_sgd(half(), **options),
        alg.delayed_choco(half(), staleness=0, **options),
    )


def test_d2_on_the_complete_graph_is_parallel_sgd():
    """On the complete graph, D2 matches parallel SGD from the first step."""
    parallel = alg.local_sgd(axis_name=AXIS, local_steps=1)
    same(alg.d2(axis_name=AXIS, topology="complete"), parallel)


def test_the_aggregate_of_choco_sgd_is_the_mix_of_public_models():
    tx = GOSSIP["choco_sgd"]
    *_, states = steps_of(tx, 8, 11, 60)
    public = np.asarray(states.public[-1], np.float64)
    np.testing.assert_allclose(states.aggregate[-1], ring() @ public, atol=1e-5)
    assert np.ptp(public, axis=0).max() > 0.1


class TestExactness:
    """With heterogeneous workers, only D2 and exact diffusion reach the optimum."""

    @pytest.mark.parametrize("combine", ["before", "after"])
    def test_decentralized_stops_short_of_the_optimum(self, combine):
        tx = alg.decentralized(axis_name=AXIS, topology=lazy(), combine=combine)
        assert distance_to_optimum(tx) > 0.3

    @pytest.mark.parametrize("name", ["d2", "exact_diffusion"])
    def test_d2_and_exact_diffusion_reach_the_optimum(self, name):
        assert distance_to_optimum(GOSSIP[name]) < 1e-5

    def test_d2_refuses_a_marginally_stable_ring(self):
        """D2 refuses an even ring with weights 1/3: its smallest eigenvalue is -1/3."""
        tx = alg.d2(axis_name=AXIS, topology="ring")
        with pytest.raises(ValueError, match=r"self_weight=0.5"):
            steps_of(tx, 8, 3, 1)
        steps_of(tx, 5, 3, 1)


def disagreement(x):
    """Return the distance from consensus at each step of x [T, n, d]."""
    return np.sqrt(((x - x.mean(1, keepdims=True)) ** 2).sum((1, 2)))


def agree(tx, steps, d=5):
    """Gossip without updates, and return the disagreement after each step."""
    *_, later, _ = steps_of(tx, 8, d, steps, updates=np.zeros((steps, 8, d), "f4"))
    return disagreement(later)


class TestConsensus:
    def test_choco_agrees_with_8_bits_and_deep_squeeze_up_to_its_error(self):
        choco = agree(GOSSIP["choco_sgd"], 200)
        squeeze = agree(GOSSIP["deep_squeeze"], 200)
        assert choco[-1] < 1e-4
        assert 1e-4 < squeeze[-100:].max() < 0.05

    def test_push_sum_agrees_on_the_mean_and_masses_add_up(self):
        w = shares(8)
        tx = alg.stochastic_gradient_push(
            axis_name=AXIS, topology=topologies.from_matrix(w, stochastic="column")
        )
        x, _, later, states = steps_of(tx, 8, 5, 120, updates=np.zeros((120, 8, 5)))
        mass = np.asarray(states.mass, np.float64)
        np.testing.assert_allclose(mass.sum(1), 8, atol=1e-5)
        np.testing.assert_allclose(later[-1], np.tile(x.mean(0), (8, 1)), atol=2e-6)
        values, vectors = np.linalg.eig(w)
        perron = vectors[:, np.argmax(values.real)].real
        np.testing.assert_allclose(mass[-1], 8 * perron / perron.sum(), atol=1e-5)
        assert np.ptp(mass[-1]) > 0.2, "x alone would be biased"

    def test_push_sum_moves_the_mass_weighted_mean_by_the_mean_update(self):
        push = topologies.from_matrix(shares(8), stochastic="column")
        tx = alg.stochastic_gradient_push(axis_name=AXIS, topology=push)
        x, updates, later, states = steps_of(tx, 8, 5, 60)
        biased = np.asarray(states.mass, np.float64)[..., None] * later
        due = x.mean(0) + np.cumsum(np.asarray(updates, np.float64).mean(1), axis=0)
        np.testing.assert_allclose(biased.mean(1), due, atol=1e-5)


def lifted_radius(w, gamma, staleness):
    """Return the factor by which delayed gossip shrinks the disagreement per step.

    It is the spectral radius of x_{t+1} = x_t + gamma (w - I) x_{t - staleness},
    without the direction in which all workers are equal.
    """
    n, depth = len(w), staleness + 1
    off = np.eye(n) - 1 / n
    lifted = np.zeros((n * depth, n * depth))
    lifted[:n, :n] = off
    lifted[:n, -n:] += gamma * (w - np.eye(n)) @ off
    lifted[n:, :-n] = np.eye(n * staleness)
    return np.abs(np.linalg.eigvals(lifted)).max()


def largest_step(w, staleness):
    """Find the largest consensus step size at which delayed gossip still converges."""
    low, high = 0.01, 4.0
    for _ in range(50):
        middle = (low + high) / 2
        stable = lifted_radius(w, middle, staleness) < 1
        low, high = (middle, high) if stable else (low, middle)
    return low


@pytest.mark.parametrize("staleness", [0, 1, 3])
class TestDelayLimit:
    def test_the_largest_stable_consensus_step_matches_its_closed_form(self, staleness):
        w = ring()
        smallest = np.linalg.eigvalsh(w).min()
        closed = 2 * np.sin(np.pi / (2 * (2 * staleness + 1))) / (1 - smallest)
        assert largest_step(w, staleness) == pytest.approx(closed, rel=1e-6)

    @pytest.mark.release_except("1.05-3")
    @pytest.mark.parametrize("factor", [0.95, 1.05])
    def test_disagreement_shrinks_below_the_stability_limit_and_grows_above(
        self, staleness, factor
    ):
        """Disagreement shrinks below the critical step size, and grows above it."""
        gamma = factor * largest_step(ring(), staleness)
        rate = lifted_radius(ring(), gamma, staleness)
        tx = alg.delayed_choco(
            compressors.identity(),
            axis_name=AXIS,
            consensus_step_size=gamma,
            staleness=staleness,
        )
        apart = agree(tx, 240)
        grown = (apart[160:240].mean() / apart[80:160].mean()) ** (1 / 80)
        assert grown < 1 if factor < 1 else grown > 1
        if apart[-1] > 1e-4:  # smaller values are only rounding noise
            assert grown == pytest.approx(rate, abs=3e-3)

    @pytest.mark.release_except("3")
    def test_quantized_delayed_choco_reaches_consensus_at_half_the_limit(
        self, staleness
    ):
        tx = alg.delayed_choco(
            MINMAX,
            axis_name=AXIS,
            consensus_step_size=0.5 * largest_step(ring(), staleness),
            staleness=staleness,
        )
        assert agree(tx, 400)[-1] < 1e-4


# --- hierarchies ----------------------------------------------------------------------

HIERARCHICAL = [
    Row("local_sgd", {"local_steps": 3}, 0),
    Row("slowmo", {"local_steps": 3, "learning_rate": LEARNING_RATE}, 0),
    Row("diloco", {"local_steps": 3}, 0),
]


@pytest.mark.release
@pytest.mark.parametrize("row", HIERARCHICAL, ids=lambda row: row.id)
def test_averages_over_a_hierarchy_match_flat_workers(row):
    flat = run(Workers.simulate(8), row, steps=20)[0]
    workers = Workers.simulate((2, 4))
    nested = run(workers, row, steps=20, tx=row.chain(workers.axis_name))[0]
    for one, other in zip(jax.tree.leaves(flat), jax.tree.leaves(nested), strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=2e-6)


BETWEEN_NODES = {
    "choco_sgd": lambda axis: alg.choco_sgd(
        half(), axis_name=axis, consensus_step_size=0.4
    ),
    "delayed_choco": lambda axis: alg.delayed_choco(
        half(), axis_name=axis, consensus_step_size=0.2
    ),
    "deep_squeeze": lambda axis: alg.deep_squeeze(
        half(), axis_name=axis, consensus_step_size=0.5
    ),
    "d2": lambda axis: alg.d2(axis_name=axis, topology=lazy(NODES)),
    "stochastic_gradient_push": lambda axis: alg.stochastic_gradient_push(
        axis_name=axis
    ),
}


@pytest.mark.release_except("deep_squeeze")
@pytest.mark.parametrize("name", BETWEEN_NODES)
def test_nodes_of_a_hierarchy_act_as_workers(name):
    assert_nodes_act_as_workers(BETWEEN_NODES[name])


@pytest.mark.release
def test_exact_diffusion_on_a_hierarchy_mixes_by_nodes_times_devices():
    """The hierarchy equals a flat graph whose W is kron(W of nodes, mean in a node)."""
    w = np.kron(ring(NODES), np.full((PER_NODE, PER_NODE), 1 / PER_NODE))
    whole = topologies.from_matrix(w)
    row = Row("exact_diffusion", {}, 0)
    workers = Workers.simulate((NODES, PER_NODE))
    nested = run(workers, row, steps=20, tx=row.chain(workers.axis_name))[0]
    flat = run(Workers.simulate(8), Row("exact_diffusion", {"topology": whole}, 0), 20)
    for one, other in zip(
        jax.tree.leaves(flat[0]), jax.tree.leaves(nested), strict=True
    ):
        np.testing.assert_allclose(one, other, rtol=0, atol=2e-6)
