"""Test global-batch steps: changing two lines keeps the plain program's results."""

import functools
import warnings
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Models, Workers, saving
from bagua_jax import algorithms as alg

START = {
    "in": jnp.linspace(-1, 1, 8 * 600).reshape(8, 600) / 3,  # several buckets
    "bias": jnp.zeros(600),
    "out": jnp.linspace(-1, 1, 600) / 10,
}
KEY = jax.random.key(0)


def loss_fn(params, x, key):
    """Compute a loss with dropout and a mean over the unmasked rows."""
    hidden = jnp.tanh(x @ params["in"] + params["bias"][None])
    hidden = hidden * jax.random.bernoulli(key, 0.9, hidden.shape) / 0.9
    real = x[:, 0] > -0.5
    return jnp.sum((hidden @ params["out"] - x.mean(1)) ** 2 * real) / real.sum()


def places(kind: str, n: int):
    """Return the workers and a function that places batches and parameters."""
    if kind == "simulated":
        return Workers.simulate(n, "data"), lambda x, *spec: x
    types = (AxisType.Explicit if kind == "explicit" else AxisType.Auto,)
    shape, names = (
        ((n,), ("data",)) if kind != "two axes" else ((n, 2), ("data", "model"))
    )
    mesh = jax.make_mesh(
        shape, names, types * len(shape), devices=jax.devices()[: int(np.prod(shape))]
    )
    place = lambda x, *spec: jax.device_put(x, NamedSharding(mesh, P(*spec)))  # noqa: E731
    return Workers.on(mesh, "data"), place


def train(tx, take, params, place, steps=4, decorate=lambda step: step):
    """Run a typical user's training step, four times by default."""

    @jax.jit
    @decorate
    def step(params, opt_state, x, key):
        loss, grads = take(loss_fn)(params, x, key)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, loss

    opt_state, losses = tx.init(params), []
    for t in range(steps):
        x = place(jax.random.normal(jax.random.fold_in(KEY, t), (24, 8)), "data")
        key = jax.random.key(t)
        params, opt_state, loss = step(params, opt_state, x, key)
        losses.append(float(loss))
    return params, losses


@functools.cache
def plain():
    return train(optax.adam(1e-2), jax.value_and_grad, START, lambda x, *spec: x)


def close(found, expected, atol=1e-6):
    pairs = map(saving.to_arrays, (found, expected))
    for x, y in zip(*(tree.values() for tree in pairs), strict=True):
        np.testing.assert_allclose(x, y, rtol=0, atol=atol)


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "n"),
    [("simulated", 1), ("simulated", 3), ("auto", 8), ("explicit", 4), ("two axes", 2)],
)
def test_spread_gradient_allreduce_matches_plain_jax_training(kind, n):
    workers, place = places(kind, n)
    exact = alg.gradient_allreduce(axis_name="data")
    tx = bagua_jax.spread(optax.chain(exact, optax.adam(1e-2)), workers)
    take = functools.partial(bagua_jax.value_and_grad, axis_name=workers)
    params, losses = train(tx, take, place(START), place)
    np.testing.assert_allclose(losses, plain()[1], rtol=1e-5)
    close(params, plain()[0], atol=2e-5)  # Adam divides by small gradients


