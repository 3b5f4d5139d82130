"""Algorithms as the exchange: their state, their models, and what is refused."""

import functools
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from exchanging import DENSE, distance, draw, mesh_of, mse, put, sent
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P
from table import ROWS

import bagua_jax
from bagua_jax import Workers, exchange_state, value_and_grad
from bagua_jax import algorithms as alg
from bagua_jax.compressors import blockwise, topk

FEEDBACK = alg.bytegrad(axis_name="data", error_feedback="both")
EXACT = alg.gradient_allreduce(axis_name="data")
BATCHES = draw(4, 3, 24, 64)


def threaded(workers, exchange):
    @jax.jit
    def step(params, state, x):
        take = value_and_grad(mse, workers, exchange=exchange, state=state)
        _, grads, state = take(params, x)
        return jax.tree.map(jnp.subtract, params, grads), state

    return step


FIRST_ROWS = {row.algorithm: row for row in reversed(ROWS)}
GRADIENT_SIDE = [k for k, e in alg.REGISTRY.items() if e.placement == "gradient"]


def make(name):
    row = FIRST_ROWS[name]
    return alg.REGISTRY[name].factory(**row.options, axis_name="data")


@pytest.mark.release
@pytest.mark.parametrize("name", [k for k in GRADIENT_SIDE if k in FIRST_ROWS])
def test_an_algorithm_gives_what_it_gives_in_a_program_of_one_worker(name):
    workers, exchange = Workers.simulate(4, "data"), make(name)
    start = jax.tree.map(jnp.asarray, DENSE)

    def own_step(state, x):
        grads, new = exchange.update(jax.grad(mse)(start, x), state, start)
        return new, grads

    @functools.partial(jax.vmap, axis_name="data", in_axes=1)
    def by_hand(xs):
        return jax.lax.scan(own_step, exchange.init(start), xs)[1]

    @jax.jit
    def step(state, x):
        return value_and_grad(mse, workers, exchange=exchange, state=state)(start, x)

    expected = jax.jit(by_hand)(BATCHES.reshape(3, 4, 6, 64))
    state, found = exchange_state(exchange, workers, start), []
    for x in BATCHES:
        _, grads, state = step(state, x)
        found.append(grads)
    found = jax.tree.map(lambda *steps: np.stack(steps), *found)
    assert distance(found, jax.tree.map(lambda g: g[0], expected)) < 2e-3


@pytest.mark.release
@pytest.mark.parametrize("name", [k for k in FIRST_ROWS if k not in GRADIENT_SIDE])
def test_other_algorithms_are_refused_with_their_door(name):
    is_optimizer = alg.REGISTRY[name].placement == "optimizer"
    cure = "bagua_jax.spread" if is_optimizer else "bagua_jax.local_training"
    take = value_and_grad(mse, Workers.simulate(4, "data"), exchange=make(name))
    with pytest.raises(ValueError, match=f"value_and_grad: exchange must.*{cure}"):
        jax.eval_shape(take, DENSE, BATCHES[0])


@pytest.mark.release
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
@pytest.mark.parametrize(
    "exchange",
    [FEEDBACK, alg.powersgd(axis_name="data", rank=2)],
    ids=["feedback", "powersgd"],
)
def test_state_is_sharded_costs_no_bytes_and_resumes_bit_for_bit(exchange, kind):
    mesh = mesh_of(kind, data=4)
    workers, params = Workers.on(mesh, "data"), put(mesh, DENSE)
    step, xs = threaded(workers, exchange), [put(mesh, x, P("data")) for x in BATCHES]
    params, state = step(params, exchange_state(exchange, workers, params), xs[0])
    assert all(x.sharding.spec[0] == "data" for x in state.values())
    compiled = step.lower(params, state, xs[1]).compile()
    assert sent(compiled) < 0.27 * 1.5 * sum(x.nbytes for x in DENSE.values())
    restored = exchange_state(exchange, workers, params, saved=jax.device_get(state))
    assert distance(step(params, restored, xs[1]), step(params, state, xs[1])) == 0


