"""`bytegrad(block=)` has a range per block, keeps zeros, and has no key."""

import jax
import numpy as np
import optax
import pytest
from exchanging import compile_for, put
from oracles import scatter_reduce, variances

from bagua_jax import Workers, wire
from bagua_jax.algorithms import bytegrad


def rounded(x):
    """Round each block of 128 elements to the nearest of its levels."""
    blocks = []
    for block in np.split(x, range(128, len(x), 128)):
        levels = variances.levels_with_zero(block.min(), block.max(), 8)
        blocks.append(levels[np.abs(block[:, None] - levels).argmin(1)])
    return np.concatenate(blocks)


def averaged(x):
    parts = (np.float64(x[:, at]) for at in scatter_reduce.bounds(x.shape[1], len(x)))
    return np.concatenate([rounded(np.mean([*map(rounded, p)], 0)) for p in parts])


@pytest.mark.release
@pytest.mark.parametrize("n", [1, 2, 3, 8])
def test_small_elements_and_zeros_arrive_as_in_numpy(n):
    rng = np.random.default_rng(n)
    grads = [np.float32(rng.normal(size=(n, size))) for size in (4999, 4200)]
    for x in grads:
        x[:, :2000] *= 1e-6
        x[:, ::7] = 0
    tx = bytegrad(axis_name="workers", bucket_bytes=4)
    workers = Workers.simulate(n) if n == 3 else Workers.devices(n)
    step = workers.spmd(lambda g: tx.update(g, tx.init(g))[0], in_specs=workers.spec)
    for x, found in zip(grads, map(np.asarray, step(grads)), strict=True):
        is_equal = np.isclose(found, averaged(x), rtol=1e-4, atol=0)
        assert is_equal.mean() > 0.995  # float32 decides near-ties otherwise
        assert not found[::7].any()
        np.testing.assert_allclose(found[:1800], x.mean(0)[:1800], atol=4e-8)


def mean_of(workers, **options):
    tx = bytegrad(axis_name=workers.axis_name, **options)
    return workers.spmd(lambda g: tx.update(g, tx.init(g))[0], in_specs=workers.spec)


def unequal(n, sizes):
    """Draw arrays whose neighbours have other scales. Some are far from zero."""
    draw = np.random.default_rng(n).normal
    return [
        np.float32(draw(100 * (k % 2), size=(n, size)) * 1e4 ** -(k % 3))
        for k, size in enumerate(sizes)
    ]


def later(*values):
    return pytest.param(*values, marks=pytest.mark.release)


@pytest.mark.release
@pytest.mark.parametrize(
    ("shape", "platform"),
    [
        ((3,), "simulated"),
        ((8,), "cpu"),
        ((2, 2), "cuda"),
        later((1,), "cpu"),
        later((2,), "cuda"),
        later((2, 3), "cpu"),
    ],
)
def test_no_block_holds_two_arrays(shape, platform):
    n = int(np.prod(shape))
    sizes = [4999, 1, 96, 0, 96, 2, 1024, 47]
    # Accelerators exchange the small buckets, which are alike, as a batch.
    sizes += [300, 48, 1] * 4 if platform == "cuda" else []
    grads = unequal(n, sizes)
    if platform == "simulated":
        means = mean_of(Workers.simulate(n))(grads)
    else:
        workers = Workers.devices(shape if shape[1:] else n)
        step = mean_of(workers, bucket_bytes=1400 if platform == "cuda" else 2**20)
        placed = put(workers.mesh, grads, workers.spec)
        means = compile_for(platform, step, placed)(placed)
    for x, found in zip(grads, jax.device_get(means), strict=True):
        if x.shape[1] <= 2:
            np.testing.assert_allclose(found, x.mean(0), rtol=1e-5)
            continue
        nodes = np.float64(x).reshape(shape[0], -1, x.shape[1]).mean(1)
        expected = averaged(np.repeat(nodes, n // shape[0], 0))
        assert np.isclose(found, expected, rtol=1e-5, atol=0).mean() > 0.95
        np.testing.assert_allclose(found, x.mean(0), atol=np.ptp(x) / 250)


@pytest.mark.parametrize("dtype", ["bfloat16", later("float16")])
def test_a_nan_stays_in_its_array(dtype):
    grads = [np.full((2, size), 6e4, dtype) for size in (50, 1, 50, 1)]
    grads[0][1, -1] = grads[1][0, 0] = np.nan
    means = mean_of(Workers.devices(2))(grads)
    assert [bool(np.isfinite(x).all()) for x in means] == [False, False, True, True]
    assert all(x.dtype == dtype for x in means)


@pytest.mark.release
@pytest.mark.parametrize("block", [128, 2**31 - 1])
def test_short_arrays_send_no_padding(block):
    sizes = [8 * 2**14, *[8 * 10] * 20, *[1] * 24]
    grads = [jax.ShapeDtypeStruct((8, size), "f4") for size in sizes]
    compiled = mean_of(Workers.devices(8), block=block).lower(grads).compile()
    message = 2**14 + 8 * -(-(2**14) // block) + 20 * (10 + 8) + 4 * 24 / 8
    sent = wire.count(compiled)
    assert (sent.bytes_per_worker, sent.messages_per_worker) == (2 * 7 * message, 2)
    assert compiled.memory_analysis().temp_size_in_bytes < 8 * 4 * sum(sizes)


def test_a_derivative_is_refused():
    tx = bytegrad(axis_name="workers")
    total = lambda g: optax.tree.sum(tx.update(g, tx.init(g))[0])  # noqa: E731
    step = jax.vmap(jax.grad(total), axis_name="workers")
    with pytest.raises(ValueError, match="derivative is zero"):
        jax.eval_shape(step, unequal(2, [50, 30, 1]))


def test_error_feedback_loses_nothing():
    tx = bytegrad(axis_name="workers", error_feedback="both")
    grads = np.float32(np.random.default_rng(0).normal(size=(3, 5, 4999)))

    def run(grads):
        return jax.lax.scan(
            lambda s, g: tx.update(g, s)[::-1], tx.init(grads[0]), grads
        )

    state, means = jax.device_get(jax.jit(jax.vmap(run, axis_name="workers"))(grads))
    unsent = state.error.worker.mean(0) + state.error.owner.sum(0)
    np.testing.assert_allclose(
        means[0].sum(0) + unsent, grads.mean(0).sum(0), atol=1e-5
    )


def test_flax_saves_the_state():
    serialization = pytest.importorskip("flax.serialization")
    exchange = bytegrad(axis_name="data", error_feedback="both")
    state = optax.chain(exchange, optax.adam(0.1)).init({"w": np.ones(3, "f4")})
    later = jax.tree.map(lambda x: x + 1, state)
    restored = serialization.from_bytes(state, serialization.to_bytes(later))
    jax.tree.map(np.testing.assert_array_equal, restored, later)


@pytest.mark.parametrize("block", [0, 1, 128.5, True])
def test_a_wrong_block_is_refused(block):
    with pytest.raises((ValueError, TypeError), match=r"bytegrad: block .* 128 suits"):
        bytegrad(axis_name="data", block=block)
