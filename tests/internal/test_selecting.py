"""Test the selection of leaves by a function."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax._internal.selecting import select

pytestmark = [pytest.mark.quick, pytest.mark.fast]

W = np.ones(3, np.float32)
STATE = {"average": W, "name": "run", "step": np.int32(1), "w": W}


def test_leaves_that_hold_the_same_array_are_told_apart():
    selection = select(lambda s: {"kernel": s["w"]}, STATE, "f")
    new = selection.set(STATE, {"kernel": 2 * W})
    assert new["average"] is W and new["name"] == "run"
    assert selection.get(new)["kernel"].tolist() == [2, 2, 2]


def test_a_filter_by_type_sees_arrays_if_the_state_has_only_shapes():
    state = {"f": jnp.tanh, "w": jax.ShapeDtypeStruct((2,), jnp.bfloat16)}

    def arrays(s):
        return [x for x in s.values() if isinstance(x, jax.Array)]

    assert select(arrays, state, "f").indices == (1,)


@pytest.mark.parametrize(
    ("params", "words"),
    [
        (lambda s: 2 * s["w"], "result, which is not a leaf"),
        (lambda s: (s["w"], s["w"]), r"result\[1\] twice"),
        (lambda s: [s["step"]], r"result\[0\] of type int32"),
        (lambda s: s, r"result\['name'\] of type str"),
        (lambda s: None, "no leaf"),
    ],
)
def test_other_results_are_refused(params, words):
    with pytest.raises(ValueError, match=f"f: params must return .* got {words}"):
        select(params, STATE, "f")


def test_parameters_instead_of_a_function_are_refused():
    with pytest.raises(TypeError, match="must be a function"):
        select(STATE, STATE, "f")
