"""Test what is preserved when the state of n workers is resized to m workers."""

import re
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from table import ONE_EACH, ROWS, ids, run, targets, training

import bagua_jax
from bagua_jax import Workers, compressors, resizing
from bagua_jax import algorithms as alg
from bagua_jax.primitives import Errors

AXIS = "workers"
# The tests use one row per algorithm, and all rows with residuals or delayed messages.
MEMORY = [r for r in ROWS if {"error_feedback", "staleness"} & {*r.options}]
KINDS = list({row.id: row for row in [*ONE_EACH, *MEMORY]}.values())
every_kind = pytest.mark.parametrize("row", KINDS, ids=ids(KINDS))
every_algorithm = pytest.mark.parametrize("row", ONE_EACH, ids=ids(ONE_EACH))


def fits(row, n: int) -> bool:
    """Return whether the row's topology or delay trace supports n workers."""
    try:
        run(Workers.simulate(n), row, steps=1)  # the tests reuse this compilation
    except ValueError:
        return False
    return True


def resized(row, n: int, m: int, steps: int = 5):
    """Train with n workers, and carry the state to m."""
    state = run(Workers.simulate(n), row, steps)
    new = training(Workers.simulate(m), row)
    specs = training(Workers.simulate(n), row).specs
    return state, bagua_jax.resize(state, specs, new.init(), workers=m), new


def mean(tree, own: bool):
    return jax.tree.map(lambda x: np.asarray(x, np.float64).mean(0) if own else x, tree)


def masses_of(opt):
    is_push = lambda s: hasattr(s, "common_model")  # noqa: E731
    states = jax.tree.leaves(opt, is_leaf=is_push)
    return next((s for s in states if is_push(s)), None)


@pytest.mark.release
@every_kind
def test_resizing_keeps_the_mean_model_and_training_continues(row):
    n, m = (3, 4) if fits(row, 3) else (4, 8)
    if not (fits(row, n) and fits(row, m)):
        pytest.skip("its graph or trace is of one number of workers")
    state, new_state, new = resized(row, n, m)
    push = masses_of(state[1])
    if push is None:
        before = mean(state[0], row.own_params)
    else:  # weight the models by mass, and include the messages in flight
        parcels = getattr(push, "in_flight", ())
        mass = np.asarray(push.mass, np.float64)
        whole = mass.sum() + sum(np.sum(p.mass) for p in parcels)
        before = jax.tree.map(
            lambda x, *on: (
                (np.einsum("i,i...->...", mass, x) + sum(np.sum(y, 0) for y in on))
                / whole
            ),
            state[0],
            *(p.model for p in parcels),
        )
    after = mean(new_state[0], row.own_params)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=2e-6, atol=2e-6),
        before,
        after,
    )
    if row.own_params:
        for leaf in jax.tree.leaves(new_state[0]):
            assert (np.asarray(leaf) == np.asarray(leaf)[:1]).all()
    for _ in range(3):
        new_state = new.step(new_state, targets(m))
    for leaf in jax.tree.leaves(new_state):
        if jnp.issubdtype(leaf.dtype, jnp.inexact):
            assert np.isfinite(np.asarray(leaf, np.float32)).all()


@pytest.mark.release
@every_algorithm
@pytest.mark.parametrize(("n", "m"), [(4, 3)])
def test_resizing_twice_is_resizing_once(row, n, m):
    if not (fits(row, n) and fits(row, m)):
        pytest.skip("its graph or trace is of one number of workers")
    _, once, new = resized(row, n, m, steps=3)
    twice = bagua_jax.resize(once, new.specs, new.init(), workers=m)
    for (path, a), b in zip(
        jax.tree_util.tree_leaves_with_path(once), jax.tree.leaves(twice), strict=True
    ):
        if jnp.issubdtype(a.dtype, jax.dtypes.prng_key):
            a, b = map(jax.random.key_data, (a, b))
        np.testing.assert_array_equal(a, b, err_msg=jax.tree_util.keystr(path))


