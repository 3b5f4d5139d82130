"""Test the wrappers accumulate, varying and local.

accumulate must exchange once per optimizer step and match one large batch.
"""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, primitives, saving, topologies
from bagua_jax.algorithms import bytegrad, decentralized, gradient_allreduce

PLACES = {"simulate": Workers.simulate, "devices": Workers.devices}
both_places = pytest.mark.parametrize("place", PLACES)
AXIS = "workers"
N, K, STEPS = 4, 3, 4
PARAMS = {"w": jnp.linspace(-1, 1, 6).reshape(2, 3), "b": jnp.zeros(()), "none": None}


def targets(seed=0, steps=STEPS * K, n=N):
    """Return one micro-batch per worker and call, with shape [n, steps, 7]."""
    rng = np.random.default_rng(seed)
    return rng.standard_normal((n, steps, 7)).astype(np.float32)


def gradients(params, target):
    """Return gradients of a non-quadratic loss, so that the order of steps matters."""

    def loss(p):
        flat, _ = jax.flatten_util.ravel_pytree(p)
        return jnp.sum((flat - target) ** 2) / 2 + jnp.sum(jnp.cos(flat))

    return jax.grad(loss)(params)


def train(tx, params, targets, *, weight_side=False, axis_name=AXIS):
    """Train one worker with a scan over micro-batches."""
    if weight_side:
        params = bagua_jax.worker_local(params, axis_name)
    opt_state = tx.init(params)

    def step(carry, target):
        params, opt_state = carry
        local = bagua_jax.worker_local(params, axis_name)
        if target.ndim == 2:  # one large batch of k micro-batches
            grads = jax.vmap(functools.partial(gradients, local))(target)
            grads = jax.tree.map(lambda g: jnp.mean(g, axis=0), grads)
        else:
            grads = gradients(local, target)
        updates, opt_state = tx.update(grads, opt_state, params)
        return (optax.apply_updates(params, updates), opt_state), (params, updates)

    (params, opt_state), (visited, updates) = lax.scan(
        step, (params, opt_state), targets
    )
    return params, visited, updates, opt_state


def run(place, tx, targets, **kinds):
    workers = PLACES[place](N)
    program = workers.spmd(
        lambda p, t: train(tx, p, t, **kinds), in_specs=(P(), workers.spec)
    )
    return program(PARAMS, targets)


CHAINS = {
    "allreduce sgd": lambda: optax.chain(gradient_allreduce(axis_name=AXIS), sgd()),
    "allreduce momentum": lambda: optax.chain(
        gradient_allreduce(axis_name=AXIS), optax.sgd(0.1, momentum=0.9)
    ),
    "allreduce adam": lambda: optax.chain(
        gradient_allreduce(axis_name=AXIS), optax.adam(0.05)
    ),
    "bytegrad adam": lambda: optax.chain(bytegrad(axis_name=AXIS), optax.adam(0.05)),
    "bytegrad feedback": lambda: optax.chain(
        bytegrad(axis_name=AXIS, error_feedback="both"), optax.sgd(0.1, momentum=0.9)
    ),
    "decentralized": lambda: optax.chain(
        optax.sgd(0.1, momentum=0.9),
        decentralized(axis_name=AXIS, topology="one_peer_exponential"),
    ),
}


def sgd():
    return optax.sgd(0.1)


# --- accumulate ----------------------------------------------------------------------


@pytest.mark.release_except("simulate-bytegrad adam")
@pytest.mark.parametrize(
    "place, chain",
    [
        *[("simulate", chain) for chain in CHAINS],
        *[("devices", f"{side}") for side in ("bytegrad feedback", "decentralized")],
    ],
)
def test_accumulating_equals_one_large_batch(place, chain):
    weight_side = chain == "decentralized"
    small = targets()
    tx = bagua_jax.accumulate(CHAINS[chain](), K)
    got, visited, updates, state = run(place, tx, small, weight_side=weight_side)
    large = small.reshape(N, STEPS, K, 7)
    expected, *_ = run(place, CHAINS[chain](), large, weight_side=weight_side)
    for a, b, start in zip(*map(jax.tree.leaves, (got, expected, PARAMS)), strict=True):
        # Parameters are replicated, or per worker for a weight-side algorithm.
        assert a.ndim == start.ndim + weight_side
        np.testing.assert_allclose(a, b, atol=2e-6)
        assert np.abs(np.asarray(a) - np.asarray(start)).max() > 0.01
    axis = 1 if weight_side else 0
    for x, u in zip(*map(jax.tree.leaves, (visited, updates)), strict=True):
        x, u = np.moveaxis(np.asarray(x), axis, 0), np.moveaxis(np.asarray(u), axis, 0)
        waiting = np.arange(STEPS * K) % K != K - 1
        assert not u[waiting].any() and u[~waiting].any()
        assert (x[1:][waiting[:-1]] == x[:-1][waiting[:-1]]).all()
    assert int(state.micro_step) == 0 and state.micro_step.dtype == jnp.int32
    assert not any(np.asarray(a).any() for a in jax.tree.leaves(state.accumulated))


