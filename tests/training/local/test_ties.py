"""Test leaves that are tied to the parameters, and outer steps on whole leaves."""

import cProfile
import pickle
import pstats

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from local_steps import diloco, distance, draw, make_mesh, put, wrap

from bagua_jax import algorithms, saving
from bagua_jax.training._local.analysis import ties

OPTIMA, START = np.float32([0, 1, 2, 5]), draw(8)
AVERAGE = algorithms.local_sgd(axis_name="data", local_steps=3)


def with_master(inner):
    """Keep float32 weights in the optimizer's state, and return updates to them."""

    def init(params):
        return jnp.asarray(START), inner.init(jnp.asarray(START))

    def update(grads, state, params):
        updates, rest = inner.update(grads.astype("float32"), state[1], state[0])
        master = state[0] + updates
        return master - params, (master, rest)

    return optax.GradientTransformation(init, update)


def optax_step(tx):
    def train_step(state, x):
        # The gradient does not depend on rounded weights, so NumPy needs no bfloat16.
        grads = jnp.full(8, x.mean())
        updates, opt = tx.update(grads, state["opt"], state["params"])
        return {"params": optax.apply_updates(state["params"], updates), "opt": opt}

    return train_step


def outer_loop(steps, local_steps=3):
    """DiLoCo in NumPy, for the step w -= 0.001 x."""
    outer, own, speed = np.float64(START), np.tile(np.float64(START), (4, 1)), 0.0
    for t in range(1, steps + 1):
        own = own - 0.001 * OPTIMA[:, None]
        if t % local_steps == 0:
            speed = 0.9 * speed + (move := outer - own.mean(0))
            outer = outer - 0.7 * (move + 0.9 * speed)
            own = np.tile(outer, (4, 1))
    return own


SGD = with_master(optax.sgd(0.001))


@pytest.mark.release_except("-bfloat16")
@pytest.mark.parametrize("dtype", ["bfloat16", "float32"])
@pytest.mark.parametrize("tx", [SGD, optax.apply_if_finite(SGD, 9)], ids=["", "guard"])
def test_master_weights_are_exchanged_without_rounding(tx, dtype):
    step = wrap(optax_step(tx), 4, diloco(3))
    state = {"params": jnp.asarray(START, dtype), "opt": tx.init(None)}
    for _ in range(7):
        state = step(state, OPTIMA)

    def master(state):
        return next(x for x in jax.tree.leaves(state["opt"]) if x.shape[-1:] == (8,))

    assert distance(master(state["each"]), outer_loop(7)) < 1e-6
    assert distance(state["each"]["params"], master(state["each"]).astype(dtype)) == 0
    assert distance(master(step.average(state)), outer_loop(7).mean(0)) < 1e-6
    two = wrap(optax_step(tx), 2, diloco(3))
    resized = two.resize(state, two.init(step.average(state), OPTIMA))
    assert distance(master(resized["each"]), outer_loop(7).mean(0)) < 1e-6
    state = step.replace(state, lambda s: s | {"params": np.ones(8, "float32")})
    assert (
        distance(master(step(state, OPTIMA)["each"]), 1 - OPTIMA[:, None] / 1e3) < 1e-6
    )


@pytest.mark.parametrize("selected", ["params", "master"])
def test_a_cast_copy_follows_the_exchange_whichever_is_selected(selected):
    def train_step(state, x):
        master = 0.99 * state["master"] - 0.1 * (state["params"] - x.mean())
        return {"params": master.astype("bfloat16"), "master": master}

    mesh = make_mesh((4, 2))
    step = wrap(train_step, mesh, AVERAGE, params=lambda s: s[selected], batch_axes=0)
    state = {
        "params": START.astype(jnp.bfloat16),
        "master": put(START, mesh, P("fsdp")),
    }
    right = np.tile(START, (4, 1))
    for t in range(1, 7):
        state = step(state, OPTIMA)
        right = 0.99 * right - 0.1 * (right - OPTIMA[:, None])
        right[:] = right.mean(0) if t % 3 == 0 else right
    assert distance(state["each"], [right, right]) < 0.01


def fine_tune(state, x):
    master = state["master"] | {"head": state["master"]["head"] + x.mean()}
    ema = optax.incremental_update(master, state["ema"], 0.5)
    return {"params": optax.tree.cast(master, "bfloat16"), "master": master, "ema": ema}


