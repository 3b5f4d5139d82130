"""Frozen weights among `params` cause a warning, and statistics get no outer step."""

import functools
import re
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P
from local_steps import diloco, distance, draw, make_mesh, put, wrap

from bagua_jax import algorithms, compressors

X = draw(8, 32)
MODEL = {"base": draw(32, 32) / 6, "head": draw(32, 4) / 6}
AVERAGE = algorithms.local_sgd(axis_name="data", local_steps=2)
CLIP = optax.clip_by_global_norm(1.0)
ADAM = optax.adam(0.01)
IS_BASE = {"base": True, "head": False}


def said(train_step, state, params, algorithm=None, inputs=(X,), **named):
    """Return the kind of each warning with its leaves, and the leaves only averaged."""
    step = wrap(train_step, 2, algorithm, params=params)
    with warnings.catch_warnings(record=True, action="always") as seen:
        step.init(jax.eval_shape(lambda: state), *inputs, **named)
    kinds = "frozen weights|$"
    names = step._layout.ordinary.form.names()
    averaged = [names[k] for k in sorted(step._layout.ties.averaged)]
    return [
        " ".join(
            [re.search(kinds, text)[0] or text, *re.findall(r"state(\[\S*\])", text)]
        )
        for text in (str(w.message) for w in seen)
    ] + [" ".join(["moving averages", *averaged])] * bool(averaged)


def loss_fn(p, x):
    return jnp.mean((jnp.tanh(x @ p["base"]) @ p["head"] - 1) ** 2)


def stopped(p, x):
    return loss_fn(p | {"base": lax.stop_gradient(p["base"])}, x)


def in_micro_batches(p, x):
    return lax.map(lambda x: jax.checkpoint(stopped)(p, x), x.reshape(2, -1, 32)).mean()


def optax_step(tx, loss=loss_fn):
    def train_step(state, x):
        grads = jax.grad(loss)(state["p"], x)
        updates, opt = tx.update(grads, state["opt"], state["p"])
        return state | {"p": optax.apply_updates(state["p"], updates), "opt": opt}

    return jax.jit(train_step), {"p": MODEL, "opt": tx.init(MODEL)}


def masking(change, masks):
    return optax.stateless(lambda grads, _: jax.tree.map(change, masks, grads))


# --- frozen weights ---

LABELS = {"base": "off", "head": "on"}
OFF = optax.partition({"on": ADAM, "off": optax.set_to_zero()}, LABELS)
ARRAYS = {k: np.full(x.shape, k == "head") for k, x in MODEL.items()}
FREEZING = {
    "partition": (OFF, loss_fn),
    "guarded": (optax.apply_if_finite(optax.chain(CLIP, OFF), 3), loss_fn),
    "masked": (optax.chain(optax.masked(optax.set_to_zero(), IS_BASE), ADAM), loss_fn),
    "rate 0": (optax.partition({"on": ADAM, "off": optax.adam(0.0)}, LABELS), loss_fn),
    "where": (masking(lambda m, g: jnp.where(m, 0, -g), IS_BASE), loss_fn),
    "mask": (optax.chain(masking(jnp.multiply, ARRAYS), CLIP, ADAM), loss_fn),
    "stopped": (optax.sgd(0.1), stopped),
    "clipped": (optax.chain(CLIP, optax.adamw(0.01)), stopped),
    "scanned": (optax.apply_if_finite(optax.chain(CLIP, ADAM), 3), in_micro_batches),
    "lamb": (optax.lamb(0.01), stopped),
    "adafactor": (optax.adafactor(0.01, min_dim_size_to_factor=2), stopped),
}


@pytest.mark.release_except("partition", "clipped")
@pytest.mark.parametrize("name", FREEZING)
def test_a_frozen_weight_is_named_and_the_cure_is_silent(name):
    train_step, state = optax_step(*FREEZING[name])
    found = said(train_step, state, lambda s: s["p"], AVERAGE)
    assert found == ["frozen weights ['p']['base']"]
    assert said(train_step, state, lambda s: s["p"]["head"]) == []
    one, other = (train_step(state, x)["p"] for x in (X, -2 * X))
    assert distance(one["base"], other["base"]) == 0 < distance(one, other)


