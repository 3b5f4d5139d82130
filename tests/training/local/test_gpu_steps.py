"""``local_training`` takes steps as people write them for GPUs.

The oracle is the plain step on n copies of each worker's rows.
"""

import contextlib
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.experimental import pallas as pl
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P
from local_steps import distance, draw, make_mesh, put, wrap

import bagua_jax
from bagua_jax._internal.jaxprs import forms
from bagua_jax.algorithms import local_sgd

NEVER = local_sgd(axis_name="data", local_steps=99)
T, D = 6, 8
PARAMS = {"w": draw(D, D) / 3, "gain": 1 + draw(D) / 9}
POSITIONS = draw(1, T, D, seed=1)
ROWS = P("data")


def descent(loss):
    def step(state, x):
        value, grads = jax.value_and_grad(loss)(state["params"], x)
        moved = jax.tree.map(lambda p, g: p - 0.1 * g, state["params"], grads)
        return {"params": moved}, value

    return jax.jit(step)


def check(loss_on, n, rows, place="auto", limit=2e-5, **options):
    """Compare each worker's state and loss with the oracle."""
    kind = AxisType.Explicit if place == "explicit" else AxisType.Auto
    mesh = make_mesh((n, 2 if place == "2 axes" else 1), kind=kind)
    x = draw(n * rows, T, D)
    with jax.set_mesh(mesh) if place == "explicit" else contextlib.nullcontext():
        plain = descent(loss_on(mesh))
        first = put({"params": PARAMS}, mesh, P())
        step = wrap(plain, n if place == "simulated" else mesh, NEVER, **options)
        state, losses = step(first, put(x, mesh, ROWS))
        for worker, own in [*enumerate(np.split(x, n))][:: n - 1]:
            right = plain(first, put(np.concatenate([own] * n), mesh, ROWS))
            found = jax.device_get((state["each"], losses))
            assert distance(jax.tree.map(lambda x: x[worker], found), right) < limit  # noqa: B023


def kernel(body, *likes):
    shapes = [jax.ShapeDtypeStruct(x, jnp.float32) for x in likes]
    return pl.pallas_call(body, shapes, interpret=True)


@jax.custom_vjp
def fused_gain(x, gain):
    def forward(x, gain, out):
        out[...] = jnp.tanh(x[...]) * gain[...][None, None]

    return kernel(forward, x.shape)(x, gain)[0]


def fused_gain_backward(kept, cotangent):
    def backward(x, gain, g, dx, dgain):
        dx[...] = g[...] * gain[...][None, None] * (1 - jnp.tanh(x[...]) ** 2)
        dgain[...] = (g[...] * jnp.tanh(x[...])).sum((0, 1))

    return tuple(kernel(backward, *map(jnp.shape, kept))(*kept, cotangent))


fused_gain.defvjp(lambda *xs: (fused_gain(*xs), xs), fused_gain_backward)


@jax.custom_vjp
def fused_mean(x):
    def forward(x, out):
        out[...] = (x[...] ** 2).mean().reshape(1)

    return kernel(forward, (1,))(x)[0][0]


def fused_mean_backward(x, cotangent):
    def backward(x, g, dx):
        dx[...] = 2 * g[0] * x[...] / x.size

    return tuple(kernel(backward, x.shape)(x, cotangent[None]))


fused_mean.defvjp(lambda x: (fused_mean(x), x), fused_mean_backward)


def attend(x):
    heads = x.reshape(*x.shape[:2], 2, -1).transpose(2, 0, 1, 3)  # rows come second
    out = jax.nn.softmax(heads @ heads.mT) @ heads
    return out.transpose(1, 2, 0, 3).reshape(x.shape)


def mapped(mesh, f, in_specs=ROWS, out_specs=ROWS, **options):
    return jax.shard_map(
        f, mesh=mesh, in_specs=in_specs, out_specs=out_specs, **options
    )


def squares(h, x):
    return jnp.sum((h - x) ** 2) / 50


def attention(mesh):
    return lambda p, x: squares(mapped(mesh, attend)(x @ p["w"] + POSITIONS), x)


def layers(mesh):
    def loss(p, x):
        layer = lambda h, _: (h + mapped(mesh, attend)(h @ p["w"]), None)  # noqa: E731
        return jnp.mean(lax.scan(layer, x, length=2)[0] ** 2)

    return loss


