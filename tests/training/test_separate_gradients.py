"""With spread and Models, numbers are right, and a lost saving is named."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from exchanging import DENSE, distance, draw, mesh_of, mse, net, put, sent
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Models, Workers, each_worker, spread, value_and_grad
from bagua_jax import algorithms as alg

FOUR, X = Workers.simulate(4, "data"), draw(4, 16, 64)
EXACT = alg.gradient_allreduce(axis_name="data")
AVERAGE = alg.local_sgd(axis_name="data", local_steps=1)


@pytest.fixture(autouse=True)
def as_people_write():
    with jax.numpy_rank_promotion("allow"):
        yield


def exact(tx, workers=FOUR):
    return spread(optax.chain(EXACT, tx), workers)


def stacks(grads):
    return jax.tree.map(lambda g: g.workers, grads)


@pytest.mark.release
def test_each_worker_has_the_gradient_of_its_rows_wherever_they_are():
    x, table = draw(5, 8, 8, 64), draw(6, 8, 64)  # as many positions as rows
    loss_fn = lambda p, x, table: mse(p, x + table)  # noqa: E731
    own = jax.vmap(jax.grad(loss_fn), (None, 0, None))
    found = value_and_grad(loss_fn, FOUR)(DENSE, x, table)[1]
    assert distance(stacks(found), own(DENSE, x.reshape(4, 2, 8, 64), table)) < 1e-5
    found = value_and_grad(mse, FOUR, batch_spec=P(None, "data"))(DENSE, x)[1]
    own = jax.vmap(jax.grad(mse), (None, 1))(DENSE, x.reshape(8, 4, 2, 64))
    assert distance(stacks(found), own) < 1e-5


@pytest.mark.release_except("spec1-False-For FSDP use")
@pytest.mark.parametrize(
    ("spec", "reads", "warning"),
    [(P(), True, "reads the gradient.*exchange="), (P("data"), False, "For FSDP use")],
)
def test_a_step_that_loses_its_saving_is_told_the_new_line(spec, reads, warning):
    mesh = mesh_of(data=4)
    workers, params = Workers.on(mesh, "data"), put(mesh, DENSE, spec)
    tx = spread(alg.bytegrad(axis_name="data"), workers)

    def step(params, state, x):
        grads = value_and_grad(mse, workers)(params, x)[1]
        norm = optax.tree.norm(grads) if reads else 0
        return tx.update(jax.tree.map(lambda g: g / 2, grads), state, params), norm

    with pytest.warns(UserWarning, match=warning):
        jax.jit(step).lower(params, tx.init(params), put(mesh, X, P("data")))


def test_a_backward_pass_that_clips_gives_the_gradient_of_jax():
    clipped = jax.custom_vjp(lambda w: w)
    clipped.defvjp(lambda w: (w, None), lambda _, g: (jnp.clip(g, -1e-4, 1e-4),))
    loss_fn = lambda p, x: mse(p | {"up": clipped(p["up"])}, x)  # noqa: E731
    with pytest.warns(UserWarning, match="gradients of up are equal on all workers"):
        found = value_and_grad(loss_fn, FOUR)(DENSE, X)[1]
    found = jax.tree.map(lambda g: g.value, found)
    assert distance(found, jax.grad(loss_fn)(DENSE, X)) < 1e-5


def test_float16_does_not_overflow_by_the_number_of_workers():
    table, tokens = jnp.zeros((32, 4), jnp.float16), jnp.arange(32)
    loss_fn = lambda p, x: 2.0**14 * jnp.sum(p[x].astype(jnp.float32))  # noqa: E731
    grad = value_and_grad(loss_fn, FOUR)(table, tokens)[1]
    assert (grad / 2).dtype == jnp.float16 and (grad.value == 2.0**14).all()
    tx = exact(optax.sgd(1.0, momentum=0.5))
    update, state = tx.update(grad, tx.init(table), table)
    assert update.dtype == state[1][0].trace.dtype == jnp.float16
    assert (update == -(2.0**14)).all()


def line(w, x):
    return jnp.mean((w[0] * x + w[1] - 2) ** 2)


ROWS, START = jnp.arange(8.0), jnp.ones(2)
WHOLE = functools.partial(line, x=ROWS)


@pytest.mark.release
@pytest.mark.parametrize(
    ("tx", "extra"),
    [
        (optax.contrib.sam(optax.sgd(0.01), optax.sgd(0.05)), lambda value, grads: {}),
        (optax.contrib.sophia(0.01), lambda value, grads: {"obj_fn": WHOLE}),
        (
            optax.lbfgs(),
            lambda value, grads: {"value": value, "grad": grads, "value_fn": WHOLE},
        ),
    ],
    ids=["sam", "sophia", "lbfgs"],
)
def test_optimizers_get_their_extra_arguments(tx, extra):
    def step(take, tx):
        value, grads = take(START, ROWS)
        return tx.update(grads, tx.init(START), START, **extra(value, grads))[0]

    found = jax.jit(lambda: step(value_and_grad(line, FOUR), exact(tx)))()
    right = jax.jit(lambda: step(jax.value_and_grad(line), tx))()
    np.testing.assert_allclose(found, right, atol=1e-4)


def test_parameters_plus_a_gradient_are_differentiated():
    def second(take):
        return take(START + 0.05 * take(START, ROWS)[1], ROWS)[1]

    ours = functools.partial(second, value_and_grad(line, FOUR))
    np.testing.assert_allclose(ours().value, second(jax.value_and_grad(line)), 1e-5)
    with pytest.raises(ValueError, match="each_worker: .*gradient.value"):
        each_worker(FOUR)(ours)()


def test_each_worker_takes_ordinary_gradients_and_refuses_clipping():
    tx = exact(optax.sgd(1.0))

    def step(take):
        grads = jnp.clip(take(START, ROWS)[1], -1, 20)
        return tx.update(grads, tx.init(START), START)[0]

    found = each_worker(FOUR)(step)(jax.value_and_grad(line))
    np.testing.assert_allclose(found, -jnp.clip(jax.grad(line)(START, ROWS), -1, 20))
    with pytest.raises(ValueError, match="each_worker: max.* is not linear.*exchange="):
        each_worker(FOUR)(step)(value_and_grad(line, FOUR))


@pytest.mark.release
def test_each_worker_updates_nnx_objects_and_filters_choose_variables():
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)
    loss_fn = lambda model, x: jnp.mean((model(x) - x) ** 2)  # noqa: E731
    adapters, found = nnx.DiffState(0, nnx.LoRAParam), []
    for take, tx, decorate in (
        (nnx.value_and_grad(loss_fn, argnums=adapters), optax.sgd(0.1), lambda f: f),
        (
            value_and_grad(loss_fn, FOUR, argnums=adapters),
            exact(optax.sgd(0.1)),
            each_worker(FOUR),
        ),
    ):
        model = nnx.LoRALinear(64, 64, lora_rank=2, rngs=nnx.Rngs(0))

        def step(model, optimizer, x, take=take):
            optimizer.update(model, take(model, x)[1])

        nnx.jit(decorate(step))(model, nnx.Optimizer(model, tx, wrt=nnx.LoRAParam), X)
        found.append(model.lora.lora_b[...])
    assert distance(*found) < 1e-5


def test_state_and_models_stay_sharded_inside_a_worker():
    mesh = mesh_of(data=2, fsdp=2)
    workers, params = Workers.on(mesh, "data"), put(mesh, DENSE, P("fsdp"))
    feedback = alg.bytegrad(axis_name="data", error_feedback="worker")
    state = spread(optax.chain(feedback, optax.adam(0.1)), workers).init(params)
    for x in jax.tree.leaves((state, Models(params, workers))):
        assert x.ndim == 0 or x.addressable_shards[0].data.size == 64 * 256 // 2


@pytest.mark.release
def test_annotations_of_stacked_state_name_the_workers():
    linen = pytest.importorskip("flax.linen")
    mesh = mesh_of(data=4)
    workers = Workers.on(mesh, "data")
    params = {"w": linen.Partitioned(jnp.ones((64, 64)), (None, None))}
    tx = spread(alg.bytegrad(axis_name="data", error_feedback="worker"), workers)

    @jax.jit
    def step(state):
        loss_fn = lambda p, x: jnp.mean((x @ p["w"].value) ** 2)  # noqa: E731
        return tx.update(value_and_grad(loss_fn, workers)(params, X)[1], state, params)[
            1
        ]

    for state in (tx.init(params), step(tx.init(params))):
        assert linen.get_partition_spec(state).error.worker["w"] == P(
            "data", None, None
        )


# --- Models ---

EACH = {key: np.stack([x * (1 + k / 4) for k in range(4)]) for key, x in DENSE.items()}


def own_gradients(loss_fn, each, x):
    return jax.vmap(jax.grad(loss_fn))(each, x.reshape(4, -1, *x.shape[1:]))


@pytest.mark.release
def test_positions_and_frozen_weights_of_the_length_of_the_batch_are_no_rows():
    frozen = draw(5, 16, 64)

    def loss_fn(p, x):
        return mse(p, x + frozen + p["down"][jnp.arange(16)])

    x = draw(6, 16, 16, 64)
    found = value_and_grad(loss_fn, FOUR)(Models.of(EACH), x)[1].each
    assert distance(stacks(found), own_gradients(loss_fn, EACH, x)) < 1e-5


def test_each_model_enters_a_shard_map_over_the_rows():
    mesh = mesh_of(data=4)
    mapped = jax.shard_map(
        net, mesh=mesh, in_specs=(P(), P("data")), out_specs=P("data")
    )
    take = value_and_grad(
        lambda p, x: jnp.mean((mapped(p, x) - x) ** 2), Workers.on(mesh, "data")
    )
    args = Models.of(put(mesh, EACH, P("data"))), put(mesh, X, P("data"))
    step = jax.jit(lambda *args: stacks(take(*args)[1].each)).lower(*args).compile()
    assert distance(step(*args), own_gradients(mse, EACH, X)) < 1e-5 and not sent(step)


@pytest.mark.parametrize(
    ("loss_fn", "warning"),
    [
        (
            lambda p, x: jnp.sum(net(p, x) * (x > 0)) / jnp.sum(x > 0),
            "through reduce_sum",
        ),
        (lambda p, x: mse(p, x - x.mean(0)), "through reduce_sum"),
        (lambda p, x: mse(p, jnp.concatenate([x, -x])), "through concatenate"),
    ],
)
def test_steps_of_models_that_are_not_local_are_named(loss_fn, warning):
    take = value_and_grad(loss_fn, FOUR)
    with pytest.warns(UserWarning, match=f"{warning}.*local_training") as said:
        jax.eval_shape(lambda *args: take(*args)[0], Models.of(EACH), X)
    assert "exact" not in str(said[0].message)


def test_an_operation_that_needs_the_mean_of_the_models_is_refused():
    penalty = lambda p, x: jnp.mean(jax.grad(lambda x: net(p, x).sum())(x) ** 2)  # noqa: E731
    take = value_and_grad(penalty, FOUR)
    with pytest.raises(ValueError, match="mean of the workers' models.*local_training"):
        jax.eval_shape(lambda *args: take(*args)[0], Models.of(EACH), X)


def test_models_refuse_a_batch_that_is_sharded_along_another_axis():
    mesh, x, time_first = mesh_of(data=4), draw(6, 8, 16, 64), P(None, "data")
    args = Models.of(put(mesh, EACH, P("data"))), put(mesh, x, time_first)

    def gradients(**options):
        take = value_and_grad(mse, Workers.on(mesh, "data"), **options)
        return jax.jit(lambda *args: stacks(take(*args)[1].each))(*args)

    cure = r"batch_spec=P\(None, 'data', None\).*other workers.*local_training"
    with pytest.raises(ValueError, match=cure):
        gradients()
    right = own_gradients(mse, EACH, x.swapaxes(0, 1))
    assert distance(gradients(batch_spec=time_first), right) < 1e-5


def test_a_norm_of_models_is_refused_and_that_of_their_mean_is_not():
    def cast_layernorm(tree):
        return jax.tree.map(lambda x: x.astype(jnp.bfloat16), tree)

    def size(tree):
        return sum(jnp.sum(x**2) for x in jax.tree.leaves(tree)) ** 0.5

    models = Models(DENSE, FOUR)
    for norm in optax.tree.norm, size:
        with pytest.raises(
            ValueError, match=r"about 2 times.*mean\(\).*local_training"
        ):
            jax.jit(norm)(models)
        assert norm(models.mean()) == pytest.approx(norm(DENSE))
    jax.jit(optax.apply_updates)(optax.apply_updates(models, models), models)
    cast_layernorm(models)


def test_models_fit_a_train_state_micro_batches_and_a_second_network():
    train_state = pytest.importorskip("flax.training.train_state")
    tx = spread(optax.chain(optax.sgd(0.1), AVERAGE), FOUR)
    start = Models({"w": jnp.zeros(())}, FOUR)
    take = value_and_grad(lambda p, q, x: jnp.mean((p["w"] - x - q["w"]) ** 2), FOUR)

    @each_worker(FOUR)
    def step(state):
        first, second = (take(state.params, start, x)[1] for x in ROWS.reshape(2, 4))
        grads = jax.tree.map(lambda a, b: (a + b) / 2, first, second)
        return state.apply_gradients(grads=grads)

    state = train_state.TrainState.create(apply_fn=None, params=start, tx=tx)
    assert step(state).params.mean()["w"] == pytest.approx(0.7)


def test_an_nnx_module_is_sent_to_local_training_which_takes_it():
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)

    class Net(nnx.Module):
        def __init__(self):
            self.w = nnx.Param(jnp.zeros(()))

    tx = spread(optax.chain(optax.sgd(0.1), AVERAGE), FOUR)
    with pytest.raises(ValueError, match="bagua_jax.local_training"):
        nnx.Optimizer(Net(), tx, wrt=nnx.Param)
    with pytest.raises(ValueError, match="bagua_jax.local_training"):
        tx.init(Models(Net(), FOUR))

    def train_step(model, optimizer, x):
        grads = nnx.grad(lambda model: jnp.mean((model.w[...] - x) ** 2))(model)
        optimizer.update(model, grads)

    model = Net()
    objects = model, nnx.Optimizer(model, optax.sgd(0.1), wrt=nnx.Param)
    step = bagua_jax.local_training(
        train_step, AVERAGE, FOUR, params=nnx.Param, batch_axes=0
    )
    state = step(objects, ROWS)
    assert step.average(state)[0].w[...] == pytest.approx(0.7)