def taking_turns(state, x, is_first):
    grads = jax.grad(loss_fn)(state, x)
    name = "head" if is_first in (True, "head") else "base"
    return state | {name: state[name] - grads[name]}


def test_networks_that_take_turns_are_not_frozen():
    def by_count(state, x):
        turns = [functools.partial(taking_turns, is_first=k) for k in (True, False)]
        return lax.cond(state[1] % 2, *turns, state[0], x), state[1] + 1

    assert said(by_count, (MODEL, 0), lambda s: s[0]) == []
    for turn in True, "head":
        assert said(taking_turns, MODEL, lambda s: s, is_first=turn) == []


def test_a_weight_that_no_value_of_a_flag_trains_is_named_once():
    def train_step(state, x, trains):
        return taking_turns(state, x, True) if trains else state

    step = wrap(train_step, 2, params=lambda s: s)
    with pytest.warns(UserWarning, match="4,096 of 4,608 bytes on each worker") as seen:
        step.init(MODEL, X, True)
        step.init(MODEL, X[:4], True)
    assert [x.filename for x in seen] == [__file__]


def test_an_array_that_nothing_reads_is_named_only_if_it_is_large():
    for size, right in (32, []), (64, ["frozen weights ['spare']"]):
        train_step = lambda s, x: s | {"w": s["w"] - x.mean(0)}  # noqa: E731
        state = {"w": draw(32), "spare": draw(size, size)}
        assert said(train_step, state, lambda s: s) == right


# --- moving averages ---

EMA = optax.ema(0.9)
AVERAGES = {  # the new average, from the old one, the weights and the step's number
    "sum": lambda a, w, t: 0.9 * a + 0.1 * w,
    "difference": lambda a, w, t: a + (w - a) / (t + 1),
    "incremental": lambda a, w, t: optax.incremental_update(w, a, 0.1),
    "ema": lambda a, w, t: EMA.update(w, optax.EmaState(t, a))[1].ema,
    "periodic": lambda a, w, t: optax.periodic_update(w, a, t, 5),
    "late": lambda a, w, t: lax.cond(t > 9, lambda: (a + w) / 2, lambda: w),
    "narrow": lambda a, w, t: (0.9 * a + 0.1 * w).astype("bfloat16").astype(a.dtype),
}


def averaging_step(average, form="after"):
    def gradient(state, x):
        target = jnp.tanh(x @ state["a"]) if form == "target" else 1
        if form == "by hand":
            return x.T @ (x @ state["w"] - target) / len(x)
        return jax.grad(lambda w: jnp.mean((x @ w - target) ** 2))(state["w"])

    def train_step(state, x):
        w = state["w"] - 0.1 * gradient(state, x)
        a = average(state["a"], state["w"] if form == "before" else w, state["t"])
        return {"w": w, "a": a, "t": state["t"] + 1}

    def scanned(state, x):
        parts = x.reshape(2, -1, 32)
        return lax.scan(lambda s, x: (train_step(s, x), None), state, parts)[0]

    state = {"w": MODEL["head"], "a": MODEL["head"], "t": 0}
    return scanned if form == "scanned" else train_step, state


def both(state):
    return {"w": state["w"], "a": state["a"]}


@pytest.mark.release_except("sum-after", "periodic-target")
@pytest.mark.parametrize("form", ["after", "before", "target", "by hand", "scanned"])
@pytest.mark.parametrize("name", AVERAGES)
def test_an_average_of_the_weights_is_found_if_it_would_get_an_outer_step(name, form):
    train_step, state = averaging_step(AVERAGES[name], form)
    assert said(train_step, state, both) == ["moving averages ['a']"]
    assert said(train_step, state, lambda s: s["w"]) == []
    assert said(train_step, state, both, AVERAGE) == []


