"""Test `skip_not_finite`: when it skips, which state it keeps, and when it gives up.

The last tests cover optax's own guards.
"""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import (
    Workers,
    accumulate,
    overlap,
    primitives,
    skip_not_finite,
    varying,
    wire,
)
from bagua_jax.algorithms import bytegrad, decentralized, gradient_allreduce

PLACES = {"simulate": Workers.simulate, "devices": Workers.devices}
both_places = pytest.mark.parametrize("place", PLACES)
AXIS = "workers"
BAD = pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])


def bytegrad_adam():
    return optax.chain(bytegrad(axis_name=AXIS, error_feedback="both"), optax.adam(0.1))


def gossip():
    return optax.chain(optax.sgd(0.1), decentralized(axis_name=AXIS))


def visited(place, tx, gradients, own_params=False):
    """Return updates and states, stacked over steps, for gradients [n, steps, d]."""
    workers = PLACES[place](gradients.shape[0])

    def run(gradients):
        x = jnp.zeros(gradients.shape[-1])
        x = bagua_jax.worker_local(x, AXIS) if own_params else x

        def step(carry, g):
            x, state = carry
            updates, state = tx.update(g, state, x)
            return (optax.apply_updates(x, updates), state), (updates, state)

        return jax.lax.scan(step, (x, tx.init(x)), gradients)[1]

    out = workers.spmd(run, in_specs=workers.spec)(gradients)
    specs = workers.specs(run, gradients, in_specs=workers.spec)
    return jax.tree.map(lambda x, s: jnp.swapaxes(x, 0, 1) if s else x, out, specs)


def noise(n, steps, d, seed=0):
    return np.random.default_rng(seed).normal(size=(n, steps, d)).astype(np.float32)


# --- the decision to skip a step ------------------------------------------------------


@pytest.mark.release_except("3-simulate--inf")
@BAD
@both_places
@pytest.mark.parametrize("n", [1, 2, 3, 8])
def test_one_non_finite_element_on_any_worker_skips_the_step_on_all(n, place, bad):
    """Bad values are found even in vectors so long that XLA's maximum drops a NaN."""
    d, places = 5000, [0, 2500, 4999]
    gradients = noise(n, 2 * len(places), d)
    for k, at in enumerate(places):
        gradients[(k + 1) % n, 2 * k + 1, at] = bad
    tx = skip_not_finite(
        optax.chain(gradient_allreduce(axis_name=AXIS), optax.sgd(0.1)), AXIS
    )
    updates, states = visited(place, tx, gradients)
    np.testing.assert_array_equal(states.last_finite, [True, False] * len(places))
    np.testing.assert_array_equal(states.skipped, [0, 1, 1, 2, 2, 3])
    assert (np.asarray(updates) != 0).any(-1).tolist() == [True, False] * len(places)


@both_places
def test_non_finite_gradients_skip_a_step_whose_update_is_finite(place):
    """Gradients are checked too, because quantizing or clipping can hide a NaN."""
    hides = optax.stateless(lambda u, _: jax.tree.map(jnp.nan_to_num, u))
    gradients = noise(4, 3, 5)
    gradients[2, 1, 3] = np.nan
    updates, states = visited(
        place, skip_not_finite(hides, AXIS), gradients, own_params=True
    )
    np.testing.assert_array_equal(states.last_finite, [1, 0, 1])
    assert not np.asarray(updates)[1].any() and np.asarray(updates)[[0, 2]].all()


@both_places
def test_a_non_finite_update_skips_a_step_whose_gradients_are_finite(place):
    """Only one worker's update overflows, but all workers skip the step."""

    def overflow(u, _):
        return u * jnp.where(primitives.axis_index(AXIS) == 1, 1e30, 1.0)

    gradients = noise(4, 3, 5)
    gradients[:, 1] *= 1e30
    tx = skip_not_finite(optax.stateless(overflow), AXIS)
    updates, states = visited(place, tx, gradients, own_params=True)
    np.testing.assert_array_equal(states.last_finite, [1, 0, 1])
    assert not np.asarray(updates)[1].any() and np.asarray(updates)[[0, 2]].all()


