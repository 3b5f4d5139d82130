"""Run the public contract checks on every algorithm of the registry."""

import dataclasses
import inspect
import re

import chex
import cloudpickle
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from table import (
    ONE_EACH,
    ROWS,
    SPECIAL_CASES,
    ids,
    loss,
    params,
    run,
    targets,
    training,
)

from bagua_jax import Workers, testing
from bagua_jax import algorithms as alg
from bagua_jax._internal.extra_args import extra_args

AXIS = "workers"
every_row = pytest.mark.parametrize("row", ROWS, ids=ids(ROWS))
every_algorithm = pytest.mark.parametrize("row", ONE_EACH, ids=ids(ONE_EACH))
COUNTED = [row for row in ROWS if row.sends]
# The algorithms whose parameters are equal on all workers.
EQUAL = [row for row in ONE_EACH if not row.own_params]

# These algorithms do not quantize, so simulation and devices differ only in the order
# of summation. The others need a larger tolerance, because a different rounding moves
# an element by one level: 1/255 of a range of about 1.
EXACT = ("gradient_allreduce", "decentralized", "async_model_average")

# `make check` runs these: one algorithm before the optimizer, and one after it.
FAST = ("bytegrad", "decentralized")


def test_the_test_table_lists_every_registered_algorithm():
    assert {row.algorithm for row in ROWS} == alg.REGISTRY.keys() - SPECIAL_CASES.keys()


def marked(row):
    """Mark a row if `make check` runs it."""
    marks = [pytest.mark.fast, pytest.mark.quick] if row.id in FAST else []
    return pytest.param(row, marks=marks, id=row.id)


@pytest.mark.release_except("bytegrad", "decentralized", "gradient_allreduce")
@pytest.mark.parametrize("row", [marked(row) for row in ROWS])
def test_every_algorithm_passes_check_algorithm(row):
    """Run the checks that users run on custom algorithms.

    Each row is a single test, so that its checks share the compiled programs.
    """
    if row.id in ids(ONE_EACH):
        skip = ["non_finite_values_are_seen"]  # test_nothing_hidden is stricter
    else:  # the skipped checks do not depend on the options
        skip = ["wrappers_compose", "any_class_of_parameters"]
    if row.plain is not None or row.algorithm == "zero_one_adam":
        # If the result for one worker is known, test_golden compares with that result.
        # With one worker, zero_one_adam ends 0.3 away from the optimum.
        skip.append("one_worker_trains")
    testing.check_algorithm(
        alg.REGISTRY[row.algorithm].factory,
        row.placement,
        row.options,
        floor=row.floor,
        sends=row.sends,
        tolerance=1e-5 if row.algorithm in EXACT else 5e-3,
        workers=[8],
        skip=skip,
    )


@pytest.mark.parametrize("row", COUNTED, ids=ids(COUNTED))
def test_every_algorithm_sends_its_stated_bytes_and_messages(row):
    """This is the part of ``check_algorithm`` that CI runs for all rows."""
    case = dataclasses.replace(row.case, sends=row.sends)
    testing.algorithms.bytes_are_as_stated(case, 8)


@pytest.mark.release_except("scaffnew-local_steps=3")
@every_row
def test_cloudpickle_sends_an_algorithm_that_is_the_same_program(row):
    """joblib, Ray and Dask send work to other processes with cloudpickle."""

    def program(tx):
        step = jax.vmap(lambda x: tx.update(x, tx.init(x), x), axis_name=AXIS)
        return re.sub("0x[0-9a-f]+", "", str(jax.make_jaxpr(step)(np.ones((8, 5)))))

    tx = row.make(AXIS)
    copy = cloudpickle.loads(cloudpickle.dumps(tx))
    assert copy.update is not tx.update
    if row.id in ids(ONE_EACH):
        assert program(copy) == program(tx)


