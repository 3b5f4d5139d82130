"""`compare` explains why a data-parallel step differs from the plain step."""

import warnings

import jax
import jax.numpy as jnp
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers
from bagua_jax.algorithms import gradient_allreduce

KEY = jax.random.key(0)
LOSSES = {
    "mean": (lambda p, x: jnp.mean((x @ p - 1) ** 2), "equal: the loss is"),
    "masked": (
        lambda p, x: jnp.sum((x @ p - 1) ** 2 * (x[:, 0] > 0)) / (x[:, 0] > 0).sum(),
        "divides by a count",
    ),
    "noise": (
        lambda p, x: jnp.mean((x @ p - jax.random.normal(KEY, x.shape[:1])) ** 2),
        "draw the same random numbers",
    ),
    "statistics": (
        lambda p, x: jnp.mean(((x - x.mean(0)[None]) @ p - 1) ** 2),
        "statistics of the batch",
    ),
}


def steps(loss_fn):
    """Return three versions of a step, and a batch.

    The versions are the plain step, a per-worker step under `data_parallel`, and a step
    that changes only two lines (`spread` and `value_and_grad`).
    """
    mesh = jax.make_mesh((4,), ("data",), (AxisType.Auto,), devices=jax.devices()[:4])
    workers = Workers.on(mesh, "data")
    exact = optax.chain(gradient_allreduce(axis_name="data"), optax.sgd(0.1))

    def make(take, tx):
        def step(params, batch):
            loss, grads = take(loss_fn)(params, batch)
            return params + tx.update(grads, tx.init(params), params)[0], loss

        return step

    plain = jax.jit(make(jax.value_and_grad, optax.sgd(0.1)))
    one = make(lambda f: bagua_jax.value_and_grad(f, "data"), exact)
    spread = bagua_jax.spread(exact, workers)
    two = make(lambda f: bagua_jax.value_and_grad(f, workers), spread)
    batch = jax.random.normal(KEY, (16, 6)) + jnp.arange(6.0)[None]
    return (
        plain,
        bagua_jax.data_parallel(mesh, axis="data")(one),
        jax.jit(two),
        jax.device_put(batch, NamedSharding(mesh, P("data"))),
    )


@pytest.mark.parametrize("name", LOSSES)
def test_compare_names_the_reason_for_a_difference(name):
    loss_fn, reason = LOSSES[name]
    plain, one_worker, two_lines, batch = steps(loss_fn)
    start = jnp.ones(6) / 6
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        assert reason in bagua_jax.compare(plain, one_worker, start, batch)
    warned = {"masked": "its own count", "noise": "same random numbers"}
    assert len(found) == (name in warned)
    assert all(warned[name] in str(w.message) for w in found)
    assert bagua_jax.compare(plain, two_lines, start, batch).startswith("equal")


def test_compare_detects_a_summed_loss_unequal_initial_params_and_wrong_gradients():
    plain, _, two_lines, batch = steps(LOSSES["mean"][0])
    start = jnp.ones(6) / 6
    summed = lambda p, x: (two_lines(p, x)[0], 4 * two_lines(p, x)[1])  # noqa: E731
    halved = lambda p, x: ((p + two_lines(p, x)[0]) / 2, two_lines(p, x)[1])  # noqa: E731
    for step, begin, reason in (
        (summed, start, "summed over the workers"),
        (halved, start, "the gradients are wrong"),
        (two_lines, (start, 2 * start), "start with different values"),
        (two_lines, (start, jax.random.normal(KEY, (4, 6))), "workers start"),
    ):
        said = bagua_jax.compare(plain, step, begin, batch)
        assert said.startswith("different") and reason in said, said


@pytest.mark.parametrize("tx", [optax.sgd(0.1), optax.sgd(0.1, momentum=0.9)])
def test_compare_accepts_a_params_and_opt_state_tuple_as_one_state(tx):
    """`compare` accepts one ``(params, opt_state)`` tuple, or one for each step."""

    def step(state, batch):
        params, opt_state = state
        loss, grads = jax.value_and_grad(LOSSES["mean"][0])(params, batch)
        updates, opt_state = tx.update(grads, opt_state, params)
        return (optax.apply_updates(params, updates), opt_state), loss

    start = jnp.ones(6) / 6
    state, batch = (start, tx.init(start)), jax.random.normal(KEY, (16, 6))
    for given in (state, (state, state)):
        assert bagua_jax.compare(step, step, given, batch).startswith("equal")


@pytest.mark.parametrize(
    ("results", "verdict"),
    [
        ((1.0, 3.0, 0.5), "equal: the loss is 3 in both"),
        ((1.0, 4.0, 0.5), "different: the loss is 3 in the plain step, 4 here"),
        ((1.0, 3.0, 4.0), "different: the result [2] is 0.5 in the plain step, 4 here"),
        ((2.0, 3.0, 0.5), "different: the loss is 3 in both, but [0]['t'] differs"),
    ],
)
def test_compare_checks_every_output_of_a_step(results, verdict):
    def step(temperature, loss, accuracy):
        return lambda state, batch: ({"t": temperature}, loss, accuracy)

    steps = step(1.0, 3.0, 0.5), step(*results)
    assert bagua_jax.compare(*steps, {"t": 1.0}, jnp.ones(8)).startswith(verdict)
