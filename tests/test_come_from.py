"""Trace each line that docs/other_systems.md offers for another library's line."""

import re
from pathlib import Path

import jax
import jax.numpy as jnp
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import algorithms, compressors

pytestmark = pytest.mark.quick

TABLES = (Path(__file__).parents[1] / "docs" / "other_systems.md").read_text("utf-8")
ROWS = re.findall(r"^\| [^|]*`[^|]*\| `([^|]*)` \|", TABLES, re.MULTILINE)
NEED_MODELS = re.findall(r"\| `([^|]*)` \| needs \[`Models`\]", TABLES)
OPTIMIZER = optax.adamw(3e-4)


def loss_fn(params, x):
    for w in params.values():
        x = jnp.tanh(x @ w)
    return jnp.mean(x**2)


def step(state, x, grad_fn=jax.value_and_grad(loss_fn), tx=OPTIMIZER):  # noqa: B008
    params, opt_state = state
    loss, grads = grad_fn(params, x)[:2]
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), loss


def lines_of(start: str) -> list[str]:
    return [line for line in dict.fromkeys(ROWS) if line.startswith(start)]


@pytest.fixture(scope="module")
def mesh():
    return jax.make_mesh((8,), ("data",), (AxisType.Auto,))


@pytest.fixture(scope="module")
def workers(mesh):
    return bagua_jax.Workers.on(mesh, "data")


@pytest.fixture(scope="module")
def params(mesh):
    layers = {name: jnp.ones((16, 16)) for name in "abcd"}
    return jax.device_put(layers, NamedSharding(mesh, P()))


@pytest.fixture(scope="module")
def x(mesh):
    return jax.device_put(jnp.ones((64, 16)), NamedSharding(mesh, P("data")))


def evaluate(line: str, workers):
    names = {
        **compressors.REGISTRY,
        **{name: entry.factory for name, entry in algorithms.REGISTRY.items()},
        "exchanged": bagua_jax.exchanged,
        "local_training": bagua_jax.local_training,
        "spread": bagua_jax.spread,
        "add_up": jax.value_and_grad(loss_fn),
        "optax": optax,
        "optimizer": OPTIMIZER,
        "params": lambda state: state[0],
        "scale": 1.0,
        "step": lambda state, x: step(state, x),
        "workers": workers,
    }
    return eval(line, names)


def shapes(tree):
    return [leaf.shape for leaf in jax.tree.leaves(tree)]


def test_every_table_row_has_a_line_that_a_test_below_traces():
    tables = re.findall(r"^\| [^|]*`", TABLES, re.MULTILINE)
    assert len(ROWS) == len(tables) > 20
    starts = "exchange=", "exchanged(", "local_training(", "spread("
    assert [line for line in ROWS if not line.startswith(starts)] == []


@pytest.mark.release_except("exchange=powersgd*")
@pytest.mark.parametrize("line", lines_of("exchange"))
def test_an_exchange_returns_ordinary_gradients(line, workers, params, x):
    if line.startswith("exchanged("):
        grad_fn = evaluate(line, workers)
    else:
        named = evaluate(f"dict({line})", workers)
        if "powersgd" in line:  # the only line for which the page asks for a state
            state = bagua_jax.exchange_state(named["exchange"], workers, params)
            named["state"] = state
        grad_fn = bagua_jax.value_and_grad(loss_fn, workers, **named)
    assert shapes(jax.eval_shape(grad_fn, params, x)[1]) == shapes(params)


@pytest.mark.release_except("line10")
@pytest.mark.parametrize("line", lines_of("local_training("))
def test_local_training_returns_a_loss_for_each_worker(line, params, x):
    # Four of the eight devices: background=True needs the others.
    half = jax.make_mesh((4,), ("data",), (AxisType.Auto,), devices=jax.devices()[:4])
    if "periods=" in line:  # its groups have up to eight workers
        half = x.sharding.mesh
    wrapped = evaluate(line, bagua_jax.Workers.on(half, "data"))
    state = jax.device_put((params, OPTIMIZER.init(params)), NamedSharding(half, P()))
    x = jax.device_put(x, NamedSharding(half, P("data")))
    traced = wrapped.trace(wrapped.init(state, x), x)
    assert (half.size,) in [out.shape for out in jax.tree.leaves(traced.out_info)]


@pytest.mark.release_except("spread(zero_one_adam*")
@pytest.mark.parametrize("line", lines_of("spread("))
def test_a_spread_optimizer_keeps_the_shapes_of_parameters(line, workers, params, x):
    tx = evaluate(line, workers)
    if line in NEED_MODELS:
        params = bagua_jax.Models(params, workers)
    grad_fn = bagua_jax.value_and_grad(loss_fn, workers)

    def first_step(params, x):
        return step((params, tx.init(params)), x, grad_fn, tx)[0][0]

    assert shapes(jax.eval_shape(first_step, params, x)) == shapes(params)
