"""A model in a step for one worker needs to know nothing of varying types."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax import lax
from jax.experimental import pallas as pl
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P
from local_steps import distance, draw, make_mesh

import bagua_jax
from bagua_jax import Workers, algorithms, data_parallel, value_and_grad

W, X = draw(8, 8) / 3, draw(12, 5, 8)
MEAN = algorithms.gradient_allreduce(axis_name="data")


def with_derivative(tanh):
    layer = jax.custom_vjp(tanh)
    layer.defvjp(lambda h: (tanh(h),) * 2, lambda y, g: (g * (1 - y * y),))
    return layer


@with_derivative
def pallas(h):
    def kernel(h, out):
        out[...] = jnp.tanh(h[...])

    return pl.pallas_call(
        kernel, jax.ShapeDtypeStruct(h.shape, h.dtype), interpret=True
    )(h)


@with_derivative
def callback(h):
    return jax.pure_callback(
        np.tanh, jax.ShapeDtypeStruct(h.shape, h.dtype), h, vmap_method="expand_dims"
    )


# Like an FFI call, it gives its result a shape and a dtype only.
foreign_p = Primitive("foreign")
foreign_p.def_abstract_eval(lambda x: jax.core.ShapedArray(x.shape, x.dtype))
foreign_p.def_impl(lambda x: x)
ad.deflinear2(foreign_p, lambda g, x: [foreign_p.bind(g)])
batching.defvectorized(foreign_p)
mlir.register_lowering(foreign_p, lambda _, x: [x])


def foreign(h):
    return foreign_p.bind(h)


def from_zeros(h):
    cell = lambda c, x: (jnp.tanh(c + x),) * 2  # noqa: E731
    return lax.scan(cell, jnp.zeros((len(h), 8)), h.swapaxes(0, 1))[1].swapaxes(0, 1)


def branching(h):
    return h + lax.cond(h.sum() < 1e9, lambda: jnp.sin(h), lambda: jnp.zeros(h.shape))


RNN = nn.RNN(nn.GRUCell(8))
RNN_SHAPES = jax.eval_shape(lambda: RNN.init(jax.random.key(0), X))


def rnn(h):
    return RNN.apply(jax.tree.map(lambda x: draw(*x.shape) / 3, RNN_SHAPES), h)


LAYERS = [pallas, callback, foreign, from_zeros, branching, rnn]


def loss_with(layer):
    return lambda w, x: jnp.mean((layer(x @ w) - x) ** 2)


def mean_of(grad):
    return MEAN.update(grad, MEAN.init(grad))[0]


def ours(layer):
    return lambda w, x: mean_of(
        value_and_grad(lambda w: loss_with(layer)(w, x), "data")(w)[1]
    )


def plain_grad(layer):
    def step(w, x):
        return mean_of(jax.grad(loss_with(layer))(bagua_jax.worker_local(w, "data"), x))

    return step


def teacher(layer):
    def step(w, x):
        target = lax.stop_gradient(layer(x @ w))
        return mean_of(
            bagua_jax.grad(lambda w: jnp.mean(jnp.sin(x @ w) * target), "data")(w)
        )

    return step


def by_data_parallel(step, kind=AxisType.Auto):
    return data_parallel(make_mesh((4,), ("data",), kind), axis="data")(step)(W, X)


def by_spmd(workers):
    return lambda step: workers().spmd(step, (P(), "batch"))(W, X)


def by_hand(step):
    specs = {"in_specs": (P(), P("data")), "out_specs": P()}
    return jax.jit(jax.shard_map(step, mesh=make_mesh((4,), ("data",)), **specs))(W, X)


PLACES = {
    "data_parallel": by_data_parallel,
    "explicit": lambda step: by_data_parallel(step, AxisType.Explicit),
    "spmd": by_spmd(lambda: Workers.devices(4, "data")),
    "simulated": by_spmd(lambda: Workers.simulate(4, "data")),
    "shared": by_spmd(lambda: Workers.devices(4, "data", devices=jax.devices()[:2])),
    "by hand": by_hand,
}


@pytest.mark.release_except(
    "foreign-data_parallel",
    "callback-explicit",
    "pallas-simulated",
    "from_zeros-by hand",
)
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("layer", LAYERS)
def test_a_model_gives_the_gradient_of_jit(layer, place):
    found = PLACES[place](ours(layer))
    assert found.shape == W.shape
    assert distance(found, jax.jit(jax.grad(loss_with(layer)))(W, X)) < 1e-6


@pytest.mark.release_except("foreign-plain_grad-spmd", "pallas-teacher-data_parallel")
@pytest.mark.parametrize("place", ["data_parallel", "spmd", "simulated"])
@pytest.mark.parametrize("way", [plain_grad, teacher])
@pytest.mark.parametrize("layer", LAYERS)
def test_a_model_may_run_outside_of_our_gradient(layer, way, place):
    found = PLACES[place](way(layer))
    right = jax.jit(jax.vmap(way(layer), (None, 0), axis_name="data"))(W, X[None])[0]
    assert found.shape == W.shape and distance(found, right) < 1e-6


@pytest.mark.release_except("callback")
@pytest.mark.parametrize("layer", LAYERS)
def test_outputs_have_a_row_for_each_worker_only_if_they_differ(layer):
    def evaluate(w, x):
        out = layer(x @ w)
        return (
            out,
            lax.pmean(out.mean(), "data"),
            2 * w,
            bagua_jax.worker_local(w, "data"),
        )

    out, mean, shared, own = PLACES["spmd"](evaluate)
    right = layer(jnp.asarray(X @ W))
    assert distance((out.reshape(X.shape), mean), (right, right.mean())) < 1e-5
    assert (shared.shape, own.shape) == (W.shape, (4, *W.shape))


@pytest.mark.parametrize("layer", [foreign, from_zeros])
def test_a_model_that_communicates_keeps_its_gradient_and_its_shared_statistics(layer):
    def loss(w, x, total=lambda x: lax.pmean(x, "data")):
        h = layer(x @ w)
        mean = total(h.mean((0, 1), keepdims=True))
        return total(jnp.mean(jnp.sin(h - mean) * x)), {"mean": mean, "name": "norm"}

    def step(w, x):
        (_, aux), grad = value_and_grad(loss, "data", has_aux=True)(w, x)
        assert aux["name"] == "norm"
        return mean_of(grad), aux["mean"]

    right, aux = jax.grad(loss, has_aux=True)(W, X, lambda x: x)
    assert distance(by_hand(step), (right, aux["mean"])) < 1e-6


@pytest.mark.parametrize("layer", [jnp.tanh, pallas])
def test_a_model_may_be_divided_along_another_axis(layer):
    def loss(params, x, total=lambda x: lax.psum(x, "fsdp")):
        h = total(layer(x @ params["all"] @ params["up"]) @ params["down"])
        return jnp.mean((h * params["all"][0, 0] - x) ** 2)

    def step(params, x):
        return mean_of(bagua_jax.grad(loss, "data")(params, x))

    params = {"all": W, "up": draw(8, 6), "down": draw(6, 8)}
    specs = {"all": P(), "up": P(None, "fsdp"), "down": P("fsdp")}
    mapped = jax.shard_map(
        step, mesh=make_mesh(), in_specs=(specs, P("data")), out_specs=specs
    )
    assert (
        distance(jax.jit(mapped)(params, X), jax.grad(loss)(params, X, lambda x: x))
        < 1e-5
    )


def test_a_module_of_nnx_keeps_its_state():
    class Model(nnx.Module):
        def __init__(self):
            self.w = nnx.Param(jnp.asarray(W))
            self.calls = nnx.Variable(jnp.zeros((), int))

        def __call__(self, x):
            self.calls[...] += 1
            return loss_with(pallas)(self.w[...], x)

    def step(_, x):
        model = Model()
        _, grads = bagua_jax.nnx_value_and_grad(Model.__call__, "data")(model, x)
        return mean_of(grads["w"][...]), model.calls[...]

    assert distance(by_hand(step), (jax.grad(loss_with(jnp.tanh))(W, X), 1)) < 1e-6


LOCAL = bagua_jax.local(optax.trace(0.9), "data")
GOSSIP = algorithms.local_sgd(axis_name="data", local_steps=2)


@pytest.mark.parametrize("is_outside", [False, True])
@pytest.mark.parametrize(
    ("tx", "text"),
    [(MEAN, "already summed"), (LOCAL, "local: the gradients"), (GOSSIP, "are equal")],
    ids=["gradients", "local", "weights"],
)
def test_averaged_gradients_are_still_refused(tx, text, is_outside):
    def step(w, x):
        x = pallas(x) if is_outside else x
        grad = bagua_jax.grad(loss_with(pallas), "data")(w, x)
        return tx.update(lax.pmean(grad, "data"), tx.init(w), w)[0]

    with pytest.raises(ValueError, match=text):
        PLACES["spmd"](step)


@pytest.mark.parametrize("is_outside", [False, True])
def test_a_workers_own_count_is_still_refused(is_outside):
    def step(w, x):
        x = pallas(x) if is_outside else x
        loss = lambda w: jnp.sum(pallas(x @ w) * (x > 0)) / jnp.sum(x > 0)  # noqa: E731
        return mean_of(bagua_jax.grad(loss, "data")(w))

    with pytest.raises(ValueError, match="by its own count"):
        by_data_parallel(step)


@pytest.mark.parametrize("layer", [foreign, from_zeros])
def test_a_step_that_relies_on_the_sum_of_jax_grad_is_refused(layer):
    with pytest.raises((TypeError, ValueError), match="which runs any model"):
        by_data_parallel(lambda w, x: w - jax.grad(loss_with(layer))(w, x))


def test_a_loop_from_a_batch_that_the_loss_closes_over_runs_or_has_a_cure():
    def loss(w, x):
        layer = lambda c, _: ((jnp.tanh(c[0] @ w), c[0] + c[1]), None)  # noqa: E731
        return lax.scan(layer, (x, jnp.zeros(x.shape)), length=2)[0][1].mean()

    def closing(w, x):
        return mean_of(bagua_jax.grad(lambda w: loss(w, x), "data")(w))

    right = jax.grad(loss)(W, X)
    assert distance(by_data_parallel(closing), right) < 1e-6
    with pytest.raises(TypeError, match="to the loss as an argument"):
        by_hand(closing)
    found = by_hand(lambda w, x: mean_of(bagua_jax.grad(loss, "data")(w, x)))
    assert distance(found, right) < 1e-6


def test_a_step_that_needs_no_more_is_traced_once():
    calls = []

    def loss(w, x):
        calls.append(x)
        return loss_with(jnp.tanh)(w, x)

    PLACES["spmd"](lambda w, x: bagua_jax.grad(loss, "data")(w, x))
    assert len(calls) == 1


@pytest.mark.parametrize("place", ["devices", "simulate"])
def test_a_step_may_change_a_module_of_nnx_in_place(place):
    class Model(nnx.Module):
        def __init__(self):
            self.w = nnx.Param(jnp.asarray(W))

    def step(model, x):
        model.w[...] -= ours(jnp.tanh)(model.w[...], x)
        return model

    found = getattr(Workers, place)(4, "data").spmd(step, (P(), "batch"))(Model(), X)
    assert distance(found.w[...], W - jax.grad(loss_with(jnp.tanh))(W, X)) < 1e-6


def test_a_step_that_is_traced_again_gets_its_arguments_unchanged():
    def step(w, batch):
        return plain_grad(foreign)(w, batch.pop("x"))

    found = Workers.devices(4, "data").spmd(step, (P(), "batch"))(W, {"x": X})
    assert distance(found, jax.grad(loss_with(foreign))(W, X)) < 1e-6


@pytest.mark.release_except("ours-spmd")
@pytest.mark.parametrize(
    ("way", "place"),
    [(ours, "spmd"), (ours, "by hand"), (plain_grad, "data_parallel")],
    ids=lambda x: getattr(x, "__name__", x),
)
def test_a_kernel_gets_the_same_gradient_without_jit(way, place):
    with jax.disable_jit():
        found = PLACES[place](way(foreign))
    assert distance(found, jax.grad(loss_with(foreign))(W, X)) < 1e-6


@pytest.mark.release_except("debug_nans")
@pytest.mark.parametrize("flag", ["debug_nans", "disable_jit"])
def test_under_a_flag_an_ordinary_loss_runs_once_for_each_call_of_the_step(flag):
    printed = []

    def step(w, x):
        batch = {"x": x}

        def loss(w):
            x = batch.pop("x")
            printed.append(str(x))
            return jnp.mean(x @ w)

        return bagua_jax.grad(loss, "data")(w)

    with getattr(jax, flag)(True):
        PLACES["spmd"](step)
    assert len(printed) == 2
    assert flag != "disable_jit" or f"{X[0, 0, 0]:.3f}"[:-1] in printed[-1]


def test_without_jit_a_condition_on_a_value_has_a_cure():
    with jax.disable_jit(), pytest.raises(TypeError, match="is first traced"):
        PLACES["spmd"](lambda w, x: w if lax.pmean(x.sum(), "data") > 0 else -w)


def with_second_model(first_gradient):
    """Return a step whose second gradient relies on the sum of ``jax.grad``."""

    def step(w, x):
        mean_loss = lambda w: lax.pmean(loss_with(jnp.tanh)(w, x), "data")  # noqa: E731
        return first_gradient(w, x), jax.grad(mean_loss)(w)

    return step


def test_a_kernel_in_our_gradient_leaves_the_sum_of_another_gradient():
    def first(w, x):
        return mean_of(bagua_jax.grad(lambda w: jnp.sum(foreign(x) @ w), "data")(w))

    _, second = PLACES["spmd"](with_second_model(first))
    assert second.shape == W.shape
    assert distance(second, jax.grad(loss_with(jnp.tanh))(W, X)) < 1e-6


@pytest.mark.parametrize(
    "first",
    [plain_grad(foreign), lambda w, x: ours(jnp.tanh)(w, from_zeros(x))],
    ids=["kernel", "scan"],
)
def test_a_second_gradient_that_relies_on_the_sum_is_refused(first):
    with pytest.raises((TypeError, ValueError), match="which runs any model"):
        PLACES["spmd"](with_second_model(first))


def test_an_unused_parameter_has_an_own_gradient_in_a_step_without_types():
    def step(w, x):
        x = from_zeros(x)
        return mean_of(bagua_jax.grad(lambda p: jnp.mean(x @ p[0]), "data")((w, w)))

    _, unused = PLACES["spmd"](step)
    np.testing.assert_array_equal(unused, np.zeros_like(W))