@pytest.mark.release_except("simulate")
@both_places
def test_an_infinity_in_the_state_does_not_skip_the_step(place):
    """A valid state may be infinite, like the initial best loss of a scheduler."""
    keeps = optax.GradientTransformation(
        lambda params: {"best": jnp.float32(jnp.inf), "key": jax.random.key(0)},
        lambda u, state, _: (u, state | {"key": jax.random.split(state["key"], 1)[0]}),
    )
    gradients = noise(2, 4, 3)
    gradients[1, 2] = np.inf
    updates, states = visited(
        place, skip_not_finite(keeps, AXIS), gradients, own_params=True
    )
    assert int(states.skipped[-1]) == 1
    keys = jax.random.key_data(states.inner_state["key"])
    assert (keys[1] == keys[2]).all() and (keys[2] != keys[3]).any()
    assert np.isinf(states.inner_state["best"]).all()


@pytest.mark.release
def test_a_nan_on_one_node_skips_the_step_on_all_nodes():
    names = ("node", "local")
    for workers in (Workers.simulate((2, 2)), Workers.devices((2, 2))):
        tx = skip_not_finite(
            optax.chain(bytegrad(axis_name=names), optax.sgd(1.0)), names
        )

        def step(g, tx=tx):
            updates, state = tx.update(g, tx.init(g))
            return updates, state

        gradients = noise(4, 1, 6)[:, 0]
        gradients[3, 2] = np.nan
        updates, state = workers.spmd(step, in_specs=workers.spec)(gradients)
        assert not np.asarray(updates).any() and not bool(state.last_finite)


@pytest.mark.parametrize("checked", [True, False])
def test_skip_not_finite_works_in_a_hand_written_shard_map(checked):
    """The guard works with and without JAX's check that outputs are replicated."""
    workers = Workers.devices(4)
    tx = skip_not_finite(optax.chain(gradient_allreduce(axis_name=AXIS)), AXIS)

    @functools.partial(
        jax.shard_map,
        mesh=workers.mesh,
        in_specs=P(AXIS),
        out_specs=P(),
        check_vma=checked,
    )
    def step(g):
        updates, state = tx.update(g[0], tx.init(g[0]))
        return updates, state.last_finite

    gradients = noise(4, 1, 6)[:, 0]
    updates, finite = jax.jit(step)(gradients)
    np.testing.assert_allclose(updates, gradients.mean(0), rtol=1e-6)
    assert finite
    gradients[0, 0] = np.inf
    updates, finite = jax.jit(step)(gradients)
    assert not updates.any() and not finite


def test_the_error_for_an_unmapped_axis_names_the_axis():
    tx = skip_not_finite(optax.sgd(0.1), "wrokers")
    with pytest.raises(NameError, match="no mapped axis is named 'wrokers'"):
        tx.update(jnp.ones(2), tx.init(jnp.ones(2)))


# --- communication cost ---------------------------------------------------------------


def sent(tx, own_params=False):
    workers = Workers.devices(4)

    def step(g):
        x = bagua_jax.worker_local(g, AXIS) if own_params else jnp.zeros(g.shape)
        return tx.update(g, tx.init(x), x)

    program = workers.spmd(step, in_specs=workers.spec)
    return wire.count(program.lower(jnp.ones((4, 5000))).compile())


@pytest.mark.release
def test_the_skip_decision_costs_one_small_message():
    for chain, own_params in ((bytegrad_adam(), False), (gossip(), True)):
        plain = sent(chain, own_params)
        guarded = sent(skip_not_finite(chain, AXIS), own_params)
        assert guarded.messages_per_worker == plain.messages_per_worker + 1
        assert guarded.bytes_per_worker == plain.bytes_per_worker + 2 * 3 / 4 * 4


def test_the_skip_decision_is_combined_with_an_all_reduce():
    chain = optax.chain(gradient_allreduce(axis_name=AXIS), optax.sgd(0.1))
    assert sent(chain).messages_per_worker == 1
    assert sent(skip_not_finite(chain, AXIS)).messages_per_worker == 1


