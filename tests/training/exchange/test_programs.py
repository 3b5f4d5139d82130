"""In any program the exact mean is that of jax.grad, and 8 bits send a quarter."""

import functools
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from exchanging import (
    DENSE,
    as_on_gpus,
    compile_step,
    distance,
    draw,
    mesh_of,
    mse,
    net,
    put,
    sent,
)
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from jax import lax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P
from training.test_global_view import OPERATIONS, PARAMS, B, X

import bagua_jax
from bagua_jax import Workers
from bagua_jax.algorithms import bytegrad, gradient_allreduce
from bagua_jax.compressors import blockwise, identity

LINE = functools.cache(lambda: mesh_of(data=4))
ROWS = draw(4, 16, 64)
EXACT = gradient_allreduce(axis_name="data")
BYTES = bytegrad(axis_name="data", block=None)  # a quarter of the bytes


def attention(p, batch):
    """Positions are as many as rows, and tables of them are arguments, too."""
    x, table, causal = batch
    h = x + table
    scores = jnp.einsum("btd,bsd->bts", h @ p["query"], h)
    return mse(p, h + jax.nn.softmax(jnp.where(causal, scores, -1e9)) @ h)


def tied(p, tokens):
    h = p["token"][tokens] + p["position"][jnp.arange(tokens.shape[1])]
    logits = jax.nn.log_softmax(jnp.tanh(h) @ p["token"].T)
    return -jnp.take_along_axis(logits, tokens[..., None], -1).mean()


def preferences(p, batch):
    better, worse = jnp.split(net(p, jnp.concatenate(batch)), 2)
    return -jnp.mean(jax.nn.log_sigmoid(better - worse))


def class_token(p, x):
    tokens = jnp.concatenate([jnp.tile(p["token"], (len(x), 1, 1)), x], axis=1)
    return mse(p, jnp.tanh(tokens).mean(1))


def teacher(p, batch):
    x, frozen = batch
    return jnp.mean((net(p, x) - net(frozen, x)) ** 2)


def recurrent(p, xs):
    step = lambda h, x: (jnp.tanh(net(p, h) + x), None)  # noqa: E731
    return jnp.mean(lax.scan(step, jnp.zeros_like(xs[0]), xs)[0] ** 2)


def sequences(p, batch):
    """Time comes first also in a mask and in targets that the scan does not read."""
    xs, mask, targets = batch
    step = lambda h, x: (jnp.tanh(net(p, h) + x),) * 2  # noqa: E731
    _, hs = lax.scan(step, jnp.zeros(xs.shape[1:]), xs * mask[..., None])
    return jnp.mean((hs - targets) ** 2)


def mapped(block, check):
    def loss_fn(p, x):
        specs = {"in_specs": (P(), P("data")), "out_specs": P("data")}
        out = jax.shard_map(block, mesh=LINE(), **specs, check_vma=check)(p, x)
        return jnp.mean((out - 1) ** 2)

    return loss_fn


def scanned_block(p, x):
    return lax.scan(lambda h, _: (h + net(p, h), None), x, None, 2)[0]


def experts(p, x):
    choice = jnp.argmax(x[:, :4], 1)
    return lax.ragged_dot(x[jnp.argsort(choice)], p, jnp.bincount(choice, length=4))


def batch_norm(p, x):
    numbers = ("NHWC", "HWIO", "NHWC")
    h = lax.conv_general_dilated(x, p["k"], (1, 1), "SAME", dimension_numbers=numbers)
    h = (h - h.mean((0, 1, 2))) * (p["gain"] / h.std((0, 1, 2)))
    return mse(p, h.max((1, 2)))


def weight_norm(p, x):
    return mse(p | {"up": p["up"] / jnp.linalg.norm(p["up"], axis=0)}, x)