@pytest.mark.release_except("simulated")
@pytest.mark.parametrize("where", ["simulated", "mesh"])
def test_frozen_master_weights_open_as_version_0_4_stored_them(where, tmp_path):
    serialization = pytest.importorskip("flax.serialization")
    checkpointer = pytest.importorskip("orbax.checkpoint").StandardCheckpointer()
    master = {"base": draw(4, 6), "head": START}
    first = fine_tune({"master": master, "ema": master}, np.zeros(1, "float32"))
    workers = make_mesh((4, 2)) if where == "mesh" else 4
    step = wrap(fine_tune, workers, diloco(3), batch_axes=0)
    new = jax.device_get(step(first, OPTIMA))
    old = jax.tree.map(np.copy, new)
    for key in "master", "ema":
        old["each"][key]["base"] = master["base"]
    like, right = step.init(first, OPTIMA), jax.device_get(step(new, OPTIMA))
    for name, stored in {"old": old, "new": new}.items():
        checkpointer.save(tmp_path / name, stored)
        checkpointer.wait_until_finished()
        data = serialization.to_bytes(stored)
        for state in (
            saving.upgrade(pickle.dumps(stored), like),
            saving.upgrade(serialization.from_bytes(like, data), like),
            saving.upgrade(serialization.msgpack_restore(data), like),
            saving.upgrade(checkpointer.restore(tmp_path / name), step.abstract()),
        ):
            found = step(state, OPTIMA)
            assert jax.tree.map(np.shape, found) == jax.tree.map(np.shape, right)
            assert distance(found, right) == 0
    old = saving.upgrade(old, step.abstract())
    two = wrap(fine_tune, 2, diloco(3))
    like = two.init(first, OPTIMA)
    assert distance(two.resize(old, like), two.resize(new, like)) == 0


def test_leaves_that_only_resemble_the_parameters_stay_local():
    def train_step(state, x):
        new, count = state["params"] + x.mean(), state["count"] + 1
        target = optax.periodic_update(new, state["target"], count, 2)
        moved = state["moved"] + x.mean()
        return {"params": new, "moved": moved, "target": target, "count": count}

    step = wrap(train_step, 4, AVERAGE)
    state = dict.fromkeys(["params", "moved", "target"], 0.0) | {"count": 0}
    for _ in range(3):
        state = step(state, OPTIMA)
    found = [state["each"][key] for key in ("params", "moved", "target")]
    assert distance(found, [6, 3 * OPTIMA, 2 * OPTIMA]) == 0


def test_parameters_that_are_overwritten_in_another_way_are_refused():
    def train_step(state, x):
        flat = state["flat"] + x.mean()
        return {"params": flat.reshape(2, 4), "flat": flat}

    state = {"params": np.zeros((2, 4), "float32"), "flat": np.zeros(8, "float32")}
    with pytest.raises(ValueError, match=r"from state\['flat'\].*also select"):
        wrap(train_step, 4, AVERAGE)(state, OPTIMA)
    step = wrap(train_step, 4, AVERAGE, params=lambda s: s)
    for _ in range(4):
        state = step(state, OPTIMA)
    assert distance(state["each"]["params"][:, 0, 0], 6 + OPTIMA) == 0


@pytest.mark.release_except("tx2-inf")
@pytest.mark.parametrize(
    ("tx", "bad"),
    [
        (optax.adam(0.1), np.inf),
        (optax.adam(0.1), 1e30),  # only the second moment overflows
        (optax.lion(0.1), np.inf),  # the parameter stays finite
        (optax.adafactor(0.1, min_dim_size_to_factor=2), np.inf),
    ],
)
def test_an_infinite_gradient_leaves_nothing_in_the_optimizer(tx, bad):
    def train_step(state, x):
        grads = jnp.full((2, 4), x.mean())
        updates, opt = tx.update(grads, state["opt"], state["params"])
        params = state["params"] + updates
        return {"params": params, "opt": opt, "ema": (state["ema"] + params) / 2}

    step, first = wrap(train_step, 2, diloco(9), not_finite="undo"), jnp.ones((2, 4))
    state = {"params": first, "opt": tx.init(first), "ema": first}
    state = step(state, np.float32([1, 1]))
    before = jax.device_get(state["each"])
    with pytest.warns(RuntimeWarning, match="worker 1 computed"):
        state = step(state, np.float32([1, bad]))
        step.average(state)
    for old, new in zip(*map(jax.tree.leaves, (before, state["each"])), strict=True):
        assert old.shape[:1] != (2,) or np.array_equal(old[1], new[1])
    moved = step(state, np.float32([1, 1]))["each"]["params"][1] - before["params"][1]
    assert np.all((moved < -0.01) & (moved > -0.2))


def test_micro_batches_count_as_calls_and_a_warning_says_so():
    tx = optax.MultiSteps(SGD, 2)
    state = {"params": jnp.asarray(START), "opt": tx.init(jnp.asarray(START))}
    step = wrap(optax_step(tx), 4, diloco(2 * 3))
    with pytest.warns(UserWarning, match="mini_step.*multiply its local_steps"):
        state = step.init(state, OPTIMA)
    for _ in range(2 * 7):
        state = step(state, OPTIMA)
    assert distance(state["each"]["params"], outer_loop(7)) < 1e-6


