"""On a mesh with explicit axes, a step follows the arguments of each call."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax

BATCH = np.arange(24, dtype=np.float32).reshape(8, 3)


@pytest.fixture
def mesh():
    return jax.make_mesh((4,), ("data",))


def step_with(mesh, output):
    @bagua_jax.data_parallel(mesh, axis="data")
    def step(w, x):
        return w + jax.lax.pmean(x.mean(), "data"), output(x)

    return step


def test_the_number_of_outputs_may_depend_on_the_batch(mesh):
    step = step_with(mesh, lambda x: list(x.mean(0)))
    w = jnp.zeros(3)
    for width in 2, 2, 3:
        w, means = step(w, BATCH[:, :width])
        np.testing.assert_array_equal(means, BATCH.mean(0)[:width])


def test_an_output_that_was_a_scalar_is_not_gathered(mesh):
    step = step_with(mesh, lambda x: x[:, 0].squeeze())
    w = jnp.zeros(3)
    for rows in 4, 4, 8:
        w, column = step(w, BATCH[:rows])
    assert column.sharding.spec == P("data")


def test_a_batch_may_be_in_the_hosts_memory(mesh):
    offloaded = NamedSharding(mesh, P("data"), memory_kind="pinned_host")
    w, _ = step_with(mesh, jnp.mean)(jnp.zeros(3), jax.device_put(BATCH, offloaded))
    np.testing.assert_array_equal(w, BATCH.mean())


@pytest.mark.filterwarnings("error:Some donated buffers")
def test_a_restored_state_is_donated(mesh):
    def step(w, x):
        return jax.lax.pmean(w, "data") + x.mean(0)

    workers = bagua_jax.Workers.on(mesh, "data")
    loop = workers.loop(lambda: jnp.zeros(3), step, inputs=(BATCH,))
    restored = jax.device_get(loop.init())
    memory = loop.step.lower(restored, BATCH).compile().memory_analysis()
    assert memory.alias_size_in_bytes == restored[0].nbytes
    assert loop.step(restored, BATCH).sharding == NamedSharding(mesh, P("data"))


def test_the_state_of_a_step_that_was_compiled_ahead_can_be_indexed(mesh):
    def advance(w, x):
        return jax.lax.pmean(w, "data") + x[0]

    workers = bagua_jax.Workers.on(mesh, "data")
    loop = workers.loop(lambda: jnp.zeros(3), advance, inputs=(BATCH,))
    state = loop.init()
    step = loop.step.lower(state, BATCH).compile()
    state = step(step(state, BATCH), BATCH)
    np.testing.assert_array_equal(state[1], BATCH[::2].mean(0) + BATCH[2])
