"""Ordinary mistakes and JAX's debugging flags, crossed with all ways in."""

import functools
import linecache
import re
import traceback
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, algorithms, compressors, entries, experiments, theory
from bagua_jax.algorithms import gradients, weights
from bagua_jax.entries import Sampling
from bagua_jax.experiments.config.messages import ConfigError, RunError

AXIS = "workers"
W = np.linspace(-1, 1, 20 * 256, dtype=np.float32).reshape(20, 256)
X = np.linspace(-1, 1, 8 * 20, dtype=np.float32).reshape(8, 20)


@pytest.fixture(autouse=True)
def in_a_folder(lab, plain, monkeypatch):
    monkeypatch.chdir(lab.root)


# --- a method, as a user writes it ---


def typo(x):
    return x.clamp(-1, 1)


def wrong_shape(x):
    return x + jnp.ones((3, 7))


def makes_nan(x):
    return jnp.sqrt(-1 - abs(x))


def discards_nan(x):
    return jnp.where(x > 0, jnp.sqrt(x), x)


def momentum(axis_name, change=lambda x: x, forgets=""):
    """Return ``init``, and a step that averages each worker's momentum."""

    def init(params):
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), params)
        if forgets != "worker_local":
            zeros = bagua_jax.worker_local(zeros, axis_name)
        return {"velocity": zeros, "last": None}

    def step(x, state):
        own = jax.tree.map(lambda v, x: 0.5 * v + change(x), state["velocity"], x)
        mean = own if forgets == "mean" else lax.pmean(own, axis_name)
        last = mean if forgets == "structure" else None
        return mean if forgets == "state" else (mean, {"velocity": own, "last": last})

    return init, step


def on_gradients(**mistake):
    @entries.algorithm("gradient", sampling=Sampling())
    def mine(*, axis_name):
        init, step = momentum(axis_name, **mistake)
        return gradients.transform("mine", init, lambda g, s, *_: step(g, s), axis_name)

    return mine


def on_weights(**mistake):
    @entries.algorithm("weight", sampling=Sampling())
    def mine(*, axis_name, local_steps: int = 1):
        init, exchange = momentum(axis_name, **mistake)

        def step(x, state, plan, client):
            client.record(size=optax.tree.norm(x))
            return client.at_end(exchange, x, state)

        return weights.transform("mine", init, step, axis_name, local_steps=local_steps)

    return mine


# --- the ways in ---


def mesh():
    return jax.make_mesh((2,), (AXIS,), (AxisType.Auto,))


def batch():
    return jax.device_put(X, NamedSharding(mesh(), P(AXIS)))


def loss_with(layer):
    def loss(w, x):
        return lax.map(lambda scale: layer(scale * x @ w).mean(), jnp.ones(2)).mean()

    return loss


def step_with(tx, differentiate):
    def step(state, x):
        loss, grads = differentiate(state[0], x)
        updates, opt_state = tx.update(grads, state[1], state[0])
        return (state[0] + updates, opt_state), loss

    return step


def chained(layer=jnp.square, **mistake):
    tx = optax.chain(on_gradients(**mistake)(axis_name=AXIS), optax.sgd(0.1))
    return tx, step_with(tx, bagua_jax.value_and_grad(loss_with(layer), AXIS))


def chain(**mistake):
    tx, step = chained(**mistake)

    def train(w, x):
        return lax.scan(step, (w, tx.init(w)), x[None])[0][0]

    specs = {"in_specs": (P(), P(AXIS)), "out_specs": P()}
    return jax.jit(jax.shard_map(train, mesh=mesh(), **specs))(W, batch())


def data_parallel(**mistake):
    tx, step = chained(**mistake)
    return bagua_jax.data_parallel(mesh(), axis=AXIS)(step)((W, tx.init(W)), batch())


def exchange(layer=jnp.square, codec=None, **mistake):
    method = codec or on_gradients(**mistake)(axis_name=AXIS)
    workers = Workers.on(mesh(), AXIS)

    @jax.jit
    def step(w, x, state):
        options = {"exchange": method, "state": state}
        return bagua_jax.value_and_grad(loss_with(layer), workers, **options)(w, x)

    return step(jnp.asarray(W), batch(), bagua_jax.exchange_state(method, workers, W))