def without_rows(state, specs, gone):
    """Fill the rows of lost workers with invalid values, to detect any use of them."""

    def spoil(x, spec):
        if spec == P() or jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            return x
        floats = jnp.issubdtype(x.dtype, jnp.inexact)
        bad = jnp.nan if floats else jnp.invert(jnp.zeros((), x.dtype))
        return x.at[np.array(gone)].set(bad)

    return jax.tree.map(spoil, state, specs)


@pytest.mark.release
@every_algorithm
def test_training_continues_without_the_state_of_a_lost_worker(row):
    n, gone = 4, (2,)
    if not (fits(row, n) and fits(row, n - 1)):
        pytest.skip("its graph or trace is of one number of workers")
    old, new = (training(Workers.simulate(k), row) for k in (n, n - 1))
    state = without_rows(run(Workers.simulate(n), row, 3), old.specs, gone)
    after = bagua_jax.resize(state, old.specs, new.init(), workers=n - 1, gone=gone)
    if masses_of(state[1]) is None:
        living = np.delete(np.arange(n), gone)
        for x, y in zip(*map(jax.tree.leaves, (state[0], after[0])), strict=True):
            x, y = (np.asarray(x)[living].mean(0), y[0]) if row.own_params else (x, y)
            np.testing.assert_allclose(x, y, rtol=2e-6, atol=2e-6)
    after = new.step(after, targets(n - 1))
    for leaf in jax.tree.leaves(after):
        if jnp.issubdtype(leaf.dtype, jnp.inexact):
            assert np.isfinite(np.asarray(leaf, np.float32)).all()


def size_of(shape) -> int:
    return int(np.prod(shape))


def nodes_of(shape) -> int:
    return shape[0] if isinstance(shape, tuple) else shape


def errors_of(tree) -> Errors:
    is_errors = lambda x: isinstance(x, Errors)  # noqa: E731
    (found,) = filter(is_errors, jax.tree.leaves(tree, is_leaf=is_errors))
    return found


@pytest.mark.release
@pytest.mark.parametrize(
    ("n", "m"), [(4, 2), (4, 3), (4, 8), ((2, 3), 4), (4, (2, 2)), ((2, 2), (4, 2))]
)
def test_unsent_errors_are_kept(n, m):
    """The virtual iterate of error feedback continues unchanged across a resize.

    The virtual iterate is x - gamma (mean worker residual + owner residual), where x is
    the model and gamma the learning rate. With equal gradients on all workers, it takes
    exact SGD steps for any number of workers. The model has 5,003 elements in several
    buckets. In a hierarchy, each device holds a part of its node's residual.
    """
    gamma, d = 0.05, 5003
    codec = compressors.topk(0.02)
    gradient = jax.random.normal(jax.random.key(3), (d,))

    def loop_of(shape):
        workers = Workers.simulate(shape)
        axis, k = workers.axis_name, workers.num_workers
        tx = optax.chain(
            alg.compressed_mean(
                codec,
                axis_name=axis,
                plan="scatter_reduce",
                error_feedback="both",
                bucket_bytes=4 * 2000,
            ),
            optax.sgd(gamma),
        )

        def init():
            x = {"a": jnp.zeros(3000), "b": jnp.zeros(d - 3000)}
            return x, tx.init(x)

        def step(state, scale):
            x, opt = state
            g = {"a": gradient[:3000] * scale, "b": gradient[3000:] * scale}
            g = bagua_jax.worker_local(g, axis)
            updates, opt = tx.update(g, opt, x)
            return optax.apply_updates(x, updates), opt

        return workers.loop(init, step, inputs=(jnp.ones(k),))

    def virtual(state, shape):
        x, opt = state
        error = errors_of(opt)
        flat = lambda tree, rows: np.concatenate(  # noqa: E731
            [rows(np.asarray(v, np.float64)).ravel() for v in jax.tree.leaves(tree)]
        )
        return (
            flat(x, lambda v: v)
            - gamma * flat(error.worker, lambda v: v.sum(0) / nodes_of(shape))
            - gamma * flat(error.owner, lambda v: v.sum(0))
        )

    old, new = loop_of(n), loop_of(m)
    state = old.init()
    for _ in range(4):
        state = old.step(state, jnp.ones(size_of(n)))
    before = virtual(state, n)
    owner = errors_of(state[1]).owner
    nodes = n[0] if isinstance(n, tuple) else None
    state = bagua_jax.resize(
        state, old.specs, new.init(), workers=size_of(m), nodes=nodes
    )
    for a, b in zip(
        jax.tree.leaves(owner), jax.tree.leaves(errors_of(state[1]).owner), strict=True
    ):
        np.testing.assert_array_equal(np.asarray(a).sum(0), np.asarray(b)[0])
    for steps in range(1, 4):
        state = new.step(state, jnp.ones(size_of(m)))
        expected = before - steps * gamma * np.asarray(gradient, np.float64)
        np.testing.assert_allclose(virtual(state, m), expected, atol=2e-6)


