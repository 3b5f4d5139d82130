"""Test the properties that all compressors share, then those of each family.

Relative errors of random compressors are computed, not sampled: the variance of every
element is known in closed form (``oracles.variances``). Sampling only shows that the
code draws from that distribution.
"""

import functools
import itertools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.fft
import scipy.linalg
from jax.sharding import PartitionSpec as P
from oracles import variances

from bagua_jax import Workers, compressors, primitives
from bagua_jax.compressors import REGISTRY, packing
from bagua_jax.compressors.dct import dct_matrix

AXIS = "workers"


class Row(NamedTuple):
    """A compressor whose shared properties are tested.

    Attributes:
        factory: its name in the registry.
        arguments: the keyword arguments of the factory.
        squared_error: x [..., d] float64 -> the expected squared error of each element,
            for a random compressor; ``None`` if there is no closed form.
        seen: which outputs a non-finite input element makes non-finite: only that
            element (``"element"``), its block (``"part"``), or all (``"all"``).
    """

    factory: str
    arguments: dict[str, Any] = {}
    squared_error: Callable[[np.ndarray], np.ndarray] | None = None
    seen: str = "all"


def dithered(grid: np.ndarray, norm: str, bucket: int | None = None):
    return lambda x: variances.dithering(x, grid, norm, bucket)


def subset(ratio: float, scaled: bool):
    return lambda x: variances.random_subset(
        x, max(1, math.ceil(ratio * x.shape[-1])), scaled
    )


TABLE = [
    Row("identity", seen="element"),
    Row("cast", {"dtype": "bfloat16"}, seen="element"),
    Row("minmax_uint8"),
    Row("blockwise", {"block": 32, "keep_zero": False}, seen="part"),
    Row(
        "blockwise",
        {"bits": 3, "block": 32, "rounding": "stochastic", "keep_zero": False},
        lambda x: variances.blockwise(x, 3, 32),
        seen="part",
    ),
    Row("blockwise", {"bits": 4, "block": 32}, seen="part"),
    Row(
        "blockwise",
        {"bits": 2, "block": 32, "rounding": "stochastic"},
        lambda x: variances.blockwise_with_zero(x, 2, 32),
        seen="part",
    ),
    Row("fp8"),
    Row("mxfp8", {"element": "e5m2"}, seen="part"),
    Row("mxfp4", seen="part"),
    Row("nvfp4"),
    Row("table"),
    Row("qsgd", {"levels": 2}, dithered(variances.equidistant(2), "l2")),
    Row(
        "qsgd",
        {"levels": 4, "norm": "max", "bucket": 16},
        dithered(variances.equidistant(4), "max", 16),
        seen="part",
    ),
    Row("terngrad", {}, dithered(variances.equidistant(1), "max")),
    Row("terngrad", {"clip": 1.5}, lambda x: variances.clipped_ternary(x, 1.5)),
    Row("natural", {}, variances.natural, seen="element"),
    Row("natural_dithering", {"levels": 3}, dithered(variances.binary(3), "l2")),
    Row(
        "natural_dithering",
        {"levels": 5, "norm": "max", "bucket": 16},
        dithered(variances.binary(5), "max", 16),
        seen="part",
    ),
    Row("sign"),
    Row("sign", {"scale": "l2"}),
    Row("topk", {"ratio": 0.1}, seen="element"),
    Row("block_topk", {"ratio": 0.1, "block": 32}, seen="element"),
    Row("threshold", {"value": 1.0, "capacity_ratio": 0.1}, seen="element"),
    Row("randk", {"ratio": 0.25}, subset(0.25, True)),
    Row(
        "randk",
        {"ratio": 0.25, "mask": "private", "scaled": False},
        subset(0.25, False),
    ),
    Row("round_robin", {"ratio": 0.25}),
    Row("round_robin", {"ratio": 0.25, "cut": "slices"}),
    Row("powersgd", {"rank": 1}),
    Row("dct_topk", {"chunk": 16, "k": 4}, seen="part"),
    Row("hadamard", {"chunk": 32}),
    Row(
        "hadamard",
        {
            "inner": compressors.blockwise(bits=4, block=16),
            "randomized": False,
            "chunk": 16,
        },
        seen="part",
    ),
    Row(
        "chain",
        {
            "sparsifier": compressors.topk(0.1),
            "quantizer": compressors.blockwise(bits=4),
        },
    ),
    Row(
        "chain",
        {
            "sparsifier": compressors.randk(0.5),
            "quantizer": compressors.qsgd(7, "max"),
        },
    ),
]
BUILT = [REGISTRY[row.factory](**row.arguments) for row in TABLE]
NAMES = [c.facts.name for c in BUILT]
ROWS = dict(zip(NAMES, TABLE, strict=True))
ALL = dict(zip(NAMES, BUILT, strict=True))


def _draws(c: compressors.Compressor) -> bool:
    """Return whether the compressor needs a random key."""
    try:
        jax.eval_shape(lambda x: c.compress(None, x, c.init(x)), jnp.zeros(64))
    except ValueError as error:
        assert c.facts.name in str(error) or "key" in str(error)
        return True
    return False


RANDOM = [name for name, c in ALL.items() if _draws(c)]
FIXED = [name for name in NAMES if name not in RANDOM]
COMPUTED = [name for name in NAMES if ROWS[name].squared_error is not None]
LINEAR = [name for name, c in ALL.items() if c.facts.linear]
every_row = pytest.mark.parametrize("name", NAMES)
# Tests that take long to compile use only one row per factory.
every_factory = pytest.mark.parametrize(
    "name", {row.factory: name for name, row in reversed(ROWS.items())}.values()
)

SHAPES = [*((d, jnp.float32) for d in (1, 7, 64, 257)), (2, jnp.bfloat16)]
KEY = jax.random.key(20260101)
D, MANY = 64, 256
fast_jit = functools.partial(  # these programs take longer to compile than to run
    jax.jit, compiler_options={"xla_backend_optimization_level": 0}
)
SLACK = 1 + 2e-5  # allows for float32 rounding of the decoded values


def there_and_back(name, x, key, state=None):
    c = ALL[name]
    payload, state = c.compress(key, x, c.init(x) if state is None else state)
    return payload, c.decompress(payload, x), state


@functools.cache
def compiled(name):
    """Compile one program that encodes and decodes vectors of all SHAPES."""

    @fast_jit
    def run(xs, key):
        return [there_and_back(name, x, key) for x in xs]

    return lambda xs, key=KEY: jax.device_get(run([jnp.asarray(x) for x in xs], key))


