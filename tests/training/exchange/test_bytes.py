"""8 bits send at most 0.35 of the plain bytes, or a warning names the cause."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from exchanging import DENSE, compile_step, distance, draw, mesh_of, mse, put, sent
from jax import lax
from jax.experimental import sparse
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers
from bagua_jax.algorithms import adasum, bytegrad, gradient_allreduce
from bagua_jax.compressors import blockwise, identity

LINE = functools.cache(lambda: mesh_of(data=4))
EXACT = gradient_allreduce(axis_name="data")
BYTES = bytegrad(axis_name="data", block=None)  # a quarter of the bytes
CODEC = blockwise(8, 128)
W, X = draw(0, 64, 64), 8 * draw(1, 16, 64)


def simple(w, x):
    return jnp.mean(jnp.sin(x @ w))


def positions(p, x):
    return simple(p["w"], x.reshape(4, 4, 64) + p["table"][:4])


def one_head(p, x):
    return lax.switch(
        jnp.int32(x.sum() > 0), [functools.partial(simple, w) for w in p], x
    )


def noisy(p, x):
    return simple(p[0] + p[1] * jax.random.normal(jax.random.key(0), (64, 64)), x)


def sharpness_aware(w, x):
    return simple(w + 0.05 * lax.stop_gradient(jax.grad(simple)(w, x)), x)


@jax.custom_vjp
def logged(w):
    return w


def log_backward(_, g):
    jax.debug.callback(lambda norm: None, jnp.linalg.norm(g))
    return (g,)


logged.defvjp(lambda w: (w, None), log_backward)


def logged_layers(ws, x):
    return lax.scan(lambda h, w: (jnp.tanh(h @ logged(w)), None), x, ws)[0].mean()


def in_a_ref(w, x):
    total = jax.new_ref(jnp.zeros_like(w))
    total[...] += jax.grad(simple)(w, x)
    return 0.0, total[...]


def branch_in_while(w, x):
    def add(i, total):
        return lax.cond(
            i != 1, lambda t: t + jax.grad(simple)(w, x + i), lambda t: t, total
        )

    return 0.0, lax.fori_loop(0, 2 + jnp.int32(w.sum() < 1e9), add, jnp.zeros_like(w))


def grouped(p, x):
    image, names = x.reshape(16, 2, 2, 16) * p[0], ("NHWC", "HWIO", "NHWC")
    options = {"dimension_numbers": names, "feature_group_count": 4}
    return jnp.sin(
        lax.conv_general_dilated(image, p[1], (1, 1), "SAME", **options)
    ).mean()


def sparse_layer(p, x):
    at = np.random.default_rng(0).integers(0, 32, (900, 2))
    return simple(p["w"], x @ sparse.BCOO((p["values"], at), shape=(64, 32)))


def contrastive(w, x):
    z = jnp.tile(x, (1, 16)).reshape(256, 64) @ w
    return jax.nn.logsumexp(z @ z.T, 1).mean()


def picked(w, x):
    logits = jnp.tile(x, (1, 16)).reshape(256, 64) @ w
    return -jax.nn.log_softmax(logits)[jnp.arange(256), jnp.argmax(logits, 1)].mean()


def solved(w, x):
    return jnp.sin(jax.scipy.linalg.solve_triangular(w + 4 * jnp.eye(64), x.T)).mean()


def solved_by_row(w, x):
    matrices = (x @ w).reshape(-1, 8, 8) + 8 * jnp.eye(8)
    return jnp.sin(jnp.linalg.solve(matrices, x[:, :8, None])).mean()


def called_back(w, x):
    return simple(
        w, jax.pure_callback(np.sin, jax.ShapeDtypeStruct(x.shape, x.dtype), x)
    )


CASES = {  # the loss, its parameters, and the warning with 8 bits
    "a small slice of a table": (positions, {"w": W, "table": draw(2, 2048, 64)}, None),
    "half a table": (positions, {"w": W, "table": draw(2, 8, 64)}, None),
    "one head of many": (
        one_head,
        [W + k for k in range(8)],
        "dot_general at .*simple",
    ),
    "one head of two": (one_head, [W, 2 * W], "the gradient of 0: 6,.* slice"),
    "two gradients of one sum": (noisy, [W, W / 8], "the gradient of 0"),
    "inner gradient": (
        sharpness_aware,
        W,
        "dot_general at .*: 24,576 bytes.*inner grad",
    ),
    "logged": (lambda w, x: simple(logged(w), x), W, r"the array \(16,384 bytes\)"),
    "logged in a scan": (logged_layers, draw(2, 3, 64, 64), r"array \(49,152 bytes\)"),
    "in a Ref": (in_a_ref, W, "dot_general at .*: 24,576 bytes.*jax.Ref"),
    "grouped convolution": (grouped, (draw(2, 16), draw(3, 3, 3, 4, 128)), None),
    "sparse layer": (
        sparse_layer,
        {"values": draw(2, 900), "w": W[:32]},
        r"values \(3,600 bytes\)",
    ),
    "contrastive": (contrastive, W, "dot_general at .*contrastive"),
    "one solve for all rows": (solved, W, "16,384 bytes.*triangular_solve at"),
    "a solve for each row": (solved_by_row, W, None),
    "callback": (called_back, W, "16,384 bytes.*pure_callback at"),
    "top_k": (
        lambda w, x: lax.top_k(jnp.tile(x @ w, (1, 8)), 2)[0].mean(),
        W,
        "top_k at .*: 24,576 bytes",
    ),
    "picked by arange": (picked, draw(2, 64, 256), None),
}


@pytest.mark.release
@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("kind", ["algorithm", "codec"])
def test_8_bits_save_or_warn_and_the_exact_mean_adds_nothing(name, kind):
    function, params, warning = CASES[name]
    plain = function if function is in_a_ref else jax.value_and_grad(function)
    args = put(LINE(), params), put(LINE(), X, P("data"))
    exact, small = (EXACT, BYTES) if kind == "algorithm" else (identity(), CODEC)

    def step(exchange):
        take = bagua_jax.exchanged(plain, Workers.on(LINE(), "data"), exchange=exchange)
        return compile_step(take, *args)

    plain_step = compile_step(plain, *args)
    if warning:
        with pytest.warns(UserWarning) as said:
            exact, small = step(exact), step(small)
        assert any(re.search(warning, str(w.message)) for w in said), said.list
    else:
        exact, small = step(exact), step(small)
        assert sent(small) <= 0.35 * sent(plain_step)
    assert sent(exact) <= 1.05 * sent(plain_step)
    assert distance(exact(*args), plain_step(*args)) < 1e-5


@pytest.mark.release
def test_a_slice_taken_outside_of_the_loss_is_compressed():
    params = {"w": W, "table": draw(2, 2048, 64)}
    loss_fn = lambda p, x: simple(p["w"], x[:, None] + p["table"][:64])  # noqa: E731
    take = bagua_jax.value_and_grad(loss_fn, Workers.on(LINE(), "data"), exchange=BYTES)
    x = put(LINE(), X, P("data"))
    with pytest.warns(UserWarning, match="24,576 bytes.*take slices outside"):
        whole = compile_step(take, put(LINE(), params), x)
    cured = compile_step(take, put(LINE(), params | {"table": params["table"][:64]}), x)
    assert sent(cured) < 0.26 * 3 * W.nbytes < 0.5 * sent(whole)


@pytest.mark.release
def test_an_algorithm_that_is_no_mean_gets_all_gradients():
    params = {"w": W, "table": draw(2, 2048, 64)}
    workers, exchange = Workers.simulate(4, "data"), adasum(axis_name="data")
    found = bagua_jax.grad(positions, workers, exchange=exchange)(params, X)
    own = lambda x: jax.grad(lambda p: simple(p["w"], x + p["table"][:4]))(params)  # noqa: E731
    step = lambda x: exchange.update(own(x), exchange.init(params), params)[0]  # noqa: E731
    right = jax.vmap(step, axis_name="data")(X.reshape(4, 4, 64))
    assert distance(found["table"], right["table"][0]) < 1e-4


def test_a_branch_in_a_while_loop_is_summed_once():
    args = put(LINE(), W), put(LINE(), X, P("data"))
    take = functools.partial(
        bagua_jax.exchanged, branch_in_while, Workers.on(LINE(), "data")
    )
    small = compile_step(take(exchange=BYTES), *args)
    assert sent(small) < 0.26 * 1.5 * W.nbytes
    assert distance(jax.jit(take(exchange=EXACT))(*args), branch_in_while(W, X)) < 1e-5


@pytest.mark.release
def test_fsdp_names_exact_gathers_and_sends_terms_before_a_sharded_factor():
    normed = lambda p, x: simple(p["w"] * lax.rsqrt(jnp.sum(p["w"] ** 2, 0)), x)  # noqa: E731
    args = put(LINE(), {"w": W}, P("data")), put(LINE(), np.tile(X, (16, 1)), P("data"))

    def step(loss_fn, **options):
        workers = Workers.on(LINE(), "data")
        take = bagua_jax.value_and_grad(
            loss_fn, workers, shardings=P("data"), **options
        )
        return compile_step(take, *args)

    plain = compile_step(jax.value_and_grad(normed), *args)
    exact = step(normed, exchange=identity(), gather_weights=identity())
    assert sent(exact) <= sent(plain) and distance(exact(*args), plain(*args)) < 1e-5
    with pytest.warns(
        UserWarning, match="exact gather of w .*: 12,288 bytes.*computes"
    ):
        small = step(normed, exchange=CODEC, gather_weights=CODEC)
    assert sent(small) < 0.45 * sent(plain)
    dense = lambda p, x: simple(p["w"], x)  # noqa: E731
    with pytest.warns(UserWarning, match="exact gather of w .*gather_weights="):
        step(dense, exchange=CODEC)
    step(dense, exchange=CODEC, gather_weights=CODEC)
    step(dense, exchange=CODEC, gather_weights={"w": None})


def test_a_gain_that_is_broadcast_to_the_rows_causes_no_warning():
    def loss_fn(p, x):  # as in haliax and flax, with NumPy's integers for dimensions
        x = lax.broadcast_in_dim(x, (1, *x.shape), np.arange(1, 1 + x.ndim))
        return jnp.mean(jnp.tanh(x * jnp.broadcast_to(p["gain"], x.shape) @ p["w"]))

    params = put(LINE(), {"w": W, "gain": W[0]}, P("data"))
    args = params, put(LINE(), np.tile(X, (16, 1)), P("data"))
    options = {"exchange": CODEC, "gather_weights": CODEC, "shardings": P("data")}
    take = bagua_jax.value_and_grad(loss_fn, Workers.on(LINE(), "data"), **options)
    plain, small = (compile_step(f, *args) for f in (jax.value_and_grad(loss_fn), take))
    assert distance(small(*args), plain(*args)) < 0.05
    assert sent(small) < 0.35 * sent(plain)


@pytest.mark.release_except("True-AxisType.Explicit")
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
@pytest.mark.parametrize("is_named", [False, True])
def test_a_batch_in_the_differentiated_tree_stays_on_its_workers(kind, is_named):
    mesh, x = mesh_of(kind, data=4), draw(1, 1024, 64)
    specs = {"p": P(), "x": P("data"), "y": P("data"), "step": P()}
    record = {"p": DENSE, "x": x, "y": np.ones(1024, np.int32), "step": np.int32(3)}
    loss_fn = lambda r: mse(r["p"], r["x"] * r["y"][:, None])  # noqa: E731

    def gradient(r):
        batch = (r["x"], r["y"]) if is_named else None
        options = {"exchange": BYTES, "batch": batch, "allow_int": True}
        grads = bagua_jax.grad(loss_fn, Workers.on(mesh, "data"), **options)(r)
        assert grads["y"].shape == (1024,) and grads["step"].dtype == jax.dtypes.float0
        return grads["p"], grads["x"]

    with jax.set_mesh(mesh):
        args = put(mesh, record, specs)
        step = jax.jit(gradient).lower(args).compile()
    right = jax.grad(mse, (0, 1))(DENSE, x)
    assert distance(step(args)[0], right[0]) < 0.05
    assert distance(step(args)[1], right[1]) < 1e-5
    assert sent(step) < 0.26 * 1.5 * sum(w.nbytes for w in DENSE.values())
