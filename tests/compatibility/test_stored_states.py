"""This version can load the states that released versions stored, and keep training."""

import functools
import pickle
from pathlib import Path

import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from compatibility import doors, states
from flax import serialization
from releases import LAST_RELEASE as LAST

from bagua_jax import saving
from bagua_jax._internal.old_versions import added_fields
from bagua_jax.algorithms import REGISTRY
from bagua_jax.testing import algorithms as checks

pytestmark = pytest.mark.filterwarnings("ignore:.*the state has no field residual")

FOLDER = Path(__file__).parent
STORED = {
    file.parent.name: states.read(file) for file in FOLDER.glob("*/states.msgpack.xz")
}
NARROW = {
    file.parent.name: states.read(file)
    for file in sorted(FOLDER.glob("*/bfloat16.msgpack.xz"))
}
DOORS = {
    f"{file.parent.name}-{name}": (name, run)
    for file in sorted(FOLDER.glob(f"*/{doors.FILE}"))
    for name, run in states.read(file).items()
}


@functools.cache
def loop_of(name: str, version: str = "2ad59cb") -> checks.Training:
    """Compile the loop of a stored run."""
    case = states.case_of(name, STORED[version][name].options)
    return checks.training(states.WORKERS, case, states.start)


@pytest.mark.release_except("88d66c4")
@pytest.mark.parametrize("version", STORED)
def test_upgrade_keeps_the_values_of_states_whose_layout_is_unchanged(version):
    for name, run in STORED[version].items():
        if version == "2ad59cb" and name in states.CHANGED:
            continue
        like = jax.eval_shape(loop_of(name, version).init)
        for stored in run.state, pickle.loads(run.pickle):
            found = states.by_path(saving.upgrade(stored, like))
            for path, x in run.state.items():
                is_placeholder = name == "powersgd" and not x.size
                expected = np.zeros((1, 1)) if is_placeholder else x
                np.testing.assert_array_equal(found.pop(path), expected)
            assert not found or name in states.WITH_RESIDUAL
            assert all(".residual" in k and not x.any() for k, x in found.items())


@pytest.mark.release_except("slowmo")
@pytest.mark.parametrize("name", [*states.CHANGED, "slowmo", "quasi_global_momentum"])
def test_training_from_an_upgraded_state_matches_the_old_version(name):
    assert_continues_as_it_did(name, "2ad59cb")


@pytest.mark.release_except(f"{LAST}-local_sgd")
@pytest.mark.parametrize("name", STORED[LAST], ids=f"{LAST}-{{}}".format)
def test_training_from_a_state_of_the_last_release_matches_that_release(name):
    assert_continues_as_it_did(name, LAST)


@pytest.mark.release
def test_every_new_algorithm_has_a_recorded_state_and_continues_from_it():
    new = REGISTRY.keys() - STORED[LAST].keys()
    assert new <= STORED["new"].keys(), "run python tests/compatibility/record.py --new"
    for name in sorted(new):
        assert_continues_as_it_did(name, "new")


def assert_continues_as_it_did(name: str, version: str) -> None:
    run = STORED[version][name]
    loop = loop_of(name, version)
    state = saving.upgrade(run.state, loop.init())
    for _ in range(states.STEPS):
        state = loop.step(state, checks.targets(states.WORKERS.num_workers))
    after = states.by_path(state[0])
    assert after.keys() == run.after.keys()
    for path, x in run.after.items():
        np.testing.assert_allclose(after[path], x, rtol=1e-6, atol=1e-6)
        assert np.abs(run.state["[0]" + path] - x).max(initial=0) > 1e-3


def with_keys(stored, like):
    """Turn the key data of a recorded pickle into keys again, and keep its classes."""
    keys = {
        path
        for path, x in jax.tree.leaves_with_path(like)
        if jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key)
    }
    wrap = lambda path, x: jax.random.wrap_key_data(x) if path in keys else x  # noqa: E731
    return jax.tree.map_with_path(wrap, stored)


