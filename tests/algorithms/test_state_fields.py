"""A method has the same numbers as a dict, a named tuple, and with renamed fields."""

import collections
import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax.core import FrozenDict

import bagua_jax
from bagua_jax import Workers
from bagua_jax._internal.local_steps import Briefing, ClientFacts
from bagua_jax.algorithms import weights

AXIS = "workers"
SIZE = 4100
LOCAL_STEPS = 4
SERVER_RATE = 1.5


@dataclasses.dataclass(frozen=True)
class Form:
    """How a state is written; without a counter, ``client`` counts the steps."""

    container: str
    copy: str
    counter: str | None
    has_client: bool = True

    @functools.cached_property
    def kind(self):
        names = [name for name in (self.counter, self.copy) if name]
        if self.container == "named":
            return collections.namedtuple("State", names)
        if self.container == "dataclass":
            kind = dataclasses.make_dataclass("State", names)
            return jax.tree_util.register_dataclass(kind)
        return {"dict": dict, "frozen": FrozenDict}[self.container]

    def make(self, count, copy):
        counted = {self.counter: count} if self.counter else {}
        return self.kind(**counted, **{self.copy: copy})

    def read(self, state):
        if isinstance(state, dict | FrozenDict):
            return state.get(self.counter), state[self.copy]
        return getattr(state, str(self.counter), None), getattr(state, self.copy)


IN_CI = Form("dict", "x", None), Form("named", "count", "anchor", has_client=False)
FORMS = [
    *IN_CI,
    Form("named", "anchor", "count"),
    Form("named", "x", None),
    Form("dict", "anchor", "count"),
    Form("dict", "x", "t", has_client=False),
    Form("dataclass", "x", "t"),
    Form("frozen", "x", "t"),
]
every_form = pytest.mark.parametrize(
    "form",
    [pytest.param(x, marks=[pytest.mark.release] * (x not in IN_CI)) for x in FORMS],
    ids=str,
)


def server_step(form, warmup_steps=0):
    """After each round, move the server's model by a multiple of the mean change."""

    def init(params):
        return form.make(jnp.int32(0), weights.worker_copy(params, AXIS))

    def exchange(y, x):
        x = x + SERVER_RATE * jax.lax.pmean(y - x, AXIS)
        return x, x

    def with_client(y, state, plan, client):
        count, x = form.read(state)
        client.record(position=client.position)
        y, x = client.at_end(exchange, y, x)
        return y, form.make(count, x)

    def counting(y, state, plan):
        count, x = form.read(state)
        y, x = weights.every_h_steps(exchange, count, LOCAL_STEPS, y, x)
        return y, form.make(count + 1, x)

    return weights.transform(
        "server_step",
        init,
        with_client if form.has_client else counting,
        AXIS,
        warmup_steps=warmup_steps,
        local_steps=LOCAL_STEPS,
        counter=form.counter,
        model_copy=form.copy,
    )


def mean_model(rate, steps, warmup_steps=0, start=1.0):
    """Follow the workers' mean in Python; their targets have the mean 2."""
    x = y = start
    for t in range(1 - warmup_steps, 1 - warmup_steps + steps):
        y -= rate * (y - 2)
        if t <= 0:
            x = y
        elif t % LOCAL_STEPS == 0:
            x = y = x + SERVER_RATE * (y - x)
    return y


def targets(n):
    return np.float32(2 + (np.arange(n) - (n - 1) / 2) / 4)


def train(algorithm, workers, rate, steps, dtype="float32"):
    """Load weights of 1 after ``init``, and return their mean after training."""
    tx = optax.chain(optax.sgd(rate), algorithm)

    def worker(target):
        def step(carry, _):
            x, state = carry
            updates, state = tx.update(x - target.astype(dtype), state, x)
            return (optax.apply_updates(x, updates), state), None

        x = bagua_jax.worker_local(jnp.ones(SIZE, dtype), AXIS)
        return jax.lax.scan(step, (x, tx.init(0 * x)), length=steps)[0][0]

    models = workers.spmd(worker, in_specs=workers.spec)(targets(workers.num_workers))
    return np.float64(models).mean()


