"""Test the oracles against published tables, closed forms and one another.

The oracles are the reference for the JAX code, so they are checked without that code.
"""

import ast
from pathlib import Path

import numpy as np
import optax
import pytest
from oracles import Sgd, buckets, topologies, trajectory
from oracles.codec import LEVELS, Rounding, bagua_codec, f32, minmax_uint8
from oracles.scatter_reduce import bounds, c_lp_s, padded_partitions
from table import ORACLES

pytestmark = [pytest.mark.quick, pytest.mark.fast]

RNG_SEED = 20210704


@pytest.fixture
def rng():
    return np.random.default_rng(RNG_SEED)


FOLDER = Path(__file__).parent
NUMPY = {"collections", "math", "numpy", "oracles", "scipy", "typing"}


def imports(tree):
    """Yield the names that a module imports, with the package that each is from."""
    for node in tree.body:
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield alias.asname or alias.name, alias.name.split(".")[0]
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                yield alias.asname or alias.name, node.module.split(".")[0]


def used_from_outside(function):
    """Return the names that a function uses and does not define."""
    nodes = [*ast.walk(function)]
    names = [node for node in nodes if isinstance(node, ast.Name)]
    own = {node.arg for node in nodes if isinstance(node, ast.arg)}
    own |= {name.id for name in names if isinstance(name.ctx, ast.Store)}
    return {name.id for name in names} - own


ORACLE_FILES = sorted(FOLDER.glob("oracles/*.py"))


@pytest.mark.parametrize("path", ORACLE_FILES, ids=lambda path: path.stem)
def test_oracles_use_neither_jax_nor_the_package(path):
    """Oracles and the helpers they call are checked; input generators are exempt."""
    tree = ast.parse(path.read_text())
    functions = {f.name: f for f in tree.body if isinstance(f, ast.FunctionDef)}
    foreign = {name for name, package in imports(tree) if package not in NUMPY}
    uses = {name: used_from_outside(function) for name, function in functions.items()}
    reached = {name for name, used in uses.items() if "Oracle" in used} or set(uses)
    for _ in uses:
        reached |= {n for name in reached for n in uses[name] if n in uses}
    for name in reached:
        assert not uses[name] & foreign, f"{name} uses {uses[name] & foreign}"


def test_every_algorithm_is_compared_with_its_oracle():
    """Each algorithm has cases for test_equations.py or is in test_trajectories.py."""
    followed = (FOLDER / "algorithms" / "test_trajectories.py").read_text()
    for name, module in ORACLES.items():
        assert callable(module.oracle), name
        assert getattr(module, "RUNS", None) or f'ORACLES["{name}"]' in followed, name


# --- codec ---------------------------------------------------------------------------

TABLE = [
    ([-0.5, 0, 0.5], [1, 128, 255], [-0.49803928, 0, 0.49803928], True),
    ([0, 0, 0], [255, 255, 255], [0, 0, 0], True),
    ([-1, 0, 0.25, 1], [-1, 127, 159, 255], None, False),
]


@pytest.mark.parametrize("x, codes, decoded, well_defined", TABLE)
def test_codec_matches_known_results_of_bagua(x, codes, decoded, well_defined):
    original = bagua_codec(np.array(x))
    np.testing.assert_array_equal(original.codes, codes)
    assert original.well_defined is well_defined
    if decoded is not None:
        np.testing.assert_array_equal(original.decoded, np.array(decoded, f32))
        np.testing.assert_array_equal(minmax_uint8(x), original.decoded)


def test_symmetric_range_saturates_instead_of_wrapping():
    decoded = minmax_uint8([-1, 0, 0.25, 1])
    np.testing.assert_allclose(decoded, [-0.996, 0, 0.251, 1.0039], atol=1e-4)


@pytest.mark.parametrize("size", [1, 2, 31, 32, 33, 1000])
@pytest.mark.parametrize("shift", [-3.0, 0.0, 0.4, 20.0])
@pytest.mark.parametrize("spread", [1e-3, 1.0, 1e4])
def test_codec_equals_bagua_when_bagua_is_well_defined(rng, size, shift, spread):
    compared = 0
    for _ in range(20):
        x = f32(spread) * (f32(shift) + rng.standard_normal(size).astype(f32))
        original = bagua_codec(x)
        scale = LEVELS / (x.max() - x.min() + f32(1e-7))
        if original.well_defined and np.abs(x).max() * scale <= 2**24:
            np.testing.assert_array_equal(minmax_uint8(x), original.decoded)
            compared += 1
    # A single entry has zero range, so BAGUA's result is defined only for tiny values.
    assert compared >= (0 if size == 1 else 15)