def micro_batches(loop):
    def grad_fn(p, xs):
        def add(total, x):
            return jax.tree.map(jnp.add, total, jax.value_and_grad(mse)(p, x))

        start = 0.0, jax.tree.map(jnp.zeros_like, p)
        if loop == "scan":
            return lax.scan(lambda total, x: (add(total, x), None), start, xs)[0]
        step = lambda at: (at[0] + 1, add(at[1], xs[at[0]]))  # noqa: E731
        return lax.while_loop(lambda at: at[0] < len(xs), step, (0, start))[1]

    grad_fn.is_gradient = True
    return grad_fn


def critic(p, x):
    """Noise is paired with the batch in one term, and alone in another."""
    noise = jax.random.normal(jax.random.key(0), x.shape)
    return mse(p, noise) + mse(p, x + noise)


def drawn(p, _):
    x = jax.random.normal(jax.random.key(0), (16, 64))
    return mse(p, lax.with_sharding_constraint(x, jax.NamedSharding(LINE(), P("data"))))


ROW, SECOND = P("data"), P(None, "data")
CASES = {  # the loss, its parameters, its batch, the batch's specs, and options
    "plain": (mse, DENSE, ROWS, ROW, {}),
    "positions as many as rows": (
        attention,
        DENSE | {"query": draw(5, 64, 64)},
        (draw(6, 16, 16, 64), draw(7, 16, 64), np.tri(16, dtype=bool)),
        (ROW, P(), P()),
        {},
    ),
    "tied embedding": (
        tied,
        {"token": draw(8, 256, 64), "position": draw(9, 32, 64)},
        np.random.default_rng(0).integers(0, 256, (16, 16), np.int32),
        ROW,
        {},
    ),
    "time first": (mse, DENSE, draw(6, 8, 16, 64), SECOND, {"batch_spec": SECOND}),
    "scan over time": (recurrent, DENSE, draw(6, 4, 16, 64), SECOND, {}),
    "targets over time": (
        sequences,
        DENSE,
        (draw(6, 4, 16, 64), draw(7, 4, 16) > 0, draw(8, 4, 16, 64)),
        SECOND,
        {},
    ),
    "concatenated": (preferences, DENSE, [ROWS[:4], ROWS[4:8]], ROW, {}),
    "two batches": (
        lambda p, b: mse(p, b[0]) + mse(p, b[1]),
        DENSE,
        [ROWS, draw(6, 44, 64)],
        ROW,
        {},
    ),
    "class token": (
        class_token,
        DENSE | {"token": draw(5, 1, 1, 64)},
        draw(6, 8, 4, 64),
        ROW,
        {},
    ),
    "teacher": (teacher, DENSE, (ROWS, jax.tree.map(np.sin, DENSE)), (ROW, P()), {}),
    "noise": (critic, DENSE, ROWS, ROW, {}),
    "drawn inside": (drawn, DENSE, (), ROW, {}),
    "shard_map": (mapped(net, True), DENSE, ROWS, ROW, {}),
    "scan in shard_map": (mapped(scanned_block, True), DENSE, ROWS, ROW, {}),
    "experts in shard_map": (
        mapped(experts, False),
        draw(5, 4, 64, 256),
        ROWS,
        ROW,
        {},
    ),
    "batch norm": (
        batch_norm,
        DENSE | {"k": draw(5, 3, 3, 8, 64), "gain": 1 + draw(7, 64)},
        draw(6, 16, 4, 4, 8),
        ROW,
        {},
    ),
    "weight norm": (weight_norm, DENSE, ROWS, ROW, {}),
    "weight decay": (
        lambda p, x: mse(p, x) + 1e-3 * jnp.sum(p["up"] ** 2),
        DENSE,
        ROWS,
        ROW,
        {},
    ),
    "cond": (
        lambda p, x: lax.cond(x.sum() > 0, mse, lambda p, x: 2 * mse(p, x), p, x),
        DENSE,
        ROWS,
        ROW,
        {},
    ),
    "gradient penalty": (
        lambda p, x: jnp.mean(jax.grad(lambda x: net(p, x).sum())(x) ** 2),
        DENSE,
        ROWS,
        ROW,
        {},
    ),
    "micro-batches": (micro_batches("scan"), DENSE, draw(6, 4, 16, 64), SECOND, {}),
    "while_loop": (
        micro_batches("while"),
        DENSE,
        draw(6, 3, 16, 64),
        SECOND,
        {"batch_spec": SECOND},
    ),
}