@pytest.mark.release
@pytest.mark.parametrize("kind", ["simulated", "explicit"])
def test_algorithms_match_the_same_step_written_per_worker(kind):
    """Check error feedback and local steps, with a loss that is a mean over rows."""
    workers, place = places(kind, 4)
    mean = lambda params, x: jnp.mean((jnp.tanh(x @ params["in"]) @ params["out"]) ** 2)  # noqa: E731
    x = place(jax.random.normal(KEY, (16, 8)), "data")
    plain_start = {k: START[k] for k in ("in", "out")}
    start = place(plain_start)
    sgd = optax.sgd(0.1, momentum=0.9)
    for tx, is_own in (
        (
            optax.chain(alg.bytegrad(axis_name="data", error_feedback="both"), sgd),
            False,
        ),
        (optax.chain(sgd, alg.diloco(axis_name="data", local_steps=2)), True),
    ):

        def local_step(state, x, tx=tx):
            params, opt_state = state
            _, grads = bagua_jax.value_and_grad(mean, "data")(params, x)
            updates, opt_state = tx.update(grads, opt_state, params)
            return optax.apply_updates(params, updates), opt_state

        simulated = Workers.simulate(4, "data")
        loop = simulated.loop(
            lambda x, tx=tx: (x, tx.init(x)),
            local_step,
            (plain_start,),
            (x,),
            flat=True,
        )
        expected = loop.init(plain_start)

        spread = bagua_jax.spread(tx, workers)

        @jax.jit
        def step(params, opt_state, x, spread=spread):
            _, grads = bagua_jax.value_and_grad(mean, workers)(params, x)
            updates, opt_state = spread.update(grads, opt_state, params)
            return optax.apply_updates(params, updates), opt_state

        params = Models(start, workers) if is_own else start
        opt_state = spread.init(params)
        for _ in range(3):
            expected = loop.step(expected, jax.device_get(x))
            params, opt_state = step(params, opt_state, x)
        close(params, expected[0], atol=1e-4)  # quantization may round differently
        close(opt_state, expected[1], atol=1e-3)


def test_gradients_support_ordinary_array_operations():
    workers, place = places("simulated", 4)
    x = jax.random.normal(KEY, (16, 8))

    @jax.jit
    def both(params, x):
        _, plain = jax.value_and_grad(loss_fn)(params, x, KEY)
        _, ours = bagua_jax.value_and_grad(loss_fn, workers)(params, x, KEY)
        scale = x[0, 0]
        return [
            (
                optax.tree.norm(grads),
                grads["in"].max(),
                (grads["bias"] ** 2).sum(),
                (scale * (grads["out"] + 1) / 2 - grads["out"]).mean(),
                jnp.sum(params["in"] - 0.1 * grads["in"].astype(jnp.float32)[...]),
            )
            for grads in (plain, ours)
        ]

    plain, ours = both(START, x)
    np.testing.assert_allclose(plain, ours, rtol=1e-5)


def test_unsupported_operations_on_gradients_explain_the_fix():
    gradient = bagua_jax.WorkerGradient(jnp.ones((4, 600)))
    for function in (jnp.sum, jax.lax.square, jax.jit(lambda x: x)):
        with pytest.raises(TypeError, match="each_worker"):
            function(gradient)
    with pytest.raises(TypeError, match="each_worker"):
        jax.jit(lambda: gradient)()
    clip = optax.clip_by_global_norm(1.0)
    errors = TypeError, ValueError  # the second with optax 0.2.6
    with pytest.raises(errors, match="to clip gradients .* exchange=algorithm"):
        clip.update(gradient, clip.init(gradient.value))


def test_spread_refuses_plain_arrays_as_gradients():
    workers, _ = places("simulated", 4)
    exact = alg.gradient_allreduce(axis_name="data")
    tx = bagua_jax.spread(optax.chain(exact, optax.sgd(0.1)), workers)
    with pytest.raises(ValueError, match="spread: .*value_and_grad.*each_worker"):
        tx.update(START, tx.init(START), START)


def test_a_single_model_is_refused_if_workers_need_their_own():
    workers, _ = places("simulated", 4)
    tx = optax.chain(optax.sgd(0.1), alg.decentralized(axis_name="data"))
    with pytest.raises(ValueError, match="bagua_jax.Models"):
        bagua_jax.spread(tx, workers).init(START)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["simulated", "auto"])
