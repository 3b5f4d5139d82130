"""Programs of version 0.3 with bfloat16 parameters, whose states had no remainders.

The known breaks of the changelog work after its one line. All others work unchanged.
"""

import io
import pickle
import re
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import serialization
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, algorithms, saving
from bagua_jax.algorithms import weights
from bagua_jax.algorithms.local_sgd import LocalSGDState
from bagua_jax.algorithms.streaming_diloco import StreamingDiLoCoState

UNIT = 2.0**-7  # the distance between bfloat16 numbers near 1.5
TX = algorithms.local_sgd(axis_name="workers", local_steps=2)
MOVES = np.float32([-UNIT / 8, 0])  # of two workers; 32 steps move the mean by 2 units


def model(*rows):
    return jnp.full((*rows, 1024), 1.5, jnp.bfloat16)


def old_state():
    return LocalSGDState(count=jnp.int32(8))


def mesh():
    return jax.make_mesh((2,), ("workers",), axis_types=(AxisType.Auto,))


def step(state, move):
    x, opt = state
    updates, opt = TX.update(jnp.broadcast_to(move.astype(x.dtype), x.shape), opt, x)
    return optax.apply_updates(x, updates), opt


def train(step, state, moves=MOVES):
    """Take 32 steps; check that the state keeps its form, and that moves add up."""
    structure = jax.tree.structure(state)
    for _ in range(32):
        state = jax.block_until_ready(step(state, moves))
    assert jax.tree.structure(state) == structure
    assert np.all(state[0][0] == state[0][1])
    assert np.mean(np.float32(state[0]) - 1.5) / UNIT == pytest.approx(-2, abs=0.2)
    return state


# --- the known breaks ---


def restore_with_flax(folder):
    stored = serialization.to_bytes(old_state())
    assert serialization.from_bytes(TX.init(model()), stored).count == 8


def restore_with_orbax(folder):
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(folder / "8", old_state())
        checkpointer.wait_until_finished()
        assert checkpointer.restore(folder / "8", TX.init(model())).count == 8


def restore_by_position(folder):
    structure = jax.tree.structure(TX.init(model()))
    assert structure.unflatten(jax.tree.leaves(old_state())).count == 8


def unpack(folder):
    (count,) = TX.init(model())
    assert count == 0


def compare_the_type(folder):
    assert type(TX.init(model())) is LocalSGDState


def copy_a_streaming_state_by_position(folder):
    tx = algorithms.streaming_diloco(axis_name="workers", local_steps=2, fragments=1)
    state = tx.init(model())
    assert StreamingDiLoCoState(*state).fragments


def specs_by_class(folder):
    specs = LocalSGDState(count=P())
    init = jax.shard_map(TX.init, mesh=mesh(), in_specs=P("workers"), out_specs=specs)
    assert init(model(2)).count == 0


def shared_spec_for_init(folder):
    init = jax.shard_map(TX.init, mesh=mesh(), in_specs=P("workers"), out_specs=P())
    assert init(model(2)).count == 0


def vmap_without_an_axis(folder):
    axes = (0, None)
    mapped = jax.vmap(step, (axes, 0), axes, axis_name="workers")
    train(jax.jit(mapped), (model(2), TX.init(model())))


def join_with_an_old_state(folder):
    assert jax.lax.cond(True, old_state, lambda: TX.init(model())).count == 8
    assert jax.tree.map(jnp.add, old_state(), TX.init(model())).count == 8


KNOWN_BREAKS = [
    restore_with_flax,
    restore_with_orbax,
    restore_by_position,
    unpack,
    compare_the_type,
    copy_a_streaming_state_by_position,
    specs_by_class,
    shared_spec_for_init,
    vmap_without_an_axis,
    join_with_an_old_state,
]


@pytest.mark.release_except("vmap_without_an_axis")
@pytest.mark.parametrize("program", KNOWN_BREAKS)
def test_a_known_break_works_after_the_line_of_the_changelog(
    program, tmp_path, without_remainders
):
    saving.use_remainders(True)
    with pytest.raises((ValueError, TypeError, AttributeError, AssertionError)):
        program(tmp_path / "before")
    page = (Path(__file__).parents[2] / "docs/upgrading.md").read_text("utf-8")
    exec(re.search(r"import bagua_jax; .*use_remainders\(False\)", page)[0], {})
    program(tmp_path / "after")


def test_errors_name_the_line(tmp_path):
    line = re.escape("bagua_jax.saving.use_remainders(False)")
    with pytest.raises(ValueError, match=line):
        specs_by_class(tmp_path)
    with pytest.raises(ValueError, match=f"stored state has the leaf .* {line}"):
        saving.upgrade(TX.init(model()), old_state())


# --- programs that work unchanged ---


