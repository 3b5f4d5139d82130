"""One bad gradient costs a script that skips it one step, with every algorithm."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.ad_checkpoint import checkpoint_name
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P
from table import ROWS, ids

import bagua_jax
from bagua_jax import Workers, _guard, algorithms, compressors, primitives, wire
from bagua_jax._internal.extra_args import extra_args
from bagua_jax.algorithms import gradients
from bagua_jax.entries import algorithm

AXIS, N, STEPS = "workers", 4, 60
ON_GRADIENTS = [row for row in ROWS if row.placement != "weight"]
START = {"w": np.full((66, 64), 2, np.float32), "b": np.full(5, 2, np.float32)}


def floats(tree):
    return [x for x in jax.tree.leaves(tree) if jnp.issubdtype(x.dtype, jnp.floating)]


def training(tx):
    """Return a run that skips bad updates: (step, value) -> model, state, skipped."""
    tx = optax.with_extra_args_support(tx)

    def worker(index, bad_step, value):
        def gradient(x):
            return jax.tree.map(lambda x: x - 0.1 * index, x)

        def step(carry, t):
            x, state = carry
            grads = gradient(x)
            is_bad = (t == bad_step) & (index == 1)
            grads["w"] = grads["w"].at[3, 5].add(jnp.where(is_bad, value, 0))
            updates, state = tx.update(grads, state, x, **extra_args(gradient))
            is_good = jnp.array([jnp.isfinite(u).all() for u in floats(updates)]).all()
            x = optax.tree.where(is_good, optax.apply_updates(x, updates), x)
            return (x, state), ~is_good

        (x, state), skipped = jax.lax.scan(
            step, (START, tx.init(START)), jnp.arange(STEPS)
        )
        return x, state, skipped.sum() + optax.tree.get(state, "total_notfinite", 0)

    run = jax.jit(jax.vmap(worker, (0, None, None), axis_name=AXIS))
    return lambda step, value: run(jnp.arange(N), step, np.float32(value))


def assert_recovers(tx):
    run = training(tx)
    clean = run(-1, 0)[0]["w"].mean()
    # In the table, warm-ups end with the steps 12 or 20.
    for step, value in (0, np.inf), (1, np.nan), (19, np.nan), (30, -np.inf):
        x, state, skipped = run(step, value)
        assert all(np.isfinite(leaf).all() for leaf in floats((x, state))), step
        assert skipped[1] >= 1 and skipped.max() <= 1, step
        assert abs(x["w"].mean() - clean) < 0.1 * abs(2 - clean), step


@pytest.mark.release
@pytest.mark.parametrize("row", ON_GRADIENTS, ids=ids(ON_GRADIENTS))
def test_one_bad_gradient_costs_one_step(row):
    optimizer = optax.apply_if_finite(optax.sgd(0.03, momentum=0.5), 5)
    assert_recovers(row.chain(AXIS, inner=optimizer))


@pytest.mark.release
def test_qadam_freezes_a_corrected_variance_if_its_last_exact_step_is_bad():
    run = training(algorithms.qadam(1e-4, axis_name=AXIS, warmup_steps=20))
    np.testing.assert_allclose(run(19, np.nan)[1].nu["b"], 1.85**2, rtol=0.06)


def own_feedback(*, axis_name):
    """Send every other column, so that a NaN in the others shows one step later."""

    def init(params):
        return jnp.zeros([], jnp.int32), optax.tree.zeros_like(params)

    def step(grads, state, params, plan):
        def mask(x):
            return jnp.where((jnp.arange(x.shape[-1]) + state[0]) % 2 == 0, x, 0)

        total = optax.tree.add(grads, state[1])
        sent = jax.tree.map(mask, total)
        mean = primitives.exact_mean(sent, plan, axis_name=axis_name)
        return mean, (state[0] + 1, optax.tree.sub(total, sent))

    return gradients.transform("own_feedback", init, step, axis_name)


def own_momentum(*, axis_name):
    return optax.chain(algorithms.bytegrad(axis_name=axis_name), optax.ema(0.5))


@pytest.mark.release
@pytest.mark.parametrize("make", [own_feedback, own_momentum])
def test_a_custom_algorithm_recovers(make):
    if make is own_momentum:  # it uses no helper but the decorator
        make = algorithm("gradient")(make)
        del algorithms.REGISTRY[f"{__name__}:own_momentum"]
    assert_recovers(optax.chain(make(axis_name=AXIS), optax.sgd(0.05)))


@pytest.mark.parametrize("is_typed", [True, False])
def test_a_nan_in_one_shard_keeps_the_copies_of_a_replicated_leaf_equal(
    devices, is_typed
):
    mesh = jax.make_mesh((2, 2), (AXIS, "model"), (AxisType.Auto,) * 2)
    tx = algorithms.signum(0.1, axis_name=AXIS)
    specs = {"sharded": P(AXIS, "model"), "replicated": P(AXIS)}
    each = P(AXIS, "model")

    @jax.shard_map(mesh=mesh, in_specs=(specs,), out_specs=each, check_vma=is_typed)
    def momenta(grads):
        state = tx.init(grads)
        new = tx.update(grads, state)[1]
        assert jax.tree.map(jax.typeof, new) == jax.tree.map(jax.typeof, state)
        return bagua_jax.worker_local(new.momentum, "model")

    grads = {"sharded": jnp.ones((2, 2)).at[0, 1].set(jnp.nan)}
    found = jax.jit(momenta)(grads | {"replicated": jnp.ones((2, 1))})
    np.testing.assert_allclose(found["replicated"], np.full((2, 2), 0.1), 1e-6)
    np.testing.assert_allclose(found["sharded"], [[0.1, 0], [0.1, 0]], 1e-6)


def test_a_state_is_guarded_once_and_only_if_it_holds_memory(devices, monkeypatch):
    def marked(is_good, new, old):
        return checkpoint_name(kept(is_good, new, old), "guarded")

    def guards_in(function, *args):
        return str(jax.jit(function).trace(*args).jaxpr).count("name=guarded")

    kept = _guard.kept
    monkeypatch.setattr(_guard, "kept", marked)
    workers, x = Workers.devices(N), jnp.ones((N, 64))
    feedback = algorithms.ef21_sgdm(compressors.topk(0.1), axis_name=AXIS, momentum=0.9)

    def direct(tx):
        def step(g):
            return tx.update(g, tx.init(g))

        return workers.spmd(step, in_specs=workers.spec)

    assert guards_in(direct(feedback), x) == 3  # its three trees
    assert guards_in(direct(bagua_jax.skip_not_finite(feedback, AXIS)), x) == 0
    random = algorithms.compressed_sgd(compressors.qsgd(7), axis_name=AXIS)
    assert guards_in(direct(random), x) == 0
    assert wire.count(direct(feedback).lower(x).compile()).messages_per_worker == 1

    state = bagua_jax.exchange_state(feedback, workers, x[0])

    def exchanged(w, x):
        def loss_fn(w):
            return jnp.mean((x @ w) ** 2)

        take = bagua_jax.grad(loss_fn, workers, exchange=feedback, state=state, batch=x)
        return take(w)

    assert guards_in(exchanged, x[0], x) == len(state)
