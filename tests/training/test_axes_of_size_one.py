"""Every way in gives the plain step's numbers on a mesh with axes of size 1."""

import functools

import jax
import jax.numpy as jnp
import optax
import pytest
from exchanging import compile_for, distance, draw, mesh_of, put
from jax import lax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P
from table import ONE_EACH, ids

import bagua_jax
from bagua_jax import Workers
from bagua_jax.algorithms import bytegrad, local_sgd
from bagua_jax.compressors import identity

pytestmark = pytest.mark.quick

PARAMS = {
    "table": 8 * draw(0, 16, 32),
    "layers": (draw(1, 2, 32, 96), draw(2, 2, 96), draw(3, 2, 96, 32)),
}
SPECS = {
    "table": P("model", "fsdp"),
    "layers": (P(None, "fsdp", "model"), P(None, "model"), P(None, "model", "fsdp")),
}
ROWS = P(("data", "fsdp"))
SGD = optax.sgd(1.0)
BYTES = bytegrad(axis_name="data", error_feedback="both")


def loss_fn(p, tokens):
    mesh = jax.sharding.get_abstract_mesh()
    rows = tuple(a for a in ROWS[0] if a in mesh.explicit_axes)
    on = lambda *more: {"out_sharding": P(rows, *more)} if rows else {}  # noqa: E731

    def layer(h, w):
        hidden = jnp.tanh(jnp.dot(h, w[0], **on("model")) + w[1][None])
        return h + jnp.dot(hidden, w[2], **on()), None

    h, _ = lax.scan(layer, p["table"].at[tokens].get(**on()), p["layers"])
    return jnp.mean(jnp.dot(h, p["table"].T, **on("model")) ** 2) / 32


def step_of(take, tx):
    def step(state, tokens):
        loss, grads = take(state[0], tokens)
        updates, opt_state = tx.update(grads, state[1], state[0])
        return (optax.apply_updates(state[0], updates), opt_state), loss

    return step


def compressor(mesh, params, tokens, platform="cpu", axes="data"):
    workers = Workers.on(mesh, axes, joined=None)
    take = bagua_jax.value_and_grad(
        loss_fn, workers, exchange=identity(), shardings=SPECS
    )
    args = (params, SGD.init(params)), tokens
    return compile_for(platform, step_of(take, SGD), *args)(*args)[0][0]


def algorithm(mesh, params, tokens):
    workers = Workers.on(mesh, "data")

    @jax.jit
    def step(params, kept, tokens):
        take = bagua_jax.value_and_grad(loss_fn, workers, exchange=BYTES, state=kept)
        return optax.tree.sub(params, take(params, tokens)[1])

    return step(params, bagua_jax.exchange_state(BYTES, workers, params), tokens)


def spread(mesh, params, tokens):
    workers = Workers.on(mesh, "data")
    tx = bagua_jax.spread(optax.chain(BYTES, SGD), workers)
    step = jax.jit(step_of(bagua_jax.value_and_grad(loss_fn, workers), tx))
    return step((params, tx.init(params)), tokens)[0][0]


def data_parallel(mesh, params, tokens):
    tx = optax.chain(BYTES, SGD)
    step = step_of(bagua_jax.value_and_grad(loss_fn, "data"), tx)
    step = bagua_jax.data_parallel(mesh, axis="data")(step)
    return step((params, tx.init(params)), tokens)[0][0]


def shard_map(mesh, params, tokens):
    tx = optax.chain(bytegrad(axis_name="data"), SGD)
    step = step_of(bagua_jax.value_and_grad(loss_fn, "data"), tx)

    @jax.jit
    @jax.shard_map(in_specs=(P(), P("data")), out_specs=P(), axis_names={"data"})
    def run(params, tokens):
        return step((params, tx.init(params)), tokens)[0][0]

    return run(params, tokens)


def local_training(mesh, params, tokens):
    step = bagua_jax.local_training(
        step_of(jax.value_and_grad(loss_fn), SGD),
        local_sgd(axis_name="data", local_steps=1),
        Workers.on(mesh, "data"),
        params=lambda state: state[0],
    )
    return step.average(step((params, SGD.init(params)), tokens)[0])[0]


WAYS = {
    "compressor": compressor,
    "cuda": functools.partial(compressor, platform="cuda"),
    "hierarchy": functools.partial(compressor, axes=("data", "fsdp")),
    "algorithm": algorithm,
    "spread": spread,
    "data_parallel": data_parallel,
    "shard_map": shard_map,
    "local_training": local_training,
}


@pytest.mark.release_except("compressor-explicit")
@pytest.mark.parametrize(
    ("kind", "n"),
    [(AxisType.Explicit, 4), (AxisType.Explicit, 1), (AxisType.Auto, 2)],
    ids=["explicit", "alone", "auto"],
)
@pytest.mark.parametrize("way", WAYS)
def test_a_step_is_the_plain_one(way, kind, n):
    mesh = mesh_of(kind, data=n, fsdp=1, model=1)
    tokens = jnp.arange(32) * 5 % 13
    right = jax.jit(jax.grad(loss_fn))(PARAMS, tokens)
    with jax.set_mesh(mesh):
        params = put(mesh, PARAMS, SPECS)
        types = jax.tree.map(jax.typeof, params)
        new = WAYS[way](mesh, params, put(mesh, tokens, ROWS))
        assert jax.tree.map(jax.typeof, new) == types
    assert distance(optax.tree.sub(PARAMS, jax.device_get(new)), right) < 0.1


def trace_in_shard_map(tx):
    """Trace an update, whose results must keep the shardings of its arguments."""
    mesh = mesh_of(AxisType.Explicit, data=4, fsdp=1, model=1)
    names = {"axis_names": {"data"}, "in_specs": P(), "out_specs": P()}

    def specs(tree):
        return [jax.typeof(x).sharding.spec for x in jax.tree.leaves(tree)]

    def gradient_fn(params):
        return bagua_jax.worker_local(params, "data")

    def step(params, state):
        grads = gradient_fn(params)
        results = tx.update(grads, state, params, gradient_fn=gradient_fn)
        assert specs(results) == specs((params, state))

    with jax.set_mesh(mesh):
        params = put(mesh, [draw(0, 32, 48)] * 2, [SPECS["table"], P(None, "model")])
        jax.eval_shape(lambda p: jax.shard_map(step, **names)(p, tx.init(p)), params)


@pytest.mark.release_except("eager_diloco-local_steps=3")
@pytest.mark.parametrize("row", ONE_EACH, ids=ids(ONE_EACH))
def test_every_algorithm_takes_such_arrays_in_a_chain(row):
    trace_in_shard_map(row.make("data"))


WRAPPED = {
    "accumulate": lambda: bagua_jax.accumulate(BYTES, 2),
    "flattened": lambda: bagua_jax.flattened(BYTES, "data"),
    "skip_not_finite": lambda: bagua_jax.skip_not_finite(BYTES, "data", 3),
}


@pytest.mark.release_except("flattened")
@pytest.mark.parametrize("name", WRAPPED)
def test_wrappers_take_them_too(name):
    trace_in_shard_map(WRAPPED[name]())