@functools.cache
def batched(name):
    """Encode and decode [MANY, D] vectors, each with its key."""
    run = fast_jit(jax.vmap(functools.partial(there_and_back, name)))
    return lambda x, keys: jax.device_get(run(jnp.asarray(x, jnp.float32), keys))


@functools.cache
def many_keys(seed: int = 0):
    return jax.random.split(jax.random.fold_in(KEY, seed), MANY)


def vectors(fill: Callable[[int], np.ndarray]) -> list[np.ndarray]:
    return [np.asarray(fill(d)).astype(dtype) for d, dtype in SHAPES]


def normal(seed: int) -> list[np.ndarray]:
    rng = np.random.default_rng(seed)
    return vectors(rng.standard_normal)


def bits(tree) -> list[bytes]:
    return [np.asarray(leaf).tobytes() for leaf in jax.tree.leaves(tree)]


def relative(decoded: np.ndarray, x: np.ndarray):
    error = np.float64(decoded) - np.float64(x)
    return (error**2).sum(-1) / (np.float64(x) ** 2).sum(-1)


def bound(name: str, d: int) -> float:
    """Return the stated bound on the expected relative squared error."""
    facts = ALL[name].facts
    return facts.omega(d) if facts.unbiased else 1 - facts.delta(d)


# --- the table, and the declared facts -----------------------------------------------


def test_every_compressor_is_in_the_test_table():
    assert {row.factory for row in TABLE} == set(REGISTRY)
    assert len(set(NAMES)) == len(TABLE)


def test_every_argument_of_a_factory_is_documented():
    for name, factory in REGISTRY.items():
        doc = factory.__doc__
        code = factory.__code__
        for argument in code.co_varnames[: code.co_argcount]:
            assert f"    {argument}: " in doc, (name, argument)
        for section in ("Returns:", "Example:"):
            assert section in doc, (name, section)
        assert name in ("identity", "cast", "minmax_uint8") or "References:" in doc


def test_every_factory_but_cast_has_defaults():
    for name in set(REGISTRY) - {"cast"}:
        assert REGISTRY[name]().facts.name.startswith(name)


# These compressors multiply matrices, and the order of the sums can vary.
MULTIPLIES = ("hadamard", "powersgd", "dct_topk")


@pytest.mark.quick
@pytest.mark.release_except("minmax_uint8")
@every_row
def test_compression_gives_the_same_results_in_simulation_and_on_devices(name):
    """Simulated workers and devices compress to the same bits.

    They could differ, because XLA divides by a scalar using its reciprocal.
    """
    c, x = ALL[name], jax.random.normal(KEY, (2, 5000))

    def there_and_back(x):
        payload, _ = c.compress(KEY, x, c.init(x))
        decoded = c.decompress(payload, x)
        return primitives.worker_local((payload, decoded, x - decoded), AXIS)

    found = []
    for workers in (Workers.simulate(2), Workers.devices(2)):
        run = workers.spmd(there_and_back, in_specs=workers.spec)
        found.append(jax.block_until_ready(run(x)))
    for a, b in zip(*map(jax.tree.leaves, found), strict=True):
        if ROWS[name].factory in MULTIPLIES:
            np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-5)
        else:
            np.testing.assert_array_equal(a, b)


@every_row
def test_every_compressor_states_its_error_bound_source_and_padding(name):
    facts = ALL[name].facts
    assert name.startswith(ROWS[name].factory)
    assert (facts.omega is not None) == facts.unbiased
    assert (facts.delta is not None) != facts.unbiased
    assert facts.source and facts.padding in ("zero", "edge")
    for d in (1, 2, 64, 257):
        assert bound(name, d) >= 0
        if facts.delta is not None:
            assert facts.delta(d) <= 1


@pytest.mark.release_except("blockwise(bits=4*")
@every_row
def test_stated_bytes_match_the_payload_for_many_lengths(name):
    c = ALL[name]

    def payload(x):
        return c.compress(KEY, x, c.init(x))[0]

    for d in (1, 3, 8, 17, 256, 257, 65537):
        for dtype in (jnp.float32, jnp.bfloat16)[: 1 + (d == 17)]:
            like = jax.ShapeDtypeStruct((d,), dtype)
            leaves = jax.tree.leaves(jax.eval_shape(payload, like))
            real = sum(leaf.size * leaf.dtype.itemsize for leaf in leaves)
            assert c.facts.payload_bytes(like) == real, d
            assert isinstance(c.facts.payload_bytes(like), int)


# --- properties of every compressor --------------------------------------------------


@pytest.mark.quick
@pytest.mark.release_except("qsgd(levels=4, norm=max, bucket=16)")
@every_row
def test_a_round_trip_keeps_shape_and_dtype_and_has_the_stated_bytes(name):
    c, xs = ALL[name], normal(0)
    for x, (payload, decoded, state) in zip(xs, compiled(name)(xs), strict=True):
        assert decoded.shape == x.shape and decoded.dtype == x.dtype
        assert np.isfinite(np.float32(decoded)).all()
        real = sum(leaf.nbytes for leaf in jax.tree.leaves(payload))
        assert c.facts.payload_bytes(x) == real
        like = jax.ShapeDtypeStruct(x.shape, x.dtype)
        fresh = jax.eval_shape(c.init, like)
        assert jax.tree.structure(state) == jax.tree.structure(fresh)
        for leaf, first in zip(*map(jax.tree.leaves, (state, fresh)), strict=True):
            assert (leaf.shape, leaf.dtype) == (first.shape, first.dtype)
        wire = {leaf.dtype.name for leaf in jax.tree.leaves(payload)}
        floats = {x.dtype.name} if name == "identity" else {"float32"}
        assert wire <= {"uint8", "uint16", "uint32", *floats}


@pytest.mark.release_except("sign(l1)")
@every_row
def test_zeros_decode_to_zeros(name):
    xs = vectors(np.zeros)
    for x, (_, decoded, state) in zip(xs, compiled(name)(xs), strict=True):
        np.testing.assert_array_equal(np.float32(decoded), np.float32(x))
        assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(state))


@pytest.mark.release_except("inf-mxfp4(rounding=nearest)")
@every_row
@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_a_non_finite_element_gives_a_non_finite_output(name, bad):
    seen = ROWS[name].seen
    for place in (0, 0.5, 1):
        xs = normal(1)
        for x in xs:
            x[int(place * (len(x) - 1))] = bad
        for x, (_, decoded, state) in zip(xs, compiled(name)(xs), strict=True):
            finite = np.isfinite(np.float32(decoded))
            where = int(place * (len(x) - 1))
            assert not finite.all()
            if seen == "all" and "powersgd" not in name or len(x) > 100:
                # Elements that randk and chain do not send decode to zero, as usual.
                spoilt = np.isnan(np.float32(decoded)) | (decoded == 0)
                assert spoilt.all() == (seen == "all")
            if seen != "all" or "rand" not in name and "round_robin" not in name:
                assert not finite[where]
            if seen == "element":
                assert finite.sum() == len(x) - 1
            assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(state))