@pytest.mark.release
@pytest.mark.parametrize(("old", "new"), [(4, 3), (2, 8), (4, 1), ((2, 2), (3, 2))])
def test_on_other_workers_no_error_is_lost(old, new):
    """The sum of all gradients is that of the exact ones, minus the errors."""
    axis = "data" if isinstance(old, int) else ("node", "local")
    exchange = alg.compressed_mean(topk(0.1), axis_name=axis, plan="all_gather")
    w = jnp.zeros(5000)
    loss_fn = lambda w, x: jnp.mean(x @ w)  # noqa: E731

    def run(n, saved, xs):
        workers = Workers.simulate(n, axis)
        state = exchange_state(exchange, workers, w, saved=saved)
        total = np.zeros(w.shape)

        @jax.jit
        def step(state, x):
            return value_and_grad(loss_fn, workers, exchange=exchange, state=state)(
                w, x
            )

        for x in xs:
            _, grad, state = step(state, x)
            total += grad
        return total, jax.device_get(state)

    x = draw(0, 24, 5000)
    first, saved = run(old, None, [x])
    rest, state = run(new, saved, [0 * x] * 12)  # top-k sends all in ten steps
    np.testing.assert_allclose(first + rest, x.mean(0), atol=1e-6)
    assert (state["count"] == 13).all()


@pytest.mark.release
@pytest.mark.parametrize(
    "exchange", [FEEDBACK, alg.delayed_gradients(axis_name="data", staleness=1)]
)
def test_a_step_that_is_not_finite_is_seen_and_leaves_the_state(exchange):
    workers = Workers.simulate(4, "data")
    step = threaded(workers, exchange)
    _, state = step(DENSE, exchange_state(exchange, workers, DENSE), BATCHES[0])
    bad = BATCHES[1].copy()
    bad[7, 0] = np.nan
    params, after = step(DENSE, state, bad)
    assert np.isnan(params["up"]).all() and distance(after, state) == 0


@pytest.mark.release
def test_refs_are_updated_in_place():
    mesh = mesh_of(data=4)
    workers, params = Workers.on(mesh, "data"), put(mesh, DENSE)
    x, state = (
        put(mesh, BATCHES[0], P("data")),
        exchange_state(FEEDBACK, workers, DENSE),
    )
    expected = threaded(workers, FEEDBACK)(params, state, x)[1]
    refs = jax.tree.map(jax.new_ref, state)
    take = value_and_grad(mse, workers, exchange=FEEDBACK, state=refs)
    _, _ = jax.jit(take)(params, x)
    assert distance({k: ref[...] for k, ref in refs.items()}, expected) < 1e-5


def test_replicated_state_is_named():
    mesh = mesh_of(data=4)
    workers = Workers.on(mesh, "data")
    state = put(mesh, exchange_state(FEEDBACK, workers, DENSE))
    args = put(mesh, DENSE), state, put(mesh, BATCHES[0], P("data"))
    with pytest.warns(UserWarning, match=r"state of other workers.*as P\('data'\)"):
        threaded(workers, FEEDBACK).lower(*args)


@pytest.mark.release
def test_nnx_differentiates_a_filter_and_keeps_what_the_loss_changes():
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)
    mesh = mesh_of(data=4)
    workers, adapters = Workers.on(mesh, "data"), nnx.DiffState(0, nnx.LoRAParam)

    class Net(nnx.Module):
        def __init__(self, rngs):
            self.linear = nnx.LoRALinear(64, 64, lora_rank=8, rngs=rngs)
            self.norm = nnx.BatchNorm(64, rngs=rngs)
            self.drop = nnx.Dropout(0.2, rngs=rngs)

    def loss_fn(model, x):
        return jnp.mean((model.drop(model.norm(model.linear(x))) - x) ** 2)

    @functools.partial(nnx.jit, static_argnums=3)
    def step(model, kept, x, is_plain):
        take = value_and_grad(
            loss_fn, workers, argnums=adapters, exchange=FEEDBACK, state=kept
        )
        take = nnx.value_and_grad(loss_fn, argnums=adapters) if is_plain else take
        return take(model, x)

    found = []
    for is_plain in (True, False):
        model = Net(nnx.Rngs(0))
        state = exchange_state(FEEDBACK, workers, nnx.state(model, nnx.LoRAParam))
        kept = nnx.Dict({name: nnx.Variable(x) for name, x in state.items()})
        with warnings.catch_warnings():  # the statistics outweigh such small adapters
            warnings.filterwarnings("ignore", ".*saves less")
            xs = [put(mesh, x, P("data")) for x in BATCHES]
            outs = [step(model, kept, x, is_plain) for x in xs]
        found.append((outs, nnx.state(model, nnx.BatchStat)))
    assert jax.tree.structure(found[0]) == jax.tree.structure(found[1])
    assert distance(found[1], found[0]) < 0.01
    assert any(np.any(kept[name][...]) for name in state)


