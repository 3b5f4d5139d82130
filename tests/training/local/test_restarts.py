"""A restart continues, or is refused with its cure."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax.training import checkpoints, train_state
from local_steps import distance, draw, wrap

pytestmark = pytest.mark.filterwarnings("ignore")  # those of flax's checkpoints

X = draw(8, 3)
PARAMS = {"layer": {"w": jnp.zeros(3)}}
TX = optax.sgd(0.1)
STATES = {
    "TrainState": (
        train_state.TrainState.create(apply_fn=None, params=PARAMS, tx=TX),
        lambda s: s.params,
        lambda s, p: s.replace(params=p),
    ),
    "dict": ({"p": PARAMS, "step": 0}, lambda s: s["p"], lambda s, p: s | {"p": p}),
    "tuple": ((PARAMS, jnp.zeros(())), lambda s: s[0], lambda s, p: (p, s[1])),
}


@pytest.mark.release
@pytest.mark.parametrize("name", STATES)
def test_a_lenient_restore_into_the_trainers_own_state_is_refused(name, tmp_path):
    first, params_of, with_params = STATES[name]

    def train_step(state, x):
        w = params_of(state)["layer"]["w"]
        return with_params(state, {"layer": {"w": w + x.mean(0)}})

    def make():
        return wrap(train_step, 4, params=params_of)

    step = make()
    state = step(first, X)
    checkpoints.save_checkpoint(tmp_path, {"model": state}, 1)
    right = step.average(step(state, X))
    restored = checkpoints.restore_checkpoint(tmp_path, {"model": first})["model"]
    step = make()
    with pytest.raises(ValueError, match=r"Call state = step.init\(state, batch\)"):
        step(restored, X)
    like = {"model": step.init(first, X)}
    state = checkpoints.restore_checkpoint(tmp_path, like)["model"]
    assert distance(step.average(step(state, X)), right) == 0


@pytest.mark.parametrize(
    "first", [np.float32(0), np.zeros((8, 3), "f")], ids=["total", "rows"]
)
def test_an_output_that_is_passed_in_again_keeps_its_shape_or_is_refused(first):
    def train_step(state, x, carried):
        new = {"params": state["params"] + x.mean()}
        return new, carried + (x if carried.ndim else x.mean())

    state = {"params": draw(2)}
    step = wrap(train_step, 4)
    new, carried = step(state, X, first)
    with pytest.raises(ValueError, match=r'inputs\[1\] had the shape .*metrics="mean"'):
        step(new, X, carried)
    step, carried = wrap(train_step, 4, metrics="mean"), first
    for _ in range(3):
        state, carried = step(state, X, carried)
    assert distance(carried, 3 * (X if first.ndim else X.mean())) < 1e-6
    assert len(step._variants.last.programs) == 1
