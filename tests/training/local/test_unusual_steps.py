"""Steps with per-device functions, complex weights, odd trees and transfer guards."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P
from local_steps import descend, diloco, distance, draw, make_mesh, put, reference, wrap

import bagua_jax
from bagua_jax import Workers
from bagua_jax.algorithms import bytegrad

pytestmark = pytest.mark.quick

OPTIMA = np.float32([0, 1, 2, 5])


def step_with(body, mesh):
    """Return a step whose loss goes through a function of each device's rows."""
    mapped = jax.shard_map(body, mesh=mesh, in_specs=(P(), P("data")), out_specs=P())

    def train_step(state, x):
        loss, grads = jax.value_and_grad(mapped)(state["params"], x)
        return {"params": state["params"] - 0.1 * grads}, loss

    return train_step


def mean(x):
    return lax.pmean(jnp.mean(x), "data")


def layers(w, x):
    return lax.scan(lambda h, _: (jnp.tanh(h @ w), None), x, length=2)[0]


def picked(w, x, rows=lambda i: i, column=None):
    labels = x.argmax(1) if column is None else column
    return mean(jnp.sin((x @ w)[rows(jnp.arange(len(x))), labels]) * x[:, 0])


BODIES = {
    "rows": lambda w, x: mean(jax.nn.softmax(layers(w, x)) ** 2),
    "reshaped": lambda w, x: mean(jnp.sin((x @ w).reshape(-1, 4).T)),
    "global statistics": lambda w, x: mean((x @ w - mean(x)) ** 2),
    "labels": picked,
    "labels of the next row": lambda w, x: picked(w, x, lambda i: (i + 1) % len(i)),
    "mixup": lambda w, x: mean(((x + jnp.roll(x, 1, 0)) @ w) ** 2),
    "local statistics": lambda w, x: mean(((x - x.mean(0)[None]) @ w + x) ** 2),
    "local negatives": lambda w, x: mean(jnp.sin(x @ w @ x.T)),
    "local mask": lambda w, x: mean(jnp.sum(x @ w) / jnp.sum(x > -1)),
    "experts": lambda w, x: mean(jnp.sin(x[jnp.argsort(x[:, 0])] @ w).cumsum(0)),
}


@pytest.mark.release_except("labels-1", "local negatives-4")
@pytest.mark.parametrize("rows", [1, 3, 4])  # with 4, the batch has the weights' shape
@pytest.mark.parametrize("name", BODIES)
def test_a_workers_own_shard_may_do_anything_with_its_rows(name, rows):
    mesh = make_mesh((2,), ("data",))
    plain = jax.jit(step_with(BODIES[name], mesh))
    first, x = {"params": draw(8, 8) / 3}, draw(2 * rows, 8)
    state, _ = wrap(plain, mesh, batch_axes=0)(first, x)
    copies = np.concatenate([own for own in np.split(x, 2) for _ in range(2)])
    assert distance(state["each"], reference(plain, first, [copies], 2)) < 1e-5


@pytest.mark.parametrize("rows", [1, 4])
def test_rows_of_other_shards_are_refused(rows):
    def negatives(w, x):
        return mean(jnp.sin(x @ w @ lax.all_gather(x, "data", tiled=True).T))

    mesh = make_mesh((2,), ("data",))
    step = wrap(step_with(negatives, mesh), mesh, batch_axes=0)
    with pytest.raises(ValueError, match=r"all_gather at .*test_unusual_steps.py:\d+"):
        step.init({"params": draw(8, 8)}, draw(2 * rows, 8))


def test_sharded_weights_with_the_shape_of_the_batch_have_no_rows():
    mesh = make_mesh((2,), ("data",))

    @functools.partial(jax.shard_map, mesh=mesh, in_specs=P("data"), out_specs=P())
    def loss(w, x):
        return mean(x @ lax.all_gather(w - w.mean(0)[None], "data", tiled=True))

    step = wrap(lambda s, x: (s, loss(s["params"], x)), mesh, batch_axes=0)
    first, x = {"params": draw(8, 8)}, draw(16, 8)
    assert distance(step(first, x)[1].mean(), loss(first["params"], x)) < 1e-6


def test_on_an_axis_of_their_own_the_workers_keep_the_plain_shards():
    mesh, x, w = make_mesh((2, 1), ("workers", "data")), draw(8, 8), draw(8, 8) / 3
    workers = Workers.on(mesh, "workers")
    plain = step_with(BODIES["mixup"], mesh)
    step = wrap(plain, workers, diloco(2, "workers"), written_for="worker")
    _, losses = step({"params": w}, put(x, mesh, P(("workers", "data"))))
    own = x.reshape(2, 4, 8)
    assert distance(losses, (((own + np.roll(own, 1, 1)) @ w) ** 2).mean((1, 2))) < 1e-5