@pytest.mark.release
@pytest.mark.parametrize("name", CASES)
def test_the_exact_mean_is_the_gradient_and_8_bits_send_a_quarter(name):
    function, params, batch, spec, options = CASES[name]
    is_gradient = getattr(function, "is_gradient", False)
    grad_fn = function if is_gradient else jax.value_and_grad(function)
    take = functools.partial(
        bagua_jax.exchanged, grad_fn, Workers.on(LINE(), "data"), **options
    )
    args = put(LINE(), params), put(LINE(), batch, spec)
    plain, exact, small = (
        compile_step(f, *args)
        for f in (grad_fn, take(exchange=EXACT), take(exchange=BYTES))
    )
    assert distance(exact(*args), plain(*args)) < 1e-5
    assert sent(exact) <= 1.001 * sent(plain)
    if "scan" in str(jax.make_jaxpr(grad_fn)(*args)):  # its messages may be moved
        moved = as_on_gpus(take(exchange=identity()), *args)
        assert distance(moved, plain(*args)) < 1e-5
    assert 0 < distance(small(*args)[1], plain(*args)[1]) < 0.08
    whole = 1.5 * sum(x.nbytes for x in jax.tree.leaves(args[0]))  # one all-reduce
    assert sent(small) <= 0.27 * min(whole, sent(plain))


@pytest.mark.release
def test_weights_of_ragged_dot_are_compressed_outside_of_shard_map():
    params, x = put(LINE(), draw(5, 4, 64, 256)), put(LINE(), draw(6, 512, 64), ROW)
    loss_fn = lambda p, x: jnp.mean((experts(p, x) - 1) ** 2)  # noqa: E731
    workers = Workers.on(LINE(), "data")
    plain = compile_step(jax.value_and_grad(loss_fn), params, x)
    take = functools.partial(bagua_jax.value_and_grad, loss_fn, workers)
    exact = compile_step(take(exchange=EXACT), params, x)
    with pytest.warns(
        UserWarning, match="gather at .*experts.*Rows of the batch leave"
    ):
        small = compile_step(take(exchange=BYTES), params, x)
    assert distance(exact(params, x), plain(params, x)) < 1e-5
    assert sent(exact) - sent(small) > 0.73 * 1.5 * params.nbytes


@pytest.mark.release
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
def test_the_workers_axis_may_be_the_second_of_a_dimension(kind):
    mesh, spec = mesh_of(kind, data=2, fsdp=2), P(("fsdp", "data"))
    args = put(mesh, DENSE), put(mesh, ROWS, spec)
    options = {"batch_spec": spec} if kind == AxisType.Auto else {}
    workers = Workers.on(mesh, "data")
    take = bagua_jax.value_and_grad(mse, workers, exchange=BYTES, **options)
    cure = r"each sends all of them.*\('data', 'fsdp'\), joined=None"
    with jax.set_mesh(mesh), pytest.warns(UserWarning, match=cure):
        plain, small = (compile_step(f, *args) for f in (jax.value_and_grad(mse), take))
    assert distance(small(*args), plain(*args)) < 0.05
    size = sum(x.nbytes for x in DENSE.values())
    assert sent(small) < (1 + 0.26) * size  # exact inside a worker, 8 bits between two

    both = Workers.on(mesh, ("data", "fsdp"), joined=None)
    args = args[0], put(mesh, ROWS, P(("data", "fsdp")))
    for exchange, share in (identity(), 1.001), (blockwise(8, 128), 0.76):
        with jax.set_mesh(mesh):
            take = bagua_jax.value_and_grad(mse, both, exchange=exchange)
            assert sent(compile_step(take, *args)) < share * sent(plain)