def test_a_step_may_differentiate_integers():
    @jax.jit
    def train_step(state, x):
        grads = jax.grad(lambda s: s["params"] * x.mean(), allow_int=True)(state)
        return {"params": state["params"] - grads["params"], "n": state["n"] + 1}

    state = wrap(train_step, 4)({"params": 0.0, "n": 0}, OPTIMA)
    assert distance(state["each"]["params"], -OPTIMA) == 0


# --- parameters that are sharded inside a worker ---

WHERE = {"axis_name": "data", "local_steps": 1}
CLIPPED = optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(1.0, momentum=0.5))
MOVES = draw(2, 8, 4) * np.repeat([10, 1], 4)[:, None]


def _two_rounds(algorithm, spec):
    def train_step(state, x):
        w, b = state["params"]["w"] + x.mean(0), state["params"]["b"] + x.mean(0)[0]
        return {"params": {"w": w, "b": b}}

    mesh = make_mesh((2, 2))
    step = wrap(train_step, mesh, algorithm, batch_axes=0)
    state = {"params": {"w": put(draw(8, 4), mesh, spec), "b": draw(4)}}
    return step.average(step(step(state, np.float32(MOVES)), np.float32(MOVES / 9)))


def test_an_outer_optimizer_clips_by_the_norm_of_the_whole_model():
    found = _two_rounds(diloco(1, outer_optimizer=CLIPPED), P("fsdp"))["params"]
    move = np.concatenate([MOVES.mean(0), MOVES.mean(0)[:1]])
    right = 2.5 * move / np.linalg.norm(move)
    assert distance(found, [draw(4) + right[8], draw(8, 4) + right[:8]]) < 1e-5


@pytest.mark.release
@pytest.mark.parametrize(
    "algorithm",
    [
        diloco(1, outer_optimizer=optax.lamb(0.1)),
        diloco(1, outer_optimizer=optax.contrib.muon(0.1)),
        algorithms.edit(**WHERE),
        algorithms.streaming_diloco(
            **WHERE, fragments=1, staleness=0, outer_optimizer=CLIPPED
        ),
    ],
    ids=["lamb", "muon", "edit", "streaming"],
)
def test_the_sharding_inside_a_worker_changes_no_number(algorithm):
    sharded, whole = (_two_rounds(algorithm, spec) for spec in (P("fsdp"), P()))
    assert distance(sharded, whole) < 1e-4


def test_an_outer_optimizer_with_statistics_of_shards_is_refused():
    algorithm = diloco(1, outer_optimizer=optax.novograd(0.1))
    with pytest.raises(ValueError, match="sees one shard.*Replicate"):
        _two_rounds(algorithm, P("fsdp"))
    _two_rounds(algorithm, P())


# --- optimizers that rebuild the weights from their own state ---

contrib = optax.contrib
PLAIN = optax.sgd(0.01)
OPTIMIZERS = {  # and whether the new weights forget the old ones, wholly or in part
    "cocob": (contrib.cocob(), True),
    "guarded cocob": (optax.apply_if_finite(contrib.cocob(), 3), True),
    "adamw": (optax.adamw(0.01), False),
    "lamb": (optax.lamb(0.01), False),
    "fromage": (optax.fromage(0.01), False),
    "prodigy": (contrib.prodigy(), False),
    "schedule free": (contrib.schedule_free_sgd(0.01), False),
    "mechanic": (contrib.mechanize(optax.sgd(0.01)), True),
    "guarded mechanic": (optax.apply_if_finite(contrib.mechanize(PLAIN), 3), True),
    "sam": (contrib.sam(PLAIN, optax.chain(contrib.normalize(), PLAIN)), True),
}
if hasattr(contrib, "madgrad"):  # optax 0.2.6 lacks it
    OPTIMIZERS["madgrad(0)"] = contrib.madgrad(0.01, momentum=0.0), True
    OPTIMIZERS["madgrad"] = contrib.madgrad(0.01), True


def gradient(w, x, l2):
    penalty = lambda w: l2 * jnp.sum(w**2) if l2 else 0  # noqa: E731
    return jax.grad(lambda w: jnp.mean((x @ w - 1) ** 2) + penalty(w))(w)


def regression(tx, l2=0):
    def train_step(state, x):
        grads = gradient(state["params"], x, l2)
        updates, opt = tx.update(grads, state["opt"], state["params"])
        return {"params": optax.apply_updates(state["params"], updates), "opt": opt}

    first = jnp.asarray(START)
    return train_step, {"params": first, "opt": tx.init(first)}


def is_refused(train_step, state):
    try:
        wrap(train_step, 4, AVERAGE).init(jax.eval_shape(lambda: state), draw(8, 8))
    except ValueError as error:
        assert "undoes every exchange" in str(error)
        return True
    return False


