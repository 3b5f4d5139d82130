"""`compare` explains why a data-parallel step differs from the plain step."""

import functools
import re
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers
from bagua_jax.algorithms import compressed_mean, gradient_allreduce
from bagua_jax.compressors import blockwise, identity

pytestmark = pytest.mark.quick

KEY = jax.random.key(0)
LOSSES = {
    "mean": (lambda p, x: jnp.mean((x @ p - 1) ** 2), "equal: the loss is"),
    "masked": (
        lambda p, x: jnp.sum((x @ p - 1) ** 2 * (x[:, 0] > 0)) / (x[:, 0] > 0).sum(),
        "divides by a count",
    ),
    "noise": (
        lambda p, x: jnp.mean((x @ p - jax.random.normal(KEY, x.shape[:1])) ** 2),
        "draw the same random numbers",
    ),
    "statistics": (
        lambda p, x: jnp.mean(((x - x.mean(0)[None]) @ p - 1) ** 2),
        "statistics of the batch",
    ),
}


def steps(loss_fn):
    """Return three versions of a step, and a batch.

    The versions are the plain step, a per-worker step under `data_parallel`, and a step
    that changes only two lines (`spread` and `value_and_grad`).
    """
    mesh = jax.make_mesh((4,), ("data",), (AxisType.Auto,), devices=jax.devices()[:4])
    workers = Workers.on(mesh, "data")
    exact = optax.chain(gradient_allreduce(axis_name="data"), optax.sgd(0.1))

    def make(take, tx):
        def step(params, batch):
            loss, grads = take(loss_fn)(params, batch)
            return params + tx.update(grads, tx.init(params), params)[0], loss

        return step

    plain = jax.jit(make(jax.value_and_grad, optax.sgd(0.1)))
    one = make(lambda f: bagua_jax.value_and_grad(f, "data", weight=1), exact)
    spread = bagua_jax.spread(exact, workers)
    two = make(lambda f: bagua_jax.value_and_grad(f, workers), spread)
    batch = jax.random.normal(KEY, (16, 6)) + jnp.arange(6.0)[None]
    return (
        plain,
        bagua_jax.data_parallel(mesh, axis="data")(one),
        jax.jit(two),
        jax.device_put(batch, NamedSharding(mesh, P("data"))),
    )


@pytest.mark.release_except("masked")
@pytest.mark.parametrize("name", LOSSES)
def test_compare_names_the_reason_for_a_difference(name):
    loss_fn, reason = LOSSES[name]
    plain, one_worker, two_lines, batch = steps(loss_fn)
    start = jnp.ones(6) / 6
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        assert reason in bagua_jax.compare(plain, one_worker, start, batch)
    assert ["same random" in str(w.message) for w in found] == [True] * (
        name == "noise"
    )
    assert bagua_jax.compare(plain, two_lines, start, batch).startswith("equal")


def test_compare_detects_a_summed_loss_unequal_initial_params_and_wrong_gradients():
    plain, _, two_lines, batch = steps(LOSSES["mean"][0])
    start = jnp.ones(6) / 6
    summed = lambda p, x: (two_lines(p, x)[0], 4 * two_lines(p, x)[1])  # noqa: E731
    halved = lambda p, x: ((p + two_lines(p, x)[0]) / 2, two_lines(p, x)[1])  # noqa: E731
    for step, begin, reason in (
        (summed, start, "summed over the workers"),
        (halved, start, "the gradients are wrong"),
        (two_lines, (start, 2 * start), "start with different values"),
        (two_lines, (start, jax.random.normal(KEY, (4, 6))), "workers start"),
    ):
        said = bagua_jax.compare(plain, step, begin, batch)
        assert said.startswith("different") and reason in said, said