@pytest.fixture(params=["simulate", "devices"])
def workers(request):
    return getattr(Workers, request.param)(2)


def loop_of(workers):
    def init():
        x = bagua_jax.worker_local(model(), "workers")
        return x, TX.init(x)

    return workers.loop(init, step, inputs=(np.ones(workers.num_workers, "f4"),))


@pytest.mark.release_except("devices")
def test_an_old_state_goes_on_in_a_loop_and_can_be_resized(workers):
    loop, three = loop_of(workers), loop_of(Workers.simulate(3))
    stored = pickle.dumps((model(), old_state()))
    state = train(loop.step, loop.stack(pickle.loads(stored)))
    assert loop.average(state)[0].shape == (1024,)
    state = bagua_jax.resize(state, loop.specs, three.init(), workers=3)
    assert three.step(state, np.zeros(3, "f4"))[1] == LocalSGDState(41)
    assert train(loop.step, loop.init())[1].remainder.shape == (2, 1024)


@pytest.mark.release_except("devices-class")
@pytest.mark.parametrize("spec", [P(), LocalSGDState(count=P())], ids=["P()", "class"])
def test_spmd_takes_an_old_spec_for_a_new_state(workers, spec):
    program = workers.spmd(step, in_specs=((workers.spec, spec), workers.spec))
    train(program, (model(2), TX.init(model())))


def test_a_program_with_old_specs_returns_old_states(workers):
    specs = workers.spec, LocalSGDState(count=P())
    state = workers.program(lambda x: (x, TX.init(x)), workers.spec, specs)(model(2))
    train(workers.program(step, (specs, workers.spec), specs), state)


def test_shard_map_takes_one_shared_spec_for_the_whole_state():
    specs = P("workers"), P()
    where = {"mesh": mesh(), "in_specs": (specs, P("workers")), "out_specs": specs}
    train(jax.jit(jax.shard_map(step, **where)), (model(2), TX.init(model(2))))


def test_data_parallel_still_gives_remainders_a_row_for_each_worker():
    program = bagua_jax.data_parallel(mesh(), axis="workers")(step)
    state = program((model(), TX.init(model())), MOVES)
    assert state[1].remainder[:, 0].tolist() == MOVES.tolist()


@pytest.mark.release_except("simulate")
def test_spread_takes_an_old_state_and_a_new_one(workers):
    tx = bagua_jax.spread(optax.chain(optax.sgd(1.0), TX), workers)
    models = bagua_jax.Models(model(), workers)
    take = bagua_jax.value_and_grad(
        lambda x, b: jnp.mean(b[:, None] * x[None]), workers
    )
    new = tx.init(models)
    for state in (new[0], old_state()), new:
        _, after = tx.update(take(models, jnp.ones(4))[1], state, models)
        assert jax.tree.structure(after) == jax.tree.structure(state)
        assert after[1].count == state[1].count + 1


def test_a_state_is_copied_through_its_public_class():
    state = TX.init(model())
    for copy in LocalSGDState(*state), LocalSGDState(**state._asdict()):
        assert type(copy) is type(state) and copy.remainder is state.remainder
    assert type(LocalSGDState(*state[:-1])) is type(state.plain()) is LocalSGDState


class WithRemainder(NamedTuple):
    count: Any
    remainder: Any


class WithPlain(NamedTuple):
    count: Any
    plain: Any


@pytest.mark.parametrize("kind", [WithRemainder, WithPlain])
def test_an_own_algorithm_keeps_its_fields_whatever_their_names(kind):
    def average(x, state, plan):
        return weights.average(x, plan, "workers"), kind(state[0] + 1, state[1] + 2)

    tx = weights.transform("own", lambda _: kind(0, 0), average, "workers")

    def step(state, move):
        updates, opt = tx.update(jnp.full_like(state[0], move), state[1], state[0])
        return optax.apply_updates(state[0], updates), opt

    first = model(2), jax.vmap(tx.init)(model(2))
    state = train(jax.jit(jax.vmap(step, axis_name="workers")), first)[1]
    assert getattr(state, kind._fields[1]).tolist() == [64, 64]


def test_upgrade_takes_leaves_by_position_and_shapes_as_the_template():
    tx = optax.chain(optax.adam(0.1), algorithms.diloco(axis_name="w", local_steps=2))
    new = tx.init(model())
    new = new[0], new[1]._replace(count=jnp.int32(8), remainder=new[1].remainder + 1)
    for state, remainder in ((new[0], new[1].plain()), 0), (new, 1):
        np.savez(file := io.BytesIO(), *saving.to_arrays(state).values())
        file.seek(0)
        for stored in jax.tree.leaves(state), np.load(file):
            found = saving.upgrade(stored, jax.eval_shape(tx.init, model()))[1]
            assert found.count == 8 and np.all(found.remainder == remainder)