@pytest.mark.release_except("fromage-0")
@pytest.mark.parametrize("l2", [0, 1e-4])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_an_optimizer_that_would_undo_the_exchange_is_refused(name, l2):
    tx, forgets = OPTIMIZERS[name]
    assert is_refused(*regression(tx, l2)) == forgets


def flat_master(w, m, a, g):
    m = m - 0.1 * g.ravel()
    return m.reshape(w.shape), m, a


def schedule_free(y, m, a, g):
    m = m - 0.1 * g.ravel()
    a = a + (m.reshape(a.shape) - a) / 7
    return 0.9 * a + 0.1 * m.reshape(a.shape), m, a


def decayed_momentum(w, m, a, g):
    a = 0.9 * a + g
    return 0.999 * w - 0.1 * a, m, a


def fista(y, m, a, g):
    new = jnp.clip(y - 0.1 * g, -1, 1)
    return new + 0.9 * (new - a), m, new


def heavy_ball(w, m, a, g):
    new = jnp.clip(w - 0.1 * g + 0.9 * a, -1, 1)
    return new, m, new - w


def previous_weights(w, m, a, g):
    return 1.9 * w - 0.9 * a - 0.1 * g, m, w


def decay_to_the_start(w, m, a, g):
    return 0.999 * w - 0.1 * (g + 0.01 * (w - a)), m, a


def box(w, m, a, g):
    return jnp.clip(w - 0.1 * g, a - 1, a + 1), m, a


def clipped_distance(w, m, a, g):
    return a + jax.lax.clamp(-1.0, w - 0.1 * g - a, 1.0), m, a


def box_by_where(w, m, a, g):
    new = w - 0.1 * g
    return jnp.where(new > a + 1, a + 1, jnp.where(new < a - 1, a - 1, new)), m, a


def ball(w, m, a, g):
    return a + optax.projections.projection_l2_ball(w - 0.1 * g - a), m, a


def dual_averaging_in_a_box(w, m, a, g):
    m = m + g.ravel()
    return jnp.clip(a - 0.1 * m.reshape(w.shape), a - 1, a + 1), m, a


RULES = {flat_master: True, schedule_free: True, dual_averaging_in_a_box: True}
RULES |= {box: False, clipped_distance: False, box_by_where: False, ball: False}
RULES |= {previous_weights: False, decay_to_the_start: False}
RULES |= {decayed_momentum: False, fista: False, heavy_ball: False}


@pytest.mark.release_except("heavy_ball-0.0001-none", "box-0-none")
@pytest.mark.parametrize("guard", ["none", "where", "cond"])
@pytest.mark.parametrize("l2", [0, 1e-4])
@pytest.mark.parametrize("rule", RULES)
def test_a_handwritten_rule_is_refused_if_it_forgets_a_change_of_weights(
    rule, l2, guard
):
    def train_step(state, x):
        g = gradient(state["params"], x, l2)
        new = dict(zip(first, rule(*map(state.get, first), g), strict=True))
        if guard == "where":
            return jax.tree.map(lambda *x: jnp.where(g.sum() < 1e9, *x), new, state)
        if guard == "cond":
            return jax.lax.cond(g.sum() < 1e9, lambda: new, lambda: state)
        return new

    w = draw(8, 2) / 10
    first = {"params": w, "m": w.ravel(), "a": w}
    assert is_refused(train_step, first) == RULES[rule]
    x, moved = np.zeros((8, 8), np.float32), first | {"params": w + 0.01}
    kept = train_step(moved, x)["params"] - train_step(first, x)["params"]
    assert (np.abs(kept).max() < 1e-4) == RULES[rule]


def test_an_exchange_lasts_if_the_optimizers_arrays_are_selected_too():
    train_step, state = regression(contrib.cocob())
    step = wrap(train_step, 4, AVERAGE, params=lambda s: s)
    for x in [draw(8, 8)] * 30 + [np.tile(draw(2, 8), (4, 1))]:
        state = step(state, x)
    assert np.ptp(state["each"]["params"], axis=0).max() < 1e-6


def test_the_work_to_find_ties_grows_in_proportion_to_the_leaves():
    def calls(count):
        def train_step(w, trace, x):
            trace = [0.9 * m + x for m in trace]
            return [p - 0.1 * m for p, m in zip(w, trace, strict=True)], trace

        w = [START] * count
        jaxpr = jax.make_jaxpr(train_step)(w, w, START)
        profile = cProfile.Profile()
        found, _ = profile.runcall(ties.find, jaxpr, jaxpr.out_avals, range(count))
        assert found.moments == [[count + p] for p in range(count)]
        return pstats.Stats(profile).total_calls

    assert calls(200) < 11 * calls(20)
