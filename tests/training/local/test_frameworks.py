"""Test the usual forms of training steps: plain JAX, flax, NNX and Equinox."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from local_steps import (
    ADAM,
    bytes_between,
    distance,
    draw,
    make_mesh,
    reference,
    wrap,
)

from bagua_jax import algorithms

BATCHES = draw(3, 8, 4)


@pytest.fixture
def nnx():
    return pytest.importorskip("flax.nnx", exc_type=ImportError)


def test_a_step_may_take_and_return_the_state_in_parts():
    @functools.partial(jax.jit, static_argnames="is_training", donate_argnums=(0, 1))
    def train_step(w, count, batch, *, rate, is_training):
        return batch.mean(), w + rate * is_training * batch.mean(), count + 1, rate

    step = wrap(train_step, 2, params=lambda s: s[0])
    options = {"rate": 0.5, "is_training": True}
    loss, state, rate = step((jnp.zeros(1), 0), np.float32([2, 4]), **options)
    assert (loss.tolist(), rate) == ([2, 4], 0.5)
    assert jax.tree.map(lambda x: x.tolist(), state["each"]) == ([[1], [2]], 1)


def test_inputs_may_be_trees_with_several_batch_dimensions_and_sizes():
    def train_step(state, batch, shared):
        return state, batch["x"].sum() + batch["time"].sum() + shared.sum()

    step = wrap(train_step, 2, batch_axes=({"x": 0, "time": -1}, None))
    state = {"params": jnp.zeros(())}
    for rows in 2, 4:
        batch = {"x": np.arange(rows), "time": 10 * np.arange(rows)[None]}
        state, total = step(state, batch, np.array([100, 200]))
        assert (
            total.tolist()
            == (300 + 2 * 11 * np.arange(rows).reshape(2, -1).sum(1)).tolist()
        )


@pytest.mark.release
def test_a_train_state_with_batch_norm_equals_the_loop():
    linen = pytest.importorskip("flax.linen", exc_type=ImportError)
    from flax.training import train_state

    class State(train_state.TrainState):
        batch_stats: dict

        __getitem__ = lambda self, name: getattr(self, name)  # noqa: E731
        __or__ = lambda self, new: self.replace(**new)  # noqa: E731

    net = linen.Sequential([linen.BatchNorm(False, momentum=0.9), linen.Dense(4)])

    @jax.jit
    def train_step(state, x):
        def loss_fn(params):
            variables = {"params": params, "batch_stats": state.batch_stats}
            y, new = state.apply_fn(variables, x, mutable="batch_stats")
            return jnp.mean((y - x) ** 2), new

        grads, new = jax.grad(loss_fn, has_aux=True)(state.params)
        return state.apply_gradients(grads=grads, **new), ()

    variables = net.init(jax.random.key(0), BATCHES[0])
    state = first = State.create(apply_fn=net.apply, tx=ADAM, **variables)
    step = wrap(train_step, make_mesh((2, 1)), batch_axes=0)
    for batch in BATCHES:
        state, _ = step(state, batch)
    assert distance(state["each"], reference(train_step, first, BATCHES, 2)) < 1e-5
    assert bytes_between(step, state, BATCHES[0])[0] == 0
    assert type(step.average(state)) is State


def make_objects(nnx, rate=0.0):
    rngs = nnx.Rngs(0)
    layers = nnx.Linear(4, 4, rngs=rngs), nnx.BatchNorm(4, rngs=rngs)
    model = nnx.Sequential(*layers, nnx.Dropout(rate, rngs=rngs), layers[0])  # tied
    return model, nnx.Optimizer(model, ADAM, wrt=nnx.Param)


def make_nnx_step(nnx):
    @nnx.jit
    def train_step(model, optimizer, x):
        loss, grads = nnx.value_and_grad(lambda m: jnp.mean((m(x) - x) ** 2))(model)
        optimizer.update(model, grads)
        return loss

    return train_step


@pytest.mark.release
def test_nnx_objects_that_change_in_place_equal_the_loop(nnx):
    train_step, objects = make_nnx_step(nnx), make_objects(nnx)
    each = [make_objects(nnx) for _ in range(2)]
    algorithm = algorithms.local_sgd(axis_name="data", local_steps=2)
    step = wrap(
        train_step, make_mesh((2, 1)), algorithm, params=nnx.Param, batch_axes=0
    )
    state = objects
    for t, batch in enumerate(BATCHES, 1):
        state, loss = step(state, batch)
        right = [
            train_step(*o, x) for o, x in zip(each, np.split(batch, 2), strict=True)
        ]
        np.testing.assert_allclose(loss, right, rtol=1e-4)
        if t == 2:
            models = [nnx.state(model, nnx.Param) for model, _ in each]
            mean = jax.tree.map(lambda a, b: (a + b) / 2, *models)
            for model, _ in each:
                nnx.update(model, mean)
    model, optimizer = step.average(state)
    assert optimizer.step[...] == 3 and objects[1].step[...] == 0
    assert model.layers[0] is model.layers[3]
    means = [model.layers[1].mean[...] for model, _ in each]
    assert distance(model.layers[1].mean[...], np.mean(means, 0)) < 1e-5

    def reset(objects):
        objects[0].layers[1].mean[...] = jnp.zeros(4)

    assert not step.average(step.replace(state, reset))[0].layers[1].mean[...].any()


def test_nnx_dropout_differs_between_workers(nnx):
    step = wrap(make_nnx_step(nnx), 2, params=lambda s: nnx.state(s[0], nnx.Param))
    _, loss = step(make_objects(nnx, 0.5), np.tile(BATCHES[0], (2, 1)))
    assert loss[0] != loss[1]


def test_nnx_objects_among_the_inputs_must_not_change(nnx):
    model, optimizer = make_objects(nnx)
    step = wrap(make_nnx_step(nnx), 2, params=nnx.Param, batch_axes=(None, 0))
    with pytest.raises(ValueError, match=r"step\(\(model, optimizer\), batch\)"):
        step(model, optimizer, BATCHES[0])
    teacher = nnx.Linear(4, 4, rngs=nnx.Rngs(1))
    train_step = nnx.jit(lambda model, teacher, x: teacher(x).sum())
    step = wrap(train_step, 2, params=nnx.Param, batch_axes=(None, 0))
    _, total = step(model, teacher, BATCHES[0])
    assert total.mean() == pytest.approx(float(teacher(BATCHES[0]).sum()), rel=1e-4)


@pytest.mark.release
def test_an_equinox_model_keeps_its_functions_and_settings():
    eqx = pytest.importorskip("equinox")
    layers = eqx.nn.MLP(4, 4, 8, 1, key=jax.random.key(0)), eqx.nn.Dropout(0.0)
    model = eqx.nn.Sequential(layers)

    @eqx.filter_jit
    def train_step(model, opt_state, x):
        loss, grads = eqx.filter_value_and_grad(
            lambda m: jnp.mean(jax.vmap(m)(x) ** 2)
        )(model)
        updates, opt_state = optax.sgd(0.1).update(grads, opt_state)
        return eqx.apply_updates(model, updates), opt_state, loss

    first = model, optax.sgd(0.1).init(None)
    step = wrap(train_step, 2, params=lambda s: s[0])
    mean, _ = step.average(step(first, BATCHES[0])[0])
    arrays = functools.partial(eqx.filter, filter_spec=eqx.is_array)
    assert distance(arrays(mean), arrays(train_step(*first, BATCHES[0])[0])) < 1e-6
    assert type(mean.layers[1].p) is float


def test_nnx_metrics_are_read_from_the_average_and_reset_by_replace(nnx):
    def train_step(model, metrics, x):
        metrics.update(loss=x.mean())

    model = nnx.Linear(1, 1, rngs=nnx.Rngs(0))
    state = model, nnx.MultiMetric(loss=nnx.metrics.Average("loss"))
    step = wrap(train_step, 2, params=nnx.Param)
    state = step(step(state, np.float32([1, 3])), np.float32([3, 5]))
    assert step.average(state)[1].compute()["loss"] == 3
    state = step(step.replace(state, lambda s: s[1].reset()), np.float32([7, 9]))
    assert step.average(state)[1].compute()["loss"] == 8


def test_replace_refuses_a_module_although_it_can_be_called(nnx):
    model = nnx.Linear(1, 1, rngs=nnx.Rngs(0))
    step = wrap(lambda model, x: None, 2, params=nnx.Param)
    state = step(model, np.float32([1, 3]))
    with pytest.raises(TypeError, match="must be a function of a state, got Linear"):
        step.replace(state, model)