@pytest.mark.release_except("topk(0.1)")
@every_row
def test_the_largest_and_subnormal_inputs_decode_to_finite_values(name):
    """Inputs at the dtype's extremes, including subnormals, decode to finite values."""
    for values in ((1, -1, 0.5, 0.75), (1, 1, 1, 1), (1, 1e-30, 0, -1)):
        for tiny in (False, True):
            xs = []
            for d, dtype in SHAPES:
                info = jnp.finfo(dtype)
                top = float(info.tiny) / 4 if tiny else float(info.max)
                xs.append((np.resize(values, d) * top).astype(dtype))
            for x, (_, decoded, _) in zip(xs, compiled(name)(xs), strict=True):
                if name == "cast(bfloat16)" and x.dtype == np.float32 and not tiny:
                    continue  # as documented, the cast overflows to infinity
                assert np.isfinite(np.float32(decoded)).all()


def assert_same(results, others):
    """Check that integer codes are equal, and decoded values equal up to rounding."""
    np.testing.assert_allclose(results[1], others[1], rtol=1e-5, atol=1e-6)
    for a, b in zip(*map(jax.tree.leaves, (results[0], others[0])), strict=True):
        if np.issubdtype(b.dtype, np.integer):
            np.testing.assert_array_equal(a, b)


@pytest.mark.release_except("table(bits=2)")
@every_row
def test_batched_compression_matches_compressing_each_vector(name):
    x = np.float32(np.random.default_rng(2).standard_normal((MANY, D)))
    results = batched(name)(x, many_keys())
    for i in (0, MANY - 1):
        xs = [x[i] if len(v) == D else v for v in normal(3)]
        (alone,) = (r for r in compiled(name)(xs, many_keys()[i]) if r[1].shape == (D,))
        assert_same(alone, jax.tree.map(lambda a, i=i: a[i], results))


@pytest.mark.release_except("topk")
@pytest.mark.parametrize(
    "factory",
    ["blockwise", "qsgd", "natural", "sign", "topk", "randk", "powersgd", "dct_topk"],
)
def test_eager_and_compiled_compression_agree(factory):
    """Test one compressor per family, because eager mode compiles every operation."""
    name = next(name for name, row in ROWS.items() if row.factory == factory)
    x = np.float32(np.random.default_rng(3).standard_normal(257))
    xs = [x if len(v) == 257 else v for v in normal(3)]
    (result,) = (r for r in compiled(name)(xs) if r[1].shape == (257,))
    assert_same(result, there_and_back(name, jnp.asarray(x), KEY))


@pytest.mark.release_except("qsgd(levels=2, norm=l2, bucket=None)")
@every_row
def test_random_draws_depend_only_on_the_key(name):
    x = np.float32(np.random.default_rng(4).standard_normal(D))
    x = np.broadcast_to(x, (MANY, D))
    first, second = batched(name)(x, many_keys()), batched(name)(x, many_keys())
    assert bits(first) == bits(second)
    different = len(
        {tuple(bits([a[i] for a in jax.tree.leaves(first[0])])) for i in range(MANY)}
    )
    assert different > MANY // 2 if name in RANDOM else different == 1


@pytest.mark.release
@pytest.mark.parametrize("name", RANDOM)
def test_random_compressors_refuse_a_missing_prng_key(name):
    c, x = ALL[name], jnp.ones(8)
    with pytest.raises(ValueError, match="it draws random numbers, and key is None"):
        c.compress(None, x, c.init(x))


def test_exactly_the_expected_compressors_are_random():
    prefixes = ("qsgd", "terngrad", "natural", "randk")
    for name in NAMES:
        draws = name.startswith(prefixes) or "stochastic" in name
        draws |= "randomized=True" in name or "chain(randk" in name
        assert (name in RANDOM) == draws


# --- constants -----------------------------------------------------------------------


def inputs(rng, count: int, d: int) -> np.ndarray:
    """Vectors of several kinds, scales and sparsities."""
    x = rng.standard_normal((count, d))
    x[1::5] *= rng.random((len(x[1::5]), d)) < 0.2
    x[2::5] = x[2::5] ** 3
    x[3::5] = np.sign(x[3::5]) * rng.choice([1, 1, 0.01], (len(x[3::5]), d))
    x[4::5] += 3
    x[:, 0] += np.abs(x).max(axis=1) == 0
    return x


def climb(measure, x, rng, steps: int, keep=lambda x: x) -> float:
    """Maximize `measure` by random hill climbing; return the largest value found."""
    x = keep(x)
    best = measure(x)
    for step in range(steps):
        size = 10.0 ** -(step % 4)
        moves = rng.standard_normal(x.shape) * size
        moves *= rng.random(x.shape) < (1.0, 0.3)[step % 2]
        moved = keep(x * (1 + moves) + moves * (step % 3 == 0) * np.abs(x).max())
        value = measure(moved)
        better = value > best
        x[better], best = moved[better], np.maximum(best, value)
    return float(best.max())


def expected(name, x) -> np.ndarray:
    return ROWS[name].squared_error(x).sum(-1) / (x**2).sum(-1)


@pytest.mark.quick
@pytest.mark.release_except("7-*")
@pytest.mark.parametrize("name", COMPUTED)
@pytest.mark.parametrize("d", [1, 2, 3, 7, 16, 33])
def test_expected_error_never_exceeds_the_stated_bound(name, d):
    rng = np.random.default_rng(5)
    x = inputs(rng, 300, d)
    assert expected(name, x).max() <= bound(name, d) * (1 + 1e-9) + 1e-15
    found = climb(functools.partial(expected, name), x[:40], rng, 400)
    assert found <= bound(name, d) * (1 + 1e-9) + 1e-15
    if "clip=1.5" not in name and ALL[name].facts.attained(d) is not None:
        assert found >= 0.7 * bound(name, d)


@pytest.mark.release
@pytest.mark.parametrize(
    "name", [n for n in FIXED if "the mean over" not in ALL[n].facts.assumes]
)
def test_error_never_exceeds_the_stated_bound(name):
    rng = np.random.default_rng(6)
    keys = many_keys()

    # Keep x in the range for which the bounds of cast and minmax_uint8 hold.
    def keep(x):
        x = np.where(np.abs(x) < 1e-3, 0, np.clip(x, -1e3, 1e3))
        x[:, 0] += np.abs(x).max(axis=1) == 0
        return np.float32(x)

    def measure(x):
        return relative(batched(name)(x, keys)[1], x)

    found = climb(measure, inputs(rng, MANY, D), rng, 60, keep)
    assert found <= bound(name, D) * SLACK + 1e-10


