"""Test what people do between and during steps: edits, new settings, and Ctrl-C."""

import collections
import pickle
import signal
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from local_steps import descend, diloco, distance, make_mesh, put, wrap

from bagua_jax import Workers, algorithms, compressors, local_training

ROWS = np.float32([1, 2, 4, 9])
PAIR = ("data", "fsdp")
AVERAGE = algorithms.local_sgd(axis_name="data", local_steps=2)


def needs(module):
    return pytest.importorskip(module, exc_type=ImportError)


def run(step, state, steps, *inputs):
    for _ in range(steps):
        state, _ = step(state, *inputs or [ROWS])
    return state


# --- edits ---

STREAMING = algorithms.streaming_diloco(
    axis_name="data", local_steps=2, fragments=2, layers="w"
)


@pytest.mark.release_except("algorithm1-explicit-float32")
@pytest.mark.parametrize(
    ("algorithm", "where", "dtype"),
    [
        (diloco(), "sharded", jnp.bfloat16),
        (diloco(), "explicit", jnp.float32),
        (diloco(), 2, jnp.complex64),
        (diloco(axis_name=PAIR), "nodes", jnp.float32),
        (diloco(axis_name=PAIR), "host", jnp.float32),
        (diloco(compressor=compressors.topk(0.5)), 2, jnp.float32),
        (diloco(outer_optimizer=optax.adam(0.1)), 2, jnp.float32),
        (STREAMING, 2, jnp.float32),
        (algorithms.eager_diloco(axis_name="data", local_steps=2), 2, jnp.float32),
        (algorithms.slowmo(0.1, axis_name="data", local_steps=2), 2, jnp.float32),
        (algorithms.exact_diffusion(axis_name="data"), 4, jnp.float32),
        (algorithms.relay_sgd(axis_name="data"), 4, jnp.float32),
        (AVERAGE, 4, jnp.bfloat16),
    ],
)
def test_a_pruned_weight_stays_at_zero(algorithm, where, dtype):
    def masked(state, x):
        w = state["params"]["w"]
        move = jnp.where(w == 0, 0, 0.1 * (x.mean() - w))
        return {"params": {"w": w + move.astype(dtype)}}, ()

    w = jnp.linspace(1, 2, 8).reshape(2, 4).astype(dtype)
    options = {"batch_axes": 0, "background": where == "host"}
    if where in ("nodes", "host"):
        where = Workers.on(make_mesh(), PAIR, joined=None)
    elif isinstance(where, str):
        kinds = jax.sharding.AxisType
        where = make_mesh(kind=kinds.Explicit if where == "explicit" else kinds.Auto)
        w = put(w, where, P("fsdp"))
    step = wrap(masked, where, algorithm, **options)
    state = run(step, {"params": {"w": w}}, 5)
    keep = np.arange(8).reshape(2, 4) % 3 > 0
    state = step.replace(state, lambda s: jax.tree.map(lambda w: w * keep, s))
    for model in np.asarray(run(step, state, 9)["each"]["params"]["w"]):
        np.testing.assert_array_equal(model != 0, keep)


@pytest.mark.release_except("algorithm1-2")
@pytest.mark.parametrize(("algorithm", "factor"), [(diloco(), 1), (AVERAGE, 2)])
def test_an_edit_that_would_hold_anyway_leaves_the_algorithm_alone(algorithm, factor):
    step = wrap(descend, 2, algorithm)
    state = run(step, {"params": jnp.ones(3)}, 3)
    new = step.replace(state, lambda s: optax.tree.scale(factor, s))
    assert distance(new["exchange"], state["exchange"]) == 0
    assert distance(new["each"], optax.tree.scale(factor, state["each"])) == 0


def released(*case):
    return pytest.param(*case, marks=pytest.mark.release)


ROUNDS = {"axis_name": "data", "local_steps": 2}


