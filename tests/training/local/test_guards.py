"""Test the errors and warnings of ``local_training``, and follow their cures."""

import functools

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
        wrap(train_step, 2)(FIRST, X)


# --- a batch size that is built in ---


def _accumulated(size, w, x):
    return jax.lax.scan(lambda c, row: (c + jnp.sum(row @ w), None), 0.0, x)[0] / size


BUILT_IN = {
    "rows": lambda size, w, x: jnp.sum(x @ w) / size,
    "tokens": lambda size, w, x: jnp.sum((x @ w) ** 2) / (5 * size),
    "factor": lambda size, w, x: jax.jit(lambda y: y.sum() * (1 / size))(x @ w),
    "gradient": lambda size, w, x: (x[:, 0].T @ x[:, 1] / size @ w).sum(),
    "accumulated": _accumulated,
    "reshape": lambda size, w, x: jnp.mean(
        (x * w[None, None]).reshape(size, -1).max(1)
    ),
}


def _step_of(loss):
    return lambda state, x: (state, jax.value_and_grad(loss)(state["params"], x))


@pytest.mark.release_except("rows")
@pytest.mark.parametrize("name", BUILT_IN)
def test_a_built_in_global_batch_size_is_refused_by_its_line(name):
    wrong, right = (
        wrap(_step_of(functools.partial(BUILT_IN[name], k)), 2) for k in (12, 6)
    )
    for _ in range(2):
        with pytest.raises(ValueError, match=r"test_guards.py:\d+.* (12|60), a const"):
            wrong(FIRST, X)
    right.init(FIRST, X)


def test_a_built_in_size_is_refused_if_only_its_gradient_is_used():
    size = jnp.asarray(12.0)

    def train_step(state, x):
        return {"params": jax.grad(lambda w: (x @ w).sum() / size)(state["params"])}

    with pytest.raises(ValueError, match="divides a sum by 12"):
        wrap(train_step, 2)(FIRST, X)


@pytest.mark.release_except("<lambda>6")
@pytest.mark.parametrize(
    "loss",
    [
        lambda w, x: jnp.mean(x @ w),
        lambda w, x: jnp.sum(x @ w) / (2 * len(x)),
        lambda w, x: jnp.mean(jnp.mean(x @ jnp.tile(w[:, None], 12), -1) ** 2),
        lambda w, x: jnp.mean(x @ w / 12),
        lambda w, x: jnp.sum(w - (1 / 12) * jax.grad(lambda w: jnp.mean(x @ w))(w)),
        lambda w, x: w[0] - (1 / 12) * jax.grad(lambda b: jnp.mean((x - b) ** 2))(w[0]),
        lambda w, x: jnp.mean(jnp.tile(w, 3).reshape(12, 2)) * x.sum(),
        lambda w, x: jnp.mean(jnp.concatenate([x, x]).reshape(-1, 40)) * w.sum(),
        lambda w, x: 2 * jnp.sum(x @ w) / 12,  # corrected for two workers
        lambda w, x: jnp.sum(x @ w) / 12 * 2,
        lambda w, x: (jnp.sum(x @ w) / 12) / (jnp.sum(x**2) / 12),
        lambda w, x: jnp.sum(x @ w) * (1 / len(x)) / 12,
        lambda w, x: jnp.sum(x @ w) / (6 * 4),  # own rows, and four accumulated steps
    ],
)
def test_other_uses_of_the_same_number_are_accepted(loss):
    assert wrap(_step_of(loss), 2).init(FIRST, X)["each"]["params"].shape == (2, 8)


# --- values that are not finite ---

ADAM = optax.adam(0.1)


def adam_step(state, x):
    update, opt = ADAM.update(state["params"] - x[0], state["opt"])
    new = {
        "params": state["params"] + update,
        "opt": opt,
        "seen": state["seen"] + x.sum(),
    }
    return state | new | {"unset": jnp.where(x.sum() == 1, jnp.nan, 0)}, x.sum()


@pytest.mark.release_except("3")
@pytest.mark.parametrize("where", [3, (3, 2)])
def test_a_workers_nan_is_reported_and_reaches_nobody(where):
    step = wrap(adam_step, where if where == 3 else make_mesh(where), batch_axes=0)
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
    step, state = wrap(descend, 2), FIRST
    with pytest.warns(RuntimeWarning, match="worker 0") as said:
        for _ in range(9):
            state, _ = step(state, np.float32([np.inf, 3]))
        mean = step.average(state)
    assert len(said) == 4 and np.all(mean["params"] > 2)


def test_a_loop_that_drops_the_workers_state_is_refused():
    step = wrap(descend, 2)
    for _ in range(3):  # a warm-up
        step(FIRST, X)
    for _ in range(2):
        with pytest.raises(ValueError, match="pass on the state that the step returns"):
            step(dict(FIRST), X)
    assert step(step.init(FIRST, X), X)[1].shape == (2,)


def test_a_step_of_nnx_is_refused_even_if_the_loop_keeps_its_results():
    nnx = pytest.importorskip("flax.nnx")

    def train_step(model, x):
        model.bias[...] += x.mean()
        return x.mean()

    model, losses = nnx.Linear(1, 1, rngs=nnx.Rngs(0)), []
    step = wrap(train_step, 2, params=nnx.Param)
    with pytest.raises(ValueError, match="new states were dropped"):
        for _ in range(4):
            losses.append(step(model, X))


def test_many_calls_from_ordinary_states_are_accepted_if_nothing_is_lost():
    step, state = wrap(descend, 2, donate=False), FIRST
    kept = [step(FIRST, X) for _ in range(5)]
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
    step = wrap(lambda s, x: (x[0, 0], {"params": s["params"] - x[0, 0]}), 2)
    assert distance(step(FIRST, X)[1]["each"], 1 - X[::6, 0]) == 0


def test_a_state_in_several_arguments_is_told_how_to_arrive():
    tx, w = optax.sgd(1.0, momentum=0.9), jnp.zeros(8)

    def train_step(w, opt_state, x, scale=1.0):
        updates, opt_state = tx.update(scale * (w - x[0, 0]), opt_state)
        return w + updates, opt_state, x.mean()

    for axes in 0, (None, 0):  # the momentum is divided, or taken for a second state
        with pytest.raises(Exception, match=r"step\(\(params, opt_state\), batch"):
            wrap(train_step, 2, params=lambda w: w, batch_axes=axes)(w, tx.init(w), X)
    step, state = wrap(train_step, 2, params=lambda s: s[0]), (w, tx.init(w))
    with pytest.raises(Exception, match="pass its optional inputs by name"):
        step(state, X, 0.5)
    assert distance(step(state, X, scale=0.5)[0]["each"][0], X[::6, 0] / 2) == 0


def test_one_batch_axis_for_all_inputs_leaves_a_raw_key_whole():
    step = wrap(lambda s, x, key: (s, jax.random.normal(key)), 2)
    assert step(FIRST, X, jax.random.PRNGKey(0))[1].shape == (2,)