def test_a_scan_over_micro_batches_under_each_worker_matches_plain_jax(kind):
    """Under each_worker, gradients are shaped like params, so a scan can sum them."""
    workers, place = places(kind, 4)

    def make(take, tx, decorate):
        @jax.jit
        @decorate
        def step(params, opt_state, xs):
            def micro(total, x):
                loss, grads = take(loss_fn)(params, x, KEY)
                return jax.tree.map(jnp.add, total, grads), loss

            zeros = jax.tree.map(jnp.zeros_like, params)
            total, losses = jax.lax.scan(micro, zeros, xs)
            mean = jax.tree.map(lambda g: g / len(xs), total)
            updates, opt_state = tx.update(mean, opt_state, params)
            return optax.apply_updates(params, updates), opt_state, losses.mean()

        return step

    sgd = optax.sgd(0.1)
    exact = optax.chain(alg.gradient_allreduce(axis_name="data"), sgd)
    take = functools.partial(bagua_jax.value_and_grad, axis_name=workers)
    xs = place(jax.random.normal(KEY, (3, 16, 8)), None, "data")
    found = []
    for vg, tx, decorate in (
        (jax.value_and_grad, sgd, lambda step: step),
        (take, bagua_jax.spread(exact, workers), bagua_jax.each_worker(workers)),
    ):
        start = place(START)
        found.append(make(vg, tx, decorate)(start, tx.init(start), xs)[::2])
    close(found[1], found[0])


def test_a_step_cannot_return_per_worker_gradient_norms():
    workers, _ = places("simulated", 4)

    @bagua_jax.each_worker(workers)
    def step(x):
        _, grads = bagua_jax.value_and_grad(loss_fn, workers)(START, x, KEY)
        return optax.tree.norm(grads)

    with pytest.raises(ValueError) as error:
        step(jax.random.normal(KEY, (16, 8)))
    assert "each_worker: the step returns" in "".join(error.value.__notes__)


def test_operations_that_mix_batch_rows_warn():
    workers, _ = places("simulated", 4)
    x = jax.random.normal(KEY, (8, 8))
    take = bagua_jax.value_and_grad(lambda w, x: jnp.mean(w * x), workers)
    with pytest.warns(UserWarning, match="mixes the rows of different workers"):
        take(jnp.ones((8, 8)), x)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        bagua_jax.value_and_grad(lambda w, x: jnp.mean(w * x), workers)(jnp.ones(()), x)


@pytest.mark.release
def test_nnx_modules_updated_in_place_match_plain_nnx_training():
    """With BatchNorm, dropout and aux outputs, the module matches the plain program."""
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)
    workers, _ = places("simulated", 4)

    class Net(nnx.Module):
        def __init__(self, rngs):
            self.first = nnx.Linear(8, 16, rngs=rngs)
            self.norm = nnx.BatchNorm(16, rngs=rngs)
            self.drop = nnx.Dropout(0.2, rngs=rngs)
            self.last = nnx.Linear(16, 1, rngs=rngs)

        def __call__(self, x):
            return self.last(self.drop(self.norm(nnx.tanh(self.first(x)))))[:, 0]

    def loss_fn(model, x):
        out = model(x)
        return jnp.mean((out - x.mean(1)) ** 2), out

    sgd = optax.sgd(0.1)
    exact = optax.chain(alg.gradient_allreduce(axis_name="data"), sgd)
    found = []
    for take, tx in (
        (nnx.value_and_grad(loss_fn, has_aux=True), sgd),
        (
            bagua_jax.value_and_grad(loss_fn, workers, has_aux=True),
            bagua_jax.spread(exact, workers),
        ),
    ):

        @nnx.jit
        def step(model, optimizer, x, take=take):
            (loss, out), grads = take(model, x)
            optimizer.update(model, grads)
            return loss, out

        model = Net(nnx.Rngs(0))
        optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
        for t in range(3):
            out = step(model, optimizer, jax.random.normal(jax.random.key(t), (16, 8)))
        state = nnx.state(model, nnx.Any(nnx.Param, nnx.BatchStat))
        found.append((out, nnx.to_pure_dict(state)))
    close(found[1], found[0])


