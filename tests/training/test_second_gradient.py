"""Wrappers and helpers hand on ``gradient_fn`` and ``full_gradient_fn``."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, algorithms, compressors, worker_local
from bagua_jax._internal.extra_args import extra_args
from bagua_jax.algorithms import gradients, weights

pytestmark = pytest.mark.quick

AXIS = "workers"
X = {"layers": np.arange(6000, dtype="f").reshape(2, -1), "b": np.ones(4, "f")}


def both(x, gradient_fn, full_gradient_fn):
    return optax.tree.add(gradient_fn(x), full_gradient_fn(optax.tree.scale(2, x)))


def method():
    def step(grads, state, x, plan, gradient_fn, full_gradient_fn):
        return both(x, gradient_fn, full_gradient_fn), state

    return gradients.transform("method", lambda x: (), step, AXIS)


def on_weights():
    def step(x, state, plan, *, gradient_fn, full_gradient_fn):
        return both(x, gradient_fn, full_gradient_fn), state

    return weights.transform("method", lambda x: (), step, AXIS)


def updates(tx, scale=1.0, divisor=1.0):
    """Take a step in which the batch gradient is 3x and the full gradient is 5x."""

    def times(factor):
        return lambda x: worker_local({k: scale * factor * x[k] for k in X}, AXIS)

    def step(x):
        extra = extra_args(times(3 / divisor), times(5 / divisor))
        return tx.update(times(3)(x), tx.init(x), x, **extra)[0]

    return Workers.simulate(2).spmd(step, in_specs=P())(X)


def untyped_branch(updates, params):
    return jax.lax.cond(True, lambda: updates, lambda: jax.tree.map(jnp.asarray, X))


WRAPPERS = {
    "flattened": lambda tx: bagua_jax.flattened(tx, AXIS, bucket_bytes=8),
    "varying": lambda tx: bagua_jax.varying(tx, AXIS),
    "local": lambda tx: optax.chain(
        *(bagua_jax.local(x, AXIS) for x in (tx, optax.stateless(untyped_branch)))
    ),
    "accumulate": lambda tx: bagua_jax.accumulate(tx, 1),
    "skip_not_finite": lambda tx: bagua_jax.skip_not_finite(tx, AXIS),
    "loss_scale": lambda tx: bagua_jax.dynamic_loss_scale(
        tx, AXIS, initial=8.0, scaled_gradient_fn=True
    ),
}


@pytest.mark.release_except("local")
@pytest.mark.parametrize("name", WRAPPERS)
def test_a_wrapper_hands_on_both_functions(name):
    found = updates(WRAPPERS[name](method()), 8.0 if name == "loss_scale" else 1.0)
    for key, x in X.items():
        np.testing.assert_array_equal(found[key][1], 13 * x)


@pytest.mark.release_except("False-0.5")
@pytest.mark.parametrize("scale", [0.5, 2.0**15])
@pytest.mark.parametrize("is_scaled", [False, True])
def test_a_second_gradient_is_divided_by_the_loss_scale_once(scale, is_scaled):
    def update(**options):
        tx = bagua_jax.dynamic_loss_scale(method(), AXIS, initial=scale, **options)
        return updates(tx, scale, 1.0 if is_scaled else scale)["b"]

    np.testing.assert_array_equal(update(scaled_gradient_fn=is_scaled), 13)
    with pytest.raises(ValueError, match="Pass scaled_gradient_fn"):
        update()


def test_a_step_on_weights_gets_both_functions():
    np.testing.assert_array_equal(updates(on_weights())["b"], 13 * (1 + 3) - 1)


@pytest.mark.parametrize("make", [method, on_weights])
def test_a_missing_function_is_named(make):
    with pytest.raises(ValueError, match=r"method: needs gradient_fn.*Call tx\.update"):
        jax.vmap(lambda x: make().update(x, (), x), axis_name=AXIS)(jnp.ones((2, 3)))


def test_a_wrapper_of_parts_is_refused_only_if_the_gradient_is_asked_for():
    updates(bagua_jax.stacked(algorithms.gradient_allreduce(axis_name=AXIS), "layers"))
    tx = algorithms.marina(compressors.randk(0.5), axis_name=AXIS, probability=0.5)
    with pytest.raises(ValueError, match="stacked: its transform asks for a second"):
        updates(bagua_jax.stacked(tx, "layers"))