def local_training(layer=jnp.square, workers=None, **mistake):
    tx = optax.sgd(0.1)
    step = bagua_jax.local_training(
        jax.jit(step_with(tx, jax.value_and_grad(loss_with(layer)))),
        on_weights(**mistake)(axis_name=AXIS),
        workers or Workers.on(mesh(), AXIS),
        params=lambda state: state[0],
        batch_axes=0,
    )
    return step((jnp.asarray(W), tx.init(W)), X)


def run(method, **fields):
    config = {"task": "quadratic", "workers": 2}
    config |= {"rounds" if "local_epochs" in fields else "steps": 2}
    return experiments.run(config | fields, algorithms=[method], figures=False)


def plain_run(**mistake):
    return run(on_gradients(**mistake))


def sweep(**mistake):
    return run(on_gradients(**mistake), sweep={"seed": [0, 1]})


def on_devices(**mistake):
    return run(on_gradients(**mistake), where="devices")


def sampled(**mistake):
    return run(on_gradients(**mistake), workers=4, participation=0.5)


EPOCHS = {"task": "digits", "local_epochs": 1, "batch_size": 300, "weighting": "equal"}


def federated(**mistake):
    return run(on_weights(**mistake), **EPOCHS)


def problem():
    return theory.quadratic(2, [1.0, 2.0], zeta=1.0)


def predict(**mistake):
    return theory.predict(on_gradients(**mistake), problem(), learning_rate=0.1)


def simulate(**mistake):
    method = on_gradients(**mistake)
    return theory.simulate(method, problem(), learning_rate=0.1, steps=3)


def worst_case(**mistake):
    pytest.importorskip("cvxpy")
    options = {"workers": 2, "smoothness": 1, "strong_convexity": 0.5}
    return theory.worst_case(on_gradients(**mistake), learning_rate=0.1, **options)


LOOPS = [chain, data_parallel, exchange, local_training]
RUNS = [plain_run, sweep, on_devices, sampled, federated]
WAYS = [*LOOPS, *RUNS, predict, simulate, worst_case]

FALSE_ADVICE = re.compile(
    "a loop or a branch|batch size|functools.partial|learning rate|Measure it|"
    "Keep an optimizer|wrap the whole step|next to the state| --[a-z]"
)


def error_of(way, **mistake):
    with pytest.raises(Exception) as caught:  # noqa: PT011
        way(**mistake)
    assert not FALSE_ADVICE.search(said(caught.value)), said(caught.value)
    if way in RUNS:
        assert isinstance(caught.value, ConfigError | RunError)
    return caught.value


def said(error):
    return "".join(traceback.format_exception_only(error))


def shows(error, function):
    return f", in {function.__name__}\n" in "".join(traceback.format_exception(error))


# --- mistakes ---


@pytest.mark.release
@pytest.mark.parametrize("mistake", [typo, wrong_shape])
@pytest.mark.parametrize("way", WAYS)
def test_an_error_in_a_method_has_its_line(way, mistake):
    assert shows(error_of(way, change=mistake), mistake)


@pytest.mark.parametrize("mistake", [typo, wrong_shape])
@pytest.mark.parametrize("way", LOOPS)
def test_an_error_in_a_loss_is_that_of_plain_jax(way, mistake):
    error = error_of(way, layer=mistake)
    assert shows(error, mistake)
    assert type(error) is (AttributeError if mistake is typo else TypeError)
    assert way.__name__ not in said(error)


@pytest.mark.release
@pytest.mark.parametrize("way", WAYS)
def test_a_state_that_changes_its_structure_is_named_by_its_field(way):
    assert "['last']" in said(error_of(way, forgets="structure"))


def test_simulate_names_a_state_or_updates_of_another_form():
    assert "state[0]['last'] is" in said(error_of(simulate, forgets="structure"))
    gather = optax.stateless(lambda g, _: jax.lax.all_gather(g, "workers"))
    run = functools.partial(theory.simulate, learning_rate=0.1, steps=3)
    error = error_of(lambda: run(lambda rate: gather, problem()))
    assert "updates must be like the parameters" in said(error)


@pytest.mark.release
@pytest.mark.parametrize("way", WAYS)
def test_a_forgotten_state_is_named(way):
    assert "must return" in said(error_of(way, forgets="state"))


@pytest.mark.release
@pytest.mark.parametrize("way", [chain, *RUNS])
def test_a_forgotten_worker_local_is_named_by_its_field(way):
    message = said(error_of(way, forgets="worker_local"))
    assert "velocity" in message
    assert way is chain or "worker_local" in message


