"""This version can load the states that released versions stored, and keep training."""

import functools
import pickle
import re
from pathlib import Path

import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from compatibility import doors, states, wrapped_states
from flax import serialization
from releases import FORMATS
from releases import LAST_RELEASE as LAST

from bagua_jax import saving
from bagua_jax.algorithms import REGISTRY
from bagua_jax.testing import algorithms as checks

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
WRAPPED = {
    f"{file.parent.name}-{name}": (name, run)
    for file in sorted(FOLDER.glob(f"*/{wrapped_states.FILE}"))
    for name, run in states.read(file).items()
}
TODAY = {"adapted": "correction", "mixed_estimates": "offset"}
OF_0_16 = "7a456a10"
CONVERTED = (*states.RELATIVE, *states.STAMPED, "zero_one_adam")
"""Algorithms whose states need ``saving.upgrade`` if they are of 0.16 or earlier."""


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
        for stored in run.state, run.pickle:
            assert_has_values(saving.upgrade(stored, like), name, run)


def assert_has_values(state, name: str, run: states.Stored) -> None:
    """Every stored value is there, and the other values are zero."""
    found = states.by_path(state)
    new = "stamp|residual|remainder|dormant" + "|count" * (name in states.RELATIVE)
    for path, x in run.state.items():
        if copy := re.search(r"\.(adapted|heard\[\d\]|mixed_estimates)(.*)", path):
            start, field, leaf = path[: copy.start()], *copy.groups()
            model = np.float32(run.state["[0]" + leaf])
            model = model + run.state.get(f"{start}.remainder{leaf}", 0)
            today = TODAY.get(field, field.replace("heard", "offsets"))
            difference = found.pop(f"{start}.{today}{leaf}")
            sign = -1 if field == "adapted" else 1
            np.testing.assert_allclose(model + sign * difference, x, atol=2e-7)
        elif not (name in states.RELATIVE and ".residual" in path):
            is_placeholder = name == "powersgd" and not x.size
            expected = np.zeros((1, 1)) if is_placeholder else x
            path = path.replace(".residual.tree", ".residual")
            np.testing.assert_array_equal(found.pop(path), expected)
    assert all(re.search(new, path) and not x.any() for path, x in found.items())


@pytest.mark.release_except("slowmo")
@pytest.mark.parametrize("name", [*states.CHANGED, "slowmo", "quasi_global_momentum"])
def test_training_from_an_upgraded_state_matches_the_old_version(name):
    assert_continues_as_it_did(name, "2ad59cb")


@pytest.mark.release_except(*states.RELATIVE)
@pytest.mark.parametrize("name", CONVERTED)
def test_training_from_a_converted_state_of_0_16_matches_that_release(name):
    assert_continues_as_it_did(name, OF_0_16)


@pytest.mark.release_except(f"{LAST}-local_sgd", f"{LAST}-powersgd")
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
        now = without_late_part(version, name, path, after[path], x)
        np.testing.assert_allclose(now, x, rtol=1e-6, atol=1e-6)
        assert np.abs(run.state["[0]" + path] - x).max(initial=0) > 1e-3


def without_late_part(version, name, path, now, then):
    """Take the old numbers where today's ``zero_one_adam`` must differ.

    The block's last entry has no variance, so until 0.16 it was never trained. The 17
    entries of its owner share the scale of a message.
    """
    if (name, path) != ("zero_one_adam", "['block']") or FORMATS[version] >= 7:
        return now
    return np.where(np.arange(60).reshape(12, 5) >= 60 - 17, then, now)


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
        like, tree = jax.eval_shape(loop.init), saving.upgrade(run.pickle)
        for stored in run.state, tree, jax.tree.leaves(tree):
            assert_has_values(saving.upgrade(stored, like), name, run)


@pytest.mark.release_except(f"{LAST}-decentralized")
@pytest.mark.parametrize(
    ("version", "name"), [(version, x) for version in NARROW for x in NARROW[version]]
)
def test_a_pickled_state_for_bfloat16_goes_on(version, name):
    run = NARROW[version][name]
    case = states.case_of(name, run.options)
    loop = checks.training(states.WORKERS, case, states.narrow_start)
    state = saving.upgrade(run.pickle, jax.eval_shape(loop.init))
    for _ in range(states.STEPS):
        state = loop.step(state, checks.targets(states.WORKERS.num_workers))
    # Version 0.3 rounded to the nearest value, and 0.4 sent float32 in decentralized.
    is_other = version == "b940e6ae" or (version, name) == ("9839bba4", "decentralized")
    units = 8 * is_other
    if units and name == "sparse_loco":  # other last bits select other elements
        return
    for path, x in states.by_path(state[0]).items():
        then = np.float32(run.after[path])
        atol = 1e-6 + units * 2.0**-8 * np.abs(then).max()
        now = without_late_part(version, name, path, np.float32(x), then)
        np.testing.assert_allclose(now, then, rtol=1e-6, atol=atol)