@pytest.mark.release
@both_places
def test_accumulate_with_every_k_of_one_equals_the_inner_transform(place):
    chain = CHAINS["bytegrad feedback"]
    plain = run(place, chain(), targets())
    wrapped = run(place, bagua_jax.accumulate(chain(), 1), targets())
    for a, b in zip(*map(jax.tree.leaves, (plain[:3], wrapped[:3])), strict=True):
        np.testing.assert_allclose(a, b, atol=1e-6)


def computations(text):
    """Split HLO text into computations by name; the entry has the key 'ENTRY'."""
    found = {}
    for block in re.split(r"\n\}\n", text):
        head = re.search(r"^(ENTRY )?%?([\w.\-]+) \(", block, re.MULTILINE)
        if head:
            found["ENTRY" if head[1] else head[2]] = block[head.start() :]
    return found


def micro_step_program(tx):
    workers = Workers.devices(N)

    def fn(state, params, grads):
        return tx.update(grads, state, params)

    params, grads = jnp.ones(9), jnp.ones((N, 9))
    state = workers.spmd(tx.init)(params)
    specs = workers.specs(tx.init, params)
    run = workers.spmd(fn, in_specs=(specs, P(), workers.spec))
    return run.lower(state, params, grads).compile().as_text()


@pytest.mark.release_except("allreduce sgd")
@pytest.mark.parametrize("chain", ["allreduce sgd", "bytegrad adam"])
def test_the_exchange_is_compiled_once_and_annotated_with_its_frequency(chain):
    text = micro_step_program(bagua_jax.accumulate(CHAINS[chain](), 4))
    (loop,) = [line for line in text.splitlines() if " while(" in line]
    assert "branch_shares(0.75,0.25)" in loop
    collective = re.compile(r"\b(all-reduce|all-gather|all-to-all)(-start)?\(")
    talking = {k for k, block in computations(text).items() if collective.search(block)}
    assert talking and "ENTRY" not in talking
    assert re.search(r"body=%?([\w.\-]+)", loop)[1] in talking
    plain = micro_step_program(CHAINS[chain]())
    assert len(collective.findall(plain)) == len(collective.findall(text))


def test_accumulate_with_every_k_of_one_compiles_to_no_loop():
    text = micro_step_program(bagua_jax.accumulate(CHAINS["allreduce sgd"](), 1))
    assert " while(" not in text and "branch_shares" not in text


@pytest.mark.parametrize("k", [1, 3])
def test_accumulate_refuses_gradients_already_summed_over_workers(k):
    """accumulate must not hide that gradients are summed, and so n times too large."""
    workers = Workers.devices(N)
    tx = bagua_jax.accumulate(CHAINS["allreduce sgd"](), k)

    def fn(params, target):
        # The params are replicated, so JAX sums the gradients over the workers.
        grads = gradients(params, target)
        return tx.update(grads, tx.init(params), params)[0]

    with pytest.raises(
        ValueError, match="already summed over 'workers'.*value_and_grad"
    ):
        workers.spmd(fn, in_specs=(P(), workers.spec))(PARAMS, targets()[:, 0])


@both_places
def test_accumulate_accepts_gradients_averaged_by_an_earlier_transform(place):
    """These gradients are replicated because they were averaged, not summed by JAX."""
    tx = optax.chain(
        gradient_allreduce(axis_name=AXIS), bagua_jax.accumulate(optax.sgd(1.0), 2)
    )

    def program(params, grads):
        state = tx.init(params)
        for g in grads:
            updates, state = tx.update(g, state, params)
        return bagua_jax.worker_local(updates, AXIS)

    workers = PLACES[place](N)
    grads = np.random.default_rng(0).standard_normal((N, 2, 3)).astype(np.float32)
    out = workers.spmd(program, in_specs=(P(), workers.spec))(jnp.zeros(3), grads)
    expected = np.broadcast_to(-grads.mean((0, 1)), np.shape(out))
    np.testing.assert_allclose(out, expected, atol=1e-6)