@every_form
def test_late_loading_and_a_warmup(form):
    mean = train(server_step(form, warmup_steps=5), Workers.devices(3), 0.1, 14)
    assert mean == pytest.approx(mean_model(0.1, 14, warmup_steps=5), abs=1e-5)


@every_form
def test_small_updates_add_up_in_bfloat16(form):
    mean = train(server_step(form), Workers.simulate(2), 0.002, 400, "bfloat16")
    assert mean == pytest.approx(mean_model(0.002, 400), abs=0.01)


@every_form
def test_an_edit_and_a_resize(form):
    def local_step(n):
        return bagua_jax.local_training(
            lambda s, target: {"w": s["w"] - 0.1 * (s["w"] - target.mean())},
            server_step(form),
            Workers.simulate(n),
            params=lambda s: s["w"],
            batch_axes=0,
        )

    eight, three = local_step(8), local_step(3)
    state = first = {"w": jnp.ones(SIZE)}
    for _ in range(LOCAL_STEPS):
        state = eight(state, targets(8))
    state = eight(eight.replace(state, lambda s: {"w": s["w"] / 2}), targets(8))
    state = three.resize(state, three.init(first, targets(3)))
    for _ in range(LOCAL_STEPS):
        state = three(state, targets(3))
    right = mean_model(0.1, LOCAL_STEPS + 1, start=mean_model(0.1, LOCAL_STEPS) / 2)
    np.testing.assert_allclose(three.average(state)["w"], right, atol=1e-5)


def test_a_plain_tuple_learns_in_bfloat16():
    def step(x, state, plan):
        return weights.average(x, plan, AXIS), (state[0] + 1,)

    tx = weights.transform("mean", lambda _: (jnp.int32(0),), step, AXIS)
    mean = train(tx, Workers.simulate(2), 0.002, 400, "bfloat16")
    assert mean == pytest.approx(2 - 0.998**400, abs=0.01)


def test_a_step_on_a_dict_gets_parameters_in_their_own_dtype():
    def init(x):
        return {"count": jnp.int32(1), "anchor": weights.worker_copy(x, AXIS), "old": x}

    def step(updates, state, params, plan):
        return weights.adapt(params, updates, AXIS), state | {"old": params}

    tx = weights.transform_updates("alone", init, step, AXIS, model_copy="anchor")
    assert train(tx, Workers.simulate(1), 0.5, 2, "bfloat16") == 1.75


def test_a_warmup_sets_each_of_several_copies_in_its_dtype():
    def init(x):
        return {"count": 0, "copies": (x, x.astype("bfloat16"))}

    tx = weights.transform(
        "own", init, lambda x, s, _: (x, s), AXIS, warmup_steps=1, model_copy="copies"
    )
    step = jax.vmap(lambda x: tx.update(x, tx.init(0 * x), 0 * x)[1], axis_name=AXIS)
    wide, narrow = jax.jit(step)(targets(2))["copies"]
    assert (wide.tolist(), narrow.tolist(), narrow.dtype) == (
        [2, 2],
        [2, 2],
        "bfloat16",
    )


def test_a_step_records_numbers_after_its_warmup():
    tx = server_step(IN_CI[0], warmup_steps=2)

    def step(state, x):
        facts = ClientFacts(0, 1, None, {"position": jnp.float32(np.nan)})
        briefing = Briefing(facts=facts)
        return tx.update(x, state, x, briefing=briefing)[1], briefing.numbers

    steps = jax.vmap(lambda x: jax.lax.scan(step, tx.init(x[0]), x)[1], axis_name=AXIS)
    recorded = jax.jit(steps)(jnp.ones((2, 4)))["position"][0]
    np.testing.assert_array_equal(recorded, [np.nan, np.nan, 0, 1])


def test_a_warmup_without_a_counter_is_refused():
    tx = weights.transform("own", lambda _: (), lambda *x: x[:2], AXIS, warmup_steps=1)
    with pytest.raises(ValueError, match="own: warmup_steps needs a field count"):
        train(tx, Workers.simulate(2), 0.1, 1)


def test_a_state_without_any_counter_is_refused_in_bfloat16():
    tx = weights.transform("alone", lambda _: {}, lambda x, s, _: (x, s), AXIS)
    with pytest.raises(ValueError, match="a dict, has no step counter"):
        train(tx, Workers.simulate(2), 0.002, 1, "bfloat16")
