"""Objects that users have pickled, and states that they have stored by position."""

import io
import pickle
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from releases import FORMATS

from bagua_jax import algorithms, network, saving
from bagua_jax.experiments.config import catalog

pytestmark = pytest.mark.quick

FOLDER = Path(__file__).parent


@pytest.mark.parametrize("release", FORMATS)
def test_objects_pickled_by_released_versions_can_be_used(release):
    found = pickle.loads((FOLDER / release / "objects.pickle").read_bytes())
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
    for state, remainder in ((new[0], new[1].plain()), 0), (new, 1):
        np.savez(file := io.BytesIO(), *saving.to_arrays(state).values())
        file.seek(0)
        for stored in jax.tree.leaves(state), np.load(file):
            found = saving.upgrade(stored, jax.eval_shape(tx.init, model))[1]
            assert found.count == 8 and np.all(found.remainder == remainder)
