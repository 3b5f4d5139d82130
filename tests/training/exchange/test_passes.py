"""An exchange makes no pass over the gradients that only moves or scales them."""

import functools
import math
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from exchanging import distance, draw, mesh_of, put
from jax import lax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, exchange_state
from bagua_jax import algorithms as alg
from bagua_jax.compressors import blockwise, cast, topk

EXACT = alg.gradient_allreduce(axis_name="data")
HALF = cast("bfloat16")
BLOCKS = blockwise(8, 128)
WIDTH = 96
LARGE = WIDTH**2  # activations have fewer elements, and weights no fewer


def narrow(x):
    return x.astype(jnp.bfloat16)


def scan(layer, x, w, **options):
    return lax.scan(lambda h, w: (jnp.tanh(layer(h, w)), None), x, w, **options)[0]


def product(formula):
    return functools.partial(jnp.einsum, formula)


LAYERS = {
    "matmul": (jnp.matmul, (WIDTH, 160)),
    "transposed": (lambda x, w: x @ w.T, (160, WIDTH)),
    "einsum": (lambda x, w: jnp.einsum("io,bti->bto", w, x), (WIDTH, 160)),
    "outputs first": (product("bti,oi->bto"), (160, WIDTH)),
    "heads": (product("bti,ihd->bthd"), (WIDTH, 5, 32)),
    "joined heads": (
        lambda x, w: jnp.tensordot(x.reshape(-1, 4, 3, 32), w, 2),
        (3, 32, 160),
    ),
    "experts": (product("bei,eio->beo"), (4, WIDTH, 160)),
    "cast": (lambda x, w: narrow(x) @ narrow(w), (WIDTH, 160)),
    "cast view": (lambda x, w: narrow(x) @ narrow(w.T), (160, WIDTH)),
    "reshaped": (lambda x, w: x @ w.reshape(WIDTH, 160), (WIDTH, 5, 32)),
    "tied": (lambda x, w: jnp.tanh(x @ w) @ w.T, (WIDTH, 160)),
    "indexed": (lambda x, w: jnp.tanh(x @ w[0]) @ w[1], (2, WIDTH, WIDTH)),
    "scanned": (functools.partial(scan, jnp.matmul), (3, WIDTH, WIDTH)),
    "recomputed": (
        functools.partial(scan, jax.checkpoint(lambda h, w: h @ w.T)),
        (3, WIDTH, WIDTH),
    ),
    "repeated": (
        lambda x, w: scan(lambda h, _: h @ w, x, None, length=3),
        (WIDTH,) * 2,
    ),
    "branch": (
        lambda x, w: lax.cond(w[0, 0] > 0, lambda: x @ w, lambda: 2 * x @ w),
        (WIDTH, 160),
    ),
}


def loss_of(layer):
    return lambda w, x: jnp.mean(jnp.tanh(layer(x, w).astype(jnp.float32)) ** 2)


def instructions(text, opcode):
    """List (dtype, elements, layout, operands) of the large results of an opcode."""
    form = rf"= (\w+)\[([\d,]+)\]\{{([\d,]+)\S* {opcode}\(([^)]*)\)"
    found = [
        (dtype, math.prod(map(int, shape.split(","))), layout, operands)
        for dtype, shape, layout, operands in re.findall(form, text)
    ]
    return [row for row in found if row[1] >= LARGE]


def transposing_copies(text):
    layouts = dict(re.findall(r"(%[\w.-]+) = \w+\[[\d,]+\]\{([\d,]+)", text))
    return [row for row in instructions(text, "copy") if layouts[row[3]] != row[2]]


def entry(text):
    return text[text.index("\nENTRY") :]


def check_no_copy(loss_fn, params, n, kind=AxisType.Auto, exchange=EXACT):
    mesh = mesh_of(kind, data=n)
    workers = Workers.on(mesh, "data")
    w, x = put(mesh, params), put(mesh, draw(9, n, 4, WIDTH), P("data"))
    with jax.set_mesh(mesh):
        take = jax.jit(bagua_jax.grad(loss_fn, workers, exchange=exchange))
        compiled = take.lower(w, x).compile()
    assert transposing_copies(compiled.as_text()) == []
    expected = jax.jit(jax.grad(loss_fn))(params, np.asarray(x))
    return distance(compiled(w, x), expected)


@pytest.mark.quick
@pytest.mark.release_except("matmul", "cast view", "scanned")
@pytest.mark.parametrize("name", LAYERS)
def test_no_gradient_is_copied_to_transpose_it(name):
    layer, shape = LAYERS[name]
    error = check_no_copy(loss_of(layer), draw(0, *shape), 2)
    assert error < (1e-2 if "cast" in name else 1e-5)


@pytest.mark.release_except("3-Explicit")
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
@pytest.mark.parametrize("n", [3, 8])
def test_the_same_holds_on_other_meshes(n, kind):
    layer, shape = LAYERS["experts"]
    assert check_no_copy(loss_of(layer), draw(0, *shape), n, AxisType[kind]) < 1e-5


@pytest.mark.release_except("matmul")
@pytest.mark.parametrize("name", ["matmul", "scanned"])
def test_the_same_holds_with_a_compressor(name):
    layer, shape = LAYERS[name]
    assert check_no_copy(loss_of(layer), draw(0, *shape), 3, exchange=BLOCKS) < 2e-2


@pytest.mark.release
def test_the_same_holds_for_layers_of_flax_and_equinox():
    nn, eqx = pytest.importorskip("flax.linen"), pytest.importorskip("equinox")
    key, x = jax.random.key(0), jnp.zeros((1, 4, WIDTH))
    dense = nn.DenseGeneral((5, 32))
    loss_fn = loss_of(lambda x, w: dense.apply(w, x))
    assert check_no_copy(loss_fn, dense.init(key, x), 2) < 1e-5
    loss_fn = loss_of(lambda x, model: jax.vmap(jax.vmap(model))(x))
    assert check_no_copy(loss_fn, eqx.nn.Linear(WIDTH, 160, key=key), 2) < 1e-5