@pytest.mark.release_except(LAST)
@pytest.mark.parametrize("version", NARROW)
def test_upgrade_keeps_every_value_of_states_for_bfloat16(version):
    for name, run in NARROW[version].items():
        case = states.case_of(name, run.options)
        loop = checks.training(states.WORKERS, case, states.narrow_start)
        like, tree = jax.eval_shape(loop.init), pickle.loads(run.pickle)
        for stored in run.state, tree, jax.tree.leaves(tree):
            found = states.by_path(saving.upgrade(stored, like))
            for path, x in run.state.items():
                np.testing.assert_array_equal(found.pop(path), x)
            assert all(".remainder" in k or ".residual" in k for k in found)
            assert not any(x.any() for x in found.values())


@pytest.mark.release_except(f"{LAST}-decentralized")
@pytest.mark.parametrize(
    ("version", "name"), [(version, x) for version in NARROW for x in NARROW[version]]
)
def test_a_pickled_state_for_bfloat16_goes_on_in_its_form(version, name):
    run = NARROW[version][name]
    case = states.case_of(name, run.options)
    loop = checks.training(states.WORKERS, case, states.narrow_start)
    state = stored = with_keys(pickle.loads(run.pickle), jax.eval_shape(loop.init))
    for _ in range(states.STEPS):
        state = loop.step(state, checks.targets(states.WORKERS.num_workers))
    assert jax.tree.structure(state) == jax.tree.structure(stored)
    # Version 0.3 rounded to the nearest value, and 0.4 sent float32 in decentralized.
    is_other = version == "b940e6ae" or (version, name) == ("9839bba4", "decentralized")
    units = 8 * is_other
    if units and name == "sparse_loco":  # other last bits select other elements
        return
    for path, x in states.by_path(state[0]).items():
        then = np.float32(run.after[path])
        atol = 1e-6 + units * 2.0**-8 * np.abs(then).max()
        np.testing.assert_allclose(np.float32(x), then, rtol=1e-6, atol=atol)


@pytest.mark.release_except(f"{LAST}-d2")
@pytest.mark.parametrize(("name", "run"), DOORS.values(), ids=DOORS)
def test_the_states_of_both_doors_have_the_structure_that_was_stored(name, run):
    case = states.case_of(name, run.options)
    like = doors.door(case.make("workers"), case.placement)[0]
    describe = lambda tree: jax.tree.map(lambda x: (x.shape, x.dtype), tree)  # noqa: E731
    stored = pickle.loads(run.pickle)
    if name in states.WITH_RESIDUAL:
        assert describe(like) == describe(saving.upgrade(stored, like))
        like = added_fields.match(like, stored)
    assert describe(like) == describe(stored)


@pytest.mark.release_except(f"{LAST}-gradient_allreduce")
@pytest.mark.parametrize(("name", "run"), DOORS.values(), ids=DOORS)
def test_both_doors_go_on_from_a_stored_state_as_the_release_did(name, run):
    case = states.case_of(name, run.options)
    _, step, params_of = doors.door(case.make("workers"), case.placement)
    state = before = pickle.loads(run.pickle)
    for _ in range(states.STEPS):
        state = step(state, doors.BATCH)
    assert np.abs(params_of(state)["block"] - params_of(before)["block"]).max() > 1e-4
    for path, x in states.by_path(params_of(state)).items():
        then = np.float32(run.after[path])
        np.testing.assert_allclose(np.float32(x), then, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("name", STORED[LAST], ids=f"{LAST}-{{}}".format)
def test_orbax_restores_the_last_release_straight_into_init(name, tmp_path):
    """No algorithm is exempt: a new field or layout must be opt-in."""
    stored = {}
    like = {}
    for runs, start in (STORED, states.start), (NARROW, states.narrow_start):
        if run := runs[LAST].get(name):
            case = states.case_of(name, run.options)
            new = jax.eval_shape(checks.training(states.WORKERS, case, start).init)
            like[start.__name__] = new
            stored[start.__name__] = with_keys(pickle.loads(run.pickle), new)
            # Unpickling runs today's classes, which must not have added a field.
            assert states.by_path(stored[start.__name__]).keys() == run.state.keys()
    # Orbax saves no array without elements.
    like = jax.tree.map(lambda x, old: x if old.size else None, like, stored)
    stored = jax.tree.map(lambda x: x if x.size else None, stored)
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "state", jax.device_put(stored))
        checkpointer.wait_until_finished()
        found = checkpointer.restore(tmp_path / "state", optax.tree.zeros_like(like))
    assert jax.tree.structure(found) == jax.tree.structure(like)
    for a, b in zip(
        *(jax.tree.leaves(states.plain(x)) for x in (found, stored)), strict=True
    ):
        np.testing.assert_array_equal(a, b, strict=True)


