"""Test how error-feedback residuals are stored: decayed, smoothed or rounded."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, compressors
from bagua_jax import algorithms as alg
from bagua_jax.error_feedback import OwnParts
from bagua_jax.primitives import Errors

AXIS, N, D, STEPS = "workers", 3, 5000, 40
GRADS = np.random.default_rng(0).standard_normal((N, STEPS, D)).astype("f4")


def sent_and_kept(memory, codec=None):
    """Average random gradients; return each step's mean and the final residuals."""
    codec = compressors.topk(0.1) if codec is None else codec
    tx = alg.compressed_mean(codec, axis_name=AXIS, plan="all_gather", memory=memory)

    @jax.jit
    @functools.partial(jax.vmap, axis_name=AXIS)
    def run(grads):
        def step(state, g):
            mean, state = tx.update(g, state)
            return state, mean

        state, means = jax.lax.scan(step, tx.init(grads[0]), grads)
        return means, memory.recall(state.error).worker

    means, errors = run(GRADS)
    return np.asarray(means[0], np.float64), np.asarray(errors, np.float64)


def test_decayed_errors_are_the_discounted_sum_of_unsent_gradients():
    """Check residual = sum_t decay^(T - t) (gradient_t - sent_t) after T steps.

    With decay=1 nothing is lost.
    """
    for decay in (1.0, 0.8):
        sent, errors = sent_and_kept(alg.Memory(decay=decay))
        discount = decay ** np.arange(STEPS, 0, -1.0)
        due = discount @ (GRADS.astype(float).mean(0) - sent)
        np.testing.assert_allclose(errors.mean(0), due, atol=1e-4)
        assert np.abs(errors).max() > 1


def test_smoothed_errors_are_a_moving_average():
    """The residual e follows e' = beta e + (1 - beta) (h - q).

    Here h is the gradient plus e, and q is h after quantization.
    """
    beta, codec = 0.8, compressors.blockwise(4, 100)
    _, errors = sent_and_kept(alg.Memory(smoothing=beta), codec)
    coded = jax.jit(
        jax.vmap(lambda x: codec.decompress(codec.compress(None, x, ())[0], x))
    )
    e = np.zeros((N, D), "f4")
    for g in np.moveaxis(GRADS, 1, 0):
        h = g + e
        e = np.float32(beta) * e + np.float32(1 - beta) * (h - np.asarray(coded(h)))
    # A value near a tie may round the other way and differ by a whole level.
    assert np.quantile(np.abs(errors - e), 0.999) < 1e-4
    assert np.abs(errors).max() > 0.01


def test_a_reset_clears_the_error_feedback_residuals():
    assert not sent_and_kept(alg.Memory(reset=STEPS))[1].any()
    later = sent_and_kept(alg.Memory(reset=STEPS - 1))[1]
    last = GRADS[:, -1]
    assert ((later == last) | (later == 0)).all() and later.any()


@pytest.mark.release
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "int8"])
def test_fewer_bytes_give_a_similar_loss(dtype):
    """Low-precision residuals train equally well in simulation and on devices.

    The residuals keep their storage dtype.
    """
    memory = alg.Memory(dtype=dtype)
    tx = optax.chain(
        alg.compressed_mean(
            compressors.blockwise(2, 64), axis_name=AXIS, memory=memory
        ),
        optax.sgd(0.2),
    )
    targets = 1 + jax.random.normal(jax.random.key(1), (8, 700))

    def init():
        x = {"a": jnp.zeros((20, 30)), "b": jnp.zeros(100)}
        return x, tx.init(x)

    def step(state, target):
        x, opt = state
        own = {"a": target[:600].reshape(20, 30), "b": target[600:]}
        updates, opt = tx.update(jax.tree.map(jnp.subtract, x, own), opt, x)
        return optax.apply_updates(x, updates), opt

    off = []
    for workers in (Workers.simulate(8), Workers.devices(8)):
        loop = workers.loop(init, step, inputs=(targets,))
        state = loop.init()
        errors = sum(x.nbytes for x in jax.tree.leaves(state[1][0].error))
        size = jnp.dtype(dtype).itemsize
        assert errors == 8 * 2 * (700 * size + 4 * 2 * (dtype == "int8"))
        for _ in range(60):
            state = jax.block_until_ready(loop.step(state, targets))
        x = np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(state[0])])
        off.append(np.sqrt(np.mean((x - targets.mean(0)) ** 2)))
    # Some error remains because residuals are sent late and in bursts.
    assert max(off) < 0.15
    assert off[0] == pytest.approx(off[1], rel=0.3)