@pytest.mark.parametrize("bad", [np.nan, np.inf])
@pytest.mark.parametrize("when", [0, 1, 2])
def test_a_non_finite_micro_batch_affects_only_its_own_accumulation_cycle(bad, when):
    tx = bagua_jax.accumulate(optax.sgd(1.0), 3)
    grads = np.ones((6, 2), np.float32)
    grads[when, 0] = bad
    update = jax.jit(tx.update)
    state, updates = tx.init(jnp.zeros(2)), []
    for g in grads:
        u, state = update(jnp.asarray(g), state)
        updates.append(np.asarray(u))
    for i in (0, 1, 3, 4):
        np.testing.assert_array_equal(updates[i], [0, 0])
    assert not np.isfinite(updates[2][0])  # the bad value is not hidden
    assert updates[2][1] == -1
    np.testing.assert_array_equal(updates[5], [-1, -1])
    assert np.isfinite(state.accumulated).all()


def test_accumulate_averages_bfloat16_gradients_in_float32():
    tx = bagua_jax.accumulate(optax.sgd(1.0), 4)
    params = {"w": jnp.zeros(2, jnp.bfloat16)}
    state = jax.jit(tx.init)(params)
    assert state.accumulated["w"].dtype == jnp.float32
    # The mean of these values is 65. A bfloat16 sum would round 256 + 1 to 256.
    for value in (256.0, 1.0, 1.0, 2.0):
        grads = {"w": jnp.full(2, value, jnp.bfloat16)}
        updates, state = jax.jit(tx.update)(grads, state, params)
        assert updates["w"].dtype == jnp.bfloat16
    np.testing.assert_array_equal(np.float32(updates["w"]), [-65, -65])


def test_schedules_inside_accumulate_count_optimizer_steps():
    tx = bagua_jax.accumulate(
        optax.chain(optax.scale_by_schedule(lambda t: t + 1.0)), 2
    )
    state, seen = tx.init(jnp.zeros(())), []
    for _ in range(6):
        updates, state = tx.update(jnp.float32(1), state)
        seen.append(float(updates))
    assert seen == [0, 1, 0, 2, 0, 3]
    assert int(optax.tree.get(state, "count")) == 3


def test_accumulate_passes_on_extra_arguments_masked_nodes_and_nones():
    def scaled_update(updates, state, params=None, *, factor, **extra):
        assert extra == {"unknown": 3} and params["a"] is not None
        return jax.tree.map(lambda g: g * factor, updates), state

    inner = optax.GradientTransformationExtraArgs(lambda p: (), scaled_update)
    tx = bagua_jax.accumulate(inner, 2)
    assert isinstance(tx, optax.GradientTransformationExtraArgs)
    params = {"a": jnp.ones(2), "b": optax.MaskedNode(), "c": None}
    state = tx.init(params)
    for expected in (0, 5):
        updates, state = tx.update(params, state, params, factor=5.0, unknown=3)
        np.testing.assert_array_equal(updates["a"], [expected] * 2)
    assert jax.tree.structure(updates) == jax.tree.structure(params)


def test_accumulate_init_works_outside_any_mapped_axis():
    tx = bagua_jax.accumulate(CHAINS["bytegrad feedback"](), 2)
    state = tx.init(PARAMS)
    shapes = jax.eval_shape(tx.init, PARAMS)
    assert jax.tree.map(jnp.shape, state) == jax.tree.map(jnp.shape, shapes)
    assert jax.tree.structure(state.accumulated) == jax.tree.structure(PARAMS)
    assert optax.tree.get(state, "micro_step") is state.micro_step


@pytest.mark.parametrize("k", [0, -1, 1.5, True, "2", None])
def test_every_k_must_be_a_positive_integer(k):
    with pytest.raises(ValueError, match="accumulate: every_k must be an integer >= 1"):
        bagua_jax.accumulate(sgd(), k)