@pytest.mark.parametrize("size", [1, 2, 37, 1000])
def test_codec_error_is_at_most_one_quantization_step(rng, size):
    for offset in (0.0, 1.0, 1e3):
        x = (offset + rng.standard_normal(size)).astype(f32)
        step = (x.max() - x.min() + f32(1e-7)) / LEVELS
        # Allow half a step for rounding to nearest, and half a step for the rounded
        # lower end of the range.
        bound = step / 2 + step / 2 + 2e-7 * np.abs(x).max()
        assert np.abs(minmax_uint8(x) - x).max() <= bound


def test_zero_decodes_to_exactly_zero(rng):
    for _ in range(50):
        x = rng.standard_normal(33).astype(f32) + f32(0.5)
        x[7] = 0
        assert minmax_uint8(x)[7] == 0


@pytest.mark.parametrize("value", [1.0, -1.0, 0.3, 1e6, -1e6, 2e29, 1e-3, -1e-9])
def test_codec_recovers_constant_chunks(value):
    x = np.full(5, value, f32)
    decoded = minmax_uint8(x)
    # A zero range gives the scale 255 / 1e-7 = 2.55e9. Above 2^24 / 2.55e9 = 0.0066,
    # the codec uses its offset grid, which represents a constant chunk exactly.
    atol = 0 if abs(value) > 0.0066 else 0.5 / 2.55e9
    np.testing.assert_allclose(decoded, x, rtol=0, atol=atol * (1 + 1e-6))


def test_bagua_codec_is_undefined_on_extreme_inputs():
    assert not bagua_codec(np.full(5, 2e29, f32)).well_defined
    assert not bagua_codec(np.array([-3e38, 3e38], f32)).well_defined
    assert not bagua_codec(np.array([0, np.nan], f32)).well_defined
    assert not bagua_codec(np.array([0, np.inf], f32)).well_defined
    constants = np.linspace(0.5, 50, 997).astype(f32)
    assert not all(bagua_codec(np.full(3, c)).well_defined for c in constants)


def test_codec_is_accurate_on_a_small_range_with_a_large_offset():
    x = (1e3 + np.linspace(0, 1e-2, 50)).astype(f32)
    step = (x.max() - x.min()) / LEVELS
    error = np.abs(minmax_uint8(x) - x).max()
    assert error <= step / 2 + np.spacing(f32(1e3))


def test_codec_is_accurate_on_a_range_that_overflows_float32():
    x = np.array([-3e38, -1e38, 0, 2e38, 3e38], f32)
    decoded = minmax_uint8(x)
    assert np.isfinite(decoded).all()
    assert np.abs(decoded.astype(float) - x).max() <= 6e38 / 255 / 2 * 1.001


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_non_finite_input_makes_only_its_own_chunk_nan(bad):
    x = np.arange(12, dtype=f32).reshape(3, 4)
    x[1, 2] = bad
    decoded = minmax_uint8(x)
    np.testing.assert_array_equal(np.isnan(decoded).all(-1), [False, True, False])
    np.testing.assert_array_equal(decoded[[0, 2]], minmax_uint8(x[[0, 2]]))


def test_chunks_on_the_last_axis_are_independent(rng):
    x = rng.standard_normal((4, 3, 17)).astype(f32)
    one_by_one = [[minmax_uint8(chunk) for chunk in row] for row in x]
    np.testing.assert_array_equal(minmax_uint8(x), one_by_one)


def test_rounding_records_near_ties_and_can_flip_them():
    x = np.array([0.5, 1.5, 2.25, -0.5001, 3.0], f32)
    rounding = Rounding(window=1e-3)
    np.testing.assert_array_equal(rounding(x), np.rint(x))
    assert rounding.near == [(0, 0), (0, 1), (0, 3)]
    turned = Rounding(flips={(0, 0), (0, 3)}, window=1e-3)
    np.testing.assert_array_equal(turned(x), [1, 2, 2, 0, 3])