@pytest.mark.parametrize("name", ["hadamard(sign(l1), randomized=True, chunk=32)"])
def test_every_draw_of_a_rotation_stays_below_the_stated_bound(name):
    x = inputs(np.random.default_rng(7), MANY, D)
    measured = relative(batched(name)(x, many_keys())[1], np.float32(x))
    assert measured.max() <= bound(name, D) * SLACK


@pytest.mark.release
@every_row
def test_worst_case_vectors_reach_the_stated_bound(name):
    facts = ALL[name].facts
    give = facts.attained or (lambda d: None)
    attaining = {d: x for d in (1, 2, 7, 16, D, 257) if (x := give(d)) is not None}
    assert all(x.shape == (d,) for d, x in attaining.items())
    without = ("identity", "cast", "minmax", "nvfp4", "chain", "terngrad(clip=1")
    assert bool(attaining) != (name.startswith(without) or "randomized=True" in name)
    if name in COMPUTED:
        for d, x in attaining.items():
            limit = bound(name, d)
            assert expected(name, x * 1.0) == pytest.approx(limit, rel=1e-6, abs=1e-12)
    else:
        xs = vectors(lambda d: attaining.get(d, np.ones(d)))
        for x, (_, decoded, _) in zip(xs, compiled(name)(xs), strict=True):
            if (d := len(x)) not in attaining or x.dtype != np.float32:
                continue
            limit = bound(name, d)
            rounding = 1e-6 * math.sqrt(limit) + 1e-12  # in the decoded values
            measured = relative(decoded, x)
            assert measured == pytest.approx(limit, rel=1e-6, abs=rounding)


@pytest.mark.release_except("randk(0.25, mask=private, scaled=False)")
@pytest.mark.parametrize("name", [n for n in RANDOM if n in COMPUTED])
def test_random_compressors_have_the_analytic_mean_and_variance(name):
    """A z-test of each element's mean and squared error over 6144 draws."""
    rng = np.random.default_rng(8)
    x = np.float32(rng.standard_normal(D) * np.exp(rng.standard_normal(D)))
    x[:3] = 0, 0.5, -0.25
    rounds = [
        batched(name)(np.broadcast_to(x, (MANY, D)), many_keys(i))[1] for i in range(24)
    ]
    error = np.concatenate(rounds).astype(float) - x
    variance = ROWS[name].squared_error(np.float64(x))
    draws, scale = len(error), np.abs(x).max()
    # Use Bernstein's inequality, because the mean error of an element that is rarely
    # rounded up is not normally distributed.
    step = np.linalg.norm(x)
    allowed = 6 * np.sqrt(variance / draws) + 12 * step / draws + 1e-6 * scale
    if ALL[name].facts.unbiased:
        assert (np.abs(error.mean(0)) <= allowed).all()
    total = (error**2).sum(1)
    assert abs(total.mean() - variance.sum()) <= 5 * total.std() / draws**0.5 + 1e-6
    each = error**2
    allowed = 5 * each.std(0) / draws**0.5 + 1e-3 * variance + 1e-9 * scale**2
    often = variance > 0.05 * scale**2
    assert (np.abs(each.mean(0) - variance) <= allowed)[often].all()


def test_a_random_chain_is_unbiased_and_within_its_bound():
    """A chain is unbiased, and E|C(x) - x|^2 is within the bound of its two parts."""
    (name,) = [n for n in RANDOM if n.startswith("chain")]
    x = np.float32(np.random.default_rng(9).standard_normal(D))
    x = np.broadcast_to(x, (MANY, D))
    decoded = np.concatenate([batched(name)(x, many_keys(i))[1] for i in range(16)])
    error = np.float64(decoded) - x[0]
    assert (np.abs(error.mean(0)) <= 5 * error.std(0) / len(error) ** 0.5).all()
    total = (error**2).sum(1)
    limit = bound(name, D) * (np.float64(x[0]) ** 2).sum()
    assert total.mean() <= limit + 5 * total.std() / len(total) ** 0.5


# --- in primitives -------------------------------------------------------------------

WORKERS = 4


@pytest.mark.quick
@pytest.mark.release_except("blockwise(bits=8, block=32, rounding=nearest, *")
@every_factory
def test_error_feedback_telescopes_in_primitives(name):
    """The sent values plus the residuals add up to the inputs, so nothing is lost."""
    c, d = ALL[name], 37
    stateless = not jax.tree.leaves(jax.eval_shape(c.init, jnp.zeros(d)))

    @fast_jit
    @functools.partial(jax.vmap, axis_name=AXIS, in_axes=(0, 0, 0, 0, None, None))
    def step(x, error, errors, state, key, t):
        key = jax.random.fold_in(key, t)
        gathered = primitives.gather_mean(
            x, c, error, axis_name=AXIS, key=key, state=state
        )
        if not stateless:
            return gathered, (x, errors)
        return gathered, primitives.c_lp_s(x, c, errors, axis_name=AXIS, key=key)

    rng = np.random.default_rng(10)
    error = jnp.zeros((WORKERS, d))
    errors = primitives.Errors(error, error)
    state = jax.vmap(c.init)(jnp.zeros((WORKERS, d)))
    given, gathered, reduced = np.zeros(d), np.zeros(d), np.zeros(d)
    for t in range(3):
        x = np.float32(rng.standard_normal((WORKERS, d)))
        (g, error, state), (r, errors) = step(x, error, errors, state, KEY, t)
        np.testing.assert_array_equal(g, np.broadcast_to(g[:1], g.shape))
        given, gathered, reduced = given + x.mean(0), gathered + g[0], reduced + r[0]
    scale = 1e-5 * (1 + np.abs(gathered).max() + np.abs(np.asarray(error)).max())
    kept = np.asarray(error, np.float64).mean(0)
    np.testing.assert_allclose(gathered + kept, given, atol=scale)
    if stateless:
        np.testing.assert_array_equal(r, np.broadcast_to(r[:1], r.shape))
        owner = np.asarray(errors.owner, np.float64)
        kept = np.asarray(errors.worker, np.float64).mean(0) + owner.sum(0)
        scale = 1e-5 * (1 + np.abs(reduced).max() + np.abs(kept).max())
        np.testing.assert_allclose(reduced + kept, given, atol=scale)


