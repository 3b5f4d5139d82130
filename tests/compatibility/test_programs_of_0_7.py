"""Programs and checkpoints from before the field ``residual``, and before batches."""

import pickle
import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import pytest
from compatibility import doors, states
from flax import serialization
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

from bagua_jax import saving
from bagua_jax._internal.old_versions import added_fields, residuals
from bagua_jax.algorithms import ef21
from bagua_jax.algorithms.gradient_tracking import (
    GradientTrackingState,
    gradient_tracking,
)
from bagua_jax.compressors import Compressor, CompressorFacts
from bagua_jax.testing import algorithms as checks

pytestmark = pytest.mark.quick

RELEASE = Path(__file__).parent / "b9aecef4"
PAGE = (Path(__file__).parents[2] / "docs/upgrading.md").read_text("utf-8")


@pytest.fixture(autouse=True)
def as_a_new_process(monkeypatch):
    monkeypatch.setattr(residuals, "_adds_field", {})


def on_devices(fn, in_specs, out_specs):
    mesh = jax.make_mesh((4,), ("w",), (AxisType.Auto,))
    return jax.jit(jax.shard_map(fn, mesh=mesh, in_specs=in_specs, out_specs=out_specs))


@pytest.mark.parametrize("name", states.WITH_RESIDUAL)
@pytest.mark.parametrize("leaf", [P("w"), 0], ids=["shard_map", "vmap"])
def test_specs_with_the_class_fit_the_state_of_init(name, leaf):
    options = states.read(RELEASE / "states.msgpack.xz")[name].options
    state = states.case_of(name, options).make("w").init(jnp.ones(3))
    released = added_fields.plain_class(state)
    specs = released(*[leaf] * len(released._fields))
    assert specs == jax.tree.map(lambda _: leaf, state)


@pytest.mark.filterwarnings("ignore:.*the state has no field residual")
@pytest.mark.parametrize("origin", ["init", "loaded before", "loaded after"])
def test_specs_with_the_class_take_new_and_stored_states(origin, devices):
    tx = gradient_tracking(0.1, axis_name="w")
    x = jnp.arange(8.0)
    stored = pickle.dumps(GradientTrackingState._make([np.int32(0), 0 * x]))
    state = pickle.loads(stored) if origin == "loaded before" else None
    specs = GradientTrackingState(count=P(), correction=P("w"))
    if origin == "init":
        state = on_devices(tx.init, P("w"), specs)(x)
    step = on_devices(tx.update, (P("w"), specs, P("w")), (P("w"), specs))
    updates, _ = step(x, state or pickle.loads(stored), x)
    assert float(updates.sum()) == pytest.approx(-0.1 * 28, rel=1e-5)


def test_a_state_that_a_program_builds_keeps_its_length():
    state = GradientTrackingState(0, jnp.ones(3))
    assert len(state) == len(jax.tree.map(lambda _: P(), state)) == 2


def restored(library, state, like, folder):
    """Save a state, meet the error that the page quotes, and apply its cure."""
    quotes = re.findall(rf"^\| {library}'s [^|]*\| `(.+?)`", PAGE, re.M)
    assert quotes
    quote = "|".join(re.escape(x).replace(r"\.\.\.", ".*") for x in quotes)
    if library == "flax":
        data = serialization.to_bytes(state)
        with pytest.raises(ValueError, match=quote):
            serialization.from_bytes(like, data)
        return saving.upgrade(serialization.msgpack_restore(data), like)
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(folder / "state", state)
        checkpointer.wait_until_finished()
        with pytest.raises(ValueError, match=quote):
            checkpointer.restore(folder / "state", like)
        return saving.upgrade(checkpointer.restore(folder / "state"), like)


def assert_is_after(params, run):
    for path, x in states.by_path(params).items():
        then = np.float32(run.after[path])
        np.testing.assert_allclose(np.float32(x), then, rtol=1e-5, atol=1e-6)


@pytest.mark.release_except("exact_diffusion")
@pytest.mark.parametrize("name", states.WITH_RESIDUAL)
def test_upgrade_continues_checkpoints_of_flax_and_orbax(name, tmp_path):
    run = states.read(RELEASE / "states.msgpack.xz")[name]
    case = states.case_of(name, run.options)
    loop = checks.training(states.WORKERS, case, states.start)
    for library in "flax", "orbax":
        state = restored(library, pickle.loads(run.pickle), loop.init(), tmp_path)
        for _ in range(states.STEPS):
            state = loop.step(state, checks.targets(states.WORKERS.num_workers))
        assert_is_after(state[0], run)


@pytest.mark.release_except("d2")
@pytest.mark.parametrize("name", ["choco_sgd", "d2", "exact_diffusion"])
def test_upgrade_continues_checkpoints_of_local_training(name, tmp_path):
    run = states.read(RELEASE / doors.FILE)[name]
    algorithm = states.case_of(name, run.options).make("workers")
    _, step, params_of = doors.door(algorithm, "weight")
    for library in "flax", "orbax":
        state = restored(library, pickle.loads(run.pickle), step.abstract(), tmp_path)
        for _ in range(states.STEPS):
            state = step(state, doors.BATCH)
        assert_is_after(params_of(state), run)


@pytest.mark.release_except("16")
@pytest.mark.parametrize("leaves", [1, 16])
def test_a_compressor_needs_no_rule_for_vmap(leaves, devices):
    def decode(sent, like):
        like = jax.ShapeDtypeStruct(like.shape, like.dtype)
        return jax.pure_callback(lambda x: np.asarray(x, np.float32), like, sent)

    facts = CompressorFacts(
        name="half",
        unbiased=False,
        payload_bytes=lambda like: 2 * like.size,
        source="float16",
        delta=lambda d: 0.99,
    )
    half = Compressor(lambda x: (), lambda _, x, s: (jnp.float16(x), s), decode, facts)
    tx = ef21(half, axis_name="w", bucket_bytes=8)
    grads = [jnp.arange(8.0).reshape(4, 2) + k for k in range(leaves)]
    with pytest.warns(UserWarning, match="jax.vmap refuses"):
        means = jax.pmap(lambda g: tx.update(g, tx.init(g), g)[0], "w")(grads)
    np.testing.assert_array_equal(np.array(means)[:, 0], np.mean(grads, 1))
