"""``local_training`` checks all trained weights for NaN, also personal ones."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import Workers, local_training
from bagua_jax.algorithms import streaming_diloco

ADAM = optax.adam(0.1)
SELECTIONS = {
    "inside": {"params": lambda s: s[0], "personal": lambda s: s[0]["probe"]},
    "apart": {"params": lambda s: s[0]["body"], "personal": lambda s: s[0]["probe"]},
    "background": {
        "params": lambda s: s[0],
        "personal": lambda s: s[0]["probe"],
        "background": True,
    },
}


def loss(params, y):
    """The probe's NaN reaches no other weight, and the body has the probe's shape."""
    guess = jax.lax.stop_gradient(params["body"]) @ params["probe"]
    return jnp.sum(params["body"] ** 2) + jnp.mean((guess - y) ** 2)


def train_step(state, y):
    params, moments = state
    updates, moments = ADAM.update(jax.grad(loss)(params, y), moments)
    return optax.apply_updates(params, updates), moments


def train(**options):
    """Take six steps. In the third, the second worker has a label that is NaN."""
    staleness = int("background" in options)
    algorithm = streaming_diloco(
        axis_name="workers", local_steps=2, fragments=1, staleness=staleness
    )
    workers = Workers.devices(2)
    step = local_training(train_step, algorithm, workers, batch_axes=0, **options)
    params = {"body": jnp.ones(3), "probe": jnp.zeros(3)}
    state = params, ADAM.init(params)
    for k in range(6):
        state = step(state, np.array([1, np.nan if k == 2 else 1], np.float32))
    return step.average(state)


@pytest.mark.release_except("inside")
@pytest.mark.parametrize("selection", SELECTIONS)
def test_a_personal_weight_that_is_not_finite_is_reported_or_undone(selection):
    options = SELECTIONS[selection]
    with (
        warnings.catch_warnings(action="ignore", category=RuntimeWarning),
        pytest.raises(FloatingPointError, match="worker 1 computed"),
    ):
        train(**options)
    with pytest.warns(RuntimeWarning, match="call 3, worker 1 .* keeps their old"):
        state = train(**options, not_finite="undo")
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(state))
    assert (state[0]["probe"] > 0.1).all()