@pytest.mark.release
@pytest.mark.parametrize(
    "algorithm",
    [
        diloco(),
        STREAMING,
        algorithms.exact_diffusion(axis_name="data"),
        released(diloco(outer_optimizer=optax.adam(0.1))),
        released(diloco(compressor=compressors.topk(0.5))),
        released(algorithms.streaming_diloco(**ROUNDS, fragments=1, staleness=1)),
        released(algorithms.eager_diloco(**ROUNDS)),
        released(algorithms.noloco(**ROUNDS)),
        released(algorithms.scaffold(**ROUNDS)),
        released(algorithms.slowmo(0.1, **ROUNDS)),
        released(algorithms.relay_sgd(axis_name="data")),
    ],
)
def test_a_small_edit_counts_once_and_keeps_the_momentum(algorithm):
    """The moves do not depend on the weights, so an edit only shifts the run."""
    slopes = np.float32(np.sqrt(np.arange(2, 10)).reshape(2, 4) / 300)

    def climb(state, x):
        return {"params": {"w": state["params"]["w"] + slopes * x.mean()}}, ()

    step = wrap(climb, 4, algorithm, donate=False)
    for steps in 4, 5:  # between rounds, and inside one
        state = run(step, {"params": {"w": jnp.ones((2, 4))}}, steps)
        edited = step.replace(state, lambda s: jax.tree.map(lambda w: w + 1e-3, s))
        ends = [run(step, x, 9)["each"]["params"]["w"] for x in (edited, state)]
        np.testing.assert_allclose(ends[0] - ends[1], 1e-3, rtol=0.02)


def test_a_scaled_weight_holds_and_loses_momentum_by_the_size_of_the_edit():
    factors = np.float32([1, 1 - 1e-5, 0.99, 0.8, 0.5, 0, -1, 1.5, 2])
    kept = np.float32([1, 1, 1 - 1 / 99**2, 15 / 16, 0, 0, 0, 3 / 4, 0])
    step = wrap(descend, 2)
    state = run(step, {"params": jnp.ones(9)}, 4)
    old = jax.device_get(state["exchange"])
    new = step.replace(state, lambda s: {"params": factors * s["params"]})["exchange"]
    velocity = kept * np.asarray(old.outer_state[0].trace)
    np.testing.assert_allclose(new.anchor, factors * old.anchor, rtol=1e-6)
    np.testing.assert_allclose(new.outer_state[0].trace, velocity, rtol=1e-6)


def test_an_edit_after_every_step_warns_once():
    step = wrap(descend, 2)
    state = {"params": jnp.ones(3)}
    with pytest.warns(UserWarning, match="edited after 8 steps in a row") as said:
        for _ in range(20):
            state = step.replace(run(step, state, 1), lambda s: optax.tree.scale(2, s))
    assert len(said) == 1


def test_weights_may_be_put_straight_into_a_new_state():
    step = wrap(descend, 2)
    state = step.init({"params": jnp.zeros(3)}, ROWS)
    state["each"] = {"params": jnp.full((2, 3), 7.0)}
    found = run(step, state, 4)
    assert distance(found, run(step, {"params": 7 * jnp.ones(3)}, 4)) == 0


# --- static fields and names ---


def train_state(tx):
    make = needs("flax.training.train_state").TrainState.create
    return make(apply_fn=None, params={"w": jnp.zeros(2)}, tx=tx)


def apply_gradients(state, x):
    return state.apply_gradients(grads={"w": state.params["w"] - x.mean()}), ()


def test_each_state_trains_with_its_own_optimizer():
    step = wrap(apply_gradients, 2, AVERAGE, params=lambda s: s.params)
    states = {rate: train_state(optax.sgd(rate)) for rate in (0.1, 0.01)}
    for _ in range(4):
        states = {rate: run(step, state, 1) for rate, state in states.items()}
    for rate, state in states.items():
        assert distance(step.average(state).params, 4 - 4 * (1 - rate) ** 4) < 1e-6
    for rate in 0.1, 0.5:  # an equal optimizer that is built anew, and another one
        state = jax.device_get(states[0.1])
        state["each"] = state["each"].replace(tx=optax.sgd(rate))
        assert step.average(state).tx is state["each"].tx
        found = step.average(run(step, state, 1)).params
        assert distance(found, 4 - 4 * 0.9**4 * (1 - rate)) < 1e-6