@pytest.mark.release_except("topk(0.1)")
@every_factory
def test_results_have_the_right_varying_types_inside_shard_map(name):
    """JAX types the mean as replicated, and the errors and states as per-worker."""
    c = ALL[name]

    def exchange(x):
        state = primitives.worker_local(c.init(x), AXIS)
        return primitives.gather_mean(
            x, c, x, axis_name=AXIS, key=jax.random.key(0), state=state
        )

    x = jnp.zeros((4, 37))
    specs = Workers.devices(4).specs(exchange, x, in_specs=P(AXIS))
    assert specs[0] == P() and specs[1] == P(AXIS)
    assert all(spec == P(AXIS) for spec in jax.tree.leaves(specs[2]))


@pytest.mark.release_except("round_robin(0.25, slices)")
@pytest.mark.parametrize("name", LINEAR)
def test_payloads_of_linear_compressors_can_be_summed(name):
    c = ALL[name]
    x = jnp.asarray(np.random.default_rng(11).standard_normal((5, D)), jnp.float32)

    @fast_jit
    def run(x):
        payloads = jax.vmap(lambda v: c.compress(KEY, v, c.init(v))[0])(x)
        decode = functools.partial(c.decompress, like=x[0])
        combine = [jnp.mean, jnp.sum]
        whole = [decode(jax.tree.map(lambda p: f(p, 0), payloads)) for f in combine]  # noqa: B023
        return whole, [f(jax.vmap(decode)(payloads), 0) for f in combine]

    whole, parts = run(x)
    for a, b in zip(whole, parts, strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-5)
        assert float(jnp.abs(a).max()) > 0


def test_exactly_the_expected_compressors_are_linear():
    linear = {"identity", "randk(0.25", "round_robin(0.25"}
    assert {name.partition(",")[0] for name in LINEAR} == linear


@pytest.mark.release_except("strides")
@pytest.mark.parametrize("cut", ["strides", "slices"])
def test_round_robin_sends_every_element_once_per_round(cut):
    c = compressors.round_robin(0.1, cut)

    @fast_jit
    def messages(x):
        def send(state, _):
            payload, state = c.compress(None, x, state)
            return state, c.decompress(payload, x)

        return jax.lax.scan(send, c.init(x), length=20)[1]

    for d, turns in ((5000, 10), (257, 10), (3, 3)):
        x = np.random.default_rng(d).standard_normal(d).astype("f4")
        sent = np.asarray(messages(x))
        for start in (0, 1, 7):
            round_ = sent[start : start + turns]
            assert ((round_ != 0).sum(0) == 1).all()
            np.testing.assert_array_equal(round_.sum(0), x)
        assert ((sent[:turns] - x) ** 2).sum() / (x**2).sum() == pytest.approx(
            turns * (1 - c.facts.delta(d)), rel=1e-5
        )


# --- packing -------------------------------------------------------------------------

ALPHABETS = [*range(2, 18), 31, 32, 33, 64, 65, 127, 128, 129, 255, 256, 257, 65535]


@pytest.mark.release
def test_packed_codes_round_trip():
    counts = (1, 9, 40)
    rng = np.random.default_rng(12)
    codes = {
        (a, n): np.append(rng.integers(0, a, n - 1), a - 1).astype(np.uint16)
        for a, n in itertools.product(ALPHABETS, counts)
    }

    @fast_jit
    def run(codes):
        packed = {(a, n): packing.pack(v, a) for (a, n), v in codes.items()}
        return packed, {(a, n): packing.unpack(p, a, n) for (a, n), p in packed.items()}

    packed, back = run(codes)
    for (a, n), v in codes.items():
        np.testing.assert_array_equal(back[a, n], v)
        assert packed[a, n].nbytes == packing.packed_bytes(a, n)
        assert packed[a, n].dtype == (np.uint8 if a <= 2**15 else np.uint16)


def test_packed_codes_use_the_expected_number_of_bits():
    """A code takes at most ceil(log2(alphabet)) bits.

    It takes 8/5 bits for an alphabet of 3, and 8/3 bits for an alphabet of 5 or 6.
    """
    for alphabet in range(2, 257):
        whole = (alphabet - 1).bit_length()
        each = 8 * packing.packed_bytes(alphabet, 120_000) / 120_000
        assert each == {3: 1.6, 5: 8 / 3, 6: 8 / 3}.get(alphabet, whole)


# --- each family ---------------------------------------------------------------------


def run(c, x, key=KEY):
    @fast_jit
    def both(x, key):
        payload, _ = c.compress(key, x, c.init(x))
        return payload, c.decompress(payload, x)

    return jax.device_get(both(jnp.asarray(x), key))


def test_blockwise_is_exact_on_its_grid_and_at_the_ends():
    x = np.float32([0, 1, 2, 3, -4, 5, 2, -1, 7, 7, 7])
    payload, decoded = run(compressors.blockwise(bits=2, block=4, keep_zero=False), x)
    np.testing.assert_array_equal(decoded, x)
    np.testing.assert_array_equal(payload.ranges, [[0, 3], [-4, 5], [7, 7]])


def test_blockwise_handles_large_offsets_and_ranges_that_overflow():
    for values in ([1000, 1000.001, 1000.0005], [-3.4e38, 3.4e38, 1e38], [1e30] * 3):
        x = np.float32(values)
        _, decoded = run(compressors.blockwise(bits=8, keep_zero=False), x)
        step = (float(x.max()) - float(x.min())) / 255
        error = np.abs(np.float64(decoded) - np.float64(x)).max()
        assert error <= 0.51 * step + np.spacing(np.abs(x).max())


def test_qsgd_gives_a_worst_case_vector_whenever_one_exists():
    for levels, d in itertools.product((1, 2, 3, 5), range(1, 101)):
        c = compressors.qsgd(levels)
        x = c.facts.attained(d)
        possible = d >= 4 * levels**2 or (4 * levels**2 - d) % 8 == 0
        assert (x is not None) == possible
        if x is not None:
            v = variances.dithering(x * 1.0, variances.equidistant(levels), "l2")
            assert v.sum() / (x**2).sum() == pytest.approx(c.facts.omega(d), rel=1e-9)


def test_qsgd_bounds_are_at_most_those_of_the_paper():
    for levels, d in itertools.product((1, 2, 4, 16), (1, 4, 64, 1000, 10**6)):
        omega = compressors.qsgd(levels).facts.omega(d)
        assert omega <= min(d / levels**2, math.sqrt(d) / levels)
    omega = compressors.qsgd(1, "max").facts.omega
    assert [omega(64), compressors.qsgd(4, "max").facts.omega(256)] == pytest.approx(
        [3.5, 1.558], abs=5e-4
    )
    for d in (1, 2, 64, 10**6):
        assert compressors.terngrad().facts.omega(d) == pytest.approx(
            (math.sqrt(d) - 1) / 2
        )