def ways(state, folder):
    """Yield the state as it is, and as restored by flax and by orbax."""
    yield state
    yield serialization.msgpack_restore(serialization.to_bytes(state))
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(folder / "state", state)
        checkpointer.wait_until_finished()
        yield checkpointer.restore(folder / "state")


def test_one_template_can_upgrade_several_stored_states():
    """Donating an upgraded state must not delete the key taken from the template."""
    run, like = STORED["2ad59cb"]["one_bit_adam"], loop_of("one_bit_adam").init()
    for x in jax.tree.leaves(saving.upgrade(run.state, like)):
        x.delete()
    assert not any(x.is_deleted() for x in jax.tree.leaves(like))


@pytest.mark.release_except("b9aecef4-d2")
@pytest.mark.parametrize(
    ("version", "name"),
    [("2ad59cb", name) for name in states.CHANGED]
    + [("b9aecef4", name) for name in states.WITH_RESIDUAL],
)
def test_upgrade_gives_the_same_state_for_every_way_of_saving_it(
    version, name, tmp_path
):
    run = STORED[version][name]
    like = loop_of(name, version).init()
    expected = saving.upgrade(run.state, like)
    for stored in ways(pickle.loads(run.pickle), tmp_path):
        found = saving.upgrade(stored, like)
        assert jax.tree.structure(found) == jax.tree.structure(like)
        for a, b in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
            assert a.dtype == b.dtype and bool((a == b).all())


@pytest.mark.release_except(
    "diloco-outer_velocity", "streaming_diloco-error", "one_bit_lamb-factor"
)
@pytest.mark.parametrize(
    "name, field",
    [
        ("diloco", "outer_velocity"),
        ("streaming_diloco", "outer_velocity"),
        ("streaming_diloco", "error"),
        ("one_bit_lamb", "scale"),
        ("one_bit_lamb", "ratio"),
        ("one_bit_lamb", "factor"),
    ],
)
def test_fields_of_an_earlier_version_can_be_read_with_a_warning(name, field):
    run = STORED["2ad59cb"][name]
    (_, state) = saving.upgrade(run.state, loop_of(name).init())
    with pytest.warns(UserWarning, match=f"^{field} is a field of an earlier version"):
        found = states.by_path(optax.tree.get(state, field))
    expected = {k: x for k, x in run.state.items() if f".{field}" in k}
    assert found.keys() == {path.partition(f".{field}")[2] for path in expected}
    for path, x in expected.items():
        np.testing.assert_array_equal(found[path.partition(f".{field}")[2]], x)


def test_upgrade_counts_the_leaves_of_a_file_that_lacks_some(tmp_path):
    np.savez(tmp_path / "short.npz", np.ones(2), np.ones(2))
    message = "the file has 2 leaves, and like has 3"
    with (
        np.load(tmp_path / "short.npz") as file,
        pytest.raises(ValueError, match=message),
    ):
        saving.upgrade(file, [np.ones(2)] * 3)