def test_accumulate_over_two_mesh_axes_matches_a_single_axis():
    names = ("node", "local")
    workers = Workers.devices((2, 2))
    tx = bagua_jax.accumulate(
        optax.chain(gradient_allreduce(axis_name=names), optax.sgd(0.1)), K
    )

    def program(p, t):
        return train(tx, p, t, axis_name=names)[0]

    assert set(
        jax.tree.leaves(
            workers.specs(program, PARAMS, targets(), in_specs=(P(), workers.spec))
        )
    ) == {P()}
    got = workers.spmd(program, in_specs=(P(), workers.spec))(PARAMS, targets())
    expected = run(
        "devices", bagua_jax.accumulate(CHAINS["allreduce sgd"](), K), targets()
    )
    for a, b in zip(*map(jax.tree.leaves, (got, expected[0])), strict=True):
        np.testing.assert_allclose(a, b, atol=1e-6)


def test_params_keep_a_replicated_type_under_accumulate():
    """With a gradient-side algorithm, JAX's types prove that params stay replicated."""
    workers = Workers.devices(N)
    tx = bagua_jax.accumulate(CHAINS["bytegrad feedback"](), K)
    specs = workers.specs(
        lambda p, t: train(tx, p, t)[::3],
        PARAMS,
        targets(),
        in_specs=(P(), workers.spec),
    )
    params, state = specs
    assert set(jax.tree.leaves(params)) == {P()}
    assert state.micro_step == P()
    assert set(jax.tree.leaves(state.accumulated)) == {workers.spec}
    assert set(jax.tree.leaves(optax.tree.get(state, "trace"))) == {P()}


def test_multisteps_communicates_on_every_call():
    """optax.MultiSteps runs its collective on every call; accumulate avoids this."""
    inner = CHAINS["allreduce sgd"]()
    multi = optax.MultiSteps(bagua_jax.varying(inner, AXIS), 4)
    workers = Workers.devices(N)

    def fn(params, grads):
        params = bagua_jax.worker_local(params, AXIS)
        return multi.update(grads, multi.init(params), params)[0]

    text = (
        workers.spmd(fn, in_specs=(P(), workers.spec))
        .lower(jnp.ones(9), jnp.ones((N, 9)))
        .compile()
        .as_text()
    )
    assert "all-reduce(" in computations(text)["ENTRY"]


# --- accumulate: weights -------------------------------------------------------------

TOKENS, WIDTH, MICRO = 5, 80, 8


def texts(n):
    """Return tokens [n, micro-batch, 5, 80] and lengths; micro-batch 4 is empty."""
    rng = np.random.default_rng(n)
    lengths = rng.integers(0, TOKENS + 1, (n, MICRO))
    lengths[0], lengths[:, 4] = np.maximum(lengths[0], 1), 0
    return rng.normal(size=(n, MICRO, TOKENS, WIDTH)).astype(np.float32), lengths


def token_loss(p, x, length):
    """Return the mean loss over the real tokens, or NaN if there are none."""
    real = jnp.arange(TOKENS) < length
    return (real * jnp.sum((p[None] - x) ** 2, -1)).sum() / 2 / length


def large_batches(x, lengths, every_k, rate=0.5):
    """Run SGD in NumPy; each step averages over all tokens of its micro-batches."""
    p = np.zeros(WIDTH)
    real = np.arange(TOKENS) < lengths[..., None]
    for start in range(0, x.shape[1], every_k):
        now = slice(start, start + every_k)
        p = p + rate * (x[:, now][real[:, now]].mean(0) - p)
    return p


def descend(updates, state, params, tx):
    updates, state = tx.update(updates, state, params)
    return optax.apply_updates(params, updates), state


@pytest.mark.release_except("8")
@pytest.mark.parametrize("n", [1, 2, 3, 8])
def test_micro_batches_are_weighted_by_their_token_counts(devices, n):
    """Run two groups of three micro-batches and flush the rest, after optax.clip."""
    exchange = optax.chain(gradient_allreduce(axis_name=AXIS), optax.sgd(0.5))
    tx = optax.chain(optax.clip(1e3), bagua_jax.accumulate(exchange, K))
    count = lambda p, x, length: length  # noqa: E731
    take = bagua_jax.value_and_grad(token_loss, AXIS, weight=count)

    def step(carry, batch):
        p, state = carry
        return descend(take(p, *batch)[1], state, p, tx), None

    def program(x, lengths):
        p = jnp.zeros(WIDTH)
        (p, state), _ = lax.scan(step, (p, tx.init(p)), (x, lengths))
        for _ in range(2):  # The second flush has nothing left to apply.
            updates, state = tx.update(p, state, p, flush=True)
            p = optax.apply_updates(p, updates)
        return p

    x, lengths = texts(n)
    expected = large_batches(x, lengths, K)
    for place in PLACES.values() if n in (1, 3) else [Workers.devices]:
        workers = place(n)
        found = workers.spmd(program, in_specs=workers.spec)(x, lengths)
        np.testing.assert_allclose(found, expected, atol=1e-5)