@pytest.mark.release_except("2-l2-5")
@pytest.mark.parametrize("levels", [1, 2, 3, 5, 8])
@pytest.mark.parametrize("norm", ["l2", "max"])
@pytest.mark.parametrize("d", [1, 2, 3, 5, 20, 60])
def test_natural_dithering_bounds_are_tight(levels, norm, d):
    """Hill climbing from many starts gets close to omega, but never exceeds it."""
    facts = compressors.natural_dithering(levels, norm).facts
    grid = variances.binary(levels)

    def measure(x):
        return variances.dithering(x, grid, norm).sum(-1) / (x**2).sum(-1)

    rng = np.random.default_rng(13)
    starts = rng.choice(2.0 ** np.arange(-levels, 1), (60, d)) * 1.3
    starts[0] = 1
    found = climb(measure, starts * rng.uniform(0.9, 1.1, starts.shape), rng, 300)
    assert found <= facts.omega(d) * (1 + 1e-9) + 1e-15
    assert found >= 0.85 * facts.omega(d)
    x = facts.attained(d)
    if x is not None:
        assert measure(x) == pytest.approx(facts.omega(d), rel=1e-9, abs=1e-12)


def test_natural_keeps_powers_of_two_and_rounds_to_neighbours():
    powers = np.float32([2.0**-126, -(2.0**-20), 0.5, 1, -2, 2.0**127, 0])
    _, decoded = run(compressors.natural(), powers)
    np.testing.assert_array_equal(decoded, powers)
    x = np.float32(np.random.default_rng(14).standard_normal(500))
    payload, decoded = run(compressors.natural(), x)
    low = 2.0 ** np.floor(np.log2(np.abs(x)))
    assert np.isin(np.abs(decoded) / low, (1, 2)).all()
    np.testing.assert_array_equal(np.sign(decoded), np.sign(x))
    assert payload.exponents.nbytes + payload.signs.nbytes == 500 + 63


def test_natural_rounds_subnormals_without_bias():
    x = np.full(20000, 2.0**-128, np.float32)  # a quarter of the least normal number
    payload, _ = run(compressors.natural(), x)
    share = payload.exponents.mean()
    assert abs(share - 0.25) <= 5 * math.sqrt(0.25 * 0.75 / len(x))


@pytest.mark.quick
def test_decoded_values_beyond_the_dtype_saturate():
    x = np.full(64, 60000, np.float16)
    for c in (compressors.natural(), compressors.qsgd(1), compressors.randk(0.1)):
        _, decoded = run(c, x)
        assert decoded.dtype == np.float16
        assert set(np.float32(decoded)) <= {0.0, 32768.0, 65504.0}


def test_an_l2_norm_beyond_float32_still_decodes():
    x = np.float32(np.resize([3e38, -2e38], 64))  # its norm is 2e39
    _, decoded = run(compressors.qsgd(1000), x)
    step = np.linalg.norm(np.float64(x)) / 1000
    assert np.abs(np.float64(decoded) - np.float64(x)).max() <= step * 1.001


def test_terngrad_does_not_clip_equal_elements():
    for x in (np.float32([3]), np.full(9, -2, np.float32)):
        _, decoded = run(compressors.terngrad(clip=2.5), x)
        np.testing.assert_array_equal(decoded, x)


def test_sign_compression_error_matches_its_closed_form():
    x = np.random.default_rng(15).standard_normal(200).astype(np.float32)
    wide = np.float64(x)
    l1, l2, d = np.abs(wide).sum(), np.linalg.norm(wide), len(x)
    cases = {"l1": 1 - l1**2 / (d * l2**2), "l2": 2 * (1 - l1 / (math.sqrt(d) * l2))}
    for scale, error in cases.items():
        _, decoded = run(compressors.sign(scale), x)
        assert relative(decoded, x) == pytest.approx(error, rel=1e-5)


def test_sign_of_zero_is_positive():
    _, decoded = run(compressors.sign(), np.float32([0.0, -0.0, 6, -6]))
    np.testing.assert_array_equal(decoded, [3, 3, 3, -3])


@pytest.mark.parametrize("ratio, d, k", [(0.1, 30, 3), (0.01, 5, 1), (1.0, 6, 6)])
def test_topk_keeps_the_k_elements_of_largest_magnitude(ratio, d, k):
    x = np.float32(np.random.default_rng(16).permutation(np.arange(1, d + 1)))
    x[::2] *= -1
    payload, decoded = run(compressors.topk(ratio), x)
    np.testing.assert_array_equal(decoded, np.where(np.abs(x) > d - k, x, 0))
    assert len(payload.values) == k


@pytest.mark.parametrize(
    "d, dtype", [(256, "uint8"), (257, "uint16"), (65536, "uint16"), (65537, "uint32")]
)
def test_indices_use_the_narrowest_dtype(d, dtype):
    x = jax.ShapeDtypeStruct((d,), jnp.float32)
    for c in (compressors.topk(), compressors.threshold()):
        payload, _ = jax.eval_shape(lambda v, c=c: c.compress(None, v, ()), x)
        assert payload.indices.dtype == dtype
    block = compressors.block_topk(0.01, block=256)
    payload, _ = jax.eval_shape(lambda v: block.compress(None, v, ()), x)
    assert payload.indices.dtype == "uint8"


def test_the_largest_index_of_each_index_dtype_round_trips():
    for d in (256, 65536):
        x = np.zeros(d, np.float32)
        x[-1] = 1
        _, decoded = run(compressors.topk(1 / d), x)
        np.testing.assert_array_equal(decoded, x)


def test_threshold_sends_only_large_elements_up_to_its_capacity():
    c = compressors.threshold(1.0, capacity_ratio=0.5)
    _, decoded = run(c, np.float32([5, -1, 0.99, 0, -0.5, 0.3]))
    np.testing.assert_array_equal(decoded, [5, -1, 0, 0, 0, 0])
    _, decoded = run(c, np.float32([5, -1, 4, 3, -2, 6]))  # three of six fit
    np.testing.assert_array_equal(decoded, [5, 0, 4, 0, 0, 6])