@pytest.mark.release_except("tx1")
@pytest.mark.parametrize("tx", [optax.sgd(0.1), optax.sgd(0.1, momentum=0.9)])
def test_compare_accepts_a_params_and_opt_state_tuple_as_one_state(tx):
    """`compare` accepts one ``(params, opt_state)`` tuple, or one for each step."""

    def step(state, batch):
        params, opt_state = state
        loss, grads = jax.value_and_grad(LOSSES["mean"][0])(params, batch)
        updates, opt_state = tx.update(grads, opt_state, params)
        return (optax.apply_updates(params, updates), opt_state), loss

    start = jnp.ones(6) / 6
    state, batch = (start, tx.init(start)), jax.random.normal(KEY, (16, 6))
    for given in (state, (state, state)):
        assert bagua_jax.compare(step, step, given, batch).startswith("equal")


@pytest.mark.parametrize(
    ("results", "verdict"),
    [
        ((1.0, 3.0, 0.5), "equal: the loss is 3 in both"),
        ((1.0, 4.0, 0.5), "different: the loss is 3 in the plain step, 4 here"),
        ((1.0, 3.0, 4.0), "different: the result [2] is 0.5 in the plain step, 4 here"),
        ((2.0, 3.0, 0.5), "different: the loss is 3 in both, but [0]['t'] differs"),
    ],
)
def test_compare_checks_every_output_of_a_step(results, verdict):
    def step(temperature, loss, accuracy):
        return lambda state, batch: ({"t": temperature}, loss, accuracy)

    steps = step(1.0, 3.0, 0.5), step(*results)
    assert bagua_jax.compare(*steps, {"t": 0.75}, jnp.ones(8)).startswith(verdict)


# --- no false "equal", and no false "different" ---

RNG = np.random.default_rng(0)
PARAMS = {name: RNG.standard_normal((32, 32), np.float32) / 6 for name in "qkv"}
PARAMS["key_bias"] = np.zeros((1, 1, 32), np.float32)
ROWS = RNG.standard_normal((16, 8, 32), np.float32)
CASTS = {
    "float32": lambda x: x,
    "tf32": lambda x: jax.lax.reduce_precision(x, 8, 10),
    "bfloat16": lambda x: x.astype(jnp.bfloat16),
}
WARM_UP = optax.linear_schedule(0.0, 1e-3, 100)


@functools.cache
def gradients(cast):
    """Return two correct gradient functions of attention that round differently.

    The gradient of the key bias is zero but for rounding.
    """

    def loss_fn(p, x):
        def dot(a, b):
            return (CASTS[cast](a) @ CASTS[cast](b)).astype(jnp.float32)

        k = dot(x, p["k"]) + p["key_bias"]
        scores = jax.nn.softmax(dot(dot(x, p["q"]), k.swapaxes(1, 2)) / 6)
        return jnp.mean(jnp.sum((dot(scores, dot(x, p["v"])) - x) ** 2, -1))

    def in_parts(p, x):
        take = jax.vmap(jax.value_and_grad(loss_fn), (None, 0))
        return jax.tree.map(lambda x: x.mean(0), take(p, x.reshape(4, 4, 8, 32)))

    return jax.jit(jax.value_and_grad(loss_fn)), jax.jit(in_parts)


def verdict(tx, spoil=lambda g: g, cast="float32", returns="state"):
    """Compare with a step that spoils its gradients, and nests its state deeper."""

    def make(take, tx, spoil):
        @jax.jit
        def update(state, grads):
            updates, opt_state = tx.update(grads, state[1], state[0])
            return optax.apply_updates(state[0], updates), opt_state

        def step(state, x):
            loss, grads = take(state[0], x)
            grads = jax.tree.map(spoil, grads)
            new = update(state, grads)
            results = {"state": new, "params": new[0], "grads": grads, "loss": ()}
            return results[returns], loss

        return step, (PARAMS, tx.init(PARAMS))

    plain, a = make(gradients(cast)[0], tx, lambda g: g)
    new, b = make(gradients(cast)[1], optax.chain(optax.identity(), tx), spoil)
    return bagua_jax.compare(plain, new, (a, b), ROWS)


@pytest.mark.release
@pytest.mark.parametrize("cast", CASTS)
@pytest.mark.parametrize("tx", [optax.sgd(0.1), optax.adam(1e-3)], ids=["sgd", "adam"])
def test_rounding_is_equal_and_a_wrong_gradient_is_not_in_any_precision(cast, tx):
    assert verdict(tx, cast=cast).startswith("equal")
    factor = 1.3 if cast == "bfloat16" else 1.05
    said = verdict(tx, lambda g: factor * g, cast)
    assert said.startswith("different") and "the gradients are wrong" in said, said


