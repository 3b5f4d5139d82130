"""The warning about an ignored rate accepts every optimizer, and its cure works."""

import jax.numpy as jnp
import optax
import pytest

from bagua_jax.algorithms import acco
from bagua_jax.asynchrony import Island

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

OPTIMIZERS = {
    "adafactor": optax.adafactor,
    "injected": optax.inject_hyperparams(optax.adam),
    "guarded": lambda rate: optax.apply_if_finite(optax.sgd(rate), 3),
    "scheduled": lambda rate: optax.sgd(optax.cosine_decay_schedule(rate, 9)),
    "accumulating": lambda rate: optax.MultiSteps(optax.sgd(rate), 2),
    "array": lambda rate: optax.sgd(jnp.float32(rate)),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_acco_takes_only_the_rate_of_its_optimizer(name):
    optimizer = OPTIMIZERS[name](0.03)
    for rate in 0.03, None:
        acco(rate, axis_name="w", inner_optimizer=optimizer)
    if name not in ("accumulating", "array"):  # their rates cannot be read
        with pytest.raises(ValueError, match="would ignore learning_rate"):
            acco(0.02, axis_name="w", inner_optimizer=optimizer)


def test_an_island_with_an_optimizer_needs_no_numbers(tmp_path):
    options = {
        "outer_optimizer": optax.sgd(0.5),
        "outer_learning_rate": optax.constant_schedule(0.5),
        "outer_momentum": None,
    }
    with pytest.raises(ValueError, match="would ignore outer_learning_rate, because"):
        Island(tmp_path, jnp.ones(2), local_steps=2, **options)
    options["outer_learning_rate"] = None
    with Island(tmp_path, jnp.ones(2), local_steps=2, **options) as island:
        assert island.params.tolist() == [1, 1]