def test_randk_selects_elements_uniformly():
    """Count how often each element and pair is kept in 4000 draws of 5 out of 12."""
    c = compressors.randk(5 / 12, scaled=False)
    keys = jax.random.split(KEY, 4000)
    keep = fast_jit(jax.vmap(lambda k: c.decompress(c.compress(k, one, ())[0], one)))
    one = jnp.ones(12)
    kept = np.asarray(keep(keys))
    np.testing.assert_array_equal(kept.sum(1), 5)
    single = 5 / 12
    pair = single * 4 / 11
    both = kept.T @ kept / len(kept)
    wanted = np.where(np.eye(12), single, pair)
    assert np.abs(both - wanted).max() <= 5 * math.sqrt(0.25 / len(kept))


def test_randk_payloads_summed_over_many_workers_still_decode():
    c = compressors.randk(0.25)
    payload, decoded = run(c, np.ones(40, np.float32))
    for workers in (3, 1000, 65536):
        summed = jax.tree.map(lambda p, n=workers: p * np.float32(n), payload)
        back = c.decompress(summed, jnp.ones(40)) / workers
        np.testing.assert_allclose(back, decoded, rtol=1e-6)


def test_randk_sends_no_indices():
    like = jnp.zeros(1000)
    for mask, seed in (("shared", 20), ("private", 8)):
        facts = compressors.randk(0.1, mask).facts
        assert facts.payload_bytes(like) == 400 + seed
        assert facts.linear == (mask == "shared")


def test_workers_share_a_mask_under_linear_mean_but_not_under_gather_mean():
    c, x = compressors.randk(0.25, scaled=False), jnp.ones((4, 64))

    @functools.partial(jax.vmap, axis_name=AXIS)
    def both(x):
        args = {"axis_name": AXIS, "key": KEY}
        linear, _, _ = primitives.linear_mean(x, c, **args)
        return linear, primitives.gather_mean(x, c, **args)[0]

    linear, gathered = fast_jit(both)(x)
    # Each element was sent by all workers or by none.
    assert set(np.asarray(linear[0])) == {0.0, 1.0}
    assert len(set(np.asarray(gathered[0]))) > 2


def low_rank(rng, rows, columns, rank):
    return rng.standard_normal((rows, rank)) @ rng.standard_normal((rank, columns))


def test_powersgd_is_exact_for_low_rank_and_for_small_vectors():
    rng = np.random.default_rng(17)
    x = np.float32(low_rank(rng, 16, 16, 3).reshape(-1))
    _, decoded = run(compressors.powersgd(3), x)
    np.testing.assert_allclose(decoded, x, atol=1e-4)
    c = compressors.powersgd(2)
    for d in (1, 5, 12):
        x = np.float32(rng.standard_normal(d))
        np.testing.assert_array_equal(run(c, x)[1], x)
        assert c.facts.delta(d) == 1 and c.facts.payload_bytes(x) == 4 * d


def test_powersgd_is_an_orthogonal_projection():
    """|M - C(M)|^2 = |M|^2 - |P^T M|^2 for the matrix M and its left factor P."""
    x = np.float32(np.random.default_rng(18).standard_normal(306))
    payload, decoded = run(compressors.powersgd(2), x)
    matrix = np.float64(x).reshape(17, 18)
    left = np.float64(payload.left)
    np.testing.assert_allclose(left.T @ left, np.eye(2), atol=1e-6)
    projected = left @ (left.T @ matrix)
    np.testing.assert_allclose(decoded, projected.reshape(-1), atol=1e-5)
    error = ((np.float64(decoded) - x) ** 2).sum()
    pythagoras = (matrix**2).sum() - ((left.T @ matrix) ** 2).sum()
    assert error == pytest.approx(pythagoras, rel=1e-5)


def test_powersgd_bound_holds_on_average_over_initial_states():
    """The error bound holds on average over the initial factor Q.

    If all singular values are equal, it holds for every Q.
    """
    c, d = compressors.powersgd(1), 64
    states = jax.random.normal(KEY, (2000, 8, 1))

    @fast_jit
    def error(x):
        decode = lambda q: c.decompress(c.compress(None, x, q)[0], x)  # noqa: E731
        return ((jax.vmap(decode)(states) - x[None]) ** 2).sum(1) / (x**2).sum()

    limit = 1 - c.facts.delta(d)
    rng = np.random.default_rng(19)
    for scales in (np.ones(8), 2.0 ** -np.arange(8), np.r_[1, 1, np.zeros(6)]):
        u, _, v = np.linalg.svd(rng.standard_normal((8, 8)))
        measured = np.asarray(error(jnp.float32((u * scales) @ v).reshape(-1)))
        noise = 5 * measured.std() / len(measured) ** 0.5
        assert measured.mean() <= limit + noise + 1e-6
        if scales.min() == 1:
            np.testing.assert_allclose(measured, limit, rtol=1e-5)


def test_powersgd_warm_start_converges_at_the_squared_singular_value_ratio():
    rng = np.random.default_rng(20)
    u, _, v = np.linalg.svd(rng.standard_normal((8, 8)))
    sigma = np.array([1, 0.7, *[0.1] * 6])
    x = jnp.float32((u * sigma) @ v).reshape(-1)
    c = compressors.powersgd(1)
    compress = fast_jit(lambda q: c.compress(None, x, q))
    state, tangents = c.init(x), []
    for _ in range(8):
        payload, state = compress(state)
        cosine = abs(float(u[:, 0] @ np.float64(payload.left)[:, 0]))
        tangents.append(math.tan(math.acos(min(cosine, 1))))
    assert tangents[7] / tangents[6] == pytest.approx(0.7**2, rel=0.01)
    np.testing.assert_allclose(np.linalg.norm(state, axis=0), 1, rtol=1e-6)


def test_powersgd_state_is_unchanged_by_zero_or_non_finite_input():
    c, x = compressors.powersgd(2), jnp.ones(100)
    state = c.init(x)
    compress = fast_jit(lambda x: c.compress(None, x, state))
    for bad in (jnp.zeros(100), x.at[3].set(jnp.nan), x.at[99].set(jnp.inf)):
        _, after = compress(bad)
        np.testing.assert_array_equal(after, state)


@pytest.mark.parametrize("size", [1, 2, 16, 63, 64])
def test_dct_equals_scipy(size):
    x = np.random.default_rng(21).standard_normal(size)
    np.testing.assert_allclose(
        dct_matrix(size) @ x, scipy.fft.dct(x, norm="ortho"), atol=1e-5
    )


def test_dct_topk_of_a_cosine_is_exact():
    j = np.arange(32)
    x = np.float32(3 * np.cos(np.pi * 5 * (2 * j + 1) / 64) - 1)
    _, decoded = run(compressors.dct_topk(chunk=32, k=2), x)
    np.testing.assert_allclose(decoded, x, atol=1e-5)


