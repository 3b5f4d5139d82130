"""Invariants and special cases of gossip variants and of partial averaging.

The gossip variants send estimates, residues, relayed sums or delayed messages. Partial
averaging covers groups of workers and fragments of the model.
"""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from oracles import relay_sgd
from stepping import (
    AXIS,
    SGD,
    assert_mean_moves_by_mean_update,
    assert_no_mass_is_lost,
    assert_nodes_act_as_workers,
    claims_unbiased,
    distance_to_optimum,
    half,
    same,
    shares,
    steps_of,
)
from table import Row, run, training

from bagua_jax import Workers, compressors, primitives, topologies, wire
from bagua_jax import algorithms as alg
from bagua_jax.traffic import payload


def tree_edges(n):
    return [((i - 1) // 2, i) for i in range(1, n)]


def path_edges(n):
    return list(itertools.pairwise(range(n)))


# Map each averaging period to its group size (None: all workers). The periods are not
# multiples of each other.
PERIODS = {2: 2, 3: 4, 5: None}


# --- special cases --------------------------------------------------------------------

before = alg.decentralized(axis_name=AXIS)
after = alg.decentralized(axis_name=AXIS, combine="after")
REDUCTIONS = {
    "ecd_psgd without compression": (
        alg.ecd_psgd(compressors.identity(), axis_name=AXIS),
        before,
    ),
    "quantized_gossip without compression": (
        alg.quantized_gossip(compressors.identity(), axis_name=AXIS),
        after,
    ),
    "quasi_global_momentum without momentum": (
        alg.quasi_global_momentum(axis_name=AXIS, learning_rate=0.1, momentum=0.0),
        after,
    ),
    "overlapped_push without staleness": (
        alg.overlapped_push(axis_name=AXIS, staleness=0),
        alg.stochastic_gradient_push(axis_name=AXIS),
    ),
    "hierarchical_averaging of one level": (
        alg.hierarchical_averaging(axis_name=AXIS, periods={4: None}),
        alg.local_sgd(axis_name=AXIS, local_steps=4),
    ),
    "streaming_diloco of one fragment": (
        alg.streaming_diloco(
            axis_name=AXIS, local_steps=3, fragments=1, staleness=0, mixing=0.0
        ),
        alg.diloco(axis_name=AXIS, local_steps=3),
    ),
    "streaming_diloco of one compressed fragment": (
        alg.streaming_diloco(
            axis_name=AXIS,
            local_steps=3,
            fragments=1,
            staleness=0,
            mixing=0.0,
            compressor=half(),
        ),
        alg.diloco(axis_name=AXIS, local_steps=3, compressor=half()),
    ),
}


@pytest.mark.release_except("ecd_psgd without compression")
@pytest.mark.parametrize("name", REDUCTIONS)
def test_special_cases_match_simpler_algorithms(name):
    same(*REDUCTIONS[name])


def test_quantized_gossip_has_a_noise_floor_and_its_mean_drifts():
    """If compression adds N(0, 1) noise, disagreement settles and the mean drifts."""
    n, d, steps = 8, 5000, 60
    noisy = compressors.identity()._replace(
        compress=lambda key, x, state: (x + jax.random.normal(key, x.shape), state)
    )
    tx = alg.quantized_gossip(noisy, axis_name=AXIS)
    still = np.zeros((steps, n, d), "f4")
    x = steps_of(tx, n, d, steps, still, still[0])[2][-1]
    mean = x.mean(0)
    eigenvalues = np.sort(topologies.ring(n).eigenvalues().real)[:-1]
    floor = np.sum(eigenvalues**2 / (1 - eigenvalues**2))
    assert np.sum((x - mean) ** 2) / d == pytest.approx(floor, rel=0.05)
    assert np.mean(mean**2) == pytest.approx(steps / n, rel=0.08)


def test_16_bit_moniqua_is_close_to_decentralized():
    """With 16 bits, Moniqua matches uncompressed gossip up to quantization errors.

    Each step adds two errors of theta / (2^bits - 1), and gossip damps old errors. The
    tolerance is 20 such errors.
    """
    theta, bits = 8.0, 16
    tx = alg.moniqua(axis_name=AXIS, theta=theta, bits=bits)
    same(tx, before, atol=20 * theta / (2**bits - 1))


def test_relay_sgd_with_two_workers_is_parallel_sgd():
    same(
        alg.relay_sgd(axis_name=AXIS, topology="path"),
        alg.local_sgd(axis_name=AXIS, local_steps=1),
        n=2,
    )


class TestOneWorker:
    """Compare quasi-global momentum on one worker with its explicit formulas."""

    rate, beta = 0.1, 0.6

    def moves(self, mu, updates):
        tx = alg.quasi_global_momentum(
            axis_name=AXIS,
            learning_rate=self.rate,
            topology="path",
            momentum=self.beta,
            smoothing=mu,
        )
        x = np.zeros((1, 1), "f4")
        *_, later, _ = steps_of(tx, 1, 1, len(updates), updates[:, None, None], x=x)
        return np.diff(later[:, 0, 0], prepend=0)

    def test_quasi_global_momentum_without_smoothing_is_heavy_ball(self):
        g = np.random.default_rng(0).standard_normal(30).astype("f4")
        trace, due = 0.0, []
        for value in g:
            trace = self.beta * trace + value
            due.append(-self.rate * trace)
        np.testing.assert_allclose(self.moves(0.0, -self.rate * g), due, atol=1e-6)

    @pytest.mark.parametrize("mu", [0.3, 0.6])
    def test_quasi_global_momentum_with_smoothing_is_quasi_hyperbolic(self, mu):
        g = np.random.default_rng(0).standard_normal(30).astype("f4")
        discount = mu + self.beta - mu * self.beta
        share = self.beta / discount
        mean, due = 0.0, []
        for value in g:
            mean = discount * mean + (1 - discount) * value
            step = self.rate / (1 - self.beta)
            due.append(-step * (share * mean + (1 - share) * value))
        np.testing.assert_allclose(self.moves(mu, -self.rate * g), due, atol=1e-6)

    def test_the_momentum_survives_a_smaller_or_zero_learning_rate(self):
        """The momentum is in units of gradients, so its step scales with the rate."""
        rates = jnp.array([1.0, 0.0, 0.1])
        tx = alg.quasi_global_momentum(
            axis_name=AXIS,
            learning_rate=lambda count: rates[count],
            topology="path",
            momentum=0.5,
            smoothing=0.5,
        )
        updates = np.zeros((3, 1, 1), "f4")
        updates[0] = 1.0
        *_, later, states = steps_of(tx, 1, 1, 3, updates, x=np.zeros((1, 1), "f4"))
        # m_hat is -0.5, then -0.25, and each later update is -(rate / 2) * m_hat.
        np.testing.assert_allclose(later[:, 0, 0], [1, 1, 1.0125], atol=1e-6)


# --- invariants -----------------------------------------------------------------------

MEAN_PRESERVING = {
    "moniqua": alg.moniqua(axis_name=AXIS, theta=6.0, bits=4),
    "moniqua of one bit": alg.moniqua(
        axis_name=AXIS,
        theta=6.0,
        bits=1,
        topology=topologies.ring(8, self_weight=0.9),
    ),
    "hierarchical_averaging": alg.hierarchical_averaging(
        axis_name=AXIS, periods=PERIODS
    ),
}


@pytest.mark.release_except("moniqua")
@pytest.mark.parametrize("name", MEAN_PRESERVING)
def test_the_mean_model_moves_by_the_mean_update(name):
    """The mean is kept because a worker and its neighbours decode the same model."""
    assert_mean_moves_by_mean_update(MEAN_PRESERVING[name], atol=2e-5)


def test_the_mean_moves_as_one_worker_with_quasi_global_momentum():
    options = {"axis_name": AXIS, "learning_rate": 0.1, "momentum": 0.8}
    rng = np.random.default_rng(1)
    updates = 0.1 * rng.standard_normal((40, 8, 5)).astype("f4")
    x = rng.standard_normal((8, 5)).astype("f4")
    many = alg.quasi_global_momentum(**options)
    *_, later, _ = steps_of(many, 8, 5, 40, updates, x)
    one = alg.quasi_global_momentum(**options, topology="path")
    mean = updates.mean(1, keepdims=True)
    *_, alone, _ = steps_of(one, 1, 5, 40, mean, x.mean(0, keepdims=True))
    np.testing.assert_allclose(later.mean(1), alone[:, 0], atol=1e-5)


class TestEstimates:
    """Test the errors of the model estimates that ECD-PSGD keeps."""

    def noisy(self, variance):
        whole = compressors.identity()

        def compress(key, x, state):
            return x + np.sqrt(variance) * jax.random.normal(key, x.shape), state

        return whole._replace(compress=compress)

    def test_ecd_psgd_estimates_have_the_derived_variance_at_every_step(self):
        v, d, steps = 0.01, 40_000, 12
        tx = alg.ecd_psgd(self.noisy(v), axis_name=AXIS, topology="path")
        *_, states = steps_of(tx, 1, d, steps, updates=np.zeros((steps, 1, d), "f4"))
        wrong = np.asarray(states.offset, np.float64)
        found = (wrong**2).mean((1, 2))
        t = np.arange(2, steps + 1)
        due = [4 * v, *(2 * v / 3 * (2 * t - 1) / (t * (t - 1)))]
        # The relative error of a sample variance is sqrt(2/d) = 0.7%.
        np.testing.assert_allclose(found, due, rtol=0.04)

    def test_ecd_psgd_estimates_stay_exact_without_compression(self):
        """Without compression, the estimates equal the model at early and late steps.

        The first two steps average the old estimate and the new message with the
        weights (-1, 2) and (0, 1).
        """
        tx = alg.ecd_psgd(compressors.identity(), axis_name=AXIS, topology="path")
        *_, states = steps_of(tx, 1, 9, 300)
        np.testing.assert_allclose(states.offset, 0, atol=2e-5)


class TestResidues:
    """Test how Moniqua recovers models that are sent modulo a bound."""

    def mixed(self, x, theta, bits):
        tx = alg.moniqua(axis_name=AXIS, theta=theta, bits=bits, topology="complete")
        n, d = x.shape
        return steps_of(tx, n, d, 1, np.zeros((1, n, d), "f4"), x)[2][0]

    @pytest.mark.release_except("3")
    @pytest.mark.parametrize("bits", [1, 3, 8, 13])
    def test_moniqua_decodes_models_within_theta_up_to_a_quantization_step(self, bits):
        """Models within theta of each other are decoded up to one quantization step.

        The test includes models far from zero, and differences of exactly theta.
        """
        theta = 0.25
        rng = np.random.default_rng(bits)
        far = 40 * rng.standard_normal(500)
        x = far + theta * rng.uniform(0, 1, (2, 500))
        x[:, 0] = 0, theta
        x = x.astype("f4")
        error = self.mixed(x, theta, bits) - x.mean(0)
        allowed = theta / (2**bits - 1)
        assert np.abs(error).max() < allowed + 2e-5
        assert np.abs(error).max() > 0.5 * allowed or bits == 13

    def test_moniqua_decodes_models_beyond_theta_wrongly_by_the_modulus(self):
        """Models more than theta apart are decoded wrongly.

        As in the paper, nothing detects this error.
        """
        theta, bits = 1.0, 8
        modulus = 2 * theta / (1 - 2.0**-bits)
        x = np.array([[0.0], [1.2 * theta]], "f4")
        error = self.mixed(x, theta, bits) - x.mean(0)
        np.testing.assert_allclose(
            error[:, 0], [-modulus / 2, modulus / 2], atol=2 * theta / 255
        )

    @pytest.mark.release_except("-inf")
    @pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
    def test_moniqua_passes_non_finite_values_on_to_receivers(self, bad):
        x = np.zeros((3, 4), "f4")
        x[1, 2] = bad
        assert not np.isfinite(self.mixed(x, 1.0, 2)).any()

    def test_moniqua_sends_three_bit_codes_packed(self):
        """The compiled step sends three bits per element plus a byte per message."""
        row = Row("moniqua", {"theta": 4.0, "bits": 3})
        start = {"w": jnp.zeros(801)}
        loop = training(Workers.devices(8), row, start=start)
        compiled = loop.step.lower(loop.init(), jnp.zeros(8)).compile()
        packed = -(-801 // 4) + -(-801 // 8)
        assert wire.count(compiled).bytes_per_worker == 2 * (packed + 1)

    def test_moniqua_decodes_the_same_values_when_a_schedule_halves_theta(self):
        """When the bound halves, the finer grid decodes to the same values."""
        x = np.array([[0.0], [0.6]], "f4")
        tx = alg.moniqua(
            axis_name=AXIS,
            theta=lambda count: 0.5 ** count.astype(jnp.float32),
            bits=2,
            topology="complete",
        )
        # The modulus is 8/3 and the grid spacing 2/3, so 0.6 is decoded as 2/3.
        zero = np.zeros((2, 2, 1), "f4")
        *_, later, _ = steps_of(tx, 2, 1, 2, zero, x)
        np.testing.assert_allclose(later[0, :, 0], [1 / 3, 0.6 - 1 / 3], atol=1e-6)
        # The modulus is 4/3 and the grid spacing 1/3, so both 1/3 and 4/15 become 1/3.
        np.testing.assert_allclose(later[1], later[0], atol=1e-6)


class TestRelay:
    n, edges = 8, tree_edges(8)

    def distances(self, edges, n):
        far = np.where(np.eye(n, dtype=bool), 0, n)
        for i, j in edges:
            far[i, j] = far[j, i] = 1
        for k in range(n):
            far = np.minimum(far, far[:, [k]] + far[[k]])
        return far

    @pytest.mark.release_except("path")
    @pytest.mark.parametrize("topology", ["binary_tree", "path", topologies.star(8)])
    def test_each_model_is_a_mean_of_models_delayed_by_their_distance(self, topology):
        """Check x_i(t) = mean_j x_half_j(t - max(d_ij - 1, 0)), with x_0 for t < 0.

        x_half_j is worker j's model after its local update, and d_ij is the distance
        between workers i and j in the tree.
        """
        edges = {"binary_tree": self.edges, "path": path_edges(8)}
        edges = edges.get(topology, [(0, i) for i in range(1, 8)])
        x0 = np.broadcast_to(np.float32([0.5, -2.0]), (8, 2))
        tx = alg.relay_sgd(axis_name=AXIS, topology=topology)
        _, updates, later, _ = steps_of(tx, 8, 2, 20, x=x0)
        halves = np.concatenate([x0[None], later[:-1]]) + updates
        age = np.maximum(self.distances(edges, 8) - 1, 0)
        for t in range(20):
            due = [
                np.mean(
                    [halves[t - a, j] if a <= t else x0[j] for j, a in enumerate(row)],
                    axis=0,
                )
                for row in age
            ]
            np.testing.assert_allclose(later[t], due, atol=1e-5)

    def test_counts_are_complete_after_as_many_steps_as_the_tree_diameter(self):
        """Each worker hears from all others after as many steps as the tree's diameter.

        The oracle relays counts of workers; the algorithm knows them in advance.
        """
        edges = path_edges(5)
        oracle = relay_sgd.oracle(SGD, edges, 5)
        state = oracle.init(np.zeros((5, 1), "f4"))
        heard = []
        for t in range(5):
            state = oracle.step(state, np.zeros((5, 1), "f4"), t, None)
            counts = state["counts"]
            heard.append(
                [sum(c for (_, to), c in counts.items() if to == i) for i in range(5)]
            )
        assert heard == [
            [1, 2, 2, 2, 1],
            [2, 3, 4, 3, 2],
            [3, 4, 4, 4, 3],
            [4, 4, 4, 4, 4],
            [4, 4, 4, 4, 4],
        ]

    def test_relay_sgd_stays_finite_with_a_single_worker(self):
        *_, later, _ = steps_of(alg.relay_sgd(axis_name=AXIS), 1, 3, 4)
        assert np.isfinite(later).all()


class TestExactness:
    """With heterogeneous workers, RelaySGD reaches the optimum and gossip does not."""

    def test_relay_sgd_reaches_the_optimum_on_a_path_graph_unlike_gossip(self):
        gossip_floor = distance_to_optimum(
            alg.decentralized(axis_name=AXIS, topology="path", combine="after")
        )
        relay = distance_to_optimum(alg.relay_sgd(axis_name=AXIS, topology="path"))
        assert relay < 1e-5 < 0.3 < gossip_floor

    @pytest.mark.parametrize("topology", ["path", "binary_tree"])
    def test_relay_sgd_is_as_stable_as_independent_workers(self, topology):
        """RelaySGD converges at 97% of the stability limit 2 / max(h)."""
        tx = alg.relay_sgd(axis_name=AXIS, topology=topology)
        assert distance_to_optimum(tx, rate=0.97) < 1e-5


class TestOverlappedPush:
    def test_push_sum_mass_is_conserved_including_messages_in_flight(self):
        push = topologies.from_matrix(shares(8), stochastic="column")
        tx = alg.overlapped_push(axis_name=AXIS, topology=push, staleness=3)
        x, updates, later, states = steps_of(tx, 8, 5, 60)
        flying = sum(np.asarray(p.mass, np.float64).sum(1) for p in states.in_flight)
        mass = np.asarray(states.mass, np.float64)
        np.testing.assert_allclose(mass.sum(1) + flying, 8, atol=2e-5)
        assert (flying > 1).all()
        total = (mass[..., None] * later).sum(1)
        total += sum(np.asarray(p.model, np.float64).sum(1) for p in states.in_flight)
        due = x.sum(0) + np.cumsum(np.asarray(updates, np.float64).sum(1), axis=0)
        np.testing.assert_allclose(total, due, atol=1e-4)

    @pytest.mark.release_except("4")
    @pytest.mark.parametrize("staleness", [1, 4])
    def test_workers_agree_on_the_mean_and_masses_settle(self, staleness):
        """If workers keep half of their mass, it settles at 1 / (1 + staleness / 2)."""
        tx = alg.overlapped_push(axis_name=AXIS, staleness=staleness)
        zero = np.zeros((200, 8, 3), "f4")
        x, _, later, states = steps_of(tx, 8, 3, 200, zero)
        np.testing.assert_allclose(later[-1], np.tile(x.mean(0), (8, 1)), atol=1e-5)
        np.testing.assert_allclose(
            states.mass[-1], np.full(8, 1 / (1 + staleness / 2)), atol=1e-5
        )

    def test_a_zero_self_weight_is_refused_if_messages_are_delayed(self):
        swap = topologies.from_matrix([[0.0, 1.0], [1.0, 0.0]])
        with pytest.raises(ValueError, match=r"keeps 0. Put weights on W's diagonal"):
            alg.overlapped_push(axis_name=AXIS, topology=swap)
        alg.overlapped_push(axis_name=AXIS, topology=swap, staleness=0)


class TestGroups:
    def test_group_mean_averages_within_groups_under_vmap_and_on_devices(self):
        """Test under vmap and on devices, with sizes that do not divide the length."""
        x = np.random.default_rng(0).standard_normal((8, 5)).astype("f4")

        def means(v):
            return [primitives.group_mean(v, s, axis_name=AXIS) for s in (1, 2, 4, 8)]

        due = [np.repeat(x.reshape(-1, s, 5).mean(1), s, axis=0) for s in (1, 2, 4, 8)]
        found = jax.vmap(means, axis_name=AXIS)(x)
        np.testing.assert_allclose(found, due, atol=1e-6)
        mapped = Workers.devices(8).spmd(means, in_specs=P(AXIS))
        np.testing.assert_allclose(mapped(x), due, atol=1e-6)
        with pytest.raises(ValueError, match=r"size=3 must divide the 8 workers"):
            jax.vmap(
                lambda v: primitives.group_mean(v, 3, axis_name=AXIS), axis_name=AXIS
            )(x)

    def test_each_levels_fraction_of_steps_matches_a_count_over_one_cycle(self):
        from bagua_jax.algorithms.hierarchical_averaging import _shares

        periods = (2, 3, 5)
        level = [
            max((i for i, p in enumerate(periods, 1) if t % p == 0), default=0)
            for t in range(30)
        ]
        np.testing.assert_allclose(_shares(periods), np.bincount(level)[1:] / 30)

    def test_hierarchical_averaging_synchronizes_each_group_at_its_period(self):
        tx = alg.hierarchical_averaging(axis_name=AXIS, periods={2: 2, 4: 4, 8: None})
        *_, later, _ = steps_of(tx, 8, 3, 8)

        def agree(size):
            groups = later.reshape(8, -1, size, 3)
            return (np.ptp(groups, axis=2).max((1, 2)) < 1e-6).tolist()

        assert agree(2) == [False, True] * 4
        assert agree(4) == ([False] * 3 + [True]) * 2
        assert agree(8) == [False] * 7 + [True]

    @pytest.mark.parametrize(
        ("periods", "text"),
        [
            ({2: 4, 8: 8}, r"must be all 6 workers"),
            ({2: 4, 8: None}, r"got 6 workers over 4 in \{2: 4, 8: None\}"),
        ],
    )
    def test_groups_that_do_not_fit_the_axis_are_refused(self, periods, text):
        tx = alg.hierarchical_averaging(axis_name=AXIS, periods=periods)
        with pytest.raises(ValueError, match=text):
            steps_of(tx, 6, 3, 1)


class TestFragments:
    def test_fragments_are_sent_alternately_and_merged_later(self):
        """Check at which steps each leaf is merged with the other worker's."""
        tx = alg.streaming_diloco(
            axis_name=AXIS,
            local_steps=4,
            fragments=2,
            staleness=1,
            mixing=0.0,
            outer_learning_rate=1.0,
            outer_momentum=0.0,
        )

        @functools.partial(jax.vmap, axis_name=AXIS)
        def train(u):
            def step(carry, _):
                x, opt = carry
                updates, opt = tx.update((u, u), opt, x)
                x = optax.apply_updates(x, updates)
                return (x, opt), x

            x = (jnp.zeros(()), jnp.zeros(()))
            return jnp.stack(jax.lax.scan(step, (x, tx.init(x)), length=9)[1])

        seen = train(jnp.array([1.0, -1.0]))[0]
        # One fragment is sent after steps 2 and 6, the other after steps 4 and 8. Each
        # is merged one step later, which discards the local progress.
        np.testing.assert_allclose(seen[0], [1, 2, 0, 1, 2, 3, 0, 1, 2])
        np.testing.assert_allclose(seen[1], [1, 2, 3, 4, 0, 1, 2, 3, 0])

    def test_streaming_diloco_with_4_bit_codes_sends_the_expected_bytes(self):
        """Each leaf is exchanged once in four steps, at four bits per element.

        Each part of a leaf goes to the worker that averages it, and the mean comes
        back.
        """
        codes = compressors.blockwise(bits=4)
        options = {"local_steps": 4, "fragments": 2, "compressor": codes}
        start = (jnp.zeros(801), jnp.zeros((40, 3)))
        loop = training(
            Workers.devices(8), Row("streaming_diloco", options), start=start
        )
        compiled = loop.step.lower(loop.init(), jnp.zeros(8)).compile()
        parts = payload(codes, 101) + payload(codes, 15)
        counted = wire.count(compiled)
        assert counted.bytes_per_worker == pytest.approx(2 * 7 * parts / 4)
        assert {c.dtype for c in counted.collectives} == {"u8"}

    def test_residuals_keep_the_unsent_part_of_compressed_fragments(self):
        tx = alg.streaming_diloco(
            axis_name=AXIS,
            local_steps=1,
            fragments=1,
            staleness=0,
            mixing=0.0,
            outer_learning_rate=1.0,
            outer_momentum=0.0,
            compressor=compressors.blockwise(bits=4),
        )
        assert_no_mass_is_lost(tx, lambda states: states.fragments[0].error, 1e-3)


# --- hierarchies ----------------------------------------------------------------------

BETWEEN_NODES = {
    "ecd_psgd": lambda axis: alg.ecd_psgd(
        claims_unbiased(half(), 0.25), axis_name=axis
    ),
    "relay_sgd": lambda axis: alg.relay_sgd(axis_name=axis, topology="path"),
    "quasi_global_momentum": lambda axis: alg.quasi_global_momentum(
        axis_name=axis, learning_rate=0.1, momentum=0.9
    ),
    "overlapped_push": lambda axis: alg.overlapped_push(axis_name=axis, staleness=2),
    "hierarchical_averaging": lambda axis: alg.hierarchical_averaging(
        axis_name=axis, periods={1: 2, 3: None}
    ),
}


@pytest.mark.release_except("overlapped_push")
@pytest.mark.parametrize("name", BETWEEN_NODES)
def test_nodes_of_a_hierarchy_act_as_workers(name):
    assert_nodes_act_as_workers(BETWEEN_NODES[name])


@pytest.mark.release
def test_streaming_diloco_over_a_hierarchy_matches_flat_workers():
    row = Row("streaming_diloco", {"local_steps": 3, "fragments": 2})
    flat = run(Workers.simulate(8), row, steps=12)[0]
    workers = Workers.simulate((2, 4))
    nested = run(workers, row, steps=12, tx=row.chain(workers.axis_name))[0]
    for one, other in zip(jax.tree.leaves(flat), jax.tree.leaves(nested), strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=2e-6)


@pytest.mark.release
def test_many_bits_over_a_hierarchy_match_decentralized():
    """The devices of a node are averaged before mixing, then take their own steps."""
    workers = Workers.simulate((2, 4))
    fine = Row("moniqua", {"theta": 8.0, "bits": 16})
    x, y = (
        run(workers, row, steps=12, tx=row.chain(workers.axis_name))[0]
        for row in (fine, Row("decentralized", {}))
    )
    for one, other in zip(jax.tree.leaves(x), jax.tree.leaves(y), strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=2e-3)


def test_streaming_diloco_with_mixing_one_averages_only_into_the_outer_model():
    """With mixing=1, the other workers affect only the outer model."""
    tx = alg.streaming_diloco(
        axis_name=AXIS,
        local_steps=2,
        fragments=1,
        staleness=0,
        mixing=1.0,
        outer_learning_rate=1.0,
        outer_momentum=0.0,
    )
    moves = jnp.array([[1.0, 2.0], [3.0, -4.0]])

    @jax.jit
    @functools.partial(jax.vmap, axis_name=AXIS)
    def run(u):
        x = jnp.zeros(2)
        state = tx.init(x)
        for _ in range(2):
            updates, state = tx.update(u, state, x)
            x = x + updates
        return x, state.anchor

    models, outer = run(moves)
    np.testing.assert_allclose(models, 2 * moves, atol=1e-6)
    np.testing.assert_allclose(outer, [[4.0, -2.0]] * 2, atol=1e-6)