def test_a_state_that_was_pickled_without_its_optimizer_trains_on():
    step = wrap(apply_gradients, 2, params=lambda s: s.params, donate=False)
    state = run(step, train_state(optax.sgd(0.1)), 3)
    copy = pickle.loads(pickle.dumps(state | {"each": state["each"].replace(tx=None)}))
    assert step.average(copy).tx is state["each"].tx
    for each in copy, step.replace(copy, lambda s: s), step.resize(copy, state):
        assert distance(run(step, each, 2), run(step, state, 2)) == 0
    step.init(train_state(optax.sgd(0.5)), ROWS)
    with pytest.raises(ValueError, match="fields of the state are None.*several"):
        step(copy, ROWS)


@pytest.mark.release
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_static_field_may_be_an_array_or_none(is_nested):
    struct = needs("flax.struct")

    class Masked(struct.PyTreeNode):
        params: jax.Array
        mask: Any = struct.field(pytree_node=False)

    def field(*mask):
        return {"w": np.float32(mask)} if is_nested else np.float32(mask)

    def train_step(state, x):
        (mask,) = jax.tree.leaves(state.mask) or [1]
        return state.replace(params=state.params + mask * x.mean()), ()

    step = wrap(train_step, 2, AVERAGE, params=lambda s: s.params, donate=False)
    state = run(step, Masked(jnp.zeros(2), field(1, 0)), 1)
    for mask, right in (field(1, 0), [8, 0]), (field(0, 1), [4, 4]), (None, [8, 4]):
        copied = state | {"each": state["each"].replace(mask=mask)}
        edited = step.replace(state, lambda s, mask=mask: s.replace(mask=mask))
        for each in copied, edited:
            assert step.average(run(step, each, 1)).params.tolist() == right


@pytest.mark.parametrize("container", [list, tuple])
def test_the_parts_of_a_state_may_be_their_leaves(container):
    step = wrap(descend, 2, donate=False)
    state = run(step, {"params": {"a": jnp.ones(2), "b": jnp.zeros(2)}}, 3)
    flat = {key: container(jax.tree.leaves(part)) for key, part in state.items()}
    assert distance(run(step, flat, 2), run(step, state, 2)) == 0


def test_replace_changes_to_an_optimizer_with_another_state():
    def change(state, tx=optax.sgd(0.1, 0.9)):  # noqa: B008
        return state.replace(tx=tx, opt_state=tx.init(state.params))

    mesh = make_mesh()
    step = wrap(apply_gradients, mesh, AVERAGE, params=lambda s: s.params, batch_axes=0)
    first = train_state(optax.sgd(0.2))
    right = run(apply_gradients, change(run(apply_gradients, first, 3)), 3)
    state = run(step, first.replace(params=put(first.params, mesh, P("fsdp"))), 3)
    with pytest.raises(ValueError, match=r"got 3 with \.opt_state.*step\.replace"):
        step(state | {"each": change(state["each"])}, ROWS)
    state = run(step, step.replace(state, change), 3)
    assert distance(step.average(state), right) < 1e-6
    assert state["each"].opt_state[0].trace["w"].sharding.spec == P("data", "fsdp")
    with pytest.raises(ValueError, match="must keep the names.*that params= selects"):
        wrap_more = wrap(descend, 2)
        state = wrap_more.init({"params": {"a": jnp.ones(2)}}, ROWS)
        wrap_more.replace(state, lambda s: {"params": s["params"] | {"b": jnp.ones(2)}})


@pytest.mark.release
def test_nnx_objects_keep_their_own_settings():
    nnx = needs("flax.nnx")

    def train_step(model, optimizer, x):
        def loss(model):
            y = model(x)
            return jnp.mean((y - 1) ** 2), jnp.mean(y == 0)

        grads, dropped = nnx.grad(loss, has_aux=True)(model)
        optimizer.update(model, grads)
        return dropped

    def stop(state):
        state[1].tx = optax.sgd(0.0)

    rngs = nnx.Rngs(0)
    model = nnx.Sequential(nnx.BatchNorm(8, rngs=rngs), nnx.Dropout(0.5, rngs=rngs))
    first = model, nnx.Optimizer(model, optax.sgd(0.1), wrt=nnx.Param)
    x = np.float32(np.arange(64).reshape(8, 8))
    step = wrap(train_step, 2, AVERAGE, params=nnx.Param, donate=False)

    def moved(before, after, kind):
        return distance(*(nnx.state(step.average(s), kind) for s in (before, after)))

    training = run(step, first, 2, x)
    evaluating = step.replace(training, lambda s: s[0].eval())
    after, dropped = step(jax.device_get(evaluating), x)
    assert not dropped.any() and moved(evaluating, after, nnx.BatchStat) == 0
    assert step(step.replace(after, lambda s: s[0].train()), x)[1].all()
    stopped = step.replace(training, stop)
    assert moved(stopped, step(stopped, x)[0], nnx.Param) == 0
    after, dropped = step(training, x)
    assert dropped.all() and moved(training, after, nnx.Param) > 0
    for _ in range(2):
        with pytest.raises(ValueError, match="NNX objects with different settings"):
            step(jax.device_get(after), x)
    step.init(first, x)
    assert step(jax.device_get(after), x)[1].all()


