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
from releases import FORMATS

from bagua_jax import algorithms, network, saving
from bagua_jax._internal.old_versions import pickles
from bagua_jax.algorithms.diloco import DiLoCoState
from bagua_jax.experiments.config import catalog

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
    like = Copied.create(apply_fn=None, params=jnp.zeros(3), tx=tx)
    state = like.replace(apply_fn=lambda: (gone, net.run, apply), params=jnp.ones(3))
    data, alone = cloudpickle.dumps(state.replace(step=7)), pickle.dumps([apply, 1])
    monkeypatch.delitem(sys.modules, gone.__name__)
    monkeypatch.setattr(cloudpickle.cloudpickle, "_DYNAMIC_CLASS_TRACKER_BY_ID", {})
    found = saving.upgrade(io.BytesIO(data), like)
    assert (found.step, found.params.tolist(), found.tx) == (7, [1, 1, 1], tx)
    with pytest.raises(RuntimeError, match="_gone.apply was pickled"):
        saving.upgrade(alone)[0]()
    with pytest.raises(ValueError, match="lost: bagua_jax._gone.apply"):
        saving.upgrade(alone, [0, 0])