def test_skip_not_finite_after_an_all_reduce_sends_no_extra_bytes():
    """After the all-reduce the workers already agree, so the guard sends nothing."""
    exchange = gradient_allreduce(axis_name=AXIS)
    behind = optax.chain(exchange, skip_not_finite(optax.adam(0.1), AXIS))
    assert sent(behind).bytes_per_worker == sent(exchange).bytes_per_worker


# --- giving up ------------------------------------------------------------------------


@pytest.mark.release
@both_places
@pytest.mark.parametrize("chain, own", [(bytegrad_adam, False), (gossip, True)])
def test_skip_not_finite_returns_nan_after_too_many_consecutive_skips(
    place, chain, own
):
    gradients = noise(4, 8, 6)
    # Two bad steps are followed by a good step and then by three bad steps.
    gradients[1, [1, 2, 4, 5, 6], 3] = np.nan
    updates, states = visited(
        place, skip_not_finite(chain(), AXIS, 2), gradients, own_params=own
    )
    np.testing.assert_array_equal(states.consecutive[:7], [0, 1, 2, 0, 1, 2, 3])
    np.testing.assert_array_equal(states.gave_up, [0, 0, 0, 0, 0, 0, 1, 1])
    np.testing.assert_array_equal(states.skipped[:7], [0, 1, 2, 2, 3, 4, 5])
    updates = np.asarray(updates)
    # The last step has finite gradients, but the guard has already given up.
    assert np.isnan(updates[6:]).all()
    assert not updates[[1, 2, 4, 5]].any() and updates[[0, 3]].any()
    for leaf in jax.tree.leaves(states.inner_state):
        for t in range(4, 8):  # the state stays that of the last good step
            np.testing.assert_array_equal(leaf[t], leaf[3])


def test_max_consecutive_is_unlimited_by_default_and_zero_allows_no_skip():
    gradients = noise(2, 50, 3)
    gradients[:, 1:-1] = np.inf
    tx = optax.chain(gradient_allreduce(axis_name=AXIS), optax.sgd(0.1))
    updates, states = visited("simulate", skip_not_finite(tx, AXIS), gradients)
    assert not np.any(states.gave_up) and np.asarray(updates)[-1].all()
    updates, states = visited("simulate", skip_not_finite(tx, AXIS, 0), gradients)
    assert np.isnan(updates)[1:].all() and np.all(np.asarray(states.gave_up)[1:])


@pytest.mark.parametrize("value", [-1, 1.5, True])
def test_max_consecutive_must_be_a_non_negative_integer(value):
    with pytest.raises(
        ValueError, match="skip_not_finite: max_consecutive must be an integer >= 0"
    ):
        skip_not_finite(optax.sgd(0.1), AXIS, value)


# --- in loops of other kinds ----------------------------------------------------------


@pytest.mark.release
@both_places
def test_skip_not_finite_around_accumulate_drops_only_the_nan_micro_batch(place):
    """Only the bad micro-batch is dropped; the remaining ones form the step."""
    k, gradients = 2, noise(4, 9, 6)
    gradients[1, 3, 2] = np.nan
    sound = np.delete(gradients, 3, axis=1)
    tx = skip_not_finite(accumulate(bytegrad_adam(), k), AXIS)
    updates, states = visited(place, tx, gradients)
    expected, others = visited(place, tx, sound)
    np.testing.assert_array_equal(np.delete(updates, 3, axis=0), expected)
    ours, theirs = jax.tree.map(lambda s: s[-1], (states, others))
    assert int(ours.skipped) == 1
    chex.assert_trees_all_equal(ours.inner_state, theirs.inner_state)