@pytest.mark.release
def test_training_on_devices_stays_finite_after_a_resize_from_4_to_8(devices):
    row = next(r for r in ROWS if r.algorithm == "qadam")
    state = run(Workers.devices(4), row, 4)
    specs = training(Workers.devices(4), row).specs
    new = training(Workers.devices(8), row)
    state = bagua_jax.resize(state, specs, new.init(), workers=8)
    state = new.step(state, targets(8))
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(state[0]))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (dict(workers=0), "workers must be an integer >= 1, got 0"),
        (dict(workers=True), "workers must be an integer >= 1, got True"),
        (dict(gone=(2,)), r"gone must name some of the workers 0 to 1, .* got \(2,\)"),
        (dict(gone=(0, 1)), "leave one"),
        (dict(specs=P()), "specs must have a spec for each of the 3 leaves"),
        (dict(state=[jnp.zeros(2)]), "must be tuples .* got list"),
        (
            dict(workers=3),
            r"leaf \[0\] would be .*\(3, 2\).* and is .*\(2, 2\).* in like",
        ),
    ],
)
def test_resize_refuses_invalid_arguments(call, message):
    state = jnp.zeros((2, 2)), jnp.zeros((2, 2)), jnp.zeros(())
    given = dict(state=state, specs=(P(AXIS), P(AXIS), P()), like=state, workers=2)
    given |= call
    with pytest.raises(ValueError, match=f"resize: .*{message}"):
        bagua_jax.resize(given.pop("state"), given.pop("specs"), **given)


def test_non_float_leaves_must_be_equal_on_all_workers():
    state = jnp.zeros((2, 2)), {"seen": jnp.arange(2)}
    specs = P(AXIS), {"seen": P(AXIS)}
    with pytest.raises(ValueError, match=re.escape("leaf [1]['seen'] differs between")):
        bagua_jax.resize(state, specs, state, workers=2)
    keys = jax.random.split(jax.random.key(0), 2)
    with pytest.raises(ValueError, match="differs between workers"):
        bagua_jax.resize((state[0], keys), (P(AXIS), P(AXIS)), state, workers=2)