def recomputed(mesh):
    return jax.checkpoint(layers(mesh))


def norm(mesh):
    return lambda p, x: squares(fused_gain(x @ p["w"], p["gain"]), x)


def mapped_norm(mesh):
    fused = mapped(mesh, fused_gain, (ROWS, P()), check_vma=False)
    return lambda p, x: squares(fused(x @ p["w"], p["gain"]), x)


def fused_loss(mesh):
    return lambda p, x: fused_mean(x @ p["w"] - x)


def head(mesh):
    def total(w, x):
        count = lax.psum((x > 0).sum(), "data")
        return lax.psum(squares(x @ w, x), "data") / count

    return lambda p, x: mapped(mesh, total, (P(), ROWS), P())(p["w"], x)


def loss_of_each_shard(mesh):
    each = mapped(mesh, lambda w, x: squares(x @ w, x)[None], (P(), ROWS))
    return lambda p, x: each(p["w"], x).mean()


def gathered_weights(mesh):
    def layer(w, x):
        return attend(x @ lax.all_gather(w, "data", tiled=True))

    def loss(p, x):
        n = mesh.shape["data"]
        w = jnp.pad(p["w"], ((0, -D % n), (0, 0)))
        w = jax.reshard(w, ROWS) if mesh.explicit_axes else w
        return squares(
            mapped(mesh, layer)(w, jnp.pad(x, ((0, 0), (0, 0), (0, -D % n)))), x
        )

    return loss


def micro_batches(mesh):
    def loss(p, x):
        parts = x.reshape(-1, 2, T, D).swapaxes(0, 1)
        return lax.map(functools.partial(attention(mesh), p), parts).mean()

    return loss


def built_in_size(mesh):
    def loss(p, x, size=mesh.shape["data"]):
        assert len(x) in (size, 4 * size)
        return squares(
            fused_gain(x @ p["w"] + np.ones((len(x), 1, 1), "f"), p["gain"]), x
        )

    return loss


MODELS = [attention, layers, recomputed, norm, mapped_norm, fused_loss, head]
MODELS += [loss_of_each_shard, gathered_weights, built_in_size]


@pytest.mark.release_except(
    "attention-3-1-explicit", "mapped_norm-3-1-auto", "norm-3-4-simulated"
)
@pytest.mark.parametrize(
    ("n", "rows", "place"),
    [
        (3, 1, "auto"),
        (3, 1, "explicit"),
        (3, 4, "simulated"),
        (8, 4, "auto"),
        (2, 4, "2 axes"),
    ],
)
@pytest.mark.parametrize("model", MODELS)
def test_a_lawful_step_runs_on_any_number_of_workers_and_rows(model, n, rows, place):
    if place == "explicit" and model in (norm, fused_loss, built_in_size):
        model = mapped_norm  # JAX refuses a kernel on sharded types
    check(model, n, rows, place)


@pytest.mark.release
@pytest.mark.parametrize("place", ["auto", "simulated"])
def test_micro_batches_may_have_one_row_for_each_shard(place):
    check(micro_batches, 3, 2, place)


@pytest.mark.release_except("mapped_norm")
@pytest.mark.parametrize("model", [mapped_norm, norm, layers, gathered_weights])
def test_a_worker_computes_only_its_own_rows(model):
    mesh = make_mesh((4, 1))
    step = wrap(descent(model(mesh)), mesh, NEVER, batch_axes=0)
    traced = step.trace({"params": PARAMS}, draw(4 * 5, T, D))
    names = "dot_general", "pallas_call"
    work = [
        e for e in forms.all_equations(traced.jaxpr.jaxpr) if e.primitive.name in names
    ]
    shapes = [x.aval.shape for eqn in work for x in eqn.invars if x.aval.ndim > 2]
    assert shapes and all(5 in shape and 4 not in shape[:2] for shape in shapes)


