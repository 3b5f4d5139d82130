"""Programs that could give a wrong number in silence, and the forms of the call."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from exchanging import (
    DENSE,
    as_on_gpus,
    compile_step,
    distance,
    draw,
    mesh_of,
    mse,
    put,
    sent,
)
from jax import lax
from jax.experimental import checkify
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers
from bagua_jax.algorithms import bytegrad, ef21, gradient_allreduce
from bagua_jax.compressors import blockwise, identity, topk

CODEC, EXACT = blockwise(8, 128), gradient_allreduce(axis_name="data")
X = draw(4, 16, 64)


@pytest.mark.release_except("('data', 'model')")
@pytest.mark.parametrize("rows", [("data", "model"), ("model", "data")], ids=str)
def test_operands_whose_rows_are_sharded_in_two_ways_are_paired(rows):
    def loss_fn(p, x):
        y = jnp.dot(jnp.tanh(x @ p["up"]), p["down"], out_sharding=P(rows))
        return jnp.mean(y**2)

    mesh = mesh_of(AxisType.Explicit, data=2, model=2)
    specs = {"up": P(None, "model"), "down": P("model")}
    take = bagua_jax.grad(loss_fn, Workers.on(mesh, "data"), exchange=identity())
    with jax.set_mesh(mesh):
        found = as_on_gpus(take, put(mesh, DENSE, specs), put(mesh, X, P("data")))
    h = np.tanh(X @ DENSE["up"])
    dy = 2 * h @ DENSE["down"] / X.size
    right = {"up": X.T @ (dy @ DENSE["down"].T * (1 - h**2)), "down": h.T @ dy}
    assert distance(found, right) < 1e-5


def test_a_psum_in_groups_is_no_sum_over_the_workers():
    mesh = mesh_of(data=4)

    @jax.shard_map(mesh=mesh, in_specs=(P(), P("data")), out_specs=P(), check_vma=False)
    def grad_fn(p, x):
        loss, g = jax.value_and_grad(mse)(p, x)
        for groups in [[0, 1], [2, 3]], [[0, 2], [1, 3]]:
            g = lax.psum(g, "data", axis_index_groups=groups)
        return lax.psum(loss, "data"), g

    take = bagua_jax.exchanged(grad_fn, Workers.on(mesh, "data"), exchange=EXACT)
    with pytest.warns(UserWarning, match="XLA sums these gradients"):
        found = jax.jit(take)(put(mesh, DENSE), put(mesh, X, P("data")))[1]
    assert distance(found, jax.grad(lambda p: 4 * mse(p, X))(DENSE)) < 1e-5


@pytest.mark.release_except("product")
@pytest.mark.parametrize(
    "scaled", [jnp.multiply, bagua_jax.scale_gradient], ids=["product", "gradient"]
)
def test_memory_keeps_its_units_when_the_loss_scale_changes(scaled):
    workers, exchange = Workers.simulate(2, "data"), ef21(topk(0.05), axis_name="data")

    def step(params, state, scale, is_told=True):
        options = {"state": state, "loss_scale": scale if is_told else None}
        loss_fn = jax.checkpoint(lambda p: scaled(mse(p, X), scale))
        grads, state = bagua_jax.grad(loss_fn, workers, exchange=exchange, **options)(
            params
        )
        return jax.tree.map(lambda p, g: p - g / scale, params, grads), state

    start = DENSE, bagua_jax.exchange_state(exchange, workers, DENSE)
    train = lambda scales: functools.reduce(lambda s, c: jitted(*s, c), scales, start)  # noqa: E731
    jitted = jax.jit(step)
    assert distance(train([1.0, 256.0, 4.0, 1024.0]), train([1.0] * 4)) == 0
    with pytest.raises(ValueError, match="Pass the scale as loss_scale="):
        jax.eval_shape(functools.partial(step, is_told=False), *start, 2.0)


WITH_A_NUMBER = {
    "weight of a term": lambda y, s: y.mean() + s * (y**2).mean(),
    "scale of logits": lambda y, s: jax.nn.logsumexp(s * y, 1).mean(),
    "distillation": lambda y, s: s * s * jax.nn.log_softmax(y / s).mean(),
    "loss scale": lambda y, s: s * jax.nn.logsumexp(y, 1).mean(),
    "logarithm of a loss scale": lambda y, s: 2**s * jax.nn.logsumexp(y, 1).mean(),
}


@pytest.mark.parametrize("name", WITH_A_NUMBER)
def test_a_loss_scale_is_told_from_other_numbers(name):
    workers, exchange = Workers.simulate(2, "data"), ef21(topk(0.05), axis_name="data")
    w, x = draw(0, 16, 32), draw(1, 8, 16)
    state = bagua_jax.exchange_state(exchange, workers, w)
    loss_fn = lambda w, x, s: WITH_A_NUMBER[name](x @ w, s)  # noqa: E731
    take = bagua_jax.grad(loss_fn, workers, exchange=exchange, state=state)
    if "loss scale" in name:
        with pytest.raises(ValueError, match="Pass the scale as loss_scale="):
            jax.eval_shape(take, w, x, 0.5)
    else:
        assert jax.eval_shape(take, w, x, 0.5)[1].keys() == state.keys()


@pytest.mark.release_except("True")
@pytest.mark.parametrize("is_scanned", [False, True])
def test_a_weight_without_a_compressor_stays_exact(is_scanned):
    def layer(_, p):
        return None, (X_of[0] @ p["router"], X_of[0] @ p["w"])

    def loss_fn(p, x):
        X_of[:] = [x]
        first = lambda: layer(None, jax.tree.map(lambda w: w[0], p))  # noqa: E731
        scores, y = (lax.scan(layer, None, p) if is_scanned else first())[1]
        return jnp.mean(scores * y), (scores, y)

    X_of, mesh, spec = [], mesh_of(data=2), P(None, "data")
    params = {"router": draw(0, 1, 64, 128), "w": draw(1, 1, 64, 128)}
    options = {"exchange": CODEC, "shardings": spec, "has_aux": True}
    take = functools.partial(
        bagua_jax.grad, loss_fn, Workers.on(mesh, "data"), **options
    )
    args = put(mesh, params, spec), put(mesh, X, P("data"))
    _, (scores, y) = jax.jit(take(gather_weights={"router": None, "w": CODEC}))(*args)
    assert distance(scores, X @ params["router"]) < 1e-6 < distance(y, X @ params["w"])
    with pytest.raises(ValueError, match="compressor or None for the parameter 'w'"):
        jax.eval_shape(take(gather_weights={"router": CODEC}), *args)


@pytest.mark.release_except("codec")
@pytest.mark.parametrize("exchange", [EXACT, identity()], ids=["algorithm", "codec"])
def test_nodes_work_under_set_mesh(exchange):
    mesh = mesh_of(data=4)
    if exchange is EXACT:
        exchange = gradient_allreduce(axis_name=("node", "local"))
    with jax.set_mesh(mesh):
        take = bagua_jax.grad(mse, Workers.on(mesh, "data", nodes=2), exchange=exchange)
        found = as_on_gpus(take, put(mesh, DENSE), put(mesh, X, P("data")))
    assert distance(found, jax.grad(mse)(DENSE, X)) < 1e-5


def test_grad_returns_what_jax_grad_returns():
    record = {"w": DENSE, "count": jnp.arange(3)}
    loss_fn = lambda r, x: (mse(r["w"], x), r["count"])  # noqa: E731
    options = {"has_aux": True, "allow_int": True}
    right = jax.grad(loss_fn, **options)(record, X)
    take = bagua_jax.grad(
        loss_fn, Workers.simulate(2, "data"), exchange=EXACT, **options
    )
    found = take(record, X)
    types = lambda tree: jax.tree.map(lambda x: (x.shape, x.dtype), tree)  # noqa: E731
    assert types(found) == types(right)
    assert distance(found[0]["w"], right[0]["w"]) < 1e-5
    own = lambda x: bagua_jax.grad(loss_fn, "data", **options)(record, x)[0]["w"]  # noqa: E731
    each = jax.vmap(own, axis_name="data")(X.reshape(2, 8, 64))
    assert distance(jax.tree.map(lambda g: g.mean(0), each), right[0]["w"]) < 1e-5


@pytest.mark.release
@pytest.mark.parametrize(
    "names", [("query", "key"), ("q_proj", "k_proj"), ("qkv", "o")]
)
def test_bytegrad_names_the_queries_that_it_may_erase(names):
    params = {names[0]: draw(0, 64, 16), names[1]: draw(1, 64, 128)}
    own = lambda w, x: jnp.mean(jnp.sin(x @ w))  # noqa: E731
    loss_fn = lambda p, x: 1e-4 * own(p[names[0]], x) + own(p[names[1]], x)  # noqa: E731
    take = functools.partial(bagua_jax.grad, loss_fn, Workers.simulate(2, "data"))
    with pytest.warns(UserWarning, match=f"{names[0]}.*Leave out block=None"):
        original = bytegrad(axis_name="data", block=None)
        erased = jax.jit(take(exchange=original))(params, X)
    kept = jax.jit(take(exchange=bytegrad(axis_name="data")))(params, X)
    right = jax.grad(loss_fn)(params, X)
    assert distance(kept[names[0]], right[names[0]]) < 0.05
    assert distance(erased[names[0]], right[names[0]]) > 0.5


def checked_layers(ws, x):
    checkify.check(jnp.all(x < 9), "too large: {}", jnp.max(x))
    layer = lambda h, w: (jnp.tanh(h @ w), None)  # noqa: E731
    return jnp.mean(lax.scan(layer, x, ws)[0] ** 2)


@pytest.mark.release_except("codec")
@pytest.mark.parametrize("exchange", [EXACT, identity()], ids=["algorithm", "codec"])
def test_the_checks_of_a_loss_are_raised(exchange):
    mesh, ws = mesh_of(data=2), draw(0, 3, 64, 64)
    take = bagua_jax.grad(checked_layers, Workers.on(mesh, "data"), exchange=exchange)
    _, right = checkify.checkify(jax.grad(checked_layers))(ws, X)
    with jax.set_mesh(mesh):
        step = jax.jit(checkify.checkify(take))
        error, found = step(put(mesh, ws), put(mesh, X, P("data")))
        assert error.get() is None and distance(found, right) < 1e-5
        large = np.where(np.arange(16)[:, None] == 13, np.float32(12), X)
        error, _ = step(put(mesh, ws), put(mesh, large, P("data")))
    assert "too large: 12" in error.get()


def test_a_step_may_check_before_the_call_and_debug_checks_stay_off():
    def loss_fn(p, x):
        checkify.debug_check(x.sum() > 1e9, "only under checkify")
        return mse(p, x)

    def step(p, x):
        checkify.check(x.sum() > 1e9, "before the call")
        return take(p, x)

    mesh = mesh_of(data=2)
    take = bagua_jax.grad(loss_fn, Workers.on(mesh, "data"), exchange=identity())
    args = put(mesh, DENSE), put(mesh, X, P("data"))
    error, found = jax.jit(checkify.checkify(step))(*args)
    assert "before the call" in error.get()
    assert distance(found, jax.jit(take)(*args)) < 1e-6


def waves(p, x):
    layer = lambda h, w: (jnp.tanh(h @ w), None)  # noqa: E731
    h = lax.scan(layer, (x @ p["real"]).astype("complex64"), p["complex"])[0]
    return jnp.mean(jnp.abs(h - 1j) ** 2)


WAVES = {
    "real": draw(0, 64, 64),
    "complex": draw(1, 2, 64, 64) + 1j * draw(2, 2, 64, 64),
}
WAVES["complex"] /= 2
parts_of = functools.partial(jax.tree.map, lambda x: np.stack([x.real, x.imag]))


@pytest.mark.release
@pytest.mark.parametrize("name", ["algorithm", "codec", "fsdp"])
def test_complex_gradients_are_compressed(name):
    mesh, specs = mesh_of(data=4), P(None, "data") if name == "fsdp" else P()
    options = {"exchange": bytegrad(axis_name="data") if name == "algorithm" else CODEC}
    if name == "fsdp":
        options |= {"gather_weights": CODEC, "shardings": specs}
    take = bagua_jax.value_and_grad(waves, Workers.on(mesh, "data"), **options)
    args = put(mesh, WAVES, specs), put(mesh, np.tile(X, (16, 1)), P("data"))
    plain = compile_step(jax.value_and_grad(waves), *args)
    small = compile_step(take, *args, platform="cuda")
    assert 0 < distance(parts_of(small(*args)[1]), parts_of(plain(*args)[1])) < 0.05
    assert sent(small) < 0.3 * sent(plain)


@pytest.mark.release
def test_a_state_for_real_gradients_is_named_with_a_cure():
    workers = Workers.simulate(2, "data")

    def gradients(exchange, params):
        state = bagua_jax.exchange_state(exchange, workers, params)
        take = bagua_jax.grad(waves, workers, exchange=exchange, state=state)
        return parts_of(jax.jit(take)(WAVES, X)[0]["complex"])

    exchange = bytegrad(axis_name="data", error_feedback="worker")
    with pytest.warns(UserWarning, match="complex ones.*split_real_and_imaginary"):
        exact = gradients(exchange, {"real": WAVES["real"]})
    cured = gradients(optax.contrib.split_real_and_imaginary(exchange), WAVES)
    assert distance(exact, parts_of(jax.grad(waves)(WAVES, X)["complex"])) < 1e-5
    assert 1e-4 < distance(cured, exact) < 0.05


@pytest.mark.release
def test_clipping_before_the_algorithm_keeps_a_spike_out_of_its_memory():
    workers = Workers.simulate(2, "data")
    signs = bagua_jax.algorithms.compressed_mean(
        bagua_jax.compressors.sign(), axis_name="data"
    )
    w = draw(0, 64, 8)

    def stored(exchange):
        kept = bagua_jax.exchange_state(exchange, workers, w)
        loss_fn = lambda w, x: jnp.mean((x @ w) ** 2)  # noqa: E731
        take = bagua_jax.value_and_grad(loss_fn, workers, exchange=exchange, state=kept)
        kept = jax.jit(take)(w, 1e4 * X)[2]
        return optax.tree.norm([x for name, x in kept.items() if "error" in name])

    assert stored(signs) > 1e4
    assert stored(optax.chain(optax.clip_by_global_norm(4.0), signs)) < 8