# Casting gives the same result on shards as on the whole vector.
ROUNDED = {"compressor": compressors.cast("bfloat16")}


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("choco_sgd", ROUNDED),
        ("deep_squeeze", ROUNDED),
        ("ecd_psgd", {"compressor": compressors.identity()}),
        ("low_precision_decentralized", ROUNDED),
        ("overlapped_push", {}),
    ],
)
def test_devices_of_a_node_hold_parts_of_its_state(name, options):
    """Two nodes whose devices get the same data resize like two plain workers."""
    row = next(r for r in ONE_EACH if r.algorithm == name)

    def loop_of(shape):
        workers = Workers.simulate(shape)
        return training(workers, row, tx=row.chain(workers.axis_name, **options))

    def trained(shape):
        loop, state = loop_of(shape), None
        for _ in range(3):
            state = loop.init() if state is None else state
            state = loop.step(state, targets(2).repeat(size_of(shape) // 2))
        return loop, state

    def for_three(loop, state, nodes, gone):
        state = without_rows(state, loop.specs, gone) if gone else state
        return bagua_jax.resize(
            state, loop.specs, new, workers=3, nodes=nodes, gone=gone
        )

    new, in_nodes, alone = loop_of(3).init(), trained((2, 2)), trained(2)
    for gone, of_nodes in (((), ()), ((0, 1), (0,))):
        for (path, a), b in zip(
            jax.tree_util.tree_leaves_with_path(for_three(*in_nodes, 2, gone)),
            jax.tree.leaves(for_three(*alone, None, of_nodes)),
            strict=True,
        ):
            if jnp.issubdtype(a.dtype, jnp.inexact):
                name = jax.tree_util.keystr(path)
                np.testing.assert_allclose(a, b, atol=1e-5, err_msg=name)


def test_losing_a_device_loses_only_its_shard():
    """State replicated in a node survives; sharded state loses that device's shard."""
    whole, parts = jnp.full((4, 2), 3.0), jnp.eye(4)[:, :2] + jnp.eye(4)[:, 2:]
    state = whole, Errors(worker=parts)
    like = jnp.zeros((2, 2)), Errors(worker=jnp.zeros((2, 2)))
    specs = (P(("node", "local")), Errors(worker=P(("node", "local"))))
    x, errors = bagua_jax.resize(state, specs, like, workers=2, nodes=2, gone=[1])
    assert x.tolist() == [[3.0, 3.0]] * 2
    assert errors.worker.tolist() == [[1.0, 0.5]] * 2  # the mean of [1, 0] and [1, 1]


def test_a_hierarchy_needs_the_number_of_nodes():
    state = jnp.zeros((6, 2)), jnp.zeros((6, 2))
    specs = (P(("node", "local")),) * 2
    for nodes in (None, 4):
        with pytest.raises(ValueError, match="nodes must be the number of nodes"):
            bagua_jax.resize(state, specs, state, workers=6, nodes=nodes)


class OwnState(NamedTuple):
    """The state of a custom algorithm: resizing averages momentum and resets memory."""

    momentum: jax.Array
    memory: jax.Array

    def resized(self, like, params, workers):
        assert params.shape == (workers, 2)
        return OwnState(resizing.mean(self.momentum, workers), like.memory)


def test_a_custom_state_can_define_its_resize_rule():
    x = jnp.array([[0.0, 2.0], [4.0, 4.0]])
    state = x, {"mine": OwnState(2 * x, 3 * x)}
    specs = P(AXIS), {"mine": OwnState(P(AXIS), P(AXIS))}
    zeros = jnp.zeros((3, 2))
    like = zeros, {"mine": OwnState(zeros, zeros)}
    new, rest = bagua_jax.resize(state, specs, like, workers=3)
    assert new.tolist() == [[2.0, 3.0]] * 3
    assert rest["mine"].momentum.tolist() == [[4.0, 6.0]] * 3
    assert rest["mine"].memory.tolist() == zeros.tolist()


@pytest.mark.release_except("decentralized")
@every_algorithm
def test_specs_can_be_read_from_the_shapes(row):
    old, new = (training(Workers.simulate(n), row) for n in (4, 2))
    state, like = (jax.eval_shape(loop.init) for loop in (old, new))
    assert resizing._specs_by_shapes(state, like, 2, None) == old.specs


def test_models_and_a_state_of_spread_go_on_with_other_workers():
    def program(n):
        workers = Workers.simulate(n, "data")
        outer = alg.diloco(axis_name="data", local_steps=3)
        tx = bagua_jax.spread(optax.chain(optax.sgd(0.1, 0.9), outer), workers)
        take = bagua_jax.value_and_grad(lambda w, x: jnp.mean((w - x) ** 2), workers)

        @jax.jit
        def step(models, state):
            updates, state = tx.update(take(models, jnp.arange(8.0))[1], state, models)
            return optax.apply_updates(models, updates), state

        models = bagua_jax.Models(jnp.zeros(()), workers)
        return step, (models, tx.init(models))

    (step, state), (new_step, fresh) = program(4), program(2)
    for _ in range(4):
        state = step(*state)
    resized = bagua_jax.resize(state, None, fresh, workers=2)
    # On a quadratic the mean model does not depend on the number of workers.
    right = float(step(*step(*state))[0].mean())
    assert new_step(*new_step(*resized))[0].mean() == pytest.approx(right, rel=1e-5)