@pytest.mark.parametrize("size", [1, 16, 1024])
def test_the_rotation_is_sylvesters_hadamard_matrix(size):
    """With identity() as the inner compressor, the payload is H x / sqrt(size).

    H is Sylvester's Hadamard matrix.
    """
    c = compressors.hadamard(compressors.identity(), randomized=False)
    x = np.random.default_rng(22).standard_normal(size).astype(np.float32)
    payload, decoded = run(c, x)
    matrix = scipy.linalg.hadamard(size) if size > 1 else np.ones((1, 1))
    np.testing.assert_allclose(payload.inner, matrix @ x / math.sqrt(size), atol=1e-4)
    np.testing.assert_allclose(decoded, x, atol=1e-5)


def test_a_random_rotation_reduces_the_sign_error_of_spiky_vectors():
    """sign() keeps 1/d of a one-hot vector's energy; after a rotation, nearly all."""
    heavy = np.random.default_rng(23).standard_normal(256) ** 5
    x = np.float32([np.eye(1, 256, 5)[0], heavy])
    plain, turned = compressors.sign(), compressors.hadamard()

    @fast_jit
    @jax.vmap
    def both(x):
        codes = [c.compress(KEY, x, c.init(x))[0] for c in (plain, turned)]
        return plain.decompress(codes[0], x), turned.decompress(codes[1], x)

    before, after = (relative(decoded, x) for decoded in both(jnp.asarray(x)))
    assert before[0] > 0.99 and after[0] < 1e-5
    # For a Gaussian vector, the relative error is 1 - 2/pi = 0.363.
    assert after[1] < 0.5 < before[1]


def test_the_bounds_of_a_chain_follow_from_its_parts():
    exact = compressors.topk(0.5).facts.delta(64)
    for bits_, d in ((8, 64), (2, 64), (2, 8)):
        inner = compressors.blockwise(bits=bits_, block=64, keep_zero=False)
        facts = compressors.chain(compressors.topk(0.5), inner).facts
        left = inner.facts.delta(d // 2)
        assert facts.delta(d) == pytest.approx(exact * left if left > 0 else left)
    unbiased = compressors.chain(compressors.randk(0.5), compressors.natural()).facts
    assert unbiased.omega(64) == pytest.approx(2 * 9 / 8 - 1)
    neither = compressors.chain(compressors.randk(0.5), compressors.sign()).facts
    assert neither.omega is None and neither.delta is None and not neither.unbiased


def test_a_chain_keeps_the_state_of_its_compressors():
    c = compressors.chain(compressors.topk(1.0), compressors.powersgd(1))
    x = jnp.arange(1.0, 65.0)
    state = c.init(x)
    assert len(jax.tree.leaves(state)) == 1
    payload, after = fast_jit(lambda x: c.compress(None, x, state))(x)
    assert jax.tree.structure(after) == jax.tree.structure(state)
    assert float(jnp.abs(after[1] - state[1]).max()) > 0
    assert set(payload.rest._fields) == {"values", "indices"}


# --- refusals ------------------------------------------------------------------------

REFUSED = [
    ("blockwise", {"bits": 1}, r"bits must be an integer in \[2, 8\], got 1.*sign"),
    ("blockwise", {"bits": 9}, "got 9"),
    ("blockwise", {"bits": 4.0}, "got 4.0"),
    ("blockwise", {"bits": True}, "got True"),
    ("blockwise", {"keep_zero": "no"}, "keep_zero must be True or False; got 'no'"),
    ("blockwise", {"block": 1}, "block must be an integer in"),
    ("blockwise", {"rounding": "up"}, "one of 'nearest', 'stochastic'; got 'up'"),
    ("qsgd", {"levels": 0}, r"levels must be an integer in \[1, 32767\], got 0"),
    ("qsgd", {"levels": 32768}, "got 32768"),
    ("qsgd", {"norm": "l1"}, "norm must be one of 'l2', 'max'; got 'l1'"),
    ("qsgd", {"bucket": 0}, "bucket must be an integer in"),
    ("terngrad", {"clip": 0.0}, r"clip must be in \(0, inf\), got 0.0"),
    ("terngrad", {"clip": float("nan")}, "got nan"),
    ("terngrad", {"clip": float("inf")}, "got inf"),
    ("natural_dithering", {"levels": 127}, r"integer in \[1, 126\], got 127"),
    ("natural_dithering", {"norm": 2}, "norm must be one of"),
    ("sign", {"scale": "max"}, "scale must be one of 'l1', 'l2'; got 'max'"),
    ("topk", {"ratio": 1.5}, r"ratio must be in \(0, 1\], got 1.5"),
    ("topk", {"ratio": 0}, "got 0"),
    ("topk", {"ratio": "all"}, "got 'all'"),
    ("block_topk", {"ratio": -0.1}, "got -0.1"),
    ("block_topk", {"block": 0}, "block must be an integer"),
    ("threshold", {"value": 0.0}, r"value must be in \(0, inf\).*topk"),
    ("threshold", {"capacity_ratio": 2}, "capacity_ratio must be in"),
    ("randk", {"ratio": 0.0}, r"ratio must be in \(0, 1\], got 0.0"),
    ("randk", {"mask": "common"}, "mask must be one of 'shared', 'private'"),
    ("randk", {"scaled": 1}, "scaled must be True or False, got 1"),
    ("powersgd", {"rank": 0}, r"rank must be an integer in \[1, 4096\], got 0"),
    ("powersgd", {"seed": -1}, "seed must be an integer in"),
    ("dct_topk", {"chunk": 5000}, r"chunk must be an integer in \[1, 4096\]"),
    ("dct_topk", {"chunk": 8, "k": 9}, r"k must be an integer in \[1, 8\], got 9"),
    ("hadamard", {"chunk": 48}, "must be a power of two, got 48. The next one is 64"),
    ("hadamard", {"inner": "sign"}, "inner must be a Compressor, got 'sign'"),
    ("hadamard", {"randomized": 1}, "randomized must be True or False, got 1"),
    ("chain", {"sparsifier": compressors.topk}, "sparsifier must be a Compressor"),
    ("chain", {"quantizer": None}, "quantizer must be a Compressor, got None"),
    ("chain", {"sparsifier": compressors.sign()}, r"payload of sign\(l1\) has no val"),
    ("chain", {"sparsifier": compressors.chain()}, "has no values to quantize"),
]


@pytest.mark.parametrize("name, arguments, message", REFUSED)
def test_arguments_out_of_range_are_refused(name, arguments, message):
    with pytest.raises(ValueError, match=f"^{name}: .*{message}"):
        REGISTRY[name](**arguments)