def test_nested_weighted_accumulation_in_a_jitted_step_equals_one_large_batch(devices):
    """Under data_parallel, nested accumulators of 2 and 4 act as one of 8."""
    x, lengths = texts(N)
    mesh = jax.make_mesh((N,), (AXIS,))
    exchange = optax.chain(gradient_allreduce(axis_name=AXIS), optax.sgd(0.5))
    tx = bagua_jax.accumulate(bagua_jax.accumulate(exchange, 2), 4)

    @bagua_jax.data_parallel(mesh, axis=AXIS)
    def train_step(carry, x, lengths):
        p, state = carry
        own = lambda p, x, length: token_loss(p, x[0], length[0])  # noqa: E731
        take = bagua_jax.value_and_grad(own, AXIS, weight=lambda p, x, n: n[0])
        return descend(take(p, x, lengths)[1], state, p, tx)

    p = jnp.zeros(WIDTH)
    carry = p, tx.init(p)
    for m in range(MICRO):
        carry = train_step(carry, x[:, m], lengths[:, m])
    np.testing.assert_allclose(carry[0], large_batches(x, lengths, MICRO), atol=1e-5)


@pytest.mark.release_except("devices")
@pytest.mark.parametrize("place", PLACES)
def test_micro_batch_weights_passed_to_update_under_spread_match_large_batches(
    place, devices
):
    """A global-batch loss normalizes itself, so the weight is passed to ``update``.

    The remaining micro-batches are flushed.
    """
    x, lengths = texts(N)
    workers = PLACES[place](N)
    exchange = optax.chain(gradient_allreduce(axis_name=AXIS), optax.sgd(0.5))
    tx = bagua_jax.spread(bagua_jax.accumulate(exchange, K), workers)

    def loss(p, x, length):
        real = jnp.arange(TOKENS)[None] < length[:, None]
        squares = jnp.sum((p[None, None] - x) ** 2, -1)
        return (real * squares).sum() / 2 / jnp.maximum(length.sum(), 1)

    @functools.partial(jax.jit, static_argnames="flush")
    def step(p, state, x, length, flush=False):
        grads = bagua_jax.value_and_grad(loss, workers)(p, x, length)[1]
        updates, state = tx.update(grads, state, p, weight=length.sum(), flush=flush)
        return optax.apply_updates(p, updates), state

    p = jnp.zeros(WIDTH)
    state = tx.init(p)
    for m in range(MICRO):
        p, state = step(p, state, x[:, m], lengths[:, m])
    for _ in range(2):
        p, state = step(p, state, x[:, 0], lengths[:, 0], flush=True)
    np.testing.assert_allclose(p, large_batches(x, lengths, K), atol=1e-5)


def test_accumulate_warns_if_an_inner_jit_hides_the_micro_batch_weight():
    """A weight from inside another jitted function is lost, which gives a warning.

    The weight can be passed to ``update`` instead, and must be equal on all workers.
    """
    x, lengths = texts(N)
    workers = Workers.devices(N)
    tx = bagua_jax.accumulate(
        optax.chain(gradient_allreduce(axis_name=AXIS), optax.sgd(0.5)), 2
    )
    count = lambda p, x, length: length  # noqa: E731
    take = bagua_jax.value_and_grad(token_loss, AXIS, weight=count)

    def program(x, lengths, weigh):
        gradient = jax.jit(lambda *batch: take(*batch)[1])
        p = jnp.zeros(WIDTH)
        state = tx.init(p)
        for m in range(2):
            updates, state = tx.update(
                gradient(p, x[m], lengths[m]), state, p, weight=weigh(lengths[m])
            )
        return p + updates

    def run(weigh):
        program_of = functools.partial(program, weigh=weigh)
        return workers.spmd(program_of, in_specs=workers.spec)(x, lengths)

    found = run(lambda length: lax.psum(length, AXIS))
    expected = large_batches(x[:, :2], lengths[:, :2], 2)
    np.testing.assert_allclose(found, expected, atol=1e-5)
    with pytest.raises(ValueError, match="^accumulate: weight must be equal on all"):
        run(lambda length: length)
    with pytest.raises(ValueError, match="^accumulate: .*computed with weight="):
        run(lambda length: None)
    assert np.isfinite(run(lambda length: 1)).all()