@pytest.mark.release
def test_equinox_modules_keep_their_settings():
    eqx = pytest.importorskip("equinox")
    model = eqx.nn.MLP(64, 64, 128, 1, key=jax.random.key(0))

    def loss_fn(model, x):
        return jnp.mean((jax.vmap(model)(x) - x) ** 2), "a name"

    workers = Workers.simulate(4, "data")
    state = exchange_state(FEEDBACK, workers, model)
    take = value_and_grad(
        loss_fn, workers, has_aux=True, exchange=FEEDBACK, state=state
    )
    (_, aux), grads, new = eqx.filter_jit(take)(model, BATCHES[0])
    right = eqx.filter_grad(loss_fn, has_aux=True)(model, BATCHES[0])[0]
    assert jax.tree.structure(grads) == jax.tree.structure(right) and aux == "a name"
    assert distance(grads, right) < 0.06 and new.keys() == state.keys()


@pytest.mark.release_except("devices")
@pytest.mark.parametrize("where", ["simulated", "devices"])
def test_the_call_works_without_jit_and_for_several_arguments(where):
    mesh = mesh_of(data=4)
    workers = (
        Workers.on(mesh, "data") if where == "devices" else Workers.simulate(4, "data")
    )
    loss_fn = lambda up, x, down: mse({"up": up, "down": down}, x)  # noqa: E731
    args = DENSE["up"], BATCHES[0], DENSE["down"]
    for exchange in (EXACT, bagua_jax.compressors.identity()):
        found = value_and_grad(loss_fn, workers, argnums=(0, 2), exchange=exchange)(
            *args
        )
        assert distance(found, jax.value_and_grad(loss_fn, (0, 2))(*args)) < 1e-5


FOUR = Workers.simulate(4, "data")
CODEC = blockwise(8)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"exchange": FEEDBACK}, "keeps state.*state=bagua_jax.exchange_state"),
        ({"exchange": optax.sgd(0.1)}, "differ.*Keep an optimizer in your step"),
        ({"exchange": optax.chain(EXACT, optax.sgd(0.1))}, "ends in an optimizer"),
        ({"exchange": optax.chain(EXACT, optax.scale_by_adam())}, "algorithm alone"),
        ({"exchange": alg.bytegrad}, "If it is the function itself, call it"),
        ({"state": {}}, "state= belongs to an exchange"),
        ({"exchange": CODEC, "gather_weights": CODEC}, "none is known to be"),
        ({"exchange": CODEC, "shardings": {"up": P()}}, "for the parameter 'down'"),
        ({"exchange": CODEC, "batch": jnp.ones(8)}, "reads none of the arrays"),
        ({"exchange": CODEC, "batch": jnp.ones(7)}, "must divide axis 0"),
        ({"exchange": CODEC, "batch_spec": P()}, "must be one PartitionSpec"),
        ({"exchange": CODEC, "axis_name": "data"}, "exchange= needs the workers"),
    ],
)
def test_misuse_is_refused_with_a_cure(options, message):
    with pytest.raises((ValueError, TypeError), match=f"value_and_grad: .*{message}"):
        take = value_and_grad(mse, **{"axis_name": FOUR} | options)
        jax.eval_shape(take, DENSE, BATCHES[0])


def test_a_batch_that_the_workers_cannot_divide_is_refused():
    with pytest.raises(ValueError, match="must be a multiple of 4"):
        value_and_grad(mse, FOUR, exchange=CODEC)(DENSE, BATCHES[0, :15])


def test_a_state_of_other_workers_or_parameters_is_refused():
    state = exchange_state(FEEDBACK, Workers.simulate(2, "data"), DENSE)
    with pytest.raises(ValueError, match=r"has the shape \(2, .*with saved="):
        threaded(FOUR, FEEDBACK)(DENSE, state, BATCHES[0])
    with pytest.raises(ValueError, match="exchange_state: saved must have"):
        exchange_state(FEEDBACK, FOUR, {"other": DENSE["up"]}, saved=state)


@pytest.mark.parametrize("n", [4, 2])
def test_saved_entries_that_the_new_state_lacks_are_refused(n):
    def feedback(where):
        return alg.bytegrad(axis_name="workers", error_feedback=where)

    params, workers = jnp.zeros(9), Workers.simulate(n)
    saved = exchange_state(feedback("both"), Workers.simulate(4), params)
    for other in feedback("worker"), feedback("none"), topk(0.5):
        with pytest.raises(ValueError, match="saved has '.*error.*no place"):
            exchange_state(other, workers, params, saved=saved)
    kept = {name: x for name, x in saved.items() if "owner" not in name}
    state = exchange_state(feedback("worker"), workers, params, saved=kept)
    assert state.keys() == kept.keys()