@pytest.mark.release
@both_places
def test_skip_not_finite_inside_accumulate_drops_the_whole_step_on_a_nan(place):
    k, gradients = 2, noise(4, 8, 6)
    gradients[1, 3, 2] = np.nan
    sound = np.delete(gradients, [2, 3], axis=1)
    tx = accumulate(skip_not_finite(bytegrad_adam(), AXIS), k)
    updates, states = visited(place, tx, gradients)
    expected, others = visited(place, tx, sound)
    np.testing.assert_array_equal(np.delete(updates, [2, 3], axis=0), expected)
    ours, theirs = jax.tree.map(lambda s: s[-1], (states, others))
    assert int(ours.inner_state.skipped) == 1
    chex.assert_trees_all_equal(
        ours.inner_state.inner_state, theirs.inner_state.inner_state
    )


def test_an_eager_state_can_be_donated():
    """No two leaves of the state share a buffer."""
    tx = optax.chain(gradient_allreduce(axis_name=AXIS), optax.sgd(0.1, momentum=0.9))
    tx = skip_not_finite(tx, AXIS)
    workers = Workers.devices(2)
    step = workers.spmd(
        lambda state, g: tx.update(g, state)[1],
        in_specs=(P(), workers.spec),
        donate_argnums=0,
    )
    state = jax.device_put(
        tx.init(jnp.ones((3, 2))), jax.NamedSharding(workers.mesh, P())
    )
    for bad in (0.0, np.nan):
        state = step(state, jnp.full((2, 3, 2), bad))
        assert bool(state.last_finite) == (bad == 0)


def test_a_nan_in_one_model_shard_skips_the_step():
    """The guard checks all shards of a leaf that is sharded over a second mesh axis."""
    workers = Workers.devices(2, shards={"model": 2})
    tx = skip_not_finite(
        optax.chain(gradient_allreduce(axis_name=AXIS), optax.sgd(0.1)), AXIS
    )
    step = workers.spmd(lambda g: tx.update(g, tx.init(g)), in_specs=workers.spec)
    gradients = noise(2, 1, 8)
    sharding = jax.NamedSharding(workers.mesh, P(AXIS, None, "model"))
    for bad in (0.0, np.nan):
        gradients[1, 0, 7] = bad
        updates, state = step(jax.device_put(gradients, sharding))
        assert bool(state.last_finite) == (bad == 0) == np.asarray(updates).any()


@pytest.mark.release
@both_places
def test_a_nan_batch_can_be_skipped_with_an_exchange_in_the_backward_pass(place):
    """The exchange keeps its old state if the guarded optimizer skips the step."""
    exchange = bytegrad(axis_name=AXIS, error_feedback="both")
    optimizer = skip_not_finite(optax.sgd(0.1, momentum=0.9), AXIS)
    start = {"a": jnp.ones(3), "b": jnp.full(3, 0.5)}

    def loss(params, state, x):
        chain = overlap.Chain(exchange, params, state, axis_name=AXIS)
        for name in params:
            x = chain(jnp.multiply, name, x)
        return chain.finish(jnp.sum(x**2))

    def run(batches):
        def step(carry, x):
            params, old, opt = carry
            grads, new = jax.grad(loss, argnums=(0, 1))(params, old, x)
            updates, opt = optimizer.update(grads, opt, params)
            new = jax.tree.map(
                lambda new, old: jnp.where(opt.last_finite, new, old), new, old
            )
            return (optax.apply_updates(params, updates), new, opt), None

        carry = start, overlap.init(exchange, start), optimizer.init(start)
        params, state, opt = jax.lax.scan(step, carry, batches)[0]
        return params, state, opt.inner_state, opt.skipped

    workers = PLACES[place](4)
    program = workers.spmd(run, in_specs=workers.spec)
    batches = noise(4, 6, 3)
    outs = []
    for at in (2, 5):  # the bad batch comes in the middle, or last
        order = [t for t in range(6) if t != 2]
        order.insert(at, 2)
        spoilt = batches[:, order].copy()
        spoilt[1, at, 0] = np.nan
        outs.append(program(spoilt))
    chex.assert_trees_all_equal(*outs)
    chex.assert_tree_all_finite(outs[0])
    assert int(outs[0][3]) == 1 and (outs[0][0]["a"] != 1).all()


