"""A form changes no number, and without error feedback no block holds two arrays."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import (
    Workers,
    aggregators,
    algorithms,
    buckets,
    primitives,
    worker_local,
)
from bagua_jax import compressors as C
from bagua_jax.averaging import averaging
from bagua_jax.compressors.base import form_of

NEAREST = C.blockwise(8, 128)
RANDOM = C.blockwise(8, 128, "stochastic")
SCALES = {"a": (300, 1.0), "b": (90, 1e-4), "c": (1, 1.0), "d": (501, 1.0)}


def gradients(n):
    rng = np.random.default_rng(0)
    return {
        name: np.float32(scale * rng.normal(size=(n, size)))
        for name, (size, scale) in SCALES.items()
    }


def wrapped(codec):
    """Return a compressor that only calls another one, and has its facts."""
    return C.Compressor(
        lambda x: codec.init(x),
        lambda *args: codec.compress(*args),
        lambda *args: codec.decompress(*args),
        codec.facts,
    )


def signs_of_blocks():
    """A custom form whose scales depend on the filling of a block."""

    def to_codes(blocks, noise):
        return jnp.uint8(blocks > 0), jnp.abs(blocks).mean(1, keepdims=True)

    form = C.Blocks(128, 2, to_codes, lambda codes, scale: (2.0 * codes - 1) * scale)
    return form.compressor(C.CompressorFacts("signs", False, form.payload_bytes, ""))


def updates(make, codec, shape, place=Workers.simulate):
    """Return the gradients, and each worker's updates of two steps from zeros."""
    workers = place(shape)
    axis = workers.axis_name
    tx = make(codec, axis_name=axis)

    def steps(grads):
        params = jax.tree.map(jnp.zeros_like, grads)
        step = lambda state, _: tx.update(grads, state, params)[::-1]  # noqa: E731
        return worker_local(jax.lax.scan(step, tx.init(params), length=2)[1], axis)

    grads = gradients(workers.num_workers)
    return grads, jax.device_get(workers.spmd(steps, workers.spec)(grads))


def mean(plan, **options):
    options = {"plan": plan, "error_feedback": "none", "unsafe": True} | options
    return lambda c, axis_name: algorithms.compressed_mean(
        c, axis_name=axis_name, **options
    )


WAYS = {
    "gathered": (mean("all_gather"), NEAREST, 3),
    "owners": (mean("scatter_reduce"), RANDOM, 3),
    "gathered at random": (algorithms.compressed_sgd, RANDOM, (2, 2)),
    "ring": (mean("ring"), NEAREST, (3, 2)),
    "median": (mean(None, aggregator=aggregators.median()), NEAREST, 3),
    "diana": (algorithms.diana, RANDOM, (2, 3)),
    "quantized_gossip": (algorithms.quantized_gossip, NEAREST, 3),
    "ecd_psgd": (algorithms.ecd_psgd, RANDOM, 3),
}


@pytest.mark.release_except("gathered")
@pytest.mark.parametrize("way", WAYS)
def test_a_small_array_is_as_exact_as_without_neighbours(way):
    make, codec, shape = WAYS[way]
    _, exact = updates(make, C.identity(), shape)
    _, found = updates(make, codec, shape)
    for name in SCALES:
        error = np.linalg.norm(found[name] - exact[name])
        assert error <= 0.05 * np.linalg.norm(exact[name]), name


FORMS = {
    "blocks": (mean("all_gather"), RANDOM),
    "blocks through owners": (mean("scatter_reduce"), RANDOM),
    "custom blocks": (mean("scatter_reduce"), signs_of_blocks()),
    "entries": (mean("all_gather", error_feedback="worker"), C.topk(0.1)),
    "cast": (mean("scatter_reduce", error_feedback="both"), C.cast("float16")),
}


@pytest.mark.release_except("blocks")
@pytest.mark.parametrize("way", FORMS)
def test_a_wrapper_that_changes_nothing_changes_no_number(way):
    make, codec = FORMS[way]
    assert form_of(codec).name != form_of(wrapped(codec)).name == "none"
    (_, found), (_, expected) = (updates(make, c, 3) for c in (wrapped(codec), codec))
    rtol = 1e-6 if way == "custom blocks" else 0  # XLA orders the sum of its scale
    for name in SCALES:
        np.testing.assert_allclose(found[name], expected[name], rtol=rtol)


@pytest.mark.release
def test_a_wrapper_of_powersgd_factors_each_leaf():
    tree = [jnp.sin(jnp.arange(1200.0)).reshape(40, 30), jnp.arange(7.0)]

    def offered(codec):
        exchange = averaging("test", codec, "workers", plan="all_gather")
        offer = jax.jit(exchange.offer)
        return offer(tree, *exchange.init(tree), jax.random.key(0), 0, 0)

    codec = C.powersgd(2)
    jax.tree.map(np.testing.assert_array_equal, offered(wrapped(codec)), offered(codec))


@pytest.mark.parametrize("codec", [NEAREST, C.topk(0.1), C.cast("bfloat16")])
def test_a_form_never_stands_in_for_a_replaced_function(codec):
    doubled = codec._replace(decompress=lambda *args: 2 * codec.decompress(*args))
    assert form_of(doubled).name == "none" and form_of(doubled).adder is None
    clipped = codec._replace(compress=lambda k, x, s: codec.compress(k, x.clip(0), s))
    assert form_of(clipped).name in ("none", "entries")  # these only decode


@pytest.mark.parametrize("own_blocks", [None, False])
def test_offers_keep_a_small_array_unless_blocks_are_shared(own_blocks):
    options = {"plan": "all_gather", "error_feedback": "none", "own_blocks": own_blocks}
    exchange = averaging("test", NEAREST, "workers", **options)
    tree = jax.tree.map(lambda x: x[0], gradients(1))
    offer = jax.jit(exchange.offer)
    message, *_ = offer(tree, *exchange.init(tree), jax.random.key(0), 0, 0)
    found = exchange.mean([message], like=tree)["b"]
    assert np.allclose(found, tree["b"], atol=2e-6) == (own_blocks is None)


def test_arrays_of_whole_blocks_keep_their_compressor():
    plan = buckets.plan([jnp.zeros(5), jnp.zeros(256), jnp.zeros(128)])
    ((codec,),) = primitives.own_blocks(NEAREST, plan)
    assert tuple(codec) == tuple(NEAREST)


def test_mistakes_with_blocks_are_explained():
    ((codec,),) = primitives.own_blocks(NEAREST, buckets.plan([jnp.zeros(5)] * 2))
    with pytest.raises(ValueError, match="for 10 elements, and got 5.*in_parts"):
        codec.compress(None, jnp.zeros(5), ())
    one_scale = C.Blocks(4, 2, lambda x, _: (x, x.max()), jnp.multiply)
    with pytest.raises(ValueError, match="a row for each block.*axis=1"):
        one_scale.payload_bytes(jnp.zeros(8))
    with pytest.raises(ValueError, match="Blocks: levels"):
        C.Blocks(4, 257, jnp.add, jnp.add)