@pytest.mark.release_except("sparse_loco*")
@every_row
def test_optax_map_params_finds_params_like_state(row):
    """map_params finds the state that is shaped like params; sharding rules need it."""
    tx = row.make(AXIS)
    state = tx.init(params())
    marked = optax.tree.map_params(
        tx,
        lambda leaf: jnp.full_like(leaf, 7),
        state,
        transform_non_params=lambda leaf: leaf,
    )
    chex.assert_trees_all_equal_shapes_and_dtypes(state, marked)
    for name in ("error", "mu", "nu", "replicas", "correction"):
        if not hasattr(state, name):
            continue
        for leaf in jax.tree.leaves(getattr(marked, name)):
            np.testing.assert_array_equal(leaf, 7)


@pytest.mark.release_except("streaming_diloco-local_steps=4-fragments=2")
@every_algorithm
def test_jax_infers_replicated_parameters_in_a_hierarchy(row):
    """With two nodes of four devices, JAX infers which parameters are replicated."""
    workers = Workers.devices((2, 4))
    loop = training(workers, row)
    for spec in jax.tree.leaves(loop.specs[0], is_leaf=lambda s: isinstance(s, P)):
        assert spec == (workers.spec if row.own_params else P())
    before = jax.eval_shape(loop.init)
    after = jax.eval_shape(loop.step, before, targets(8))
    chex.assert_trees_all_equal_shapes_and_dtypes(before, after)


# Groups of two need two workers.
ALONE = [row for row in ONE_EACH if row.algorithm != "hierarchical_averaging"]


@pytest.mark.release_except("low_precision_decentralized*")
@pytest.mark.parametrize("row", ALONE, ids=ids(ALONE))
def test_a_state_from_outside_the_axis_serves_a_single_worker(row):
    """A script calls ``init`` outside of its step, and is first tried on one device."""
    tx = row.chain(AXIS)
    models = jnp.ones((1, 8, 5))
    state = tx.init(models[0])

    def step(x):
        return tx.update(x, state, x, **extra_args(lambda y: y))[1]

    after = jax.eval_shape(jax.vmap(step, axis_name=AXIS), models)
    chex.assert_trees_all_equal_structs(state, after)


@pytest.mark.release
def test_bytegrad_under_pmap_matches_simulated_workers():
    (row, *_) = [row for row in ROWS if row.algorithm == "bytegrad"]
    tx = row.chain(AXIS)

    def step(x, opt, target):
        updates, opt = tx.update(x - target, opt, x)
        return optax.apply_updates(x, updates), opt

    n = 8
    x = jnp.tile(jnp.linspace(-1, 1, 9), (n, 1))
    opt = jax.vmap(tx.init)(x)
    mapped = jax.pmap(step, axis_name=AXIS)
    for _ in range(25):
        x, opt = jax.block_until_ready(mapped(x, opt, targets(n)))
    expected = run(Workers.simulate(n), row, steps=25, start=jnp.linspace(-1, 1, 9))[0]
    np.testing.assert_array_equal(x, np.broadcast_to(x[0], x.shape))
    np.testing.assert_allclose(x[0], expected, atol=5e-3, rtol=0)


@pytest.mark.release_except("decentralized-topology=complete")
@pytest.mark.parametrize(
    "row", [r for r in ROWS if r.algorithm == "decentralized"], ids=lambda r: r.id
)
def test_decentralized_without_gradients_converges_to_the_initial_mean(row):
    """Without gradients, the workers converge to their initial mean."""
    workers = Workers.simulate(8)
    tx = row.make(AXIS)

    def steps(x):
        def step(carry, _):
            x, opt = carry
            updates, opt = tx.update(jnp.zeros_like(x), opt, x)
            return (optax.apply_updates(x, updates), opt), None

        return jax.lax.scan(step, (x, tx.init(x)), length=80)[0][0]

    x = jax.random.normal(jax.random.key(0), (8, 5))
    y = workers.spmd(steps, in_specs=workers.spec)(x)
    np.testing.assert_allclose(y, np.tile(x.mean(0), (8, 1)), atol=2e-5)


OPTIMIZERS = [row for row in ONE_EACH if alg.REGISTRY[row.algorithm].is_optimizer]