@pytest.mark.release_except("codec-AxisType.Auto")
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
@pytest.mark.parametrize("exchange", [EXACT, identity()], ids=["algorithm", "codec"])
def test_the_exact_mean_sends_no_more_if_a_workers_devices_divide_rows(kind, exchange):
    mesh = mesh_of(kind, data=2, fsdp=4)
    take = bagua_jax.value_and_grad(mse, Workers.on(mesh, "data"), exchange=exchange)
    args = put(mesh, DENSE), put(mesh, ROWS, P(("data", "fsdp")))
    with jax.set_mesh(mesh), pytest.warns(UserWarning, match="exchange is left out"):
        plain, exact = (compile_step(f, *args) for f in (jax.value_and_grad(mse), take))
    assert distance(exact(*args), plain(*args)) < 1e-6
    assert sent(exact) == sent(plain)
    with jax.set_mesh(mesh):  # with rows on the workers' axis alone, it is not left out
        exact = compile_step(take, args[0], put(mesh, ROWS, P("data")))
    assert (
        "bagua_exchange" in exact.as_text() and " conditional(" not in exact.as_text()
    )


def test_a_compressor_that_sends_more_than_float32_is_not_taken_for_exact():
    mesh = mesh_of(AxisType.Explicit, data=2, fsdp=2)
    args = put(mesh, DENSE), put(mesh, ROWS, P(("data", "fsdp")))
    with jax.set_mesh(mesh), warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        lossy = bagua_jax.compressors.topk(0.9)
        take = bagua_jax.value_and_grad(mse, Workers.on(mesh, "data"), exchange=lossy)
        jax.eval_shape(take, *args)
    (text,) = [str(w.message) for w in said if "also divided" in str(w.message)]
    assert "left out" not in text


def test_embeddings_and_biases_on_explicit_axes():
    def loss_fn(p, tokens):
        h = p["table"].at[tokens].get(out_sharding=ROW) + p["bias"]
        return mse(p, h) + 1e-3 * jnp.sum(p["table"] ** 2)

    mesh = mesh_of(AxisType.Explicit, data=4)
    params = DENSE | {"table": draw(5, 128, 64), "bias": draw(6, 64)}
    args = put(mesh, params), put(mesh, np.arange(64).reshape(8, 8), ROW)
    take = bagua_jax.value_and_grad(loss_fn, Workers.on(mesh, "data"), exchange=BYTES)
    with jax.set_mesh(mesh):
        plain, small = (
            compile_step(f, *args) for f in (jax.value_and_grad(loss_fn), take)
        )
    assert distance(small(*args)[1], plain(*args)[1]) < 0.08
    assert sent(small) < 0.26 * sent(plain)


def test_a_wrong_batch_axis_warns_with_a_cure_and_changes_no_number():
    args = put(LINE(), DENSE), put(LINE(), draw(6, 8, 16, 64), SECOND)
    take = bagua_jax.value_and_grad(mse, Workers.on(LINE(), "data"), exchange=EXACT)
    with pytest.warns(UserWarning, match=r"batch_spec=P\(None, 'data', None\)") as said:
        found = jax.jit(take)(*args)
    assert said[0].filename == __file__
    assert distance(found, jax.jit(jax.value_and_grad(mse))(*args)) < 1e-5


@pytest.mark.release
def test_rows_that_are_merged_behind_another_axis_are_named_with_a_cure():
    def step(axis):
        loss_fn = lambda p, x: mse(p, jnp.stack([x, -2 * x], axis).reshape(-1, 64))  # noqa: E731
        take = bagua_jax.value_and_grad(
            loss_fn, Workers.on(LINE(), "data"), exchange=BYTES
        )
        return compile_step(take, put(LINE(), DENSE), put(LINE(), ROWS, ROW))

    with pytest.warns(UserWarning, match="reshape.* merges the rows.*axis first"):
        behind = step(0)
    assert sent(step(1)) < min(sent(behind), 0.26 * 1.5 * 4 * 2 * 64 * 256)