@pytest.mark.release
@pytest.mark.parametrize("way", [data_parallel, exchange, local_training, simulate])
def test_the_other_ways_need_no_worker_local(way):
    jax.tree.map(np.testing.assert_array_equal, way(forgets="worker_local"), way())


@pytest.mark.release
@pytest.mark.parametrize(
    ("way", "words"),
    [
        (chain, r"state\[0\]"),
        (data_parallel, "communicat"),
        (exchange, "must return a mean"),
        (local_training, "Take a mean"),
        (plain_run, "Return a mean"),
        (on_devices, "Return a mean"),
        (sampled, "params.* different on its clients"),
        (federated, "params.* different on its clients"),
    ],
)
def test_a_forgotten_mean_is_named(way, words):
    assert re.search(words, said(error_of(way, forgets="mean")))


@pytest.mark.parametrize("way", [plain_run, sweep])
def test_a_debugger_opens_in_the_frame_of_a_cell(way, monkeypatch):
    source = "def in_cell(x):\n    return x.clamp()\n"
    name = "/ipykernel_1/2.py"
    monkeypatch.setitem(linecache.cache, name, (0, None, source.splitlines(True), name))
    cell = {}
    exec(compile(source, name, "exec"), cell)
    error = error_of(way, change=cell["in_cell"])
    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    assert (frame.f_code.co_name, line, [*frame.f_locals]) == ("in_cell", 2, ["x"])
    assert isinstance(error.__cause__, AttributeError)


@pytest.mark.release
@pytest.mark.parametrize(
    "fields", [{"task": "digits"}, EPOCHS], ids=["plain", "epochs"]
)
def test_a_method_is_judged_on_the_model_of_its_task(fields):
    @entries.algorithm("weight", sampling=Sampling())
    def largest(*, axis_name, local_steps: int = 2):
        def mean(v):
            kept = jnp.where(abs(v) >= lax.top_k(abs(v), 100)[0][-1], v, 0)
            return (lax.pmean(kept, axis_name),)

        def step(x, state, plan):
            count = state["count"] + 1
            is_due = count % local_steps == 0
            return optax.tree.where(is_due, plan.map(mean, x)[0], x), {"count": count}

        def init(params):
            return {"count": jnp.int32(0)}

        return weights.transform("largest", init, step, axis_name)

    (finished,) = run(largest, **fields)
    assert 100 <= sum(map(np.count_nonzero, jax.tree.leaves(finished.model()))) <= 200


@pytest.mark.release
@pytest.mark.parametrize(
    ("step", "words"),
    [
        (lambda g, s: (s, lax.pmean(g, AXIS)), "in this order"),
        (lambda g, s: (lax.pmean(g, "batch"), s), "only the argument axis_name"),
        (lambda g, s: (lax.pmean(g, AXIS), {"n": s["n"] / 2}), r"\['n'\] is int32"),
        (lambda g, s: (jax.tree.map(jnp.ravel, g), s), r"updates\[.*kernel"),
        (None, "must return an optax transform"),
    ],
    ids=["swapped", "axis", "dtype", "flat", "no return"],
)
@pytest.mark.filterwarnings("ignore:.*bytes are not counted")
def test_further_mistakes_in_a_run(step, words):
    @entries.algorithm("gradient")
    def mine(*, axis_name):
        return step and gradients.transform(
            "mine", lambda _: {"n": jnp.int32(0)}, lambda *a: step(*a[:2]), axis_name
        )

    with pytest.raises((ConfigError, RunError), match=words):
        run(mine, task="digits")


def test_a_static_argument_of_a_local_step_gets_its_cure():
    def train(step, *more):
        method = algorithms.local_sgd(axis_name=AXIS, local_steps=2)
        options = {"params": lambda w: w, "batch_axes": 0}
        new = bagua_jax.local_training(step, method, Workers.simulate(2), **options)
        new.trace(jnp.ones(20), X, *more)

    def step(w, x, columns):
        return w - x[:, :columns].mean()

    with pytest.raises(IndexError, match="functools.partial"):
        train(step, 2)
    train(functools.partial(step, columns=2))


def test_python_is_told_keywords(capsys):
    with warnings.catch_warnings(record=True, action="always") as caught:
        for _ in range(2):
            run({"name": "local_sgd", "local_steps": 5})
    assert any("Use steps=20 or" in str(x.message) for x in caught)
    assert "(overwrite=True repeats it)" in capsys.readouterr().out


# --- JAX's flags ---


