"""Test the errors and warnings of ``local_training``, and follow their cures."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from local_steps import ROWS, descend, diloco, distance, draw, make_mesh, put, wrap

from bagua_jax import Workers, algorithms, compare, local_training

pytestmark = pytest.mark.quick

FIRST, X = {"params": jnp.ones(8)}, draw(12, 5, 8)
HIERARCHY = Workers.on(make_mesh(), ROWS[0], joined=None)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"batch_axes": None}, "no input is sharded over 'data'"),
        ({"batch_axes": 1}, r"cannot share dimension 1 of inputs\[0\]"),
        ({"batch_axes": 5}, "cannot share dimension 5"),
        ({"batch_axes": (0, None)}, "for each of the 1 positional inputs"),
        ({"params": lambda s: 2 * s["params"]}, "not a leaf of the state"),
        ({"noise": "some"}, "noise"),
        ({"train_step": lambda s, x: x.sum()}, "must return the new state"),
        ({"train_step": lambda s, x: {"params": x[0]}}, "structure and shapes"),
        ({"train_step": lambda s, x: optax.tree.cast(s, int)}, "must keep the dtype"),
        ({"algorithm": algorithms.bytegrad(axis_name="data")}, "exchange=algorithm"),
        (
            {"algorithm": algorithms.des_loc(0.1, axis_name="data", local_steps=2)},
            "is an optimizer",
        ),
        ({"algorithm": optax.chain(optax.sgd(0.1), diloco())}, "algorithm alone"),
        ({"algorithm": optax.identity()}, "must communicate over 'data'"),
    ],
)
def test_mistakes_are_refused(options, words):
    with pytest.raises(ValueError, match=f"local_training: .*{words}"):
        wrap(**{"train_step": descend, "where": 2} | options)(FIRST, X)


@pytest.mark.parametrize("name", ["train_step", "algorithm", "workers", "params"])
def test_arguments_of_the_wrong_type_are_refused(name):
    arguments = {"train_step": descend, "algorithm": diloco(), "params": dict.values}
    with pytest.raises(TypeError, match=f"local_training: {name} must be"):
        local_training(**arguments | {"workers": Workers.simulate(2), name: None})


def test_an_algorithm_must_not_average_the_shards_of_a_worker():
    first = put(FIRST, HIERARCHY.mesh, P("fsdp"))
    with pytest.raises(ValueError, match="must communicate over 'data'"):
        wrap(descend, HIERARCHY.mesh, diloco(axis_name="fsdp"), batch_axes=0)(first, X)
    with pytest.raises(ValueError, match="Give it axis_name='data'"):
        wrap(descend, HIERARCHY, diloco(axis_name=ROWS[0]), batch_axes=0)(first, X)
    with pytest.raises(ValueError, match="must communicate over 'data' only"):
        wrap(descend, HIERARCHY.mesh, diloco(axis_name=ROWS[0]), batch_axes=0)(first, X)
    wrap(descend, HIERARCHY, diloco(axis_name="data"), batch_axes=0)(first, X)


def test_devices_that_would_send_the_same_replica_are_told_to_share_it():
    first = {"params": jax.ShapeDtypeStruct((2**20,), jnp.float32)}
    with pytest.warns(UserWarning, match=r"2.0 times.*axis_name=\('data', 'fsdp'\)"):
        wrap(descend, HIERARCHY.mesh, batch_axes=0).init(first, X)
    wrap(descend, HIERARCHY, diloco(axis_name=ROWS[0]), batch_axes=0).init(first, X)


def test_calls_in_the_wrong_order_or_place_are_refused():
    state, step = wrap(descend, 2).init(FIRST, X), wrap(descend, 2)
    with pytest.raises(ValueError, match=r"Call step.init\(ordinary_state"):
        step(state, X)
    with pytest.raises(ValueError, match="cannot be called inside jax.jit"):
        jax.jit(step)(FIRST, X)
    assert step.average(FIRST) is FIRST  # such as for an evaluation at step 0
    step.init(jax.eval_shape(lambda: FIRST), X)
    loss, state = step(state, X)  # the wrong order
    with pytest.raises(TypeError, match="in the order of your own step"):
        step(state, X)
    with pytest.raises(TypeError, match="average: the state must be that of all"):
        step.average(FIRST)  # it is not trained


@pytest.mark.parametrize(
    ("train_step", "words"),
    [
        (lambda s, x: (s, x.reshape(12, 40)), r"\(12, 5, 8\) -> \(6, 5, 8\)"),
        (lambda s, x: (s, jax.lax.pmean(x, "data")), "Remove the collectives"),
        (jax.pmap(descend), "Pass the function inside"),
    ],
)
def test_errors_of_the_step_get_a_note(train_step, words):
    with pytest.raises((TypeError, NameError, ValueError), match=words):
        wrap(train_step, 2, written_for="worker" if "->" in words else None)(FIRST, X)


# --- values that are not finite ---

ADAM = optax.adam(0.1)


def adam_step(state, x):
    update, opt = ADAM.update(state["params"] - x.mean(), state["opt"])
    new = {
        "params": state["params"] + update,
        "opt": opt,
        "seen": state["seen"] + x.mean(),
    }
    return state | new | {"unset": jnp.where(x.mean() == 1, jnp.nan, 0)}, x.sum()


@pytest.mark.release_except("3")
@pytest.mark.parametrize("where", [3, (3, 2)])
def test_a_workers_nan_is_reported_and_reaches_nobody(where):
    where = where if where == 3 else make_mesh(where)
    step = wrap(adam_step, where, batch_axes=0, not_finite="undo")
    first = FIRST | {"opt": ADAM.init(FIRST["params"]), "seen": 0.0, "unset": 0.0}
    state, _ = step(first, np.float32([1, 2, 3]))
    assert np.isnan(state["each"]["unset"][0])  # a NaN on purpose stays
    state, _ = step(state, np.float32([4, 5, 6]))
    before = jax.device_get(state["each"])
    with pytest.warns(RuntimeWarning, match="in call 3, worker 1 computed parameters"):
        state, loss = step(state, np.float32([4, np.nan, 6]))
        step.average(state)
    assert np.isnan(loss).tolist() == [False, True, False]
    for name in ("params", "seen"):
        changed = np.reshape(state["each"][name] != before[name], (3, -1)).all(1)
        assert changed.tolist() == [True, False, True]
    for _ in range(3):  # through two exchanges; the worker takes part again
        before = jax.device_get(state["each"]["opt"][0].mu)
        state, _ = step(state, np.float32([4, 5, 6]))
    assert np.all(state["each"]["opt"][0].mu != before)
    assert np.isfinite(distance(step.average(state)["params"], 0))


def test_a_worker_that_always_fails_is_reported_less_and_less_often():
    step, state = wrap(descend, 2, not_finite="undo"), FIRST
    with pytest.warns(RuntimeWarning, match="worker 0") as said:
        for _ in range(9):
            state, _ = step(state, np.float32([np.inf, 3]))
        mean = step.average(state)
    assert len(said) == 4 and np.all(mean["params"] > 2)


def test_a_loop_that_drops_the_workers_state_is_refused():
    step = wrap(descend, 2)
    for _ in range(2):
        with pytest.raises(ValueError, match="Pass on the state that the step returns"):
            for _ in range(9):
                step(dict(FIRST), X)
    for _ in range(7):  # a warm-up
        step(FIRST, X)
    state = FIRST
    for _ in range(9):
        state, _ = step(state, X)
    assert distance(step.average(state), FIRST) > 0


def test_a_step_of_nnx_is_refused_even_if_the_loop_keeps_its_results():
    nnx = pytest.importorskip("flax.nnx")

    def train_step(model, x):
        model.bias[...] += x.mean()
        return x.mean()

    model, losses = nnx.Linear(1, 1, rngs=nnx.Rngs(0)), []
    step = wrap(train_step, 2, params=nnx.Param)
    with pytest.raises(ValueError, match="new states were dropped"):
        for _ in range(9):
            losses.append(step(model, X))


@pytest.mark.release
def test_many_calls_from_ordinary_states_are_accepted_if_nothing_is_lost():
    step, state = wrap(descend, 2, donate=False), FIRST
    kept = [step(FIRST, X) for _ in range(9)]
    for _ in range(5):
        state = step.average(step(state, X)[0])
        step(step(FIRST, X)[0], X)
    started = step.init(FIRST, X)
    for _ in range(5):  # as for timing
        assert distance(step(started, X), kept[0]) == 0
    step = wrap(descend, 2, algorithms.local_sgd(axis_name="data", local_steps=1))
    for _ in range(2):
        assert compare(descend, step, {"params": 1.0}, X).startswith("equal")


def test_a_result_with_two_parts_like_the_state_is_refused():
    with pytest.raises(ValueError, match="but 2 are.*structure of its own"):
        wrap(lambda w, x: (x[0, 0], w - x[0, 0]), 2, params=lambda w: w)(np.ones(8), X)
    with pytest.raises(ValueError, match="but 2 are"):
        step = wrap(lambda w, v, x: (x[0, 0], w, v), 2, params=lambda s: s[0])
        step((np.ones(8), np.ones(8)), X)
    step = wrap(
        lambda s, x: (x[0, 0], {"params": s["params"] - x[0, 0]}),
        2,
        written_for="worker",
    )
    assert distance(step(FIRST, X)[1]["each"], 1 - X[::6, 0]) == 0


def test_a_state_in_several_arguments_is_told_how_to_arrive():
    tx, w = optax.sgd(1.0, momentum=0.9), jnp.zeros(8)

    def train_step(w, opt_state, x, scale=1.0):
        updates, opt_state = tx.update(scale * (w - x[0, 0]), opt_state)
        return w + updates, opt_state, x.mean()

    for axes in 0, (None, 0):  # the momentum is divided, or taken for a second state
        with pytest.raises(Exception, match=r"step\(\(params, opt_state\), batch"):
            wrap(train_step, 2, params=lambda w: w, batch_axes=axes)(w, tx.init(w), X)
    step = wrap(train_step, 2, params=lambda s: s[0], written_for="worker")
    state = w, tx.init(w)
    with pytest.raises(Exception, match="pass its optional inputs by name"):
        step(state, X, 0.5)
    assert distance(step(state, X, scale=0.5)[0]["each"][0], X[::6, 0] / 2) == 0


def test_one_batch_axis_for_all_inputs_leaves_a_raw_key_whole():
    step = wrap(lambda s, x, key: (s, jax.random.normal(key)), 2)
    assert step(FIRST, X, jax.random.PRNGKey(0))[1].shape == (2,)