@pytest.mark.release_except("tx1-inf-state-different: .* not finite in the new step")
@pytest.mark.parametrize(
    ("tx", "spoil", "returns", "expected"),
    [
        (optax.sgd(0.1), np.nan, "state", "different: .* not finite in the new step"),
        (optax.sgd(0.1), np.inf, "state", "different: .* not finite in the new step"),
        (optax.adamw(WARM_UP), -7, "state", r"different: .*\.mu.* is -7 times"),
        (optax.adam(1e-3), 4, "state", r"different: .*\.mu.* is 4 times"),
        (optax.sgd(1e-6), -1, "state", "different: .* the gradients are wrong"),
        (optax.sgd(WARM_UP), 2, "grads", "different: .* is 2 times"),
        (optax.sgd(WARM_UP), -7, "state", "undecided: .* nothing moved"),
        (optax.sgd(1e-12), -1, "state", "(undecided|different): "),
        (optax.sgd(0.1), -7, "loss", "undecided: .* no array in common"),
        (optax.adam(1e-3), 4, "params", "equal: .* size of the gradients was not"),
        (optax.adamw(WARM_UP), 1, "state", r"equal: .* \d of 12 arrays did not move"),
    ],
)
def test_compare_is_not_equal_in_silence(tx, spoil, returns, expected):
    said = verdict(tx, lambda g: spoil * g, returns=returns)
    assert re.match(expected, said), said


def test_a_wrong_update_is_found_after_a_warm_up_from_zero():
    def make(tx):
        def step(state, x):
            loss, grads = jax.value_and_grad(lambda w: jnp.mean((w - x) ** 2))(state[0])
            updates, moments = tx.update(grads, state[1])
            return (state[0] + updates, moments), loss

        return jax.jit(step)

    plain, ascent = optax.adam(WARM_UP), optax.adam(lambda k: -WARM_UP(k))
    state = jnp.zeros(4), plain.init(jnp.zeros(4))
    said = bagua_jax.compare(make(plain), make(ascent), state, jnp.arange(4.0))
    assert re.match("different: .* is -1 times the plain one.* step 2", said), said


def test_one_wrong_row_of_a_gradient_is_found():
    said = verdict(optax.adam(1e-3), lambda g: g.at[-1].set(0))
    assert said.startswith("different") and "of its change" in said, said


def test_a_plain_step_that_is_not_finite_decides_nothing_but_infinities_may_agree():
    def step(state, batch):
        return {"w": state["w"] + 1, "best": state["best"]}, batch.sum()

    state = {"w": jnp.ones(3), "best": jnp.full(2, jnp.inf)}
    assert bagua_jax.compare(step, step, state, jnp.ones(8)).startswith("equal")
    said = bagua_jax.compare(step, step, state, jnp.full(8, jnp.nan))
    assert said == "undecided: the loss is not finite in the plain step."


def test_steps_may_donate_and_the_bytes_follow_the_verdict():
    plain, _, two_lines, batch = steps(LOSSES["mean"][0])
    plain, new = (
        jax.jit(lambda p, x, key, f=f: f(p, x), donate_argnums=0)
        for f in (plain, two_lines)
    )
    start = jnp.ones(6) / 6
    lines = bagua_jax.compare(plain, new, start, batch, KEY).splitlines()
    assert lines[0].startswith("equal") and not start.is_deleted()
    assert lines[1] == "bytes per worker: plain 42, new 42 (1.00x)"  # 7 floats x 1.5
    on_host = lambda *args: jax.tree.map(np.asarray, new(*args))  # noqa: E731
    lines = bagua_jax.compare(plain, on_host, start, batch, KEY).splitlines()
    assert lines[0].startswith("equal") and "not counted" in lines[1]