@pytest.mark.release_except("background")
@pytest.mark.parametrize("where", ["simulated", "sharded", "background"])
def test_complex_weights_are_exchanged_as_their_two_parts(where):
    def train(first, x):
        mesh = make_mesh((2, 2 if where == "sharded" else 1))
        options = {"batch_axes": 0, "background": where == "background"}
        step = wrap(descend, 2 if where == "simulated" else mesh, **options)
        first = put(first, mesh, P("fsdp")) if where == "sharded" else first
        state = {"params": {"w": first, "bias": np.float32(1)}}
        train_step = lambda state, _: step(state, x)[0]  # noqa: E731
        return step, functools.reduce(train_step, range(3), state)

    def descend(state, x):
        w, bias = state["params"]["w"], state["params"]["bias"]
        return {"params": {"w": (w + x.mean()) / 2, "bias": bias + 1}}, 0.0

    first, x = np.complex64(draw(6) + 1j * draw(6, seed=1)), np.complex64([1j, 3 + 2j])
    step, state = train(first, x)
    move = first - (first / 4 + 0.75 * x.mean())
    right = (first - 0.7 * 1.9 * move + x[:, None]) / 2
    assert np.abs(state["each"]["params"]["w"] - right).max() < 1e-5
    found = step.average(state)
    assert np.abs(found["params"]["w"] - right.mean(0)).max() < 1e-5
    four = wrap(descend, 4)
    resized = four.resize(state, four.init(jax.device_get(found), np.tile(x, 2)))
    assert np.abs(resized["each"]["params"]["w"][3] - right.mean(0)).max() < 1e-5


def test_complex_weights_that_are_left_out_are_refused():
    def train_step(state, x):
        grads = jax.grad(lambda s: abs(s["params"] + s["phase"] - x).mean())(state)
        return jax.tree.map(lambda w, g: w - g.conj(), state, grads)

    state = {"params": np.float32(0), "phase": np.complex64(1j)}
    with pytest.raises(ValueError, match=r"trains state\['phase'\], which"):
        wrap(train_step, 4).init(state, OPTIMA)


@jax.tree_util.register_pytree_node_class
class Named:
    """An array with names, as in penzai; ``==`` works on its elements."""

    def __init__(self, data):
        self.data = data

    def tree_flatten(self):
        return (self.data,), None

    @classmethod
    def tree_unflatten(cls, _, leaves):
        return cls(*leaves)

    def __eq__(self, other):
        raise TypeError("== needs arrays")

    __hash__ = None


@pytest.mark.release
def test_the_nodes_of_a_state_are_never_compared():
    algorithm = diloco(1, outer_learning_rate=1.0, outer_momentum=0.0)
    four, two = (wrap(descend, n, algorithm) for n in (4, 2))
    first = {"params": Named(jnp.zeros(3))}
    state = four.replace(four(first, OPTIMA)[0], lambda s: s)
    state = two.resize(state, two.init(first, OPTIMA))
    assert distance(two.average(state), 1) < 1e-6
    exchange = bytegrad(axis_name="data", error_feedback="both")
    state = bagua_jax.exchange_state(exchange, four.workers, first)
    loss_fn = lambda p, x: jnp.mean(p["params"].data[None] * x[:, None])  # noqa: E731
    take = bagua_jax.grad(loss_fn, four.workers, exchange=exchange, state=state)
    assert distance(jax.jit(take)(first, OPTIMA)[0], 2 / 3) < 1e-5


@pytest.mark.release_except("options0")
@pytest.mark.parametrize("options", [{"not_finite": "report"}, {"background": True}])
def test_a_transfer_guard_of_the_process_stops_no_step(options):
    mesh = make_mesh((2,), ("data",))
    state, x = {"params": put(draw(3), mesh, P())}, put(OPTIMA, mesh, P("data"))
    algorithm = diloco(2, outer_learning_rate=1.0, outer_momentum=0.0)
    jax.config.update("jax_transfer_guard", "disallow")
    try:
        step = wrap(descend, mesh, algorithm, **options)
        for _ in range(4):
            state, _ = step(state, x)
        state = step.resize(step.replace(state, lambda s: s), step.abstract())
        found = step.average(state)
    finally:
        jax.config.update("jax_transfer_guard", None)
    assert distance(found, 2 + (draw(3) - 2) / 16) < 1e-6