@pytest.mark.release_except("2-2")
@pytest.mark.parametrize(("n", "devices"), [(3, 1), (2, 2)])
def test_a_map_may_have_a_mesh_of_its_own(n, devices):
    def mixed(w, x):
        return lax.pmean(squares((x + jnp.roll(x, 1, 0)) @ w, x), "all")

    mesh, x = make_mesh((n, devices)), draw(2 * n * devices, T, D)
    flat = make_mesh((n * devices,), ("all",))
    loss = mapped(flat, mixed, (P(), P("all")), P())
    plain, first = descent(lambda p, x: loss(p["w"], x)), {"params": PARAMS}
    step = wrap(plain, mesh, batch_axes=0)
    assert distance(step.average(step(first, x)[0]), plain(first, x)[0]) < 1e-5


def test_a_step_for_one_worker_may_have_attention_in_a_map():
    def loss(attend, p, x):
        x = x + jnp.roll(x, 1, 0)
        return jnp.mean((attend(x @ p["w"]) - x) ** 2) + squares(x @ p["w"], x)

    mesh, x, first = make_mesh((4, 1)), draw(12, T, D), {"params": PARAMS}
    plain = descent(functools.partial(loss, mapped(mesh, attend)))
    state, _ = wrap(plain, mesh, NEVER, batch_axes=0, written_for="worker")(first, x)
    each = jax.vmap(descent(functools.partial(loss, attend)), (None, 0))
    assert distance(state["each"], each(first, x.reshape(4, 3, T, D))[0]) < 1e-5
    step = wrap(descent(head(mesh)), mesh, batch_axes=0, written_for="worker")
    with pytest.raises(ValueError, match="Leave written_for out"):
        step(first, x)


def test_a_shards_index_makes_each_workers_own_key():
    def plain(state, x):
        def mask(x):
            key = jax.random.fold_in(jax.random.key(0), lax.axis_index("data"))
            return x * jax.random.uniform(key, x.shape)

        return {"params": state["params"] + x.mean()}, mapped(mesh, mask)(x)

    mesh, first, x = make_mesh((3, 1)), {"params": np.float32(0)}, draw(6, D)
    step = wrap(plain, mesh, batch_axes=0, metrics="mean", noise="equal")
    assert distance(step(first, x)[1], jax.jit(plain)(first, x)[1]) < 1e-6


def in_chunks(size):
    def loss(p, x):
        tokens = (x * p["gain"][None, None])[:, 1:].reshape(-1, D)
        padded = tokens
        if missing := -len(tokens) % size:
            padded = jnp.pad(tokens, ((0, missing), (0, 0)))
        of_chunk = jax.checkpoint(lambda h: jax.nn.logsumexp(h @ p["w"], -1))
        losses = lax.map(of_chunk, padded.reshape(-1, size, D))
        return losses.ravel()[: len(tokens)].mean()

    return lambda mesh: loss


@pytest.mark.release_except("4-4-8")
@pytest.mark.filterwarnings("ignore:local_training.*cannot divide the")
@pytest.mark.parametrize(
    ("n", "rows", "size"), [(4, 4, 8), (3, 1, 4), (3, 4, 7), (8, 1, 6)]
)
def test_a_head_in_padded_chunks(n, rows, size):
    check(in_chunks(size), n, rows)


# --- only what reaches the state must be lawful ---