# --- scatter-reduce ------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 5, 8, 37])
@pytest.mark.parametrize("n", [1, 2, 3, 4, 8])
def test_partitions_cover_each_element_once_and_c_lp_s_matches_padded_ones(
    rng, size, n
):
    covered = np.concatenate([np.arange(size)[part] for part in bounds(size, n)])
    np.testing.assert_array_equal(covered, np.arange(size))
    x = rng.standard_normal((n, size)).astype(f32)
    sent = minmax_uint8(np.stack([padded_partitions(row, n) for row in x]))
    means = sent[0]
    for i in range(1, n):
        means = means + sent[i]
    padded = minmax_uint8(means / f32(n)).reshape(-1)[:size]
    np.testing.assert_array_equal(c_lp_s(x)[0], padded)


@pytest.mark.parametrize("n", [1, 2, 3, 4, 8])
def test_scatter_reduce_error_is_bounded_by_its_two_quantization_steps(rng, n):
    x = rng.standard_normal((n, 64)).astype(f32)
    mean, worker, owner = c_lp_s(x)
    assert worker is None and owner is None
    for part in bounds(64, n):
        chunk = x[:, part]
        first = (chunk.max(-1) - chunk.min(-1) + 1e-7) / 255
        owned = minmax_uint8(chunk).mean(0)
        second = (owned.max() - owned.min() + 1e-7) / 255
        # Allow half a step for rounding to nearest, and half where the rounded range
        # clips.
        allowed = first.mean() + second + 1e-6
        assert np.abs(mean[part] - chunk.mean(0)).max() <= allowed


def test_error_feedback_means_plus_residuals_add_up_to_the_exact_means(rng):
    """The compressed means plus the final residuals add up to the exact means."""
    n, size = 4, 37
    d, e = np.zeros((n, size), f32), np.zeros((n, size), f32)
    sent, came = np.zeros(size), np.zeros(size)
    for _ in range(60):
        x = rng.standard_normal((n, size)).astype(f32)
        mean, d, e = c_lp_s(x, d, e)
        assert d is not None and e is not None
        sent += mean
        came += x.mean(0, dtype=np.float64)
    np.testing.assert_allclose(sent, came - d.mean(0) - e.sum(0), atol=2e-5)
    assert 0 < np.abs(d).max() < 0.05 and 0 < np.abs(e).max() < 0.05
    for k, part in enumerate(bounds(size, n)):
        assert not np.delete(e[k], np.arange(size)[part]).any()


def test_error_feedback_can_be_used_by_only_the_worker_or_only_the_owner(rng):
    x = rng.standard_normal((4, 37)).astype(f32)
    held = (0.01 * rng.standard_normal((4, 37))).astype(f32)
    mean, d, e = c_lp_s(x, worker_error=held)
    assert e is None and d is not None
    np.testing.assert_array_equal(mean, c_lp_s(x + held)[0])
    zeros = np.zeros_like(x)
    mean, d, e = c_lp_s(x, owner_error=zeros)
    assert d is None and e is not None
    np.testing.assert_array_equal(mean, c_lp_s(x)[0])


def test_c_lp_s_with_one_worker_equals_quantizing_twice(rng):
    x = rng.standard_normal((1, 33)).astype(f32)
    np.testing.assert_array_equal(c_lp_s(x)[0], minmax_uint8(minmax_uint8(x[0])))


# --- topologies ----------------------------------------------------------------------

SHIFT_ONE = {
    (4, 0): [2, 3, 0, 1],
    (4, 1): [3, 2, 1, 0],
    (4, 2): [2, 3, 0, 1],
    (6, 1): [4, 5, 3, 2, 0, 1],
    (6, 2): [5, 3, 4, 1, 2, 0],
    (8, 1): [5, 6, 7, 4, 3, 0, 1, 2],
    (8, 2): [6, 7, 4, 5, 2, 3, 0, 1],
}


@pytest.mark.parametrize("n, step", SHIFT_ONE)
def test_shift_one_peers_match_known_values(n, step):
    assert topologies.shift_one_peers(n, step) == SHIFT_ONE[n, step]