# --- optax's own guards ---------------------------------------------------------------


def multi_steps(inner, **options):
    return optax.MultiSteps(inner, 2, **options).gradient_transformation()


skipping = functools.partial(multi_steps, should_skip_update_fn=optax.skip_not_finite)
OPTAX = {
    "apply_if_finite": (
        lambda tx: optax.apply_if_finite(tx, 5),
        r"skip_not_finite\(tx, 'workers'\)",
    ),
    "apply_if_finite varying": (
        lambda tx: optax.apply_if_finite(varying(tx, AXIS), 5),
        r"skip_not_finite\(tx, 'workers'\)",
    ),
    "MultiSteps": (multi_steps, r"accumulate\(tx, every_k\), which exchanges once"),
    "MultiSteps varying": (
        lambda tx: multi_steps(varying(tx, AXIS)),
        r"accumulate\(tx, every_k\), which exchanges once",
    ),
    "skip_not_finite": (
        lambda tx: skipping(varying(tx, AXIS)),
        r"skip_not_finite\(bagua_jax.accumulate\(tx, every_k\), 'workers'\)",
    ),
    "skip_large_updates": (
        lambda tx: multi_steps(
            tx,
            should_skip_update_fn=functools.partial(
                optax.skip_large_updates, max_squared_norm=1.0
            ),
        ),
        r"skip_not_finite\(bagua_jax.accumulate\(tx, every_k\), 'workers'\)",
    ),
}


@pytest.mark.release_except("MultiSteps varying-bytegrad_adam-False")
@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize("chain", [bytegrad_adam, gossip])
@pytest.mark.parametrize("wrapper", OPTAX)
def test_optax_guards_around_an_exchange_are_refused_with_a_fix(
    wrapper, chain, compiled
):
    """The error is also raised in a hand-written shard_map, before a deadlock."""
    make, cure = OPTAX[wrapper]
    tx = make(chain())
    update = jax.jit(tx.update) if compiled else tx.update
    workers = Workers.devices(4)

    def step(g):
        x = jnp.zeros(g.shape)
        if chain is gossip:
            x = bagua_jax.worker_local(x, AXIS)
        return update(g, tx.init(x), x)[0][None]

    mapped = jax.shard_map(
        lambda g: step(g[0]),
        mesh=workers.mesh,
        in_specs=P(AXIS),
        out_specs=P(AXIS),
    )
    if wrapper == "MultiSteps varying" and chain is gossip:
        # Every value is per-worker here, so the result is correct, though wasteful.
        jax.eval_shape(mapped, jnp.ones((4, 6)))
        return
    with pytest.raises(ValueError, match=cure) as info:
        jax.eval_shape(mapped, jnp.ones((4, 6)))
    assert "worker_local" not in str(info.value)


def test_apply_if_finite_around_an_exchange_is_refused_under_vmap():
    """It is refused because the others would receive the NaN that one worker skips."""
    tx = optax.apply_if_finite(bytegrad_adam(), 5)
    step = jax.vmap(lambda g: tx.update(g, tx.init(g), g)[0], axis_name=AXIS)
    with pytest.raises(ValueError, match="or they take its NaN"):
        step(jnp.ones((4, 3)))


@pytest.mark.release
def test_apply_if_finite_after_error_feedback_skips_only_the_bad_step():
    exchange = bytegrad(axis_name=AXIS, error_feedback="both")
    behind = optax.chain(exchange, optax.apply_if_finite(optax.sgd(0.1), 99))
    gradients = noise(4, 6, 5)
    gradients[1, 2, 3] = np.nan
    updates, states = visited("simulate", behind, gradients)
    assert np.asarray(updates)[[0, 1, 3, 4, 5]].all()
    assert not np.asarray(updates)[2].any()
    around = skip_not_finite(optax.chain(exchange, optax.sgd(0.1)), AXIS)
    updates, states = visited("simulate", around, gradients)
    assert np.asarray(updates)[[0, 1, 3, 4, 5]].all() and int(states.skipped[-1]) == 1
