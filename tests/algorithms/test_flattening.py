"""Replacing leaves by buckets gives the same training with fewer arrays."""

import chex
import jax
import jax.numpy as jnp
import optax
import pytest
import table

import bagua_jax
from bagua_jax import Workers, buckets, compressors, wire
from bagua_jax import algorithms as alg

AXIS, STEPS = "workers", 5
ALIKE = [row for row in table.ONE_EACH if not alg.REGISTRY[row.algorithm].by_leaf]


def test_the_docstring_lists_the_algorithms_that_work_per_leaf():
    for name, entry in alg.REGISTRY.items():
        assert (f"``{name}``" in bagua_jax.flattened.__doc__) == entry.by_leaf


@pytest.mark.release
@pytest.mark.parametrize("row", ALIKE, ids=table.ids(ALIKE))
def test_flattening_does_not_change_training(row):
    """Algorithms that work per element or per bucket are not changed by flattening."""
    workers = Workers.simulate(4)
    if row.algorithm == "bytegrad":  # its blocks end where an array ends
        row = row._replace(options={**row.options, "block": None})
    if row.algorithm == "ecd_psgd":  # so do those of its compressor
        codec = row.options["compressor"]
        by_bucket = codec._replace(facts=codec.facts._replace(block=None))
        row = row._replace(options={**row.options, "compressor": by_bucket})
    size = row.options.get("bucket_bytes", buckets.DEFAULT_BUCKET_BYTES)
    flat = bagua_jax.flattened(row.chain(AXIS), AXIS, bucket_bytes=size)
    found, _ = table.run(workers, row, STEPS, tx=flat)
    expected, _ = table.run(workers, row, STEPS)
    chex.assert_trees_all_close(found, expected, rtol=1e-4, atol=1e-5)


def tree(workers, kernel=jnp.float32):
    """Return random leaves, stacked by worker, that fill several buckets of 20 kB."""
    keys = jax.random.split(jax.random.key(0), 9)
    shapes = [(70, 65), (65,), (33, 40), (), (0, 3), (2, 30, 31), (65, 70), (1,), (9,)]
    leaves = [
        jax.random.normal(key, (workers, *shape), kernel if len(shape) > 1 else None)
        for key, shape in zip(keys, shapes, strict=True)
    ]
    return {"layers": leaves, "frozen": None}


@pytest.mark.release
@pytest.mark.parametrize("n", [1, 2, 3, 8])
def test_flattening_changes_neither_updates_nor_traffic_on_devices(n):
    """Flattening changes neither the updates nor the bytes and messages sent.

    The test uses stochastic quantization with error feedback; each bucket has its own
    key.
    """
    size, workers = 20_000, Workers.devices(n)
    code = compressors.qsgd(8, bucket=128)
    tx = alg.compressed_mean(
        code, axis_name=AXIS, error_feedback="both", bucket_bytes=size
    )

    def run(tx):
        def steps(grads):
            def step(state, _):
                updates, state = tx.update(grads, state)
                return state, updates

            return jax.lax.scan(step, tx.init(grads), length=3)[1]

        program = workers.spmd(steps, in_specs=workers.spec)
        return program(tree(n)), wire.count(program.lower(tree(n)).compile())

    flat = bagua_jax.flattened(tx, AXIS, bucket_bytes=size)
    (found, sent), (expected, wanted) = run(flat), run(tx)
    chex.assert_trees_all_close(found, expected, rtol=1e-5, atol=1e-6)
    assert sent.bytes_per_worker == wanted.bytes_per_worker
    assert sent.messages_per_worker == wanted.messages_per_worker


@pytest.mark.release
def test_flattened_keeps_update_dtypes_and_has_few_state_arrays():
    params = tree(2, jnp.bfloat16)
    tx = optax.chain(alg.bytegrad(axis_name=AXIS, error_feedback="both"), optax.adam(1))
    tx = bagua_jax.flattened(tx, AXIS)
    state = jax.vmap(tx.init, axis_name=AXIS)(params)
    assert len(jax.tree.leaves(state)) <= 1 + 4 * 2  # a bucket for each dtype
    updates, _ = jax.vmap(tx.update, axis_name=AXIS)(params, state, params)
    chex.assert_trees_all_equal_shapes_and_dtypes(updates, params)


@pytest.mark.release
def test_flattened_updates_match_unflattened_ones_for_bfloat16_gradients():
    """Updates keep the precision of the parameters, even with bfloat16 gradients."""
    tx = optax.chain(optax.adam(0.1), alg.local_sgd(axis_name=AXIS, local_steps=1))
    params = tree(2)
    grads = jax.tree.map(lambda x: jnp.sin(x).astype(jnp.bfloat16), params)

    def step(tx):
        run = lambda g, x: tx.update(g, tx.init(x), x)[0]  # noqa: E731
        return jax.vmap(run, axis_name=AXIS)(grads, params)

    found, expected = step(bagua_jax.flattened(tx, AXIS)), step(tx)
    chex.assert_trees_all_equal_shapes_and_dtypes(found, expected)
    chex.assert_trees_all_close(found, expected, atol=1e-6)


@pytest.mark.release
def test_flattened_refuses_invalid_states_arguments_and_leaves():
    exact = alg.one_bit_adam(0.1, axis_name=AXIS)
    grads = tree(2)
    few, many = (bagua_jax.flattened(exact, AXIS, bucket_bytes=b) for b in (1e9, 1e4))
    state = jax.vmap(few.init, axis_name=AXIS)(grads)
    with pytest.raises(ValueError, match=r"flattened: the state .* buckets of \(.*got"):
        jax.vmap(many.update, axis_name=AXIS)(grads, state, grads)
    with pytest.raises(ValueError, match="bucket_bytes must be at least 1"):
        bagua_jax.flattened(exact, AXIS, bucket_bytes=0).init(grads)
    with pytest.raises(ValueError, match="every leaf must be floating point"):
        few.update({"w": jnp.ones(3, int)}, few.init({"w": 1.0}), {"w": 1.0})
    with pytest.raises(ValueError, match="params is None"):
        tx = bagua_jax.flattened(alg.decentralized(axis_name=AXIS), AXIS)
        jax.vmap(lambda g: tx.update(g, tx.init(g)), axis_name=AXIS)(grads)