@pytest.mark.parametrize("n", range(2, 17, 2))
def test_shift_one_is_a_rotating_bipartite_matching(n):
    for step in range(2 * n):
        peers = topologies.shift_one_peers(n, step)
        assert [peers[p] for p in peers] == list(range(n))
        assert all((r < n // 2) != (p < n // 2) for r, p in enumerate(peers))
        assert peers == topologies.shift_one_peers(n, step + n // 2)
    with pytest.raises(ValueError, match="even"):
        topologies.shift_one_peers(n + 1, 0)


@pytest.mark.parametrize("name", topologies.MATRICES)
@pytest.mark.parametrize("n", [1, 2, 3, 4, 6, 8, 16])
def test_matrices_are_doubly_stochastic(name, n):
    if name == "shift_one" and n % 2:
        return
    for step in range(2 * n):
        w = topologies.MATRICES[name](n, step)
        assert (w >= 0).all()
        np.testing.assert_allclose(w.sum(0), 1, rtol=1e-12)
        np.testing.assert_allclose(w.sum(1), 1, rtol=1e-12)


def test_ring_and_exponential_mixing_matrices_match_known_values():
    np.testing.assert_allclose(topologies.ring(1), [[1]])
    np.testing.assert_allclose(topologies.ring(2), [[1 / 3, 2 / 3], [2 / 3, 1 / 3]])
    np.testing.assert_allclose(topologies.ring(3), np.full((3, 3), 1 / 3))
    row = np.zeros(8)
    row[[7, 0, 1]] = 1 / 3
    np.testing.assert_allclose(topologies.ring(8)[0], row)
    k = np.arange(8)
    spectrum = np.sort((1 + 2 * np.cos(2 * np.pi * k / 8)) / 3)
    found = np.sort(np.linalg.eigvalsh(topologies.ring(8)))
    np.testing.assert_allclose(found, spectrum, atol=1e-12)
    # Worker 0 receives from 7 = 0 - 1, 6 = 0 - 2 and 4 = 0 - 4 (mod 8).
    np.testing.assert_allclose(
        topologies.static_exponential(8)[0], [0.25, 0, 0, 0, 0.25, 0, 0.25, 0.25]
    )
    for step, source in enumerate([7, 6, 4, 7]):
        row = topologies.one_peer_exponential(8, step)[0]
        assert row[0] == row[source] == 0.5


@pytest.mark.parametrize("n", [2, 4, 8, 16])
def test_one_peer_exponential_averages_exactly_in_log2_n(n):
    product = np.eye(n)
    for step in range(3, 3 + int(np.log2(n))):
        product = topologies.one_peer_exponential(n, step) @ product
    np.testing.assert_array_equal(product, topologies.complete(n))


@pytest.mark.parametrize("n", [4, 6, 8, 16])
def test_shift_one_contracts_by_its_closed_form(n):
    pair = topologies.shift_one(n, 1) @ topologies.shift_one(n, 0)
    mean = topologies.complete(n)
    two_steps = np.linalg.norm(pair - mean, 2)
    np.testing.assert_allclose(two_steps, np.cos(2 * np.pi / n), atol=1e-12)


# --- buckets -------------------------------------------------------------------------

F, H = np.float32, np.float16
SPLITS = [
    # Each case is (leaves, bucket bytes, expected buckets); a leaf is (size, dtype).
    # A bucket of 40 bytes holds 10 float32 entries. A leaf joins it if half of it fits.
    ([(4, F), (4, F), (4, F)], 40, [[2, 1, 0]]),  # 8 + 4/2 <= 10
    ([(5, F), (4, F), (4, F)], 40, [[2, 1], [0]]),  # 8 + 5/2 > 10
    ([(1, F), (100, F), (1, F)], 40, [[2], [1], [0]]),
    ([(1, F), (18, F), (1, F)], 40, [[2, 1], [0]]),  # 1 + 18/2 <= 10, then it is full
    ([(3, F), (0, F), (2, F)], 40, [[2, 0]]),
    ([(3, F), (7, H), (2, F), (7, H)], 400, [[3, 1], [2, 0]]),
    ([(30, H), (3, F)], 40, [[1], [0]]),
    ([], 40, []),
]


@pytest.mark.parametrize("leaves, bucket_bytes, expected", SPLITS)
def test_leaves_are_split_into_the_expected_buckets(leaves, bucket_bytes, expected):
    assert buckets.split(leaves, bucket_bytes) == expected


def test_bucket_indices_list_leaves_in_reverse_order():
    first, second = buckets.indices([2, 3, 1], bucket_bytes=16)
    np.testing.assert_array_equal(first, [5, 2, 3, 4])
    np.testing.assert_array_equal(second, [0, 1])
    (only,) = buckets.indices([2, 3, 1], bucket_bytes=10**6)
    np.testing.assert_array_equal(only, [5, 2, 3, 4, 0, 1])


# --- algorithms ----------------------------------------------------------------------

D = 6


class Quadratics:
    """Quadratic losses: worker i has (x - b[i])' diag(h[i]) (x - b[i]) / 2."""

    def __init__(self, rng, n):
        self.b = rng.standard_normal((n, D)).astype(f32)
        self.h = rng.uniform(0.5, 2, (n, D)).astype(f32)
        self.x0 = np.broadcast_to(rng.standard_normal(D).astype(f32), (n, D))
        self.optimum = (self.h * self.b).sum(0) / self.h.sum(0)

    def gradient(self, x, t):
        del t
        return self.h * (x - self.b)


@pytest.mark.parametrize("n", [1, 2, 4])
def test_gradient_allreduce_reaches_the_optimum(rng, n):
    problem = Quadratics(rng, n)
    oracle = ORACLES["gradient_allreduce"].oracle(Sgd(0.3, 0.5))
    x = trajectory(oracle, problem.x0, problem.gradient, 200)[-1]
    np.testing.assert_allclose(x, np.broadcast_to(problem.optimum, x.shape), atol=1e-5)


def test_bytegrad_stays_close_to_the_allreduce_trajectory(rng):
    problem = Quadratics(rng, 4)
    exact = ORACLES["gradient_allreduce"].oracle(Sgd(0.1))
    exact = trajectory(exact, problem.x0, problem.gradient, 60)
    whole = [np.arange(D)]
    for kind in ("none", "worker", "owner", "both"):
        oracle = ORACLES["bytegrad"].oracle(Sgd(0.1), whole, kind)
        xs = trajectory(oracle, problem.x0, problem.gradient, 60)
        assert 0 < np.abs(xs - exact).max() < 0.05
        np.testing.assert_array_equal(xs, np.broadcast_to(xs[:, :1], xs.shape))


@pytest.mark.parametrize("weight_decay", [0.0, 0.1])
def test_qadam_warm_up_is_adamw(rng, weight_decay):
    problem = Quadratics(rng, 4)
    oracle = ORACLES["qadam"].oracle(
        1e-2, [np.arange(D)], warmup_steps=100, weight_decay=weight_decay
    )
    xs = trajectory(oracle, problem.x0, problem.gradient, 100)
    tx = optax.adamw(1e-2, weight_decay=weight_decay)
    p = problem.x0[0]
    state = tx.init(p)
    for t in range(100):
        # optax computes 1 - b2^t in float32, with a relative error of 1e-5 in the first
        # steps.
        np.testing.assert_allclose(xs[t, 0], p, atol=1e-5)
        g = problem.gradient(np.broadcast_to(p, problem.x0.shape), t).mean(0)
        updates, state = tx.update(g, state, p)
        p = np.asarray(optax.apply_updates(p, updates))


def test_qadam_freezes_v_hat_after_warm_up_and_keeps_weight_decay(rng):
    problem = Quadratics(rng, 4)
    oracle = ORACLES["qadam"].oracle(
        1e-2, [], warmup_steps=3, weight_decay=0.1, compressed=False
    )
    state = oracle.init(problem.x0)
    for t in range(10):
        grads = problem.gradient(state["x"], t)
        before, state = state, oracle.step(state, grads, t, np.rint)
        if t >= 3:
            np.testing.assert_array_equal(state["v"], before["v"])
            v_hat = state["v"].astype(float) / (1 - 0.999**3)
            direction = state["m"] / (1 - 0.9 ** (t + 1)) / (np.sqrt(v_hat) + 1e-8)
            moved = before["x"] - state["x"]
            expected = 1e-2 * (direction + 0.1 * before["x"])
            np.testing.assert_allclose(moved, expected, atol=3e-7)


@pytest.mark.parametrize("combine", ["before", "after"])
@pytest.mark.parametrize("topology", ["ring", "static_exponential"])
def test_decentralized_converges_to_its_closed_form_fixed_point(rng, topology, combine):
    """The models x converge to the solution of a linear system.

    W is the mixing matrix, and H and b hold the workers' curvatures and targets.

    - combine="before": (I - W + lr H) x = lr H b
    - combine="after": (I - W (I - lr H)) x = lr W H b
    """
    n, lr = 8, 0.1
    problem = Quadratics(rng, n)
    oracle = ORACLES["decentralized"].oracle(Sgd(lr), topology, 1, combine)
    x = trajectory(oracle, problem.x0, problem.gradient, 600)[-1]
    w = topologies.MATRICES[topology](n)
    for c in range(D):
        h = np.diag(problem.h[:, c].astype(float))
        b = problem.b[:, c].astype(float)
        if combine == "before":
            fixed = np.linalg.solve(np.eye(n) - w + lr * h, lr * h @ b)
        else:
            fixed = np.linalg.solve(
                np.eye(n) - w @ (np.eye(n) - lr * h), lr * w @ h @ b
            )
        np.testing.assert_allclose(x[:, c], fixed, atol=1e-5)


def test_decentralized_on_the_complete_graph_is_parallel_sgd(rng):
    problem = Quadratics(rng, 4)
    gossip = ORACLES["decentralized"].oracle(Sgd(0.1, 0.9), "complete", combine="after")
    exact = ORACLES["gradient_allreduce"].oracle(Sgd(0.1, 0.9))
    np.testing.assert_allclose(
        trajectory(gossip, problem.x0, problem.gradient, 50),
        trajectory(exact, problem.x0, problem.gradient, 50),
        atol=1e-5,
    )


def test_decentralized_with_an_interval_advances_its_topology_per_exchange(rng):
    """With interval 2, one-peer averaging of 4 is exact after steps 0 and 2."""
    x0 = rng.standard_normal((4, D)).astype(f32)
    oracle = ORACLES["decentralized"].oracle(
        Sgd(0.1), "one_peer_exponential", interval=2
    )
    xs = trajectory(oracle, x0, lambda x, t: np.zeros_like(x), 3)
    np.testing.assert_array_equal(xs[1], xs[2])
    assert np.ptp(xs[1], axis=0).min() > 1e-3
    np.testing.assert_allclose(xs[3], np.tile(x0.mean(0), (4, 1)), atol=1e-6)


@pytest.mark.parametrize("n", range(1, 9))
def test_lpd_replicas_equal_the_models_of_the_neighbours(rng, n):
    problem = Quadratics(rng, n)
    whole = [np.arange(D)]
    oracle = ORACLES["low_precision_decentralized"].oracle(Sgd(0.1), whole)
    state = oracle.init(problem.x0)
    for t in range(50):
        x = state["x"]
        z = x - 0.1 * problem.gradient(x, t) + topologies.ring(n) @ x - 2 * x
        state = oracle.step(state, problem.gradient(x, t), t, np.rint)
        step = (np.ptp(z, axis=1) + 1e-7) / 255
        assert (np.abs(state["x"] - x - z).max(1) <= step + 1e-6).all()
        for i in range(n):
            for j in (i, (i - 1) % n, (i + 1) % n):
                np.testing.assert_array_equal(state["replicas"][i, j], state["x"][j])


@pytest.mark.parametrize("warmup_steps", [0, 3])
@pytest.mark.parametrize("staleness", [0, 1, 2, 3])
def test_async_model_average_matches_a_float64_replay_of_its_events(
    rng, staleness, warmup_steps
):
    """Replay the same arithmetic as a list of events in float64."""
    n, period, steps = 4, 3, 25
    problem = Quadratics(rng, n)
    oracle = ORACLES["async_model_average"].oracle(
        Sgd(0.1), period, staleness, warmup_steps=warmup_steps
    )
    xs = trajectory(oracle, problem.x0, problem.gradient, steps)
    snapshots = range(warmup_steps + period - 1, steps, period)
    arrivals = {t + staleness: t for t in snapshots}
    x, taken = problem.x0.astype(float), {}
    for t in range(steps):
        x = x - 0.1 * problem.gradient(x, t)
        if t < warmup_steps:
            x = np.tile(x.mean(0), (n, 1))
        if staleness and t in arrivals:
            x = x + taken[arrivals[t]].mean(0) - taken[arrivals[t]]
        if t in snapshots:
            taken[t] = x
        if not staleness and t in arrivals:
            x = np.tile(x.mean(0), (n, 1))
        np.testing.assert_allclose(xs[t + 1], x, atol=1e-5)


def test_async_mean_moves_only_by_local_updates(rng):
    x0 = rng.standard_normal((4, D)).astype(f32)
    drift = rng.standard_normal((4, D)).astype(f32)
    for staleness in (0, 1, 2):
        oracle = ORACLES["async_model_average"].oracle(Sgd(0.1), 2, staleness)
        xs = trajectory(oracle, x0, lambda x, t: drift, 20)
        expected = x0.mean(0) - 0.1 * np.arange(21)[:, None] * drift.mean(0)
        np.testing.assert_allclose(xs.mean(1), expected, atol=1e-5)