def test_older_accumulate_states_finish_their_cycle_unweighted():
    """States of earlier versions have no weight, so their cycle ends unweighted."""
    tx = bagua_jax.accumulate(optax.sgd(1.0), 3)
    state = tx.init(jnp.zeros(1))
    for g in (1.0, 3.0):
        _, state = tx.update(jnp.array([g]), state)
    without = saving.to_arrays(state)
    del without[".weight"]
    for stored in without, without | {".weight": np.float32(-1)}:
        state = saving.upgrade(stored, tx.init(jnp.zeros(1)))
        updates, state = tx.update(jnp.array([8.0]), state)
        assert updates.tolist() == [-4.0]
        assert (int(state.micro_step), float(state.weight)) == (0, 0)


def test_weighted_value_and_grad_leaks_no_tracer():
    workers = Workers.simulate(2)
    count = lambda p, x: 1 + x[0]  # noqa: E731
    take = bagua_jax.value_and_grad(lambda p, x: (p * x).sum(), AXIS, weight=count)
    with jax.checking_leaks():
        step = jax.vmap(lambda x: take(jnp.ones(2), x)[1], axis_name=AXIS)
        jax.jit(step).lower(jnp.ones((workers.num_workers, 2)))


# --- varying -------------------------------------------------------------------------


def test_varying_changes_types_only():
    workers = Workers.devices(N)
    inner = CHAINS["allreduce momentum"]()

    def fn(params, target):
        grads = gradients(bagua_jax.worker_local(params, AXIS), target)
        plain, state = inner.update(grads, inner.init(params), params)
        tx = bagua_jax.varying(inner, AXIS)
        marked, same = tx.update(grads, tx.init(params), params, unknown=1)
        return plain, marked, state, same

    args = PARAMS, targets()[:, 0]
    specs = workers.specs(fn, *args, in_specs=(P(), workers.spec))
    assert set(jax.tree.leaves(specs[0])) == {P()} == set(jax.tree.leaves(specs[2]))
    assert set(jax.tree.leaves(specs[1])) == {workers.spec}
    assert specs[2] == specs[3]
    plain, marked, *_ = workers.spmd(fn, in_specs=(P(), workers.spec))(*args)
    for a, b in zip(*map(jax.tree.leaves, (plain, marked)), strict=True):
        np.testing.assert_array_equal(np.broadcast_to(a, b.shape), b)


def test_varying_works_outside_any_axis():
    tx = bagua_jax.varying(optax.sgd(0.5), AXIS)
    updates, _ = tx.update({"a": jnp.ones(2), "b": None}, tx.init({"a": jnp.ones(2)}))
    np.testing.assert_array_equal(updates["a"], [-0.5, -0.5])
    assert isinstance(tx, optax.GradientTransformationExtraArgs)


def multi_steps(inner):
    wrapped = optax.MultiSteps(bagua_jax.varying(inner, AXIS), 2)
    return wrapped.gradient_transformation()


def conditionally(inner):
    return optax.transforms.conditionally_transform(
        bagua_jax.varying(inner, AXIS), lambda step, **_: step % 2 == 0
    )


WRAPPERS = {
    "MultiSteps": multi_steps,
    "conditionally_transform": conditionally,
}


@pytest.mark.release
@pytest.mark.parametrize("chain", ["allreduce sgd", "bytegrad feedback"])
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_varying_lets_an_exchange_run_inside_optax_wrappers(wrapper, chain):
    """With check_vma=True, branches and scan carries must have matching types."""
    workers = Workers.devices(N)
    tx = WRAPPERS[wrapper](CHAINS[chain]())

    def program(params, targets):
        params = bagua_jax.worker_local(params, AXIS)
        state = bagua_jax.worker_local(tx.init(params), AXIS)

        def step(carry, target):
            params, state = carry
            updates, state = tx.update(gradients(params, target), state, params)
            state = bagua_jax.worker_local(state, AXIS)
            return (optax.apply_updates(params, updates), state), None

        return lax.scan(step, (params, state), targets)[0][0]

    out = workers.spmd(program, in_specs=(P(), workers.spec))(PARAMS, targets())
    for x, start in zip(*map(jax.tree.leaves, (out, PARAMS)), strict=True):
        x = np.asarray(x)
        assert np.isfinite(x).all() and np.abs(x[0] - np.asarray(start)).max() > 0.01
        # On the other steps, conditionally_transform returns the local gradient.
        assert (x == x[0]).all() == (wrapper != "conditionally_transform")