@pytest.mark.release
def test_micro_batches_of_consecutive_rows_are_named_with_a_cure():
    def sliced(p, x):
        part = lambda i: mse(p, lax.dynamic_slice_in_dim(x, 4 * i, 4))  # noqa: E731
        return lax.map(part, jnp.arange(4)).mean()

    def scanned(cut):
        return lambda p, x: lax.map(functools.partial(mse, p), cut(x)).mean()

    args, workers = (
        (put(LINE(), DENSE), put(LINE(), ROWS, ROW)),
        Workers.on(LINE(), "data"),
    )
    take = lambda f: bagua_jax.value_and_grad(f, workers, exchange=BYTES)  # noqa: E731
    for loss_fn in sliced, scanned(lambda x: x.reshape(4, -1, 64)):
        with pytest.warns(UserWarning, match="test_programs.* consecutive rows.*swap"):
            jax.eval_shape(take(loss_fn), *args)
    cured = take(scanned(lambda x: x.reshape(-1, 4, *x.shape[1:]).swapaxes(0, 1)))
    whole = 1.5 * sum(x.nbytes for x in DENSE.values())
    assert sent(compile_step(cured, *args)) < 0.26 * whole


@pytest.mark.release
def test_closed_over_arrays_and_those_of_numpy_can_be_named():
    workers, x = Workers.simulate(4, "data"), draw(6, 3, 16, 64)
    right = jax.value_and_grad(mse)(DENSE, x)
    options = {"exchange": identity(), "batch_spec": SECOND}
    found = bagua_jax.value_and_grad(mse, workers, batch=x, **options)(DENSE, x)
    assert distance(found, right) < 1e-5

    @jax.jit
    def step(x):
        loss_fn = lambda p: mse(p, x)  # noqa: E731
        return bagua_jax.value_and_grad(loss_fn, workers, batch=x, **options)(DENSE)

    assert distance(step(x), right) < 1e-5


@jax.custom_vjp
def clipped(w):
    return w


clipped.defvjp(lambda w: (w, None), lambda _, g: (jnp.clip(g, -1e-4, 1e-4),))


def clip_by_norm(p, x):
    loss, grads = jax.value_and_grad(mse)(p, x)
    norm = jnp.sqrt(sum(jnp.sum(g**2) for g in grads.values()))
    return loss, jax.tree.map(lambda g: g / norm, grads)


@pytest.mark.release_except("* 131,072-0.63")
@pytest.mark.parametrize(
    ("grad_fn", "named", "share"),
    [
        (
            jax.value_and_grad(lambda p, x: mse(p | {"up": clipped(p["up"])}, x)),
            r"compression: up \(65,536 bytes\); 65,536 of 131,072",
            0.63,
        ),
        (clip_by_norm, r"down \(65,536 bytes\), up \(65,536 bytes\)", 1.0),
    ],
)
def test_a_sum_that_xla_needs_is_named_and_not_sent_twice(grad_fn, named, share):
    args = put(LINE(), DENSE), put(LINE(), ROWS, ROW)
    take = bagua_jax.exchanged(grad_fn, Workers.on(LINE(), "data"), exchange=BYTES)
    with pytest.warns(UserWarning, match=named):
        small = compile_step(take, *args)
    plain = compile_step(grad_fn, *args)
    assert sent(small) <= share * sent(plain)
    np.testing.assert_allclose(small(*args)[1]["up"], plain(*args)[1]["up"], atol=1e-7)


def test_a_dispatch_of_all_rows_is_named_by_its_line_with_a_cure():
    def dispatched(p, x):
        slots = jax.nn.one_hot(jnp.argmax(x[:, :4], 1), 4)
        return slots @ net(p, slots.T @ x)

    args = put(LINE(), DENSE), put(LINE(), ROWS, ROW)
    workers = Workers.on(LINE(), "data")
    take = functools.partial(bagua_jax.value_and_grad, exchange=BYTES)
    with pytest.warns(UserWarning, match="dot_general at .*dispatched.*in a shard_map"):
        jax.eval_shape(take(lambda *a: dispatched(*a).mean(), workers), *args)
    small = compile_step(take(mapped(dispatched, True), workers), *args)
    assert sent(small) < 0.26 * 1.5 * sum(x.nbytes for x in DENSE.values())