LOGGED = {
    "median": jnp.median,
    "quantile": lambda e: jnp.quantile(e, 0.9),
    "masked median": lambda e: jnp.sort(e)[(e > -1).sum() // 2],
    "median without NaN": lambda e: jnp.nanmedian(jnp.where(e > e.min(), e, jnp.nan)),
    "worst example": jnp.argmax,
    "two worst": lambda e: lax.top_k(e, 2)[0],
    "last": lambda e: e[-1],
}


@pytest.mark.release_except("masked median-mean")
@pytest.mark.parametrize("metrics", ["each", "mean"])
@pytest.mark.parametrize("name", LOGGED)
def test_a_logged_number_in_which_rows_meet_is_each_workers_own(name, metrics):
    def errors(w, x):
        return ((x @ w - x) ** 2).sum(-1)

    def plain(state, x):
        loss, grad = jax.value_and_grad(lambda w: errors(w, x).sum())(state["params"])
        logged = LOGGED[name](errors(state["params"], x))
        return {"params": state["params"] - 0.01 * grad}, loss, logged

    first, x = {"params": PARAMS["w"]}, draw(12, D)
    step = wrap(plain, 3, metrics=metrics)
    state, loss, logged = step(first, x)
    right, right_loss, _ = plain(first, x)
    assert distance((step.average(state), loss.mean()), (right, right_loss)) < 1e-4
    assert loss.ndim == (metrics == "each")
    own = [LOGGED[name](errors(first["params"], rows)) for rows in np.split(x, 3)]
    np.testing.assert_allclose(logged, np.stack(own), rtol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("name", ["median", "masked median", "worst example", "last"])
def test_one_row_is_its_own_median(name):
    def plain(state, x):
        assert len(x) == 3
        return {"params": state["params"] + x.sum()}, LOGGED[name](x**2)

    x = draw(3)
    _, logged = wrap(plain, 3, metrics="mean")({"params": np.float32(0)}, x)
    np.testing.assert_allclose(logged, [LOGGED[name](a[None] ** 2) for a in x], 1e-6)


def test_the_cure_of_a_refusal_names_the_sums_that_it_would_change():
    def loss(p, x):
        h = x @ p["w"] + x[::-1]
        mean = jnp.sum(h * (x > 0)) / jnp.maximum(jnp.sum(x > 0), 1) + h.mean()
        total = jnp.sum(h**2)
        return mean + total / 12

    line = loss.__code__.co_firstlineno
    at = [rf"at \S+:{line + k}:\S+ \S+" for k in (3, 4)]
    text = f"has a sum {at[0]} a fixed divisor {at[1]} Turn"
    with pytest.raises(ValueError, match=text):
        wrap(descent(loss), 3).init({"params": PARAMS}, draw(12, D))


# --- groups ---


def centred(rewards):
    return rewards - rewards.mean(-1, keepdims=True)


ADVANTAGES = {
    "by an axis": centred,
    "mapped": jax.vmap(centred),
    "in a loop": functools.partial(lax.map, centred),
    "ranked": functools.partial(jax.nn.softmax, axis=1),
    "repeated": lambda r: r.ravel() - jnp.repeat(r.mean(1), r.shape[1]),
}


@pytest.mark.release_except("by an axis-2", "in a loop-2")
@pytest.mark.parametrize("n", [2, 4])
@pytest.mark.parametrize("name", ADVANTAGES)
def test_the_answers_to_a_prompt_stay_together_or_are_refused(name, n):
    def loss(p, x):
        advantages = ADVANTAGES[name](x[:, 0].reshape(6, -1)).ravel()
        return jnp.mean(advantages * jnp.tanh(x @ p["w"]).sum(1))

    first, x = {"params": PARAMS}, draw(48, D)
    step = wrap(descent(loss), n)
    if n == 4 or name == "in a loop":
        with pytest.raises(ValueError, match=r"write reshape\(-1, rows_of_a_group\)"):
            step(first, x)
    else:
        assert (
            distance(step.average(step(first, x)[0]), descent(loss)(first, x)[0]) < 1e-6
        )


# --- narrow floats ---


@pytest.mark.release_except("float16")
@pytest.mark.parametrize(
    ("kind", "scale"),
    [
        ("float16", 2.0**15),
        ("float8_e4m3fn", 400),
        ("float8_e5m2", 5e4),
        ("5 bits", 6e4),
    ],
    ids=["float16", "e4m3", "e5m2", "reduce_precision"],
)
def test_a_narrow_float_holds_the_plain_steps_values(kind, scale):
    def rounded(g):
        if kind == "5 bits":
            return lax.reduce_precision(g, exponent_bits=5, mantissa_bits=10)
        return g.astype(kind).astype(jnp.float32)

    def loss(p, x):
        size = scale * 8  # the plain step's cotangents are just below the limit
        layer = jax.custom_vjp(lambda h: h)
        layer.defvjp(lambda h: (h, None), lambda _, g: (rounded(size * g) / size,))
        return jnp.tanh(layer(x @ p["w"])).sum((1, 2)).mean()

    check(lambda mesh: loss, 4, 2, "simulated")


# --- noise ---

SGD = optax.sgd(1.0)
NOISY = {
    "dpsgd": optax.chain(
        optax.contrib.differentially_private_aggregate(1.0, 1.0, key=0), SGD
    ),
    "add_noise": optax.chain(optax.add_noise(1.0, 0.0, key=0), SGD),
    "after Adam": optax.chain(optax.adam(1.0), optax.add_noise(1.0, 0.0, key=0)),
    "before Muon": optax.chain(
        optax.add_noise(1.0, 0.0, key=0), optax.contrib.muon(1.0)
    ),
}


@pytest.mark.release_except("dpsgd")
@pytest.mark.parametrize("name", NOISY)
def test_noise_in_an_update_is_the_plain_steps_and_dropout_is_each_workers(name):
    def plain(state, x):
        key, for_mask, for_weights = jax.random.split(state["key"], 3)
        sample = jax.random.normal(for_weights, (D, D))  # drawn as the noise is
        mask = jax.random.uniform(for_mask, x.shape)

        def loss(w, x, mask):
            return 0 * jnp.sum(mask * (x @ (w + sample)))

        grads = jax.vmap(jax.grad(loss), (None, 0, 0))(state["params"], x, mask)
        grads = grads if name == "dpsgd" else grads.mean(0)
        update, opt = NOISY[name].update(grads, state["opt"], state["params"])
        new = {"params": state["params"] + update, "opt": opt, "key": key}
        return new, (sample, mask)

    w = PARAMS["w"]
    first = {"params": w, "opt": NOISY[name].init(w), "key": jax.random.key(0)}
    state, draws = wrap(plain, 3, NEVER, donate=False)(first, draw(6, D))
    assert (
        distance(state["each"]["params"], plain(first, draw(6, D))[0]["params"]) < 1e-4
    )
    assert all(distance(x[0], x[1]) > 0.1 for x in draws)


def test_noise_in_the_gradient_of_each_example_is_each_workers_own():
    def plain(state, x):
        key, now = jax.random.split(state["key"])
        grads = jax.vmap(jax.grad(jnp.dot), (None, 0))(state["params"], x)
        noisy = grads + jax.random.normal(now, x.shape)
        return {"params": state["params"] - noisy.mean(0), "key": key}

    first = {"params": PARAMS["gain"], "key": jax.random.key(0)}
    models = wrap(plain, 3, NEVER)(first, np.ones((6, D), "f"))["each"]["params"]
    assert distance(models[0], models[1]) > 0.1


def test_noise_that_a_matrix_has_correlated_is_equal_too():
    def plain(state, x):
        key, now = jax.random.split(state["key"])
        grad = jax.grad(lambda w: jnp.mean(x @ w))(state["params"])
        noise = PARAMS["w"] @ jax.random.normal(now, (D,))
        return {"params": state["params"] - (grad + noise), "key": key}

    first = {"params": PARAMS["gain"], "key": jax.random.key(0)}
    x = np.ones((6, D), "f")
    state = wrap(plain, 3, NEVER, donate=False)(first, x)
    assert distance(state["each"]["params"], plain(first, x)["params"]) < 1e-6


def test_langevins_noise_is_equal_without_jax_grad_too():
    def plain(state, x):
        key, now = jax.random.split(state["key"])
        w = state["params"] + jax.random.normal(now, (D,))
        return {"params": w - (state["params"] - x.mean(0)), "key": key}

    first = {"params": PARAMS["gain"], "key": jax.random.key(0)}
    x = np.ones((6, D), "f")
    for noise, is_equal in ("own", True), ("all", False):
        state = wrap(plain, 3, NEVER, donate=False, noise=noise)(first, x)
        apart = distance(state["each"]["params"], plain(first, x)["params"])
        assert (apart < 1e-6) == is_equal


@pytest.mark.parametrize("kind", ["threefry2x32", "rbg", "unsafe_rbg"])
def test_workers_keys_differ_for_every_generator(kind):
    def masks(key):
        keys = [jax.random.fold_in(key, layer) for layer in range(4)]
        return jnp.stack([jax.random.bits(key, (4,)) for key in keys])

    def plain(state, x):
        key, now = jax.random.split(state["key"])
        return {"params": state["params"] + x.mean(), "key": key}, masks(now)

    key = jax.random.key(0, impl=kind)
    mesh = make_mesh((4, 1))
    step = wrap(plain, mesh, batch_axes=0, donate=False)
    _, local = step({"params": np.float32(0), "key": key}, draw(4))
    own = bagua_jax.Workers.devices(4).spmd(
        lambda key: masks(bagua_jax.worker_key(key, "workers"))
    )
    for found in local, own(key):
        assert len(np.unique(np.reshape(found, (16, 4)), axis=0)) == 16