def test_an_exchange_in_conditionally_transform_fails_without_varying():
    """Without varying, the two branches have different types."""
    workers = Workers.devices(N)
    always = lambda step, **_: step >= 0  # noqa: E731
    tx = optax.transforms.conditionally_transform(CHAINS["allreduce sgd"](), always)

    def fn(params, target):
        params = bagua_jax.worker_local(params, AXIS)
        grads = gradients(params, target)
        return tx.update(grads, tx.init(params), params)[0]

    with (
        pytest.warns(UserWarning, match="bagua_jax.varying"),
        pytest.raises(TypeError, match="branches|cond"),
    ):
        workers.spmd(fn, in_specs=(P(), workers.spec))(PARAMS, targets()[:, 0])


def test_varying_marks_updates_as_varying_over_both_axes_of_a_hierarchy():
    names = ("node", "local")
    workers = Workers.devices((2, 2))
    tx = bagua_jax.varying(gradient_allreduce(axis_name=names), names)

    def fn(g):
        updates, _ = tx.update(g, tx.init(g))
        assert primitives.varying_axes(updates) == {"node", "local"}
        return updates

    x = np.arange(8.0).reshape(4, 2)
    out = workers.spmd(fn, in_specs=workers.spec)(x)
    np.testing.assert_allclose(out, np.tile(x.mean(0), (4, 1)))


def test_topologies_inside_accumulate_rotate_with_optimizer_steps():
    """One-peer averaging of four is exact after two optimizer steps, not two calls."""
    gossip = decentralized(axis_name=AXIS, topology=topologies.one_peer_exponential(4))
    tx = bagua_jax.accumulate(gossip, 3)
    x = np.float32([[0], [1], [2], [7]])

    def program(x):
        def step(carry, _):
            x, state = carry
            updates, state = tx.update(jnp.zeros_like(x), state, x)
            return (optax.apply_updates(x, updates), state), x

        (x, _), visited = lax.scan(step, (x, tx.init(x)), length=6)
        return jnp.concatenate([visited, x[None]])

    workers = Workers.simulate(4)
    seen = np.asarray(workers.spmd(program, in_specs=workers.spec)(x))[..., 0]
    np.testing.assert_array_equal(seen[:, 0], seen[:, 2])
    np.testing.assert_array_equal(seen[:, 3], [3.5, 0.5, 1.5, 4.5])
    np.testing.assert_array_equal(seen[:, 5], [3.5, 0.5, 1.5, 4.5])
    np.testing.assert_array_equal(seen[:, 6], [2.5] * 4)


# --- local ----------------------------------------------------------------------------

STOCK = {
    "trace": optax.trace(0.9),
    "lion": optax.scale_by_lion(b1=0.8, b2=0.9),
    "ema": optax.ema(0.5),
    "clip": optax.adaptive_grad_clip(0.1),
    "noise": optax.add_noise(0.1, 0.5, jax.random.key(3)),
    "injected": optax.inject_hyperparams(optax.trace)(decay=0.9),
}


def own_steps(tx, x, grads, axis=None):
    """Scan tx over gradients [steps, d]; return the final state and all updates."""
    state = tx.init(x)

    def step(state, g):
        g = bagua_jax.worker_local(g, axis) if axis else g
        updates, state = tx.update(g, state, x)
        return state, updates

    return lax.scan(step, state, grads)


@pytest.mark.release
@pytest.mark.parametrize("n", [1, 2, 3, 8])
def test_local_transforms_keep_a_state_for_each_worker(devices, n):
    """local(tx) and an exchange equal the mean of tx run separately on n machines."""
    rng = np.random.default_rng(n)
    x = rng.standard_normal(5000).astype(np.float32)
    grads = rng.standard_normal((n, 3, 5000)).astype(np.float32)
    expected = {}
    for name, tx in STOCK.items():
        alone = [own_steps(tx, x, g)[1] for g in grads]
        expected[name] = np.mean(alone, axis=0)

    def all_of_them(grads):
        exchange = gradient_allreduce(axis_name=AXIS)
        chains = {
            k: optax.chain(bagua_jax.local(tx, AXIS), exchange)
            for k, tx in STOCK.items()
        }
        return {k: own_steps(tx, x, grads, AXIS) for k, tx in chains.items()}

    for make in PLACES.values():
        workers = make(n)
        found = workers.spmd(all_of_them, in_specs=workers.spec)(grads)
        for name, (state, updates) in found.items():
            np.testing.assert_allclose(updates, expected[name], atol=2e-6, err_msg=name)
            assert all(leaf.shape[0] == n for leaf in jax.tree.leaves(state)), name