def test_int8_residuals_are_unbiased_and_keep_nans():
    memory = alg.Memory(dtype="int8")
    x = np.random.default_rng(3).standard_normal(4097).astype("f4")
    x[7] = 0

    @jax.jit
    @jax.vmap
    def rounded(key):
        return memory.recall(memory.store(Errors(jnp.asarray(x)), key)).worker

    draws = np.asarray(rounded(jax.random.split(jax.random.key(0), 400)), np.float64)
    level = np.abs(x).max() / 127
    assert np.abs(draws - x).max() < level * 1.001
    # The standard deviation of the mean is at most half a level over sqrt(400).
    assert np.abs(draws.mean(0) - x).max() < 6 * level / 2 / np.sqrt(400)
    assert (draws[:, 7] == 0).all()
    x[4096] = np.nan
    bad = jax.jit(lambda k: memory.recall(memory.store(Errors(jnp.asarray(x)), k)))
    assert np.isnan(bad(jax.random.key(0)).worker).all()


@pytest.mark.release
def test_resizing_keeps_the_mean_of_int8_residuals():
    def loop_of(n):
        tx = alg.compressed_mean(
            compressors.topk(0.1),
            axis_name=AXIS,
            plan="all_gather",
            memory=alg.Memory(dtype="int8"),
        )

        def init():
            return jnp.zeros(D), tx.init(jnp.zeros(D))

        def step(state, g):
            mean, opt = tx.update(g, state[1])
            return mean, opt

        return Workers.simulate(n).loop(init, step, inputs=(jnp.zeros((n, D)),))

    old, new = loop_of(N), loop_of(2)
    state = old.step(old.init(), GRADS[:, 0])
    after = bagua_jax.resize(state, old.specs, new.init(), workers=2)
    decode = jax.vmap(lambda error: error.decoded().worker)
    before = np.asarray(decode(state[1].error)).mean(0)
    kept = np.asarray(decode(after[1].error))
    assert np.abs(kept - before).max() <= np.abs(before).max() / 254 * 1.001
    new.step(after, GRADS[:2, 1])


@pytest.mark.release
@pytest.mark.parametrize("codec", [compressors.minmax_uint8(), compressors.sign("l1")])
def test_storing_only_the_owners_residual_shard_gives_identical_results(codec):
    """Storing only the owner's part gives the same bits as a zero-padded full tree.

    This also holds after a resize.
    """

    def loop_of(n, owners):
        memory = alg.Memory(owners=owners)
        tx = alg.compressed_mean(
            codec, axis_name=AXIS, plan="scatter_reduce", memory=memory
        )
        init = lambda: (jnp.zeros(D), tx.init(jnp.zeros(D)))  # noqa: E731
        step = lambda state, g: tx.update(g, state[1])  # noqa: E731
        return Workers.simulate(n).loop(init, step, inputs=(jnp.zeros((n, D)),))

    means, unsent = [], []
    for is_part in (False, True):
        old, new = loop_of(N, N * is_part), loop_of(2, 2 * is_part)
        state = old.init()
        for g in np.moveaxis(GRADS[:, :3], 1, 0):
            state = old.step(state, g)
        after = bagua_jax.resize(state, old.specs, new.init(), workers=2)
        found = [
            np.asarray(jax.tree.leaves(s[1].error.owner)[0]) for s in (state, after)
        ]
        # Three parts of 1667 elements hold 5,000 elements plus one of padding.
        assert found[0].size == (N * 1667 if is_part else N * D)
        whole = [found[0].sum(0), found[1][0]]
        unsent.append([x.ravel()[:D] for x in found] if is_part else whole)
        means += [state[0], new.step(after, GRADS[:2, 3])[0]]
    np.testing.assert_array_equal(unsent[0], unsent[1])
    np.testing.assert_array_equal(means[:2], means[2:])
    with pytest.raises(ValueError, match=r"number of workers .* here 2 on .* got 3"):
        loop_of(2, 3)


def test_int8_residuals_of_owners_are_resized():
    """Resize eleven elements plus padding from three owners to two."""

    def state_of(rows):
        errors = Errors(None, OwnParts((rows,)))
        return jnp.zeros(1), jax.vmap(alg.Memory(dtype="int8").store)(errors)

    rows = jnp.arange(12.0).reshape(3, 4)
    state, like = state_of(rows), state_of(jnp.zeros((2, 6)))
    specs = P(), jax.tree.map(lambda _: P(AXIS), state[1])
    after = bagua_jax.resize(state, specs, like, workers=2)
    (kept,) = jax.vmap(lambda error: error.decoded().owner.buckets)(after[1])
    np.testing.assert_allclose(kept, rows.reshape(2, 6), atol=11 / 127)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"decay": 0.0}, r"Memory: decay must be in \(0, 1\], got 0.0"),
        ({"smoothing": 1.0}, r"Memory: smoothing must be in \[0, 1\), got 1.0"),
        ({"reset": -1}, r"Memory: reset must be an integer >= 0, got -1"),
        ({"dtype": "float16"}, r"Memory: dtype must be one of .*'float16'"),
    ],
)
def test_invalid_memory_options_are_refused(given, message):
    with pytest.raises(ValueError, match=message):
        alg.Memory(**given)
