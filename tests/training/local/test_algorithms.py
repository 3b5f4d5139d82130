"""Run every algorithm of the library in ``local_training``."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from local_steps import bytes_between, distance, draw, make_mesh, put, wrap
from table import ONE_EACH, ids

from bagua_jax import Workers, algorithms

WEIGHT_SIDE = [row for row in ONE_EACH if row.placement == "weight"]
OTHERS = [row for row in ONE_EACH if row.placement != "weight"]
FIRST = {"params": {"w": draw(16, 8), "b": draw(8)}}
BATCHES = draw(5, 4, 8)
SGD = optax.sgd(0.1)


def gradient(params, x):
    return {"w": params["w"] - x, "b": params["b"] - x[0]}


def train_step(state, x):
    updates, _ = SGD.update(gradient(state["params"], x), SGD.init(None))
    return {"params": optax.apply_updates(state["params"], updates)}


def run(step, first=FIRST):
    for batch in BATCHES:
        first = step(first, batch)
    return first


def chained(algorithm, shape=(4,), axes=("data",)):
    """Run the algorithm behind the optimizer, under vmap; a node's rows are equal."""
    tx = optax.chain(SGD, algorithm)

    def worker(batches):
        def step(carry, x):
            updates, state = tx.update(gradient(carry[0], x[None]), carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), None

        return jax.lax.scan(step, (FIRST["params"], tx.init(FIRST["params"])), batches)[
            0
        ][0]

    for axis in reversed(axes):
        worker = jax.vmap(worker, axis_name=axis)
    rows = BATCHES.swapaxes(0, 1)
    return jax.jit(worker)(np.repeat(rows[:, None], shape[1], 1) if shape[1:] else rows)


@pytest.mark.release_except("eager_diloco-local_steps=3")
@pytest.mark.parametrize("row", WEIGHT_SIDE, ids=ids(WEIGHT_SIDE))
def test_a_weight_side_algorithm_equals_its_chain(row):
    step = wrap(train_step, make_mesh((4, 1)), row.make("data"), batch_axes=0)
    assert distance(run(step)["each"], chained(row.make("data"))) < 1e-5


@pytest.mark.release
@pytest.mark.parametrize("row", WEIGHT_SIDE, ids=ids(WEIGHT_SIDE))
def test_a_hierarchical_algorithm_keeps_the_devices_of_a_node_equal(row):
    workers = Workers.devices((4, 2))
    algorithm = row.make(workers.axis_name)
    found = run(wrap(train_step, workers, algorithm, batch_axes=0))["each"]
    # In a chain, eager_diloco counts each device as a worker; here a node is one.
    size = 1 if "eager_diloco" in ids([row])[0] else 2
    right = chained(algorithm, (4, size), workers.axes)
    for device in range(size):
        assert distance(found, jax.tree.map(lambda x, k=device: x[:, k], right)) < 1e-5


@pytest.mark.release_except("hierarchical_averaging-periods={2: 2, 4: None}")
@pytest.mark.parametrize("row", WEIGHT_SIDE, ids=ids(WEIGHT_SIDE))
def test_a_weight_side_algorithm_accepts_sharded_and_replicated_leaves(row):
    mesh = make_mesh((4, 2))
    first = {"params": FIRST["params"] | {"w": put(draw(16, 8), mesh, P("fsdp"))}}
    shapes = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(
            x.shape, x.dtype, sharding=getattr(x, "sharding", None)
        ),
        first,
    )
    step = wrap(train_step, mesh, row.make("data"), batch_axes=0)
    step.lower(shapes, BATCHES[0])
    assert step.abstract()["each"]["params"]["w"].sharding.spec == P("data", "fsdp")


@pytest.mark.parametrize("row", OTHERS, ids=ids(OTHERS))
def test_an_algorithm_that_needs_gradients_is_refused_with_its_door(row):
    door = "bagua_jax.spread" if row.is_optimizer else "exchange=algorithm"
    with pytest.raises(ValueError, match=f"must exchange models.*{door}"):
        wrap(train_step, 4, row.make("data")).init(FIRST, BATCHES[0])


def test_parts_of_the_state_can_have_their_own_algorithms():
    where = {"axis_name": "data", "local_steps": 5}
    parts = {"w": algorithms.diloco(**where), "b": algorithms.local_sgd(**where)}
    both = optax.partition(parts, {"w": "w", "b": "b"})
    step = wrap(train_step, make_mesh((4, 1)), both, batch_axes=0)
    state = run(step)
    for name, algorithm in parts.items():
        assert distance(state["each"]["params"][name], chained(algorithm)[name]) < 1e-5
    assert bytes_between(step, state, BATCHES[0])[0] == 0


def test_steps_between_exchanges_do_not_round_the_parameters_again():
    """old + (new - old) would be 0."""
    step = wrap(lambda s, x: {"params": x.mean()}, 2)
    state = step({"params": jnp.float32(1e9)}, np.float32([1, 2]))
    assert state["each"]["params"].tolist() == [1, 2]