def test_optax_trace_before_an_exchange_needs_no_local_in_a_scan(devices):
    """JAX rejects the type of the carry, so the step is traced without types."""

    def run(momentum):
        tx = optax.chain(momentum, gradient_allreduce(axis_name=AXIS))
        workers = Workers.devices(2)
        steps = lambda g: own_steps(tx, jnp.zeros(3), g, AXIS)  # noqa: E731
        gradients = jnp.arange(24.0).reshape(2, 4, 3)
        return workers.spmd(steps, in_specs=workers.spec)(gradients)

    trace = optax.trace(0.9)
    both = (jax.tree.leaves(run(x)) for x in (trace, bagua_jax.local(trace, AXIS)))
    for found, right in zip(*both, strict=True):
        np.testing.assert_allclose(found, right, strict=True)


def test_local_after_an_exchange_is_refused(devices):
    workers = Workers.devices(2)
    tx = optax.chain(
        gradient_allreduce(axis_name=AXIS), bagua_jax.local(optax.trace(0.9), AXIS)
    )
    run = lambda g: own_steps(tx, jnp.zeros(3), g, AXIS)  # noqa: E731
    with pytest.raises(ValueError, match="^local: .* before the exchange"):
        workers.spmd(run, in_specs=workers.spec)(jnp.ones((2, 4, 3)))
    with pytest.raises(NameError, match=r"^local: no mapped axis is named 'workers'"):
        bagua_jax.local(optax.trace(0.9), AXIS).update(jnp.ones(3), None)


def with_loops():
    """Return a transform that counts steps and uses every JAX loop and branch type.

    Some initial values and branch results are constants, which are not per worker.
    """

    def halved(x):
        far = lambda c: jnp.abs(c[0]).max() > 1  # noqa: E731
        x, k = lax.while_loop(far, lambda c: (c[0] / 2, c[1] + 1), (x, 0))
        total, parts = lax.scan(lambda c, y: (c + y, c), jnp.zeros(()), x.reshape(-1))
        x = x + lax.fori_loop(0, 2, lambda i, c: c + i * total, 0.0)
        ways = [lambda: jnp.zeros_like(x), lambda: x, lambda: parts.reshape(x.shape)]
        return jax.jit(lambda k: lax.switch(k % 3, ways))(k)

    def update_fn(updates, count, params=None):
        del params
        return jax.tree.map(halved, updates), lax.cond(
            count > 1, lambda: jnp.zeros([], int), lambda: count + 1
        )

    return optax.GradientTransformation(lambda _: jnp.zeros([], int), update_fn)


BRANCHING = {
    "reduce_on_plateau": lambda: optax.contrib.reduce_on_plateau(patience=1),
    "apply_if_finite": lambda: optax.apply_if_finite(optax.trace(0.5), 2),
    "loops": with_loops,
}


@pytest.mark.release_except("loops")
@pytest.mark.parametrize("name", BRANCHING)
def test_local_runs_branching_transforms_like_independent_workers(name):
    """local makes the branch types match; results equal those of separate workers."""
    inner = BRANCHING[name]()
    batches = 3 * targets(steps=6)

    def train(tx, rows):
        state = tx.init(rows[0])

        def step(state, row):
            updates, state = tx.update(row, state, row, value=jnp.abs(row[0]) + 1)
            return state, updates

        return lax.scan(step, state, rows)[1]

    workers = Workers.devices(N)
    tx = bagua_jax.local(optax.with_extra_args_support(inner), AXIS)
    found = workers.spmd(functools.partial(train, tx), in_specs=workers.spec)(batches)
    alone = functools.partial(train, optax.with_extra_args_support(inner))
    expected = np.stack([jax.jit(alone)(rows) for rows in batches])
    assert len(np.unique(expected)) > 20
    np.testing.assert_allclose(found, expected, rtol=1e-6, atol=1e-7)