def test_equinox_inference_mode_is_followed():
    eqx = needs("equinox")

    def train_step(state, x, key):
        return state, state["dropout"](jnp.ones(99), key=key).min() * x.sum()

    step = wrap(train_step, 2)
    first = {"params": jnp.ones(2), "dropout": eqx.nn.Dropout(0.5)}
    state, least = step(first, ROWS, jax.random.key(0))
    assert not least.any()
    state = step.replace(state, eqx.nn.inference_mode)
    assert step(state, ROWS, jax.random.key(0))[1].all()


class Unsorted(NamedTuple):
    params: Any
    momentum: Any


def _with_flax(state, folder):
    serialization = needs("flax.serialization")
    return serialization.msgpack_restore(serialization.to_bytes(state))


def _with_orbax(state, folder):
    with needs("orbax.checkpoint").StandardCheckpointer() as files:
        files.save(folder / "state", jax.device_get(state))
        files.wait_until_finished()
        return files.restore(folder / "state")


def _reversed(state, folder):
    fields = reversed(state["each"]._asdict().items())
    return state | {"each": collections.OrderedDict(fields)}


@pytest.mark.release_except("_reversed")
@pytest.mark.parametrize("copy", [_with_flax, _with_orbax, _reversed])
def test_a_state_in_other_containers_is_matched_by_name(copy, tmp_path):
    def train_step(state, x):
        momentum = [m / 2 + x.mean().astype(m.dtype) for m in state.momentum]
        return Unsorted(optax.tree.add(state.params, momentum), momentum), ()

    leaves = [jnp.full(2, k / 7, jnp.bfloat16) for k in range(11)]  # "10" < "2"
    step = wrap(train_step, 2, params=lambda s: s.params, donate=False)
    state = run(step, Unsorted(leaves, leaves), 3)
    assert distance(run(step, copy(state, tmp_path), 2), run(step, state, 2)) == 0
    renamed = {"weights": state["each"].params, "momentum": state["each"].momentum}
    with pytest.raises(ValueError, match=r"got 22 without \.params\[0\]"):
        step.average(state | {"each": renamed})


# --- interruptions ---


@pytest.fixture
def handle_interrupts():
    before = signal.getsignal(signal.SIGINT)
    yield lambda handler: signal.signal(signal.SIGINT, handler)
    signal.signal(signal.SIGINT, before)


def press():
    signal.raise_signal(signal.SIGINT)


def time_out():
    raise KeyboardInterrupt


@pytest.mark.release_except("<lambda>-options2")
@pytest.mark.parametrize(
    ("disturb", "options"),
    [
        (press, {}),
        (press, {"not_finite": "undo"}),
        (lambda: (press(), press()), {}),
        (time_out, {}),
        (time_out, {"not_finite": "undo"}),
    ],
)
def test_after_ctrl_c_the_state_trains_on(
    disturb, options, monkeypatch, handle_interrupts
):
    handle_interrupts(signal.default_int_handler)
    step = wrap(descend, make_mesh((2, 1)), batch_axes=0, **options)
    right = run(step, {"params": jnp.ones(3)}, 5)
    state = run(step, {"params": jnp.ones(3)}, 1)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(step._watch, "report", lambda wait: disturb())
        step(state, ROWS)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert distance(run(step, state, 3), right) == 0