WHERE = {"axis_name": "data", "local_steps": 30}
PLAIN = {"outer_learning_rate": 1.0, "outer_momentum": 0.0}
ALGORITHMS = {  # and whether they spoil an average
    "plain diloco": (diloco(**PLAIN), False),
    "compressed": (diloco(compressor=compressors.blockwise(8, 128), **PLAIN), False),
    "fedavg": (algorithms.fedavg(**WHERE), False),
    "late": (algorithms.async_model_average(**WHERE, staleness=2), False),
    "gossip": (algorithms.low_precision_decentralized(axis_name="data"), False),
    "apart": (
        optax.partition({"w": diloco(), "a": AVERAGE}, {"w": "w", "a": "a"}),
        False,
    ),
    "long": (diloco(5000, warmup_steps=10_000), True),
    "damped": (diloco(outer_momentum=0.0), True),
    "fedadam": (algorithms.fedadam(**WHERE, outer_learning_rate=0.1), True),
    "edit": (algorithms.edit(**WHERE), True),
    "slowmo": (algorithms.slowmo(0.1, **WHERE), True),
    "streaming": (algorithms.streaming_diloco(**WHERE, fragments=2), True),
    "scaffold": (algorithms.scaffold(**WHERE, outer_learning_rate=1.5), True),
    "momentum": (
        algorithms.quasi_global_momentum(0.1, axis_name="data", momentum=0.9),
        True,
    ),
}


@pytest.mark.release_except("plain diloco")
@pytest.mark.parametrize("name", ALGORITHMS)
def test_no_algorithm_does_more_than_average_a_moving_average(name):
    algorithm, spoils = ALGORITHMS[name]
    found = said(*averaging_step(AVERAGES["sum"]), both, algorithm)
    assert found == ["moving averages ['a']"] * spoils


def test_an_algorithm_with_side_effects_is_refused_without_being_run():
    calls = []

    def update(updates, state, params):
        jax.debug.callback(lambda: calls.append(1))
        return diloco().update(updates, state, params)

    logged = optax.GradientTransformation(diloco().init, update)
    with pytest.raises(ValueError, match=r"no gradient trains.*state\['a'\]\. "):
        said(*averaging_step(AVERAGES["sum"]), both, logged)
    assert not calls


def test_a_custom_outer_step_on_a_moving_average_is_refused():
    def overshoot(x, anchor, plan):
        mean = algorithms.weights.average(x, plan, "data")
        new = jax.tree.map(lambda a, m: a + 1.5 * (m - a), anchor, mean)
        return new, new

    def init(params):
        return algorithms.weights.worker_copy(params, "data")

    own = algorithms.weights.transform("own", init, overshoot, "data")
    train_step, state = averaging_step(AVERAGES["sum"])
    with pytest.raises(ValueError, match="no gradient trains.*Leave them out"):
        said(train_step, state, both, own)
    assert said(train_step, state, lambda s: s["w"], own) == []


@pytest.mark.release_except("2-False")
@pytest.mark.parametrize(
    ("where", "background"), [(2, False), ((2, 2), False), ((2, 1), True)], ids=str
)
def test_a_moving_average_is_averaged_and_the_weights_get_their_outer_step(
    where, background
):
    train_step, first = averaging_step(AVERAGES["sum"], "target")
    where = where if where == 2 else make_mesh(where)
    step = wrap(train_step, where, params=both, batch_axes=0, background=background)
    state, right, speed = first, first, 0
    for _ in range(3):
        state = step(step(state, X), X)
        own = [train_step(train_step(right, x), x) for x in np.split(X, 2)]
        mean = jax.tree.map(lambda a, b: (a + b) / 2, *own)
        speed = 0.9 * speed + (move := right["w"] - mean["w"])
        right = mean | {"w": right["w"] - 0.7 * (move + 0.9 * speed)}
    assert distance(state["each"], right) < 1e-5
    assert state["exchange"].anchor.keys() == {"w", "a"}  # as checkpoints have it


