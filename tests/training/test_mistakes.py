"""Test the warnings about per-worker steps that would silently train incorrectly."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax.algorithms import bytegrad, decentralized, gradient_allreduce

pytestmark = pytest.mark.quick

EXACT = optax.chain(gradient_allreduce(axis_name="data"), optax.sgd(1.0))


def train(loss_fn, *inputs, tx=EXACT, take=None, **options):
    """Run one step on four workers from 0; return the parameter and the warnings."""
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])
    take = take or {}

    @bagua_jax.data_parallel(mesh, axis="data", **options)
    def step(state, *inputs):
        params, opt_state = state
        grad_fn = bagua_jax.value_and_grad(loss_fn, "data", **take)
        loss, grads = grad_fn(params, *inputs)
        updates, opt_state = tx.update(grads, opt_state, params)
        return (params + updates, opt_state), loss

    params = jnp.zeros(())
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        state, _ = step((params, tx.init(params)), *inputs)
    return float(state[0]), [str(w.message) for w in found]


def noisy(p, x, key):
    return jnp.mean((p - x - jax.random.normal(key, x.shape)) ** 2) / 2


def one_coin(p, x, key):
    return jnp.mean((p - x) ** 2) * jax.random.uniform(key)


def of_own_key(p, x, key):
    return noisy(p, x, bagua_jax.worker_key(key, "data"))


def in_a_scan(p, x, key):
    add = lambda total, key: (total + noisy(p, x, key), None)  # noqa: E731
    return jax.lax.scan(add, 0 * p, jax.random.split(key, 3))[0]


@pytest.mark.release_except("of_own_key-False")
@pytest.mark.parametrize(
    ("loss_fn", "is_faulty"),
    [(noisy, True), (in_a_scan, True), (one_coin, False), (of_own_key, False)],
)
def test_equal_noise_for_different_rows_warns(devices, loss_fn, is_faulty):
    """Per-row noise from a shared key warns; one draw for the whole batch does not.

    The raw PRNGKey must be recognized as a key and not be split like a batch.
    """
    _, found = train(loss_fn, jnp.zeros(32), jax.random.PRNGKey(0))
    assert [("draw the same random numbers" in text) for text in found] == (
        [True] * is_faulty
    )
    assert all("value_and_grad(loss_fn, workers, exchange=" in text for text in found)


@pytest.mark.release_except("True")
@pytest.mark.parametrize("is_own", [False, True])
def test_identical_gradients_on_all_workers_warn(devices, is_own):
    """A step that draws its own batch warns if all workers use the same key."""
    data = jnp.arange(100.0)

    def loss_fn(p):
        key = jax.random.key(1)
        key = bagua_jax.worker_key(key, "data") if is_own else key
        return jnp.mean((p - jax.random.choice(key, data, (8,))) ** 2)

    memory = bytegrad(axis_name="data", error_feedback="both")
    _, found = train(loss_fn, tx=optax.chain(memory, optax.sgd(0.1)))
    assert len(found) == (not is_own)
    assert all("compute the same gradient" in text for text in found)


def masked(p, x, mask):
    return jnp.sum((p - x) ** 2 / 2 * mask) / jnp.sum(mask)


def test_dividing_by_a_per_worker_sample_count_warns(devices):
    x, mask = jnp.arange(8.0), jnp.array([1.0, 0, 1, 1, 1, 1, 1, 1])
    _, found = train(masked, x, mask)
    assert len(found) == 1 and "weight=count" in found[0]
    value, found = train(masked, x, mask, take={"weight": lambda p, x, m: m.sum()})
    assert found == []
    np.testing.assert_allclose(value, 27 / 7, rtol=1e-6)
    # Dividing by a constant does not warn.
    _, found = train(lambda p, x: jnp.mean((p - x) ** 2), x)
    assert found == []


def test_in_specs_with_the_data_axis_split_the_batch_rows(devices):
    """P("data") splits the rows, as everywhere in JAX, also one row per worker."""
    shapes = []

    def loss_fn(p, x):
        shapes.append(x.shape)
        return jnp.mean((p - x) ** 2) / 2

    value, found = train(loss_fn, jnp.arange(8.0), in_specs=P("data"))
    assert (value, found, shapes[0]) == (3.5, [], (2,))
    value, found = train(loss_fn, jnp.arange(4.0), in_specs=P("data"))
    assert (value, found, shapes[-1]) == (1.5, [], (1,))
    value, found = train(loss_fn, jnp.arange(4.0), in_specs="batch")
    assert (value, found, shapes[-1]) == (1.5, [], (1,))


def test_splitting_a_key_like_a_batch_is_refused(devices):
    with pytest.raises(ValueError, match="looks like a jax.random.PRNGKey"):
        train(noisy, jnp.zeros(32), jax.random.PRNGKey(0), in_specs=P("data"))


def test_the_error_for_summing_gradients_in_a_scan_names_the_right_initial_carry(
    devices,
):
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])

    def run(start):
        @bagua_jax.data_parallel(mesh, axis="data", in_specs=P(None, "data"))
        def step(params, batches):
            def add(total, x):
                loss_fn = lambda p: jnp.mean((p - x) ** 2) / 2  # noqa: E731
                loss, grads = bagua_jax.value_and_grad(loss_fn, "data")(params)
                return total + grads, loss

            total, _ = jax.lax.scan(add, start(params), batches)
            return params + EXACT.update(total, EXACT.init(params))[0]

        return float(step(jnp.zeros(()), jnp.arange(16.0).reshape(2, 8)))

    with pytest.raises(ValueError, match=r"start it from jnp.zeros_like\(bagua_jax.w"):
        run(jnp.zeros_like)
    own = lambda p: jnp.zeros_like(bagua_jax.worker_local(p, "data"))  # noqa: E731
    assert run(own) == 15


def test_a_summed_metric_warns_unless_it_is_declared_as_a_sum(devices):
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])

    def run(**options):
        @bagua_jax.data_parallel(mesh, axis="data", **options)
        def step(state, x):
            return state, {
                "mean": jnp.mean(x),
                "sum": jnp.sum(x),
                "hits": (x > 5).sum(),
            }

        out = step(jnp.zeros(()), jnp.arange(8.0))[1]
        return {name: value.tolist() for name, value in out.items()}

    with pytest.warns(UserWarning, match=r"output \[1\]\['sum'\] is a sum .*out='sum'"):
        assert run() == {"mean": 3.5, "sum": 7, "hits": [0, 0, 0, 2]}
    out = ({"mean": "mean", "sum": "sum", "hits": "sum"},)
    assert run(out=out) == {"mean": 3.5, "sum": 28, "hits": 2}
    with pytest.raises(ValueError, match="out must be 'mean' or 'sum', .* got 'max'"):
        run(out="max")


def test_step_init_with_inputs_gives_the_shapes_of_a_trained_state(devices):
    """With gossip, parameters and the preceding optimizer's momentum are per worker."""
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])
    sgd = optax.sgd(0.1, momentum=0.9)
    tx = optax.chain(sgd, decentralized(axis_name="data"))

    def program():
        init = lambda params: (params, tx.init(params))  # noqa: E731

        @bagua_jax.data_parallel(mesh, axis="data", init=init)
        def step(state, x):
            params, opt_state = state
            loss_fn = lambda p: jnp.mean((p - x) ** 2)  # noqa: E731
            loss, grads = bagua_jax.value_and_grad(loss_fn, "data")(params)
            updates, opt_state = tx.update(grads, opt_state, params)
            return (params + updates, opt_state), loss

        return step

    shapes = lambda tree: [x.shape for x in jax.tree.leaves(tree)]  # noqa: E731
    x, step = jnp.arange(8.0), program()
    saved, _ = step(step.init(jnp.zeros(())), x)
    restarted = program()
    fresh = restarted.init(jnp.zeros(()), inputs=(x,))
    assert shapes(fresh) == shapes(saved) and (4,) in shapes(fresh)
    assert float(restarted(saved, x)[1]) == float(step(saved, x)[1])


