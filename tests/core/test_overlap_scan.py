"""Test that exchanging inside a scan over stacked layers keeps the same results."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, compressors, overlap, wire
from bagua_jax.algorithms import bytegrad, compressed_mean, gradient_allreduce

pytestmark = pytest.mark.quick

AXIS, LAYERS, WIDTH = "workers", 3, 72  # 5,184 elements per layer
BYTEGRAD = bytegrad(axis_name=AXIS, error_feedback="both")

# Each value is (the exchange for the layers, the number of devices per worker).
EXCHANGES = {
    "keyed": (
        compressed_mean(compressors.qsgd(4), axis_name=AXIS, plan="all_gather"),
        1,
    ),
    "sharded": (
        bagua_jax.sharded(BYTEGRAD, {"w": P(None, "model"), "b": P()}, num_shards=2),
        2,
    ),
}


def start():
    """Return integer-valued parameters, so that sums are exact in any order."""
    rng = np.random.default_rng(0)
    draw = lambda *shape: jnp.float32(rng.integers(-9, 10, shape) // 9)  # noqa: E731
    layers = {
        "w": draw(LAYERS, WIDTH, WIDTH),
        "b": draw(LAYERS, WIDTH).astype(jnp.bfloat16),
    }
    return {"layers": layers, "rest": {"table": 1 + draw(WIDTH) ** 2}}


def layer(p, x, table):
    """Apply one layer; the carry is an activation and a dropout key."""
    x, key = x
    key, own = jax.random.split(key)
    kept = jax.random.bernoulli(own, 0.9, x.shape)
    hidden = jax.nn.relu(x @ p["w"] + p["b"].astype(x.dtype)[None])
    return x + kept * hidden * table[None], key


def loss_fn(run, params, batch):
    """Compute a loss whose layers use an argument, a closure and a constant.

    The argument and the closure both refer to the same shared table.
    """
    table, ones = params["rest"]["table"], jnp.ones(WIDTH)
    own = lambda p, x, given: layer(p, x, given + ones * table)  # noqa: E731
    x, _ = run(own, params["layers"], (batch, jax.random.key(5)), table)
    return x.sum()


def init(exchange):
    params = start()
    rest = overlap.init(BYTEGRAD, {"rest": params["rest"]})
    return overlap.init_stacked(exchange, params["layers"]), rest


def in_scan(exchange, lag, states, batch):
    """Return gradients and new states, using ``overlap.scan`` and ``overlap.Chain``."""

    def loss(params, states):
        rest = {"rest": params["rest"]}
        chain = overlap.Chain(BYTEGRAD, rest, states[1], axis_name=AXIS)
        options = dict(exchange=exchange, state=states[0], axis_name=AXIS, lag=lag)
        run = lambda *args: overlap.scan(*args, **options)  # noqa: E731
        return chain.finish(loss_fn(run, params | {"rest": chain["rest"]}, batch))

    return jax.grad(loss, argnums=(0, 1))(start(), states)


def afterwards(exchange, states, batch):
    """Compute the reference: exchange layer by layer after the backward pass."""

    def run(layer, stacked, x, *args):
        return jax.lax.scan(lambda x, p: (layer(p, x, *args), None), x, stacked)[0]

    def update(exchange, grads, state):
        state = overlap._from_floats(state, exchange.init(grads))
        grads, state = exchange.update(grads, state)
        return grads, overlap._as_floats(state)

    local = bagua_jax.worker_local(start(), AXIS)
    grads = jax.grad(lambda p: loss_fn(run, p, batch))(local)
    one = lambda _, own: (None, update(exchange, *own))  # noqa: E731
    _, (layers, stacked) = jax.lax.scan(one, None, (grads["layers"], states[0]))
    rest, state = update(BYTEGRAD, grads["rest"], states[1]["rest"])
    return {"layers": layers, "rest": rest}, (stacked, {"rest": state})


@pytest.mark.release
@pytest.mark.parametrize("name", EXCHANGES)
def test_results_match_exchanges_after_the_backward_pass(name):
    exchange, shards = EXCHANGES[name]
    workers = Workers.devices(2, shards={"model": shards})
    rng = np.random.default_rng(1)
    batches = jnp.float32(rng.integers(-2, 3, (3, 2, 4, WIDTH)))
    first = workers.spmd(lambda: init(exchange))()
    specs = workers.specs(lambda: init(exchange))

    def run(gradients):
        step = lambda states, batch: gradients(exchange, states, batch)  # noqa: E731
        given = (specs, workers.spec)
        # The gradients have a replicated type, which proves that the replicas stay
        # equal.
        types, _ = workers.specs(step, first, batches[0], in_specs=given)
        assert {*jax.tree.leaves(types)} == {P()}
        program = workers.spmd(step, in_specs=given)
        states, found = first, []
        for batch in batches:
            grads, states = program(states, batch)
            found.append(grads)
        sent = wire.count(program.lower(first, batches[0]).compile())
        return jax.tree.leaves((found, states)), sent.bytes_per_worker

    expected, sent = run(afterwards)
    assert any(np.any(x != 0) for x in expected)
    for lag in (0, 1):
        found, own = run(lambda *args, lag=lag: in_scan(args[0], lag, *args[1:]))
        for a, b in zip(found, expected, strict=True):
            np.testing.assert_array_equal(np.asarray(a), np.asarray(b))
        assert own == sent


@pytest.mark.release_except("2-0")
@pytest.mark.parametrize("lag", [0, 1])
@pytest.mark.parametrize("layers", [1, 2])
def test_a_scan_over_few_layers_works_in_a_hierarchy(layers, lag):
    axis = ("node", "local")
    options = {"exchange": gradient_allreduce(axis_name=axis), "axis_name": axis}

    def loss_fn(params, x, earlier):
        options["earlier"] = earlier
        return overlap.scan(jnp.multiply, params, x, lag=lag, **options).sum()

    workers, params = Workers.simulate((3, 2)), jnp.full((layers, 2), 3.0)
    in_specs = (P(), workers.spec, workers.spec)
    step = workers.spmd(jax.grad(loss_fn), in_specs=in_specs)
    batch = jnp.arange(12.0).reshape(6, 2)
    # These are the gradients of earlier micro-batches.
    earlier = jnp.arange(12.0 * layers).reshape(6, layers, 2)
    found = step(params, batch, earlier) - earlier.mean(0)
    expected = np.broadcast_to(3 ** (layers - 1) * batch.mean(0), (layers, 2))
    np.testing.assert_array_equal(found, expected)


def test_a_scan_over_blocks_of_layers_gives_the_mean_gradient():
    """Two blocks of two checkpointed layers give the same mean in half the messages."""
    options = {"exchange": gradient_allreduce(axis_name=AXIS), "axis_name": AXIS}

    def block(params, x):
        one = jax.checkpoint(jnp.multiply)
        return jax.lax.scan(lambda x, p: (one(p, x), None), x, params)[0]

    def loss_fn(params, x):
        blocks = params.reshape(2, 2, 3)
        return overlap.scan(block, blocks, x, **options).sum()

    workers, batch = Workers.simulate(2), jnp.arange(6.0).reshape(2, 3)
    step = workers.spmd(jax.grad(loss_fn), in_specs=(P(), workers.spec))
    found = step(jnp.full((4, 3), 2.0), batch)
    np.testing.assert_array_equal(found, np.broadcast_to(8 * batch.mean(0), (4, 3)))


@pytest.mark.parametrize(
    "options, message",
    [
        ({"lag": 2}, "lag must be 0 or 1, got 2"),
        ({}, "has state. Make it with overlap.init_stacked"),
        ({"state": {"w": jnp.zeros(2)}}, "state must be that of overlap.init_stacked"),
    ],
)
def test_invalid_scan_options_are_refused(options, message):
    with pytest.raises(ValueError, match=message):
        given = {"exchange": BYTEGRAD, "axis_name": AXIS} | options
        overlap.scan(jnp.multiply, jnp.ones((2, 1)), jnp.ones(1), **given)


def test_worker_local_layers_are_refused():
    workers = Workers.abstract(2)
    run = lambda p: overlap.scan(  # noqa: E731
        jnp.multiply,
        p,
        p[0],
        exchange=gradient_allreduce(axis_name=AXIS),
        axis_name=AXIS,
    )
    with pytest.raises(ValueError, match="overlap.scan: .* are worker-local, but"):
        workers.specs(run, jnp.ones((2, 3, 1)), in_specs=workers.spec)


def _linen_layers():
    from flax import linen as nn

    block = nn.Sequential([nn.LayerNorm(), nn.Dense(8), nn.gelu])
    keys = jax.random.split(jax.random.key(0), LAYERS)
    stack = jax.vmap(lambda key: block.init(key, jnp.ones(8))["params"])(keys)
    return lambda p, x: block.apply({"params": p}, x), stack


def _nnx_layers():
    from flax import nnx

    make = nnx.vmap(lambda key: nnx.Linear(8, 8, rngs=nnx.Rngs(key)))
    graph, stack = nnx.split(make(jax.random.split(jax.random.key(0), LAYERS)))
    return lambda p, x: nnx.merge(graph, p)(x), stack


@pytest.mark.release
@pytest.mark.parametrize("layers", [_linen_layers, _nnx_layers])
def test_layers_of_flax_get_the_mean_gradient(layers):
    """The layers are written as docs/overlap.md says."""
    apply, stack = layers()
    workers = Workers.simulate(4)
    batch = jax.random.normal(jax.random.key(1), (4, 2, 8))

    def overlapped(stack, state, x):
        x = overlap.scan(
            apply, stack, x, exchange=BYTEGRAD, state=state, axis_name=AXIS
        )
        return jnp.mean(x**2)

    def plain(stack, x):
        return jnp.mean(
            jax.lax.scan(lambda x, p: (apply(p, x), None), x, stack)[0] ** 2
        )

    def gradients(x):
        state = overlap.init_stacked(BYTEGRAD, stack)
        return jax.grad(overlapped, argnums=(0, 1))(stack, state, x)[0]

    found = workers.spmd(gradients, in_specs=workers.spec)(batch)
    each = jax.tree.leaves(jax.vmap(jax.grad(plain), (None, 0))(stack, batch))
    for got, rows in zip(jax.tree.leaves(found), each, strict=True):
        np.testing.assert_allclose(got, rows.mean(0), atol=0.02 * abs(rows).max())
