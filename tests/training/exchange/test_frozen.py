"""Gradients that the step discards are not sent, or a warning names them."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from exchanging import compile_for, distance, draw, mesh_of, put, sent
from jax import lax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers
from bagua_jax.algorithms import bytegrad, gradient_allreduce, local_sgd, powersgd
from bagua_jax.compressors import blockwise

CODEC = blockwise(8, 128)
STACK = {"a": draw(0, 3, 96, 8), "b": draw(1, 3, 8, 96), "w": draw(2, 3, 96, 96)}
LAYER = jax.tree.map(lambda x: x[0], STACK)
X = draw(3, 48, 96)
TX = optax.multi_transform(
    {"on": optax.sgd(1.0), "off": optax.set_to_zero()},
    {"a": "on", "b": "on", "w": "off"},
)


def layer(h, p):
    return jnp.tanh(h @ p["w"] + h @ p["a"] @ p["b"])


def single(p, x):
    return jnp.mean((layer(x, p) - x) ** 2)


def scanned(p, x):
    body = jax.checkpoint(lambda h, own: (layer(h, own), None))
    return jnp.mean((lax.scan(body, x, p)[0] - x) ** 2)


def stopped(loss_fn):
    return lambda p, x: loss_fn(p | {"w": lax.stop_gradient(p["w"])}, x)


def updates_of(take):
    return lambda p, x: TX.update(take(p, x), TX.init(p))[0]


def step_of(take):
    return lambda p, x: optax.apply_updates(p, updates_of(take)(p, x))


@pytest.mark.release
@pytest.mark.parametrize("n", [1, 2, 3, 8])
def test_a_compressor_neither_computes_nor_sends_frozen_gradients(n):
    mesh = mesh_of(data=n)
    args = put(mesh, LAYER), put(mesh, X, P("data"))
    take = bagua_jax.grad(single, Workers.on(mesh, "data"), exchange=CODEC)
    plain = jax.jit(updates_of(jax.grad(single))).lower(*args)
    new = jax.jit(updates_of(take)).lower(*args)
    assert new.as_text().count("dot_general") == plain.as_text().count("dot_general")
    assert sent(new.compile()) <= 0.35 * sent(plain.compile())
    found = jax.device_get(new.compile()(*args))
    whole = jax.device_get(jax.jit(take)(*args))
    for name in "ab":
        np.testing.assert_array_equal(found[name], -whole[name])


@pytest.mark.release
@pytest.mark.parametrize(
    ("platform", "kind", "spec"),
    [
        ("cpu", AxisType.Auto, P()),
        ("cuda", AxisType.Explicit, P()),
        ("cuda", AxisType.Auto, P(None, "data")),
    ],
    ids=["cpu", "cuda-explicit", "cuda-fsdp"],
)
def test_scanned_layers_send_as_much_as_with_stop_gradient(platform, kind, spec):
    mesh = mesh_of(kind, data=4)
    args = put(mesh, STACK, spec), put(mesh, X, P("data"))
    options = {"shardings": spec, "gather_weights": CODEC} if any(spec) else {}

    def compiled(loss_fn):
        workers = Workers.on(mesh, "data")
        take = bagua_jax.grad(loss_fn, workers, exchange=CODEC, **options)
        return compile_for(platform, updates_of(take), *args)

    with jax.set_mesh(mesh):
        new, by_hand = map(compiled, (scanned, stopped(scanned)))
        assert sent(new) == sent(by_hand)
        assert distance(new(*args), by_hand(*args)) < 1e-6


def test_products_on_gpus_do_not_wait_for_a_message_of_frozen_gradients(monkeypatch):
    monkeypatch.setattr(bagua_jax.buckets, "DEFAULT_BUCKET_BYTES", 1)
    mesh = mesh_of(data=2)
    args = put(mesh, list(STACK["w"])), put(mesh, X, P("data"))

    def loss_fn(ws, x):
        return jnp.mean(functools.reduce(lambda h, w: jnp.tanh(h @ w), ws, x) ** 2)

    take = bagua_jax.grad(loss_fn, Workers.on(mesh, "data"), exchange=CODEC)
    plain = compile_for("cpu", lambda *xs: jax.grad(loss_fn)(*xs)[0], *args)
    new = compile_for("cuda", lambda *xs: take(*xs)[0], *args)
    assert sent(new) < 0.27 * sent(plain)
    assert distance(new(*args), plain(*args)) < 0.02


def in_scan(step):
    return lambda p, x: lax.scan(lambda p, _: (step(p, x), None), p, length=2)[0]


def in_vmap(step):
    return lambda p, x: jax.vmap(step, (0, None))(jax.tree.map(twice, p), x)


def twice(x):
    return jnp.stack([x, -x])


@pytest.mark.release
@pytest.mark.parametrize("wrap", [in_scan, in_vmap])
def test_a_step_may_be_scanned_or_mapped(wrap):
    mesh = mesh_of(data=4)
    args = put(mesh, LAYER), put(mesh, X, P("data"))
    take = functools.partial(bagua_jax.grad, single, Workers.on(mesh, "data"))
    plain = compile_for("cpu", wrap(step_of(jax.grad(single))), *args)
    new = compile_for("cpu", wrap(step_of(take(exchange=CODEC))), *args)
    assert sent(new) < 0.3 * sent(plain)
    assert distance(new(*args), plain(*args)) < 1e-3
    with pytest.warns(UserWarning, match="still sends them: w;"):
        jax.jit(wrap(step_of(take(exchange=bytegrad(axis_name="data"))))).lower(*args)


@pytest.mark.release
@pytest.mark.parametrize(
    "exchange",
    [
        bytegrad(axis_name="data"),
        bytegrad(axis_name="data", error_feedback="both"),
        powersgd(rank=1, axis_name="data", warmup_steps=0),
    ],
    ids=["blocks", "feedback", "powersgd"],
)
def test_an_algorithm_warns_and_the_cure_works(exchange):
    mesh = mesh_of(data=4)
    workers = Workers.on(mesh, "data")
    kept = bagua_jax.exchange_state(exchange, workers, LAYER)
    args = put(mesh, LAYER), kept, put(mesh, X, P("data"))

    @functools.partial(jax.jit, static_argnums=0)
    def step(loss_fn, p, kept, x):
        take = bagua_jax.value_and_grad(loss_fn, workers, exchange=exchange, state=kept)
        _, grads, kept = take(p, x)
        return TX.update(grads, TX.init(p))[0], kept

    said = r"frozen .*: w; 36,864 of 43,008 bytes .*stop_gradient"
    with pytest.warns(UserWarning, match=said) as seen:
        step.lower(single, *args)
    assert [x.filename for x in seen] == [__file__]
    kept = bagua_jax.exchange_state(exchange, workers, LAYER | {"w": None})
    cured = step.lower(stopped(single), args[0], kept, args[2])
    assert sent(cured.compile()) < 0.3 * 6 * 2 * 96 * 8


@pytest.mark.release
@pytest.mark.parametrize("cell", [jnp.asarray, jax.new_ref], ids=["arrays", "refs"])
def test_large_feedback_of_frozen_parameters_causes_a_warning(cell):
    workers = Workers.simulate(2, "data")
    exchange = bytegrad(axis_name="data", error_feedback="worker")
    params = {"w": LAYER["w"], "lora": {"w": LAYER["a"], "b": LAYER["b"]}}

    def trace(frozen, like):
        def loss_fn(p, x):
            p = {"w": p["w"], "a": p["lora"]["w"], "b": p["lora"]["b"]}
            return single(p | {frozen: lax.stop_gradient(p[frozen])}, x)

        kept = jax.tree.map(cell, bagua_jax.exchange_state(exchange, workers, like))
        take = bagua_jax.grad(loss_fn, workers, exchange=exchange, state=kept)
        jax.eval_shape(take, params, X)

    said = "frozen ones: w; 36,864 of 43,008 bytes on each worker.*None in their place"
    with pytest.warns(UserWarning, match=said) as seen:
        trace("w", params)
    assert [x.filename for x in seen] == [__file__]
    trace("w", params | {"w": None})
    trace("a", params)  # a small part of the state


@pytest.mark.release
def test_there_is_no_warning_if_nothing_is_sent_in_vain():
    mesh = mesh_of(data=4)
    args = put(mesh, LAYER), put(mesh, X, P("data"))
    take = functools.partial(bagua_jax.grad, single, Workers.on(mesh, "data"))
    exact = step_of(take(exchange=gradient_allreduce(axis_name="data")))
    assert sent(compile_for("cpu", exact, *args)) == 6 * 2 * 96 * 8

    def train_all(p, x):
        grads = take(exchange=bytegrad(axis_name="data"))(p, x)
        return optax.apply_updates(p, grads)

    # Only the next iteration reads the other parameters.
    loop = compile_for("cpu", lambda *xs: in_scan(train_all)(*xs)["a"], *args)
    assert sent(loop) > 2 * 1.5 * 96 * 96


@pytest.mark.release
def test_a_compressor_inside_the_workers_of_local_training():
    mesh = mesh_of(island=2, data=2)
    args = put(mesh, LAYER), put(mesh, X, P(("island", "data")))

    def count(loss_fn):
        take = bagua_jax.grad(loss_fn, Workers.on(mesh, "data"), exchange=CODEC)
        step = bagua_jax.local_training(
            step_of(take),
            local_sgd(axis_name="island", local_steps=4),
            Workers.on(mesh, "island"),
            params=lambda p: (p["a"], p["b"]),
        )
        return sent(step.lower(step.init(*args), args[1]).compile())

    assert count(single) == count(stopped(single))


@pytest.mark.release
@pytest.mark.parametrize("frozen", ["w", "a"], ids=["most", "half"])
def test_a_chain_and_audit_name_frozen_parameters_and_the_cure_works(frozen):
    mesh = mesh_of(data=4)
    params = {name: LAYER[name] for name in ("a", "b", frozen)}
    args = put(mesh, params), put(mesh, X, P("data"))
    labels = {name: "off" if name == frozen else "on" for name in params}
    exchange = bytegrad(axis_name="data")

    exact = gradient_allreduce(axis_name="data")
    freezing = optax.partition(
        {"on": optax.sgd(1.0), "off": optax.set_to_zero()}, labels
    )

    def compiled(mean):
        tx = optax.chain(mean, freezing)

        @jax.shard_map(mesh=mesh, in_specs=(P(), P("data")), out_specs=P())
        def step(p, x):
            grads = bagua_jax.grad(lambda p: single(LAYER | p, x), "data")(p)
            return optax.apply_updates(p, tx.update(grads, tx.init(p))[0])

        return compile_for("cpu", step, *args)

    plain = compiled(exact)
    with pytest.warns(UserWarning, match=f"bytegrad: its chain freezes .*: {frozen};"):
        text = str(bagua_jax.audit(plain, compiled(exchange)))
    assert f"{LAYER[frozen].nbytes:,} bytes of the state never change" in text
    assert "frozen parameters" in text
    only_trained = optax.partition({"on": exchange, "off": exact}, labels)
    cured = bagua_jax.audit(plain, compiled(only_trained))
    assert cured.new_bytes < 0.3 * cured.plain_bytes
    assert "frozen" not in f"{cured}{bagua_jax.audit(plain, plain)}"