def test_models_mean_averages_the_replicas_that_pmap_returns(devices):
    """Models.of(...).mean() replaces flax's ``unreplicate``, as docs/adopt.md says."""
    tx = optax.chain(optax.sgd(1.0), decentralized(axis_name="data"))

    def step(params, x):
        grads = jax.grad(lambda p: jnp.mean((p - x) ** 2) / 2)(params)
        return params + tx.update(grads, tx.init(params), params)[0]

    step = jax.pmap(step, axis_name="data", devices=devices[:4])
    models = step(jnp.zeros(4), jnp.arange(8.0).reshape(4, 2))
    assert float(bagua_jax.Models.of(models).mean()) == 3.5 != float(models[0])


def test_a_per_worker_state_among_the_inputs_warns(devices):
    """An optimizer state that is passed as an input warns if it has a residual.

    Such a state would be returned like a batch and would not fit the second step.
    """
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])

    def run(exchange):
        tx = optax.chain(exchange, optax.adam(0.1))

        @bagua_jax.data_parallel(mesh, axis="data", in_specs=(P(), P("data")))
        def step(params, opt_state, x):
            loss_fn = lambda p: jnp.mean((x @ p - 1) ** 2)  # noqa: E731
            loss, grads = bagua_jax.value_and_grad(loss_fn, "data")(params)
            updates, opt_state = tx.update(grads, opt_state, params)
            return params + updates, opt_state, loss

        params = jnp.zeros(3)
        return step(params, tx.init(params), jnp.ones((16, 3)))

    with pytest.warns(UserWarning, match=r"argument 1 comes back .*step\(\(params"):
        run(bytegrad(axis_name="data", error_feedback="both"))
    assert float(run(gradient_allreduce(axis_name="data"))[2]) == 1
