"""Test loading states whose fields have changed, as declared with `older_fields`."""

import pickle
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
import pytest

from bagua_jax import saving

pytestmark = pytest.mark.quick


def _total(old, like):
    del like
    return {"total": old["first"] + old["second"]}


@saving.older_fields("count first second speed", _total)
@saving.older_fields("count speed")
class State(NamedTuple):
    """A state that had two fields, then four, and now has three."""

    count: Any
    speed: Any
    total: Any


@jax.tree_util.register_pytree_node_class
class Weights:
    """Parameters in a pytree class whose leaves have no names."""

    def __init__(self, *leaves):
        self.leaves = leaves

    def tree_flatten(self):
        return self.leaves, None

    @classmethod
    def tree_unflatten(cls, aux, leaves):
        del aux
        return cls(*leaves)


def weights(value: float) -> Weights:
    return Weights(jnp.full(3, value), {"it's": jnp.full((), value)})


LIKE = {"chain": (optax.EmptyState(), State(jnp.array(0), weights(0.0), jnp.ones(2)))}


@pytest.mark.release_except("<lambda>")
@pytest.mark.parametrize("through", [saving.to_arrays, lambda x: x])
def test_upgrade_loads_states_with_each_older_set_of_fields(through):
    two = State(jnp.array(5), weights(3.0))
    four = State(jnp.array(6), jnp.ones(2), jnp.full(2, 4.0), weights(3.0))
    for earlier, count, total in ((two, 5, [1, 1]), (four, 6, [5, 5])):
        stored = pickle.loads(pickle.dumps(earlier))
        stored = through({"chain": (optax.EmptyState(), stored)})
        found = saving.upgrade(stored, LIKE)["chain"][1]
        assert type(found) is State and found.count == count
        assert found.total.tolist() == total
        assert [x.tolist() for x in jax.tree.leaves(found.speed)] == [[3, 3, 3], 3]


def test_upgrade_leaves_a_current_state_unchanged():
    state = LIKE["chain"][1]._replace(count=jnp.array(9))
    found = saving.upgrade(pickle.loads(pickle.dumps(state)), state)
    assert jax.tree.structure(found) == jax.tree.structure(state) and found.count == 9


def test_errors_about_outdated_state_fields_explain_the_fix():
    earlier = State(jnp.array(5), weights(3.0))
    with pytest.raises(AttributeError, match=r"no total: .*saving\.upgrade"):
        _ = earlier.total
    like = LIKE["chain"][1]
    with pytest.raises(ValueError, match="only shapes. Pass a state"):
        saving.upgrade(earlier, jax.eval_shape(lambda: like))
    earlier = State(jnp.array(5), Weights(jnp.zeros(3), {"other": jnp.zeros(())}))
    with pytest.raises(
        ValueError, match=r"leaf .speed.*it's.*not there in the stored state"
    ):
        saving.upgrade(earlier, like)
    with pytest.raises(
        ValueError, match="State have 3 fields.*add new ones at the end"
    ):
        saving.older_fields("a b c")(State)