@pytest.mark.release_except("1-equal")
@pytest.mark.parametrize(("factor", "expected"), [(1, "equal"), (4, "different")])
def test_nnx_objects_that_are_updated_in_place_are_compared(factor, expected):
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)
    model = nnx.Linear(32, 4, use_bias=False, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, optax.adam(1e-3), wrt=nnx.Param)

    def make(factor):
        @nnx.jit
        def step(state, x):
            loss, grads = nnx.value_and_grad(lambda m: jnp.mean(m(x) ** 2))(state[0])
            state[1].update(state[0], jax.tree.map(lambda g: factor * g, grads))
            return loss

        return step

    said = bagua_jax.compare(make(1), make(factor), (model, optimizer), ROWS)
    assert said.startswith(expected) and "not counted" not in said, said
    assert optimizer.step[...] == 0


@pytest.mark.release_except("none-True")
@pytest.mark.parametrize(
    ("form", "is_exact"),
    [
        ("none", True),
        ("pair", True),
        ("pair", False),
        ("third", False),
        ("refs", False),
    ],
)
def test_a_step_through_exchange_is_compared_also_with_state(form, is_exact):
    plain, _, _, batch = steps(LOSSES["masked"][0])
    batch = jax.device_put(jax.random.normal(KEY, (16, 5000)), batch.sharding)
    workers, start = Workers.on(batch.sharding.mesh, "data"), jnp.ones(5000) / 100
    codec = identity() if is_exact else blockwise(4, 128)
    exchange = codec if form == "none" else compressed_mean(codec, axis_name="data")
    kept = bagua_jax.exchange_state(exchange, workers, start)
    assert is_exact or bool(kept) == (form != "none")

    def update(params, x, kept):
        loss, grads, *kept = bagua_jax.value_and_grad(
            LOSSES["masked"][0], workers, exchange=exchange, state=kept
        )(params, x)
        return params - 0.1 * grads, *kept, loss

    def pair(state, x):
        *state, loss = update(state[0], x, state[1])
        return tuple(state), loss

    refs = jax.tree.map(jax.new_ref, kept)
    step, state = {
        "none": (lambda p, x: update(p, x, None), start),
        "pair": (pair, (start, (start, kept))),
        "third": (lambda p, x: update(p, x, kept), start),
        "refs": (lambda p, x: update(p, x, refs), start),
    }[form]
    first, second, *_ = bagua_jax.compare(plain, jax.jit(step), state, batch).split(
        "\n"
    )
    assert first.startswith("equal") if is_exact else "are compressed" in first, first
    assert second.startswith("bytes per worker: plain ")


def test_complex_weights_are_compared_too():
    def step(phase):
        return jax.jit(lambda w, x: (w + phase * x.mean(0), x.mean()))

    args = jnp.full(6, 0.3 + 0.2j), jax.random.normal(KEY, (16, 6))
    assert bagua_jax.compare(step(1j), step(1j), *args).startswith("equal")
    assert not bagua_jax.compare(step(1j), step(-1j), *args).startswith("equal")


def test_the_arrays_that_suffer_most_are_listed_with_their_errors_and_zeros():
    rng = np.random.default_rng(0)
    scales = {"large": 1.0, "small": 0.01}
    batch = {k: np.float32(s * rng.normal(size=(2, 3000))) for k, s in scales.items()}
    batch["small"][:, ::2] = 0  # these did not become zero
    params = {name: jnp.full(3000, 100.0) for name in scales}

    def loss_fn(p, x):
        return sum(jnp.mean(x[name] @ p[name]) for name in scales)

    exchange = bagua_jax.algorithms.bytegrad(axis_name="workers", block=None)
    plain = jax.jit(jax.value_and_grad(loss_fn))
    new = jax.jit(
        bagua_jax.value_and_grad(loss_fn, Workers.simulate(1), exchange=exchange)
    )
    rows = bagua_jax.compare(plain, new, params, batch).splitlines()[-3:-1]
    for row, name in zip(rows, ["small", "large"], strict=True):
        right = batch[name].mean(0)
        found = np.asarray(new(params, batch)[1][name])
        error = np.linalg.norm(found - right) / np.linalg.norm(right)
        zeros = 1 - np.count_nonzero(found) / np.count_nonzero(right)
        assert row.split() == [f"[1]['{name}']", f"{error:.2%}", f"{zeros:.1%}"]