def test_an_average_that_only_a_flag_updates_is_found_at_once():
    update, state = averaging_step(AVERAGES["sum"])

    def train_step(state, x, is_due):
        return update(state, x) | ({} if is_due else {"a": state["a"]})

    assert said(train_step, state, both, is_due=False) == ["moving averages ['a']"]


def test_a_selected_array_that_is_computed_again_is_refused():
    def train_step(state, x):
        u = jnp.tanh(state["w"] @ (state["w"].T @ state["u"]))
        grad = jax.grad(lambda w: jnp.mean((x @ w) ** 2) / (u @ w).sum())(state["w"])
        return {"w": state["w"] - grad, "u": u}

    state = {"w": MODEL["head"], "u": X[0]}
    with pytest.raises(ValueError, match=r"no gradient trains.*state\['u'\]\. "):
        said(train_step, state, lambda s: s)
    assert said(train_step, state, lambda s: s, AVERAGE) == []


@pytest.mark.release_except("True")
@pytest.mark.parametrize("is_read", [False, True])
def test_running_statistics_are_found(is_read):
    def train_step(state, x):
        def loss(p):
            h = x @ p["base"]
            var = 0.9 * state["s"] + 0.1 * h.var(0)
            h = h * lax.rsqrt(var if is_read else h.var(0))[None]
            return jnp.mean((h @ p["head"] - 1) ** 2), var

        grads, var = jax.grad(loss, has_aux=True)(state["p"])
        return {"p": optax.tree.add_scale(state["p"], -0.1, grads), "s": var}

    state = {"p": MODEL, "s": jnp.ones(32)}
    assert said(train_step, state, lambda s: s) == ["moving averages ['s']"]


def floats(state):
    return [x for x in jax.tree.leaves(state) if x.dtype == jnp.float32]


@pytest.mark.release_except("adam with L2")
@pytest.mark.parametrize("name", ["adam", "adam with L2", "guarded L2", "adagrad"])
def test_an_optimizers_moments_are_found(name):
    tx = optax.adagrad(0.1) if name == "adagrad" else ADAM
    tx = optax.chain(optax.add_decayed_weights(0.1), tx) if "L2" in name else tx
    tx = optax.apply_if_finite(tx, 3) if "guarded" in name else tx
    train_step, state = optax_step(tx)
    (found,) = said(train_step, state, floats)
    assert found.count("['opt']") == len(floats(state["opt"])) and "['p']" not in found


def with_master(state, x):
    grads = optax.tree.cast(jax.grad(loss_fn)(state["p"], x), "float32")
    master = jax.tree.map(lambda w, g: 0.999 * w - 0.1 * g, state["master"], grads)
    moved = lambda p, w: p + (w - p).astype(p.dtype)  # noqa: E731
    return {"p": jax.tree.map(moved, state["p"], master), "master": master}


def with_lookahead(state, x):
    tx = optax.lookahead(optax.sgd(0.1), 3, 0.5)
    updates, opt = tx.update(jax.grad(loss_fn)(state[0].fast, x), state[1], state[0])
    return optax.apply_updates(state[0], updates), opt


@pytest.mark.release_except("schedule free", "no decay")
@pytest.mark.parametrize(
    "name", ["schedule free", "no decay", "master", "lookahead", "muon"]
)
def test_arrays_that_the_model_is_made_of_are_no_averages(name):
    if name == "master":
        train_step = with_master
        state = {"p": optax.tree.cast(MODEL, "bfloat16"), "master": MODEL}
        selections = [lambda s: s, lambda s: s["p"], lambda s: s["master"]]
    elif name == "lookahead":
        train_step = with_lookahead
        params = optax.LookaheadParams.init_synced(MODEL)
        state = params, optax.lookahead(optax.sgd(0.1), 3, 0.5).init(params)
        selections = [lambda s: s[0]]
    elif name == "muon":
        train_step, state = optax_step(optax.contrib.muon(0.01, weight_decay=0.1))
        selections = [lambda s: s["p"]]
    else:
        decay = 0.0 if name == "no decay" else 0.1
        tx = optax.contrib.schedule_free_adamw(0.01, weight_decay=decay)
        train_step, state = optax_step(tx)
        selections = [lambda s: s["p"], lambda s: (s["p"], s["opt"].z)]
    for params in selections:
        assert said(train_step, state, params) == []