@pytest.mark.release
def test_the_batch_is_split_over_workers_but_a_teachers_weights_are_not():
    """Only the batch is split, although the teacher's weights could also be split.

    The teacher has more arrays than the batch, and their sizes are also divisible by 4.
    """
    workers, _ = places("simulated", 4)
    shapes = (8, 32), (32, 32), (32, 32), (32, 4)
    student, teacher = (
        [jax.random.normal(jax.random.key(k), s) / 6 for s in shapes] for k in (0, 1)
    )

    def net(weights, x):
        return functools.reduce(lambda x, w: jnp.tanh(x @ w), weights, x)

    def loss_fn(student, teacher, x):
        return jnp.mean((net(student, x) - net(teacher, x)) ** 2)

    @jax.jit
    def gradients(student, teacher, x):
        take = bagua_jax.value_and_grad(loss_fn, workers)
        return [g.workers for g in take(student, teacher, x)[1]]

    x = jax.random.normal(KEY, (16, 8))
    own = jax.vmap(jax.grad(loss_fn), (None, None, 0))
    expected = own(student, teacher, x.reshape(4, 4, 8))
    for found, g in zip(gradients(student, teacher, x), expected, strict=True):
        np.testing.assert_allclose(found, g, rtol=1e-4, atol=1e-7)
    with pytest.warns(UserWarning, match="all 4 workers have the same gradient"):
        gradients(student, teacher, x[:15])


@pytest.mark.release
def test_settings_and_integers_of_a_module_are_not_parameters():
    eqx = pytest.importorskip("equinox")
    workers, _ = places("simulated", 2)

    class Net(eqx.Module):
        w: jax.Array
        order: jax.Array
        dropout: Any
        name: str

        def __call__(self, x, key):
            return self.dropout(x @ self.w[self.order], key=key)

    def loss_fn(net, x, key):
        return jnp.mean((net(x, key) - 1) ** 2)

    net = Net(jnp.arange(3.0) / 3, jnp.array([2, 0, 1]), eqx.nn.Dropout(0.5), "net")
    x = jax.random.normal(KEY, (8, 3))
    loss, grads = eqx.filter_value_and_grad(loss_fn)(net, x, KEY)
    assert grads.dropout.p is None
    for model in (net, bagua_jax.Models(net, workers)):
        tx = optax.sgd(0.1)
        tx = optax.chain(tx, alg.decentralized(axis_name="data", topology="complete"))
        if model is net:
            tx = optax.chain(alg.gradient_allreduce(axis_name="data"), optax.sgd(0.1))
        tx = bagua_jax.spread(tx, workers)
        arrays = eqx.filter(model, eqx.is_inexact_array)
        found, own = bagua_jax.value_and_grad(loss_fn, workers)(model, x, KEY)
        np.testing.assert_allclose(found, loss, rtol=1e-6)
        model = eqx.apply_updates(model, tx.update(own, tx.init(arrays), arrays)[0])
        new = model.mean() if isinstance(model, bagua_jax.Models) else model
        np.testing.assert_allclose(new.w, net.w - 0.1 * grads.w, rtol=1e-5)
        assert (new.name, new.dropout.p) == ("net", 0.5)
        np.testing.assert_array_equal(new.order, net.order)


def test_bfloat16_works_on_a_mesh_with_a_second_auto_axis():
    """Without a workaround, XLA:CPU aborts on a bfloat16 all-reduce on this mesh."""
    mesh = jax.make_mesh((2, 2), ("data", "model"), axis_types=(AxisType.Auto,) * 2)
    workers = Workers.on(mesh, "data")
    exact = alg.gradient_allreduce(axis_name="data")
    tx = bagua_jax.spread(optax.chain(exact, optax.sgd(1.0)), workers)
    w = jax.device_put(jnp.zeros((4, 6), jnp.bfloat16), NamedSharding(mesh, P("model")))

    @jax.jit
    def step(w, x):
        loss_fn = lambda w, x: jnp.mean(x @ w)  # noqa: E731
        grads = bagua_jax.value_and_grad(loss_fn, workers)(w, x)[1]
        return tx.update(grads, tx.init(w), w)[0]

    x = jnp.arange(32, dtype=jnp.bfloat16).reshape(8, 4)
    expected = -jnp.broadcast_to(x.mean(0)[:, None] / 6, w.shape)
    np.testing.assert_allclose(*(v.astype(float) for v in (step(w, x), expected)), 1e-2)