@pytest.mark.release
@pytest.mark.parametrize(
    "way", [data_parallel, exchange, local_training, *RUNS, simulate]
)
def test_debug_nans_names_the_line_of_a_method(way):
    with jax.debug_nans(True):
        error = error_of(way, change=makes_nan)
    assert shows(error, makes_nan)


def simulated_local_training(**mistake):
    return local_training(workers=Workers.simulate(2), **mistake)


def compressed_exchange(**mistake):
    return exchange(codec=compressors.blockwise(8, 128), **mistake)


@pytest.mark.release
@pytest.mark.parametrize("layer", [makes_nan, discards_nan], ids=["loss", "gradient"])
@pytest.mark.parametrize(
    "way", [exchange, compressed_exchange, local_training, simulated_local_training]
)
def test_debug_nans_names_the_line_of_a_loss(way, layer):
    with jax.debug_nans(True):
        error = error_of(way, layer=layer)
    assert isinstance(error, FloatingPointError)
    assert f"({layer.__name__})" in str(error)


@pytest.mark.release
@pytest.mark.parametrize("way", ["run", "simulate", "exchange"])
def test_debug_nans_names_the_line_of_a_compressor(way):
    exact = compressors.cast("bfloat16")
    codec = exact._replace(compress=lambda k, x, s: exact.compress(k, makes_nan(x), s))
    with jax.debug_nans(True):
        if way == "run":
            error = error_of(run, method={"name": "ef21", "compressor": codec})
        elif way == "simulate":
            ef21 = functools.partial(theory.simulate, "ef21", problem(), steps=2)
            error = error_of(ef21, compressor=codec, learning_rate=0.1)
        else:
            error = error_of(exchange, codec=codec)
    assert shows(error, makes_nan)


def test_a_flag_starts_no_finished_run_again(capsys):
    method = on_gradients()
    run(method)
    for flag in jax.debug_nans, jax.disable_jit:
        capsys.readouterr()
        with flag(True):
            run(method)
        assert "finished before" in capsys.readouterr().out


def test_debug_infs_names_the_line():
    with jax.debug_infs(True), pytest.raises(FloatingPointError, match=r"inf\) .* div"):
        simulate(change=lambda x: 1 / (x - x))


@pytest.mark.release
@pytest.mark.parametrize("flag", ["debug_nans", "disable_jit"])
@pytest.mark.parametrize("way", [plain_run, sweep, sampled, federated])
def test_flags_change_no_result_of_a_run(way, flag, monkeypatch, tmp_path_factory):
    expected = way(change=discards_nan)[0].model()
    monkeypatch.chdir(tmp_path_factory.mktemp("again"))
    with getattr(jax, flag)(True):
        found = way(change=discards_nan)[0].model()
    close = functools.partial(np.testing.assert_allclose, atol=1e-4)
    jax.tree.map(close, found, expected)


@pytest.mark.release
def test_without_jit_a_debugger_finds_values_in_the_method():
    with jax.disable_jit(), jax.debug_nans(True):
        error = error_of(plain_run, change=makes_nan)
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    assert frame.f_code is makes_nan.__code__
    assert len(np.asarray(frame.f_locals["x"].val)) == 2  # a row for each worker


@pytest.mark.release
@pytest.mark.parametrize("way", [*LOOPS, compressed_exchange])
def test_no_tracer_leaks(way):
    with jax.checking_leaks():
        assert all(np.isfinite(x).all() for x in jax.tree.leaves(way()))


def test_a_chained_algorithm_has_its_name_in_a_profile():
    tx, step = chained()
    train = bagua_jax.data_parallel(mesh(), axis=AXIS)(step)
    text = train.lower((W, tx.init(W)), batch()).compile().as_text()
    assert re.search(r'op_name="[^"]*/algorithm\.mine/', text)


def test_a_branch_of_an_algorithm_is_found_by_its_path_without_that_name():
    def sometimes(x):
        is_due = lax.pmax(x[0, 0], AXIS) > 0
        return lax.cond(is_due, lambda: x + lax.psum(x, AXIS), lambda: x)

    tx, step = chained(change=sometimes)
    train = bagua_jax.data_parallel(mesh(), axis=AXIS)(step)
    compiled = train.lower((W, tx.init(W)), batch()).compile()
    never, always = (
        bagua_jax.wire.count(compiled, branch_shares={"jit(step)/shard_map/cond": x})
        for x in ((1, 0), (0, 1))
    )
    assert always.bytes_per_worker - never.bytes_per_worker == W.nbytes