@pytest.mark.release_except(f"{OF_0_16}-d2", f"{LAST}-d2")
@pytest.mark.parametrize("key", DOORS)
def test_the_states_of_both_doors_have_the_structure_that_was_stored(key):
    release = key.partition("-")[0]
    name, run = DOORS[key]
    case = states.case_of(name, run.options)
    like = doors.door(case.make("workers"), case.placement)[0]
    describe = lambda tree: jax.tree.map(lambda x: (x.shape, x.dtype), tree)  # noqa: E731
    stored = saving.upgrade(run.pickle)
    if case.placement == "weight" and release in FORMATS:
        if name in CONVERTED and FORMATS[release] < 7:
            stored = saving.upgrade(stored, like)
        elif FORMATS[release] < 8:  # local_training had no empty entry
            like = {entry: x for entry, x in like.items() if x is not None}
    assert describe(like) == describe(stored)


@pytest.mark.release_except(f"{LAST}-gradient_allreduce", f"{OF_0_16}-exact_diffusion")
@pytest.mark.parametrize(("name", "run"), DOORS.values(), ids=DOORS)
def test_both_doors_go_on_from_a_stored_state_as_the_release_did(name, run):
    case = states.case_of(name, run.options)
    like, step, params_of = doors.door(case.make("workers"), case.placement)
    state = before = saving.upgrade(run.pickle, like)
    for _ in range(states.STEPS):
        state = step(state, doors.BATCH)
    assert np.abs(params_of(state)["block"] - params_of(before)["block"]).max() > 1e-4
    for path, x in states.by_path(params_of(state)).items():
        then = np.float32(run.after[path])
        np.testing.assert_allclose(np.float32(x), then, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("name", sorted(STORED[LAST]), ids=f"{LAST}-{{}}".format)
def test_orbax_restores_the_last_release_straight_into_init(name, tmp_path):
    """A state that does not needs an upgrade step in the changelog."""
    stored = {}
    like = {}
    for runs, start in (STORED, states.start), (NARROW, states.narrow_start):
        if run := runs[LAST].get(name):
            case = states.case_of(name, run.options)
            new = jax.eval_shape(checks.training(states.WORKERS, case, start).init)
            like[start.__name__] = new
            stored[start.__name__] = with_keys(saving.upgrade(run.pickle), new)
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
    yield serialization.to_bytes(state)
    np.savez(folder / "state.npz", **states.by_path(state))
    yield folder / "state.npz"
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


@pytest.mark.release_except("b9aecef4-d2", f"{OF_0_16}-relay_sgd")
@pytest.mark.parametrize(
    ("version", "name"),
    [("2ad59cb", name) for name in states.CHANGED]
    + [(version, name) for version in ("b9aecef4", OF_0_16) for name in CONVERTED],
)
def test_upgrade_gives_the_same_state_for_every_way_of_saving_it(
    version, name, tmp_path
):
    run = STORED[version][name]
    like = loop_of(name, version).init()
    expected = saving.upgrade(run.state, like)
    tree = pickle.loads(run.pickle)
    by_position = [jax.tree.leaves(tree)] if version != "2ad59cb" else []
    if not all(x.size for x in jax.tree.leaves(tree)):
        pytest.skip("Orbax saves no array without elements")
    for stored in *ways(tree, tmp_path), *by_position:
        found = saving.upgrade(stored, like)
        assert jax.tree.structure(found) == jax.tree.structure(like)
        for a, b in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
            assert a.dtype == b.dtype and bool((a == b).all())


@pytest.mark.release_except(
    "88d66c4-accumulate", "88d66c4-int8", f"{OF_0_16}-*diffusion*"
)
@pytest.mark.parametrize(("name", "run"), WRAPPED.values(), ids=WRAPPED)
def test_pickled_states_of_wrappers_go_on_as_they_did(name, run, tmp_path):
    init, step = wrapped_training(name)
    (tmp_path / "state.pickle").write_bytes(run.pickle)
    state = saving.upgrade(tmp_path / "state.pickle", jax.eval_shape(init))
    for _ in range(states.STEPS):
        state = step(state)
    for path, x in states.by_path(state[0]).items():
        np.testing.assert_allclose(x, run.after[path], rtol=1e-6, atol=1e-6)


@functools.cache
def wrapped_training(name: str):
    return wrapped_states.training(name, states.start())


@pytest.mark.parametrize("name", CONVERTED)
def test_an_old_state_is_refused_with_the_name_of_upgrade(name):
    run = STORED[OF_0_16][name]
    case = states.case_of(name, run.options)
    x, state = pickle.loads(run.pickle)
    own = state[case.placement == "weight"] if type(state) is tuple else state
    with pytest.raises(ValueError, match=r"earlier version saved.*saving\.upgrade"):
        case.make("w").update(x, own, x)
    with pytest.raises(ValueError, match=r"saving\.upgrade"):
        loop_of(name, OF_0_16).step((x, state), checks.targets(4))
    like = jax.eval_shape(loop_of(name, OF_0_16).init)
    with pytest.raises(ValueError, match="field names of the state dict"):
        serialization.from_bytes(like, serialization.to_bytes((x, state)))


@pytest.mark.parametrize("name", states.RELATIVE)
def test_the_model_of_an_old_copy_is_found_or_asked_for(name):
    x, state = pickle.loads(STORED[OF_0_16][name].pickle)
    new_x, new = jax.eval_shape(loop_of(name, OF_0_16).init)
    right = states.by_path(saving.upgrade((x, state), (new_x, new))[1])
    ema = jax.tree.map(lambda x: 0.99 * x, x)
    named = {"ema": ema, "opt": state, "params": x}
    for found in (
        saving.upgrade(state, new, params=x),
        saving.upgrade((ema, x, state), (new_x, new_x, new), params=x)[2],
        saving.upgrade(named, {"ema": new_x, "opt": new, "params": new_x})["opt"],
    ):
        np.testing.assert_equal(states.by_path(found), right)
    with pytest.raises(ValueError, match=r"not among the arrays.*params=\.\.\."):
        saving.upgrade(state, new)
    with pytest.raises(ValueError, match=r"each of 0/block, 1/block may be"):
        saving.upgrade((ema, x, state), (new_x, new_x, new))


def test_an_old_copy_finds_a_parameter_whose_path_ends_that_of_another():
    def tree(inner, outer):
        return {"block": {"bias": np.float32([inner])}, "bias": np.float32([outer])}

    x = tree(1, 2)
    old = {"adapted": tree(11, 22)}
    new = REGISTRY["exact_diffusion"].factory(axis_name="workers").init(x)
    for found in (
        saving.upgrade(old, new, params=x),
        saving.upgrade((x, old), (x, new))[1],
    ):
        np.testing.assert_equal(jax.device_get(found.correction), tree(-10, -20))


@pytest.mark.release_except("b9aecef4-d2")
@pytest.mark.parametrize("name", ["choco_sgd", "d2", "relay_sgd", "ecd_psgd"])
@pytest.mark.parametrize("version", ["b9aecef4", OF_0_16])
def test_upgrade_continues_checkpoints_of_local_training(version, name, tmp_path):
    _, run = DOORS[f"{version}-{name}"]
    algorithm = states.case_of(name, run.options).make("workers")
    _, step, params_of = doors.door(algorithm, "weight")
    tree = pickle.loads(run.pickle)
    saved = *ways(tree, tmp_path), jax.tree.leaves(tree)
    opened = [saving.upgrade(stored, step.abstract()) for stored in saved]
    if (version, name) == (OF_0_16, "choco_sgd"):  # its arrays have not changed
        opened.append(pickle.loads(run.pickle))
    else:
        with pytest.raises(ValueError, match=r"local_training: .*saving\.upgrade"):
            step(tree, doors.BATCH)
    for state in opened:
        for _ in range(states.STEPS):
            state = step(state, doors.BATCH)
        for path, x in states.by_path(params_of(state)).items():
            then = np.float32(run.after[path])
            np.testing.assert_allclose(np.float32(x), then, rtol=1e-5, atol=1e-6)


def test_upgrade_counts_the_leaves_of_a_file_that_lacks_some(tmp_path):
    np.savez(tmp_path / "short.npz", np.ones(2), np.ones(2))
    message = "the file has 2 leaves, and like has 3"
    with (
        np.load(tmp_path / "short.npz") as file,
        pytest.raises(ValueError, match=message),
    ):
        saving.upgrade(file, [np.ones(2)] * 3)