def test_a_scalar_parameter_has_a_gradient_for_each_worker():
    workers, _ = places("simulated", 4)
    take = bagua_jax.value_and_grad(lambda w, x: jnp.mean(w * x), workers)
    grads = take(jnp.ones(()), jnp.arange(8.0))[1]
    np.testing.assert_allclose(grads.workers, [0.5, 2.5, 4.5, 6.5])


@pytest.mark.release
def test_complex_parameters_need_split_real_and_imaginary():
    workers, _ = places("simulated", 4)
    split, exact = optax.contrib.split_real_and_imaginary, alg.gradient_allreduce
    w, x = jnp.array([1 + 2j, 3 - 1j]), jnp.arange(16.0).reshape(8, 2)
    with pytest.raises(ValueError, match="split_real_and_imaginary"):
        bagua_jax.spread(exact(axis_name="data"), workers).init(w)
    tx = bagua_jax.spread(split(exact(axis_name="data")), workers)

    def loss_fn(w, x):
        return jnp.mean(jnp.abs(x @ w) ** 2)

    grads = bagua_jax.value_and_grad(loss_fn, workers)(w, x)[1]
    found, _ = tx.update(grads, tx.init(w), w)
    np.testing.assert_allclose(found, jax.grad(loss_fn)(w, x), rtol=1e-5)


@pytest.mark.release_except("False")
@pytest.mark.parametrize("by_name", [False, True])
def test_nnx_random_streams_work_with_a_plain_parameter_tree(by_name):
    """The stream's counter advances whether rngs is passed by position or by name."""
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)
    workers, _ = places("simulated", 4)

    def loss_fn(params, x, rngs):
        return jnp.mean((x @ params["w"] - jax.random.normal(rngs.noise(), (16,))) ** 2)

    params, x = {"w": jnp.ones(8)}, jax.random.normal(KEY, (16, 8))
    found = []
    for take in (
        nnx.value_and_grad,
        functools.partial(bagua_jax.value_and_grad, axis_name=workers),
    ):
        rngs = nnx.Rngs(noise=3)

        @nnx.jit
        def step(params, x, rngs, take=take):
            given = {"rngs": rngs} if by_name else {}
            loss, grads = take(loss_fn)(params, x, *[] if by_name else [rngs], **given)
            return loss, jax.tree.map(
                lambda g: g + 0, getattr(grads["w"], "value", grads["w"])
            )

        found.append([step(params, x, rngs) for _ in range(2)])
        assert int(rngs.noise.count[...]) == 2
    close(found[1], found[0])


def test_per_worker_rnn_gradients_with_a_zero_initial_carry_match_vmap():
    """No operation mixes rows of different workers, so any warning fails this test."""

    def loss_fn(w, x):
        cell = lambda h, x: (jnp.tanh(h @ w + x), None)  # noqa: E731
        return jax.lax.scan(cell, jnp.zeros((len(x), 3)), x.swapaxes(0, 1))[0].mean()

    rng = np.random.default_rng(0)
    w, x = (
        np.float32(rng.normal(size=(2, 3, 3))),
        np.float32(rng.normal(size=(8, 5, 3))),
    )
    take = bagua_jax.value_and_grad(loss_fn, bagua_jax.Workers.simulate(2))
    found = jax.jit(lambda w, x: take(bagua_jax.Models.of(w), x)[1].each.workers)(w, x)
    expected = jax.jit(jax.vmap(jax.grad(loss_fn)))(w, x.reshape(2, 4, 5, 3))
    np.testing.assert_allclose(found, expected, atol=1e-6)