@pytest.mark.release_except("codec")
@pytest.mark.parametrize("exchange", [EXACT, identity()], ids=["algorithm", "codec"])
def test_float16_does_not_overflow_by_the_number_of_workers(exchange):
    table, tokens = jnp.zeros((32, 4), jnp.float16), jnp.arange(32)
    loss_fn = lambda p, x: 2.0**14 * jnp.sum(p[x].astype(jnp.float32))  # noqa: E731
    workers = Workers.simulate(4, "data")
    _, grad = bagua_jax.value_and_grad(loss_fn, workers, exchange=exchange)(
        table, tokens
    )
    assert grad.dtype == jnp.float16 and (grad == 2.0**14).all()


@pytest.mark.release_except("algorithm")
@pytest.mark.parametrize("exchange", [EXACT, identity()], ids=["algorithm", "codec"])
def test_bfloat16_gradients_of_float32_parameters_travel_as_bfloat16(exchange):
    def loss_fn(p, x):
        narrow = jax.tree.map(lambda a: a.astype(jnp.bfloat16), (p, x))
        return mse(*narrow).astype(jnp.float32)

    args = put(LINE(), DENSE), put(LINE(), ROWS, ROW)
    workers = Workers.on(LINE(), "data")
    step = jax.jit(bagua_jax.value_and_grad(loss_fn, workers, exchange=exchange))
    # CPUs widen bfloat16, so count what the program asks for.
    asked = bagua_jax.wire.intended(step.lower(*args)).bytes_per_worker
    assert asked == 1.5 * 2 * sum(x.size for x in DENSE.values())
    assert step(*args)[1]["up"].dtype == jnp.float32
    assert distance(step(*args), jax.jit(jax.value_and_grad(loss_fn))(*args)) < 0.01


@pytest.mark.release
@settings(max_examples=25)
@given(
    st.lists(st.sampled_from(sorted(OPERATIONS)), min_size=2, max_size=7),
    st.sampled_from(["simulated", "devices", "sharded", "wrong axis", "one"]),
    st.sampled_from([lambda f: f, jax.checkpoint, jax.jit]),
)
def test_the_exact_mean_of_a_random_program_equals_jax_grad(names, where, wrap):
    def loss_fn(p, x):
        h, w, b = x, p["w"] / 3, p["b"]
        for name in names:
            h, w, b = wrap(OPERATIONS[name])(h, w, b)
        # The sum over x keeps the call from refusing a wrong axis that h has lost.
        return jnp.mean(h**2) + 0.1 * jnp.sum(b * w[0]) + jnp.mean(x**2)

    params, x = {k: PARAMS[k] for k in ("w", "b")}, X
    right = jax.jit(jax.value_and_grad(loss_fn))(params, x)
    assume(all(jnp.isfinite(leaf).all() for leaf in jax.tree.leaves(right)))
    workers, options = Workers.simulate({"one": 1}.get(where, B), "data"), {}
    if where not in ("simulated", "one"):
        mesh, spec = mesh_of(data=2), ROW if where == "sharded" else P()
        params, x = put(mesh, params, spec), put(mesh, x, ROW)
        workers = Workers.on(mesh, "data")
    if where == "sharded":
        options = {
            "exchange": identity(),
            "gather_weights": identity(),
            "shardings": ROW,
        }
    if where == "wrong axis":
        options = {"batch_spec": SECOND}
    take = bagua_jax.value_and_grad(loss_fn, workers, **{"exchange": EXACT} | options)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*(XLA sums|merges the rows|consecutive)")
        assert distance(as_on_gpus(take, params, x), right) < 1e-4