def test_an_own_handler_of_ctrl_c_can_save_the_state(monkeypatch, handle_interrupts):
    step = wrap(descend, 2)
    state = run(step, {"params": jnp.ones(3)}, 1)
    saved = []
    handle_interrupts(lambda *_: saved.append(jax.device_get(state)))
    monkeypatch.setattr(step._watch, "report", lambda wait: press())
    new, _ = step(state, ROWS)
    assert distance(saved, [new]) == 0


def test_a_used_state_is_refused_with_the_cure():
    step = wrap(descend, make_mesh((2, 1)), batch_axes=0)
    used = run(step, {"params": jnp.ones(3)}, 1)
    new, _ = step(used, ROWS)
    for method, *args in (
        (step, ROWS),
        (step.average,),
        (step.replace, dict),
        (step.resize, new),
    ):
        with pytest.raises(RuntimeError, match="donate=False"):
            method(used, *args)
    assert "all_reduce" in step.lower(used, ROWS).as_text()


def test_a_loop_of_workers_refuses_a_used_state_too():
    loop = Workers.devices(4).loop(lambda: jnp.ones(3), jnp.add, inputs=(ROWS,))
    used = loop.init()
    loop.step(used, ROWS)
    with pytest.raises(RuntimeError, match="donate=False"):
        loop.step(used, ROWS)


# --- inputs ---


def test_doubtful_batch_axes_are_refused():
    def train_step(state, table, t):
        return state, table[t]

    first, table, t = {"params": jnp.ones(2)}, np.arange(100.0), np.array([9, 99])
    with pytest.raises(ValueError, match="by indices.*give it None in batch_axes"):
        trains = lambda s, table, t: {"params": s["params"] + table[t].sum()}  # noqa: E731
        wrap(trains, 2)(first, table, t)
    with pytest.raises(ValueError, match=r"inputs\[0\] has 100, inputs\[1\] has 2"):
        wrap(train_step, 2)(first, table, t)
    with pytest.raises(ValueError, match=r"inputs\[0\] has 100, inputs\[1\] has 2"):
        wrap(train_step, 2, written_for="worker")(first, table, t)
    with pytest.raises(ValueError, match=r"divides no input.*\(t\)"):
        wrap(train_step, 2, batch_axes=(None,))(first, table, t=t)
    found = wrap(train_step, 2, batch_axes=(None, 0))(first, table, t)[1]
    assert found.tolist() == [[9], [99]]


def test_names_in_a_batch_warn_that_each_is_compiled():
    step = wrap(lambda state, x, name: descend(state, x), 2)
    state = step.init({"params": jnp.ones(2)}, ROWS, "a")
    with pytest.warns(UserWarning, match="compiled 8 times"):
        for name in "bcdefgh":
            step.trace(state, ROWS, name)


# --- frozen layers ---


def test_a_layer_that_is_unfrozen_and_not_exchanged_is_refused():
    def train(state, x):
        return state | {k: state[k] + x.mean() for k in state["trained"].split()}, ()

    step = local_training(
        train,
        AVERAGE,
        Workers.simulate(2, "data"),
        params=lambda s: s["head"],
        batch_axes=0,
    )
    first = {"base": jnp.zeros(3), "head": jnp.zeros(3), "trained": "head"}
    state = run(step, first, 2)
    with pytest.raises(ValueError, match=r"trains state\['base'\].*never be exchanged"):
        run(step, step.replace(state, lambda s: s | {"trained": "base head"}), 1)


@pytest.mark.release_except("module")
@pytest.mark.parametrize("by", ["filter", "module"])
def test_a_part_of_an_nnx_model_can_be_selected(by):
    nnx = needs("flax.nnx")

    def train(model, x):
        for layer in model.layers:
            layer.bias[...] += x.mean()

    head = nnx.All(nnx.Param, nnx.PathContains(1))
    params = head if by == "filter" else lambda model: model.layers[1]
    step = local_training(
        train, AVERAGE, Workers.simulate(2, "data"), params=params, batch_axes=0
    )
    model = nnx.Sequential(*(nnx.Linear(1, 1, rngs=nnx.Rngs(k)) for k in range(2)))
    layers = step(step(model, ROWS), ROWS)["each"]["layers"]
    assert layers[0]["bias"][...].tolist() == [[3], [13]]
    assert layers[1]["bias"][...].tolist() == [[8], [8]]
