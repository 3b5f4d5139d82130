"""Objects that users have pickled, and states that they have stored by position."""

import io
import pickle
import sys
import types
from pathlib import Path

import cloudpickle
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from compatibility import states
from flax.training import train_state
from pages import Page
from releases import FORMATS

from bagua_jax import algorithms, network, planning, saving
from bagua_jax._internal.old_versions import pickles
from bagua_jax.algorithms.diloco import DiLoCoState
from bagua_jax.experiments._setup import catalog
from bagua_jax.testing import algorithms as checks

pytestmark = pytest.mark.quick

FOLDER = Path(__file__).parent


@pytest.mark.parametrize("release", FORMATS)
def test_objects_pickled_by_released_versions_can_be_used(release):
    found = saving.upgrade(FOLDER / release / "objects.pickle")
    tree = {"a": jnp.ones(3), "b": jnp.ones((2, 2))}
    assert found["layout"].pack(tree)[0].tolist() == [1] * 7
    assert network.all_reduce(found["network"], 8.0).seconds > 0
    assert found["topology"].mixing_matrix(0).sum() == pytest.approx(4)
    assert found["problem"].n == 4
    labels = [run.label for run in catalog.resolve(found["config"])]
    assert "bytegrad" in labels


@pytest.mark.parametrize(
    "file", sorted(FOLDER.glob("*/results.pickle")), ids=lambda x: x.parent.name
)
def test_pickled_results_have_all_their_numbers(file):
    found = saving.upgrade(file)
    exact, again = found["exact"]
    # The mean of four gradients has the variance 1/4, so E x^2 = 1/4 (E x^2 + 1/4).
    assert (exact.floor, exact.gap) == pytest.approx((1 / 12, 1 / 24))
    assert again is exact and exact.standard_error is None
    estimate = found["estimate"]
    assert estimate.gap == pytest.approx(estimate.floor / 2)
    assert 0 < estimate.standard_error.gap < estimate.gap / 4
    assert found["audit"].frozen_bytes == 4 * 64
    assert found["times"].links == planning.Constants(50)


@pytest.mark.parametrize("release", ["a28c45ab", "7a456a10"])
def test_the_manual_opens_a_file_of_equinox(release, tmp_path):
    eqx = pytest.importorskip("equinox")
    exec(Page("docs/upgrading.md").code("equinox-leaves"), scope := {})
    run = states.read(FOLDER / release / "states.msgpack.xz")["powersgd"]
    case = states.case_of("powersgd", run.options)
    like = jax.eval_shape(checks.training(states.WORKERS, case, states.start).init)
    eqx.tree_serialise_leaves(
        tmp_path / "a.eqx", jax.tree.leaves(saving.upgrade(run.pickle))
    )
    found = saving.upgrade(scope["leaves_of"](tmp_path / "a.eqx"), like)
    kept = {path: x for path, x in run.state.items() if x.size}
    assert len(kept) > 5
    for path, x in kept.items():
        np.testing.assert_array_equal(states.by_path(found)[path], x)


def test_upgrade_takes_leaves_by_position_and_shapes_as_the_template():
    model = jnp.full(1024, 1.5, jnp.bfloat16)
    tx = optax.chain(optax.adam(0.1), algorithms.diloco(axis_name="w", local_steps=2))
    new = tx.init(model)
    new = new[0], new[1]._replace(count=jnp.int32(8), remainder=new[1].remainder + 1)
    for state, remainder in ((new[0], DiLoCoState(*new[1][:-1])), 0), (new, 1):
        np.savez(file := io.BytesIO(), *saving.to_arrays(state).values())
        file.seek(0)
        for stored in jax.tree.leaves(state), np.load(file):
            found = saving.upgrade(stored, jax.eval_shape(tx.init, model))[1]
            assert found.count == 8 and np.all(found.remainder == remainder)


def names_in(data: bytes) -> set[tuple[str, str]]:
    """Return the classes and functions of this library that a pickle names."""
    found = set()

    class Listing(pickles._Unpickler):
        def find_class(self, module, name):
            found.add((module, name))
            return super().find_class(module, name)

    Listing(io.BytesIO(data)).load()
    return {name for name in found if name[0].startswith("bagua_jax")}


def listed(kind: str) -> list[tuple[str, str]]:
    """Return the names of one section of ``pickled_names.txt``."""
    section = (FOLDER / "pickled_names.txt").read_text("utf-8").split(f"[{kind}]")[1]
    lines = map(str.split, section.partition("[")[0].strip().splitlines())
    return [(f"bagua_jax.{path}", name) for path, *names in lines for name in names]


def test_the_paths_in_pickles_of_today_stay():
    for module, name in listed("today"):
        assert pickle.loads(f"c{module}\n{name}\n.".encode()).__module__ == module


def test_upgrade_finds_the_state_classes_of_every_release():
    for module, name in listed("earlier"):
        assert callable(pickles.find(module, name))


def test_the_list_has_every_state_class_and_every_name_in_a_record():
    known = {*listed("today"), *listed("earlier")}
    for file in FOLDER.glob("*/*.msgpack.xz"):
        for run in states.read(file).values():
            assert names_in(run.pickle) <= known, file
    for entry in algorithms.REGISTRY.values():
        module = sys.modules[entry.factory.__module__]
        classes = (x for name, x in vars(module).items() if name.endswith("State"))
        assert {(x.__module__, x.__name__) for x in classes} <= known


def test_the_arrays_of_a_train_state_open_although_its_functions_are_lost(monkeypatch):
    gone = types.ModuleType("bagua_jax._gone")
    exec("def apply(): pass\nclass Net:\n  def run(self): pass", vars(gone))
    monkeypatch.setitem(sys.modules, gone.__name__, gone)

    class Copied(train_state.TrainState):  # cloudpickle copies it, as from a script
        extra: int = 3

    net, apply = gone.Net(), gone.apply
    tx = algorithms.diloco(axis_name="w", local_steps=2)
    like = Copied.create(apply_fn=None, params={"w": jnp.zeros(3)}, tx=tx)
    trained = {"w": jnp.ones(3)}
    state = like.replace(apply_fn=lambda: (gone, net.run, apply), params=trained)
    data, alone = cloudpickle.dumps(state.replace(step=7)), pickle.dumps([apply, 1])
    monkeypatch.delitem(sys.modules, gone.__name__)
    monkeypatch.setattr(cloudpickle.cloudpickle, "_DYNAMIC_CLASS_TRACKER_BY_ID", {})
    found = saving.upgrade(io.BytesIO(data), like)
    assert (found.step, found.params["w"].tolist(), found.tx) == (7, [1, 1, 1], tx)
    with pytest.raises(RuntimeError, match="_gone.apply was pickled"):
        saving.upgrade(alone)[0]()
    with pytest.raises(ValueError, match="lost: bagua_jax._gone.apply"):
        saving.upgrade(alone, [0, 0])
    with pytest.raises(ValueError, match="`like` is missing"):
        saving.upgrade(trained)