def test_spread_copies_no_gradient_either():
    mesh = mesh_of(data=2)
    workers = Workers.on(mesh, "data")
    tx = bagua_jax.spread(optax.chain(EXACT, optax.sgd(0.1)), workers)

    def step(w, x):
        grads = bagua_jax.grad(loss_of(jnp.matmul), workers)(w, x)
        return w + tx.update(grads, tx.init(w), w)[0]

    args = put(mesh, draw(0, WIDTH, 160)), put(mesh, draw(1, 2, 4, WIDTH), P("data"))
    assert transposing_copies(jax.jit(step).lower(*args).compile().as_text()) == []


def sgd_step(exchange, n, shapes=((WIDTH, 160), (160, WIDTH)), spec=None, **options):
    """Return the text of a compiled step."""
    mesh = mesh_of(data=n)
    workers = Workers.on(mesh, "data")
    params = put(mesh, [draw(i, *shape) for i, shape in enumerate(shapes)], spec or P())
    tied = len(params) == 1
    layers = lambda x, w: jnp.tanh(x @ w[0]) @ (w[0].T if tied else w[1])  # noqa: E731

    def step(params, state, x):
        take = bagua_jax.grad(
            loss_of(layers), workers, exchange=exchange, state=state, **options
        )
        grads, state = take(params, x)
        return jax.tree.map(lambda w, g: w - 0.1 * g, params, grads), state

    state = exchange_state(exchange, workers, params)
    x = put(mesh, draw(9, n, 4, WIDTH), P("data"))
    return (
        jax.jit(step, donate_argnums=(0, 1)).lower(params, state, x).compile().as_text()
    )


def test_the_exact_mean_sends_the_products_as_they_are():
    text = entry(sgd_step(EXACT, 3))
    (sent,) = re.findall(r" all-reduce\(([^)]*)\)", text)
    # XLA names a fused kernel after its operations.
    assert sent.count("%") == 2 and "multiply" not in sent


@pytest.mark.release
@pytest.mark.parametrize("plan", ["all_gather", "scatter_reduce", "codec"])
@pytest.mark.parametrize("n", [2, 3, 8])
def test_messages_of_16_bits_are_not_joined_or_stacked_as_float32(n, plan):
    exchange = HALF
    if plan != "codec":
        options = {"plan": plan, "error_feedback": "worker"}
        exchange = alg.compressed_mean(HALF, axis_name="data", **options)
    text = sgd_step(exchange, n)
    assert {row[0] for row in instructions(text, "concatenate")} == {"u16"}
    stored = [row for row in instructions(entry(text), r"[\w-]+") if row[0] == "f32"]
    assert max(row[1] for row in stored) <= 2 * WIDTH * 160 + n


def test_a_transposed_view_of_a_sharded_weight_is_gathered_in_its_own_order():
    specs = [P(None, "data")]
    options = {"gather_weights": BLOCKS, "shardings": specs}
    text = sgd_step(BLOCKS, 2, [(WIDTH, 512)], specs, **options)
    assert f"f32[512,{WIDTH}]{{1,0}} fusion" not in entry(text)


# --- the guard against NaN ---


def hiding(exchange):
    """Return an exchange with the same state, which replaces NaN by zero."""

    @functools.wraps(exchange.update)
    def update(grads, state, params=None):
        return exchange.update(jax.tree.map(jnp.nan_to_num, grads), state, params)

    return optax.GradientTransformation(exchange.init, update)


POWERSGD = alg.powersgd(axis_name="data", rank=2)
FLOAT16 = alg.compressed_mean(cast("float16"), axis_name="data")
GUARDED = {
    "powersgd": (POWERSGD, np.nan),
    "powersgd, infinite": (POWERSGD, -np.inf),
    "overflow of a product": (POWERSGD, 3e38),
    "overflow of a cast": (FLOAT16, 1e6),
    "cast": (FLOAT16, np.nan),
    "bytegrad": (alg.bytegrad(axis_name="data", error_feedback="owner"), np.inf),
    "topk": (alg.ef_sgd(topk(0.1), axis_name="data"), np.nan),
    "hidden": (hiding(POWERSGD), np.nan),
}


@pytest.mark.release
@pytest.mark.parametrize("name", GUARDED)
def test_a_bad_element_makes_all_gradients_nan_and_leaves_the_state(name):
    exchange, bad = GUARDED[name]
    mesh = mesh_of(data=3)
    workers = Workers.on(mesh, "data")
    params = put(mesh, {"bias": jnp.ones(5), "w": jnp.ones((64, 80))})

    def loss_fn(p, x):
        return jnp.mean(jnp.sum(p["w"] * x, (1, 2)) + x[:, 0, :5] @ p["bias"])

    @jax.jit
    def step(state, x):
        take = bagua_jax.grad(loss_fn, workers, exchange=exchange, state=state, batch=x)
        return take(params, x)

    x = draw(0, 3, 64, 80)
    grads, state = step(
        exchange_state(exchange, workers, params), put(mesh, x, P("data"))
    )
    assert all(np.isfinite(g).all() for g in grads.values())
    x[1, 63, 7:] = bad if "product" in name else x[1, 63, 7:]
    x[1, 63, 79] = bad
    grads, after = step(state, put(mesh, x, P("data")))
    assert all(np.isnan(g).all() for g in grads.values())
    jax.tree.map(np.testing.assert_array_equal, after, state)