@pytest.mark.release
def test_the_manuals_line_for_nnx_is_right_with_lora_and_an_ema():
    nnx = pytest.importorskip("flax.nnx")
    model = nnx.LoRALinear(32, 32, lora_rank=2, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, optax.sgd(0.5), wrt=nnx.LoRAParam)
    state = model, optimizer, nnx.EMA(model, 0.5)

    @nnx.jit
    def train_step(model, optimizer, ema, x):
        adapters = nnx.DiffState(0, nnx.LoRAParam)
        take = nnx.grad(lambda m: jnp.mean((m(x) - 1) ** 2), argnums=adapters)
        optimizer.update(model, take(model))
        ema.update(model)
        return model.lora.lora_b[...]

    with pytest.warns(UserWarning, match=r"nnx.state\(s\[0\], s\[1\].wrt\)") as seen:
        wrap(train_step, 2, params=nnx.Param).init(state, X)
    assert len(seen) == 1
    step = wrap(train_step, 2, params=lambda s: nnx.state(s[0], s[1].wrt))
    average = 0
    for _ in range(5):
        state, before_exchange = step(state, X)
        average = (average + np.mean(before_exchange, 0)) / 2
    assert distance(step.average(state)[2].params["lora"]["lora_b"], average) < 1e-6
    assert state["each"][0]["kernel"].shape == (32, 32)


# --- a leaf of the batch that stays whole ---


@pytest.mark.release_except("0")
@pytest.mark.parametrize("axis", [0, 1])
def test_a_leaf_with_the_rows_of_the_batch_may_be_divided_or_stay_whole(axis):
    def train_step(w, batch):
        loss = batch["x"].sum() / batch["lengths"].sum()
        return w - loss, loss

    mesh = make_mesh((2,), ("data",))
    rows = put(np.ones((8, 3)).swapaxes(0, axis), mesh, P(*[None] * axis, "data"))
    batch = {"x": rows, "lengths": np.full(8, 3), "table": np.ones((5, 7))}
    make = functools.partial(wrap, train_step, mesh, AVERAGE, params=lambda w: w)
    axes = {"x": axis, "lengths": 0, "table": None}
    for step in make(), make(batch_axes=(axes,)):
        assert distance(step(0.0, batch)[1], 1) == 0


TABLES = {
    "looked up": lambda x, t: t[x[:, 0].astype(int)].mean() / t.sum(),
    "multiplied": lambda x, t: (x @ t).mean(),
    "unused": lambda x, t: x.mean(),
}


@pytest.mark.parametrize("name", TABLES)
def test_a_table_that_the_step_shows_to_be_one_may_have_the_batchs_length(name):
    mesh, x, table = make_mesh((2,), ("data",)), np.eye(8, dtype="f"), 1 + draw(8) ** 2
    step = wrap(lambda s, *xs: (s, TABLES[name](*xs)), mesh, metrics="mean")
    _, found = step({"params": X[0]}, put(x, mesh, P("data")), table)
    assert distance(found, TABLES[name](x, table)) < 1e-6


def test_an_input_that_is_passed_by_name_stays_whole():
    step = wrap(lambda s, x, mask: (s, x.sum() / mask.sum()), 2, batch_axes=(0,))
    _, found = step({"params": X[0]}, X, mask=np.ones(8))
    assert distance(found.mean(), X.sum() / 8) < 1e-6
