"""Several workers on each device. The contracts run every algorithm in this way."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P
from two_processes import run_two

import bagua_jax
from bagua_jax import Workers, compressors, primitives, saving, topologies, wire
from bagua_jax import algorithms as alg
from bagua_jax.experimental import programs
from bagua_jax.network import measuring

pytestmark = pytest.mark.quick

AXIS = "workers"


def shared(n, devices):
    return Workers.devices(n, devices=jax.devices()[:devices])


def normal(*shape):
    return np.float32(np.random.default_rng(0).normal(size=shape))


@pytest.mark.release_except("6-3", "6-2")
@pytest.mark.parametrize(("n", "devices"), [(2, 1), (6, 2), (6, 3), (24, 8)])
def test_collectives_equal_numpy(n, devices):
    x, order = normal(n, 2 * n, n), np.random.default_rng(1).permutation(n)
    pairs = [(int(source), target) for target, source in enumerate(order)]
    is_even = (np.arange(n) % 2 == 0)[:, None, None]
    cases = [
        (lambda x: lax.axis_index(AXIS), np.arange(n)),
        (lambda x: lax.pmean(x, AXIS), x.mean(0)),
        (lambda x: lax.psum(x > 0, AXIS), (x > 0).sum(0)),
        (lambda x: lax.psum(jnp.ones(2), AXIS), [n, n]),
        (lambda x: lax.pmax(x, AXIS), x.max(0)),
        (lambda x: lax.pmin(x, AXIS), x.min(0)),
        (lambda x: lax.all_gather(x, AXIS, axis=2), [np.stack(x, 2)] * n),
        (lambda x: lax.all_gather(x, AXIS, axis=1, tiled=True), [np.hstack(x)] * n),
        (lambda x: lax.psum_scatter(x, AXIS, tiled=True), np.split(x.sum(0), n)),
        (lambda x: lax.psum_scatter(x, AXIS, scatter_dimension=1), x.sum(0).T),
        (lambda x: lax.all_to_all(x, AXIS, 1, 0), x.transpose(2, 0, 1)),
        (lambda x: lax.all_to_all(x > 0, AXIS, 1, 1), x.T > 0),
        (
            lambda x: lax.all_to_all(x, AXIS, 0, 1, tiled=True),
            np.split(np.hstack(x), n),
        ),
        (lambda x: lax.ppermute(x, AXIS, pairs), x[order]),
        (lambda x: lax.ppermute(x, AXIS, pairs[::2]), x[order] * is_even),
        (
            lambda x: lax.fori_loop(0, 2, lambda _, x: lax.ppermute(x, AXIS, pairs), x),
            x[order][order],
        ),
    ]
    found = shared(n, devices).spmd(lambda x: [f(x) for f, _ in cases], P(AXIS))(x)
    for k, (y, (_, right)) in enumerate(zip(found, cases, strict=True)):
        assert y.shape == np.shape(right), k
        np.testing.assert_allclose(y, right, atol=1e-5, err_msg=str(k))


def training(workers, make):
    """A convolution with noise, a leaf above 4,096 elements, and two buckets."""
    axis = workers.axis_name
    tx = make(axis)

    def init():
        params = {"a": normal(4, 2, 3) / 3, "b": normal(4), "c": normal(16, 300) / 4}
        params = jax.tree.map(jnp.asarray, params)
        if make is gossip:
            params = bagua_jax.worker_local(params, axis)
        return params, tx.init(params), jax.random.key(0)

    def loss(p, x, key):
        y = jnp.tanh(lax.conv(x, p["a"], (1,), "SAME") + p["b"][None, :, None])
        y = y.reshape(len(x), -1) @ p["c"]
        return jnp.mean((y - jax.random.uniform(key, y.shape)) ** 2)

    def step(state, x):
        params, opt, key = state
        own = bagua_jax.worker_key(key, axis)
        value, grads = bagua_jax.value_and_grad(loss, axis)(params, x, own)
        updates, opt = tx.update(grads, opt, params)
        return (optax.apply_updates(params, updates), opt, key), value, x.sum(1)

    return workers.loop(init, step, inputs=(BATCH,), flat=True)


BATCH = normal(16, 2, 4)


def signs(axis):
    """Their scale is that of a bucket, so other buckets give other results."""
    options = {"compressor": compressors.sign(), "bucket_bytes": 1000}
    return optax.chain(alg.ef21(axis_name=axis, **options), optax.sgd(0.1))


def gossip(axis):
    return optax.chain(
        optax.sgd(0.1), alg.decentralized(axis_name=axis, topology="ring")
    )


@pytest.mark.release
@pytest.mark.parametrize(
    ("make", "shape", "devices"),
    [(signs, 8, 2), (signs, (2, 4), 4), (gossip, (4, 2), 2)],
)
def test_a_loop_equals_the_simulation_and_donates_its_state(make, shape, devices):
    results = []
    for workers in (Workers.simulate(shape), shared(shape, devices)):
        loop = training(workers, make)
        state = first = loop.init()
        for _ in range(3):
            state, *out = loop.step(state, BATCH)
        assert first[0]["c"].is_deleted()
        results.append(jax.device_get((state[0], loop.average(state)[0], out)))
    chex.assert_trees_all_close(*results, atol=1e-5)


@pytest.mark.release
def test_a_state_continues_on_other_devices_and_workers(tmp_path):
    loop = training(shared(8, 4), gossip)
    state, *_ = loop.step(loop.init(), BATCH)
    saving.save(tmp_path / "state", state, loop)
    fewer = loop.on(shared(8, 2))
    restored = saving.restore(tmp_path / "state", fewer)
    assert [len(s.data) for s in restored[0]["c"].addressable_shards] == [4, 4]
    smaller = saving.restore(tmp_path / "state", loop.on(shared(4, 2)))
    means = (np.mean(np.asarray(x[0]["c"]), 0) for x in (smaller, state))
    np.testing.assert_allclose(*means, atol=1e-6)
    after = loop.step(state, BATCH)[0][0], fewer.step(restored, BATCH)[0][0]
    chex.assert_trees_all_close(*jax.device_get(after), atol=1e-6)


IN_PROCESSES = """
import sys, jax, numpy as np
from bagua_jax import Workers
jax.distributed.initialize(sys.argv[1], 2, int(sys.argv[2]))
workers, pairs = Workers.devices(8), [(i, (i + 1) % 8) for i in range(8)]
step = lambda x: jax.lax.ppermute(x, "workers", pairs) + jax.lax.psum(x, "workers")
print(workers.rows(workers.spmd(step, workers.spec)(workers.stack(workers.own))))
"""


@pytest.mark.release
def test_each_process_feeds_and_reads_its_own_workers():
    first, second = run_two(["-c", IN_PROCESSES], devices=2)
    assert "[35 28 29 30]" in first and "[31 32 33 34]" in second


def test_consecutive_workers_share_a_device():
    workers, x = Workers.devices(24), normal(24, 5)
    assert (workers.per_device, workers.own.tolist()) == (3, [*range(24)])
    assert Workers.devices(4).per_device == 1
    for shard in workers.stack(x).addressable_shards:
        np.testing.assert_array_equal(shard.data, x.reshape(8, 3, 5)[shard.device.id])
    np.testing.assert_array_equal(workers.rows(workers.stack(x)), x)
    steps = workers.spmd(lambda x: x.sum(), P(None, AXIS))
    np.testing.assert_allclose(steps(x.T), x.sum(1), atol=1e-6)


@pytest.mark.release_except("<lambda>-1.75")
@pytest.mark.parametrize(
    ("exchange", "vectors"),
    [
        (lambda x: primitives.c_fp_s(x, axis_name=AXIS), 2 * 7 / 8),
        (lambda x: primitives.d_fp_s(x, topologies.ring(64), axis_name=AXIS), 2),
        (
            lambda x: primitives.d_lp_s(
                x, compressors.minmax_uint8(), topologies.ring(64), axis_name=AXIS
            ),
            2 / 4,
        ),
    ],
)
def test_a_device_sends_only_what_other_devices_need(exchange, vectors):
    x, exchange = normal(64, 5000), jax.jit(exchange)
    Workers.simulate(64).spmd(exchange, P(AXIS)).trace(x)  # must not be reused
    workers = Workers.abstract(64, per_device=8)
    traced = workers.spmd(exchange, P(AXIS)).trace(*workers.placed((x,), P(AXIS)))
    sent = wire.intended(traced.lower(lowering_platforms=("cuda",))).bytes_per_worker
    assert sent == pytest.approx(vectors * x[0].nbytes, rel=0.01)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: Workers.devices(12), "there are 8.*a multiple of them"),
        (lambda: shared((2, 3), 3), "whole nodes.*2 workers per device and 3 per node"),
        (lambda: Workers.abstract(8, per_device=3), "must divide the 8 workers, got 3"),
        (lambda: Workers.abstract(8, per_device=0), "must divide the 8 workers, got 0"),
        (lambda: Workers.abstract(8, shards={"m": 2}, per_device=2), "have shards"),
    ],
)
def test_workers_that_cannot_share_devices_are_refused(call, message):
    with pytest.raises(ValueError, match=message):
        call()


@pytest.mark.parametrize(
    "use",
    [
        lambda w: bagua_jax.value_and_grad(jnp.sum, w),
        lambda w: bagua_jax.value_and_grad(jnp.sum, w, exchange=compressors.identity()),
        lambda w: bagua_jax.exchange_state(signs(AXIS), w, jnp.ones(3)),
        lambda w: bagua_jax.spread(signs(AXIS), w),
        lambda w: bagua_jax.Models(jnp.ones(3), w),
        lambda w: bagua_jax.local_training(jnp.add, gossip(AXIS), w, params=abs),
        lambda w: programs.split(w, jnp.sum, in_specs=w.spec),
        lambda w: measuring.time_exchanges(w, [64]),
        lambda w: measuring.time_codecs(w, []),
    ],
)
def test_what_needs_a_device_per_worker_says_so(use):
    with pytest.raises(ValueError, match="a device of its own; got 16 workers on 8"):
        use(Workers.devices(16))


def test_a_collective_without_a_rule_is_named():
    halves = lambda x: lax.all_gather(x, AXIS, axis_index_groups=[[0, 1], [2, 3]])  # noqa: E731
    with pytest.raises(NotImplementedError, match="all_gather.*axis_index_groups"):
        shared(4, 2).spmd(halves, P(AXIS))(normal(4, 3))


def test_derivatives_of_a_program_are_right_or_refused():
    def gradient(fn):
        return jax.grad(lambda x: shared(4, 2).spmd(fn, P(AXIS))(x).sum())(normal(4, 3))

    total = lambda x: lax.psum(x**2, AXIS)  # noqa: E731
    np.testing.assert_allclose(gradient(total), 2 * normal(4, 3), rtol=1e-6)
    custom = jax.custom_jvp(total)
    custom.defjvps(lambda t, out, x: 0 * out)
    with pytest.raises(NotImplementedError, match="custom derivative"):
        gradient(custom)