@pytest.mark.release
@pytest.mark.parametrize("row", OPTIMIZERS, ids=ids(OPTIMIZERS))
def test_a_learning_rate_can_be_injected(row):
    """An injected learning rate can change between steps without recompiling."""
    factory = alg.REGISTRY[row.algorithm].factory
    static = set(inspect.signature(factory).parameters) - {"learning_rate"}
    injected = optax.inject_hyperparams(factory, static_args=static)
    tx = injected(axis_name=AXIS, **row.options)

    @jax.jit
    @lambda f: jax.vmap(f, in_axes=(0, None), axis_name=AXIS)
    def moved(grads, rate):
        """Return the parameters and the rate after three steps with fixed gradients."""

        def step(carry, _):
            x, state = carry
            updates, state = tx.update(grads, state, x)
            return (x + updates, state), None

        x = jnp.zeros(5)
        state = optax.tree.set(tx.init(x), learning_rate=rate)
        (x, state), _ = jax.lax.scan(step, (x, state), length=3)
        return x, optax.tree.get(state, "learning_rate")

    grads = jnp.outer(targets(4), jnp.arange(1.0, 6))
    (once, rate), (twice, _) = moved(grads, 0.01), moved(grads, 0.02)
    np.testing.assert_allclose(rate, 0.01, rtol=1e-6)
    np.testing.assert_allclose(twice, 2 * once, rtol=0.05)
    assert np.abs(once).min() > 0


@pytest.mark.release_except("gradient_allreduce")
@every_algorithm
def test_float_hyperparameters_can_be_injected_unless_documented_as_static(row):
    factory = alg.REGISTRY[row.algorithm].factory
    docs = inspect.getdoc(factory) or ""
    arguments = inspect.signature(factory).parameters
    given = {name: a.default for name, a in arguments.items()} | dict(row.options)

    def may_change(name):
        if not isinstance(given[name], float):
            return False
        about = re.search(rf"^    (\w+, )*{name}(, \w+)*: .*(\n     .*)*", docs, re.M)
        assert about, f"{name} is not under Args"
        return "static" not in about[0].lower()

    changing = {name: given[name] for name in arguments if may_change(name)}
    static = set(arguments) - set(changing)
    injected = optax.inject_hyperparams(factory, static_args=static)
    tx = injected(axis_name=AXIS, **{**changing, **row.options})

    def step(x):
        return tx.update(x, tx.init(x), x)[0]

    jax.eval_shape(jax.vmap(step, axis_name=AXIS), jnp.ones((8, 5)))


class TestRefusals:
    """Gradients that JAX has already summed over the workers are refused."""

    @pytest.mark.release_except("*-probability=0.25")
    @pytest.mark.parametrize("row", EQUAL, ids=ids(EQUAL))
    def test_the_error_for_already_summed_gradients_names_algorithm_and_fix(self, row):
        workers, tx = Workers.devices(1), row.chain(AXIS)

        def step(target):
            x = params()
            grads = jax.grad(loss)(x, target)  # JAX sums the gradient: x is replicated
            return tx.update(grads, tx.init(x), x)[0]

        with pytest.raises(ValueError, match=r"already summed over 'workers'") as info:
            workers.spmd(step, in_specs=workers.spec)(targets(1))
        assert row.algorithm in str(info.value)
        assert "bagua_jax.value_and_grad(loss_fn, 'workers')" in str(info.value)

    @pytest.mark.release_except("diana-compressor=qsgd(levels=8, norm=l2, bucket=None)")
    @pytest.mark.parametrize("row", EQUAL[::8], ids=ids(EQUAL[::8]))
    def test_updates_under_vmap_match_shard_map_without_check_vma(self, row):
        tx = row.chain(AXIS)

        def step(target):
            x = params()
            grads = jax.grad(loss)(x, target.reshape(()))
            return tx.update(grads, tx.init(x), x)[0]

        simulate = jax.jit(jax.vmap(step, axis_name=AXIS, out_axes=None))
        simulated = simulate(targets(4))
        mesh = Workers.devices(4).mesh
        mapped = jax.shard_map(
            step, mesh=mesh, in_specs=P(AXIS), out_specs=P(), check_vma=False
        )
        unchecked = jax.jit(mapped)(targets(4))
        chex.assert_trees_all_close(simulated, unchecked, atol=1e-6)
