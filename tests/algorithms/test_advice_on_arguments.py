"""Messages about schedules and coarse compressors, and the cures that they name."""

import jax
import jax.numpy as jnp
import optax
import pytest

from bagua_jax import algorithms, compressors
from bagua_jax.experiments._config import ConfigError, check_value

pytestmark = pytest.mark.quick

SCHEDULE = optax.linear_schedule(0.5, 0.1, 1)


def two_steps(tx, x):
    def run(x):
        first, state = tx.update(x, tx.init(x), x)
        return first, tx.update(x, state, x + first)[0]

    return jax.vmap(run, axis_name="w")(x)


@pytest.mark.parametrize(
    "name", ["quantized_gossip", "ecd_psgd", "low_precision_decentralized"]
)
def test_a_compressor_is_too_coarse_only_for_a_long_vector(name):
    tx = getattr(algorithms, name)(axis_name="w", compressor=compressors.qsgd(16))
    jax.eval_shape(lambda: two_steps(tx, jnp.ones((4, 50))))
    with pytest.warns(UserWarning, match="omega at d=5000") as caught:
        jax.eval_shape(lambda: two_steps(tx, jnp.ones((4, 5000))))
    assert len(caught) == 1


def test_a_schedule_in_the_place_of_a_constant_is_told_what_works():
    with pytest.raises(ValueError, match="Train in phases"):
        algorithms.local_sgd(axis_name="w", local_steps=SCHEDULE)
    with pytest.raises(ValueError, match="Train in phases"):
        compressors.topk(SCHEDULE)
    with pytest.raises(ConfigError, match="--start-from"):
        check_value("linear(8)", int, "local_steps")
    with pytest.raises(ConfigError, match=r"learning_rate: 'cosine\(1\)'"):
        check_value("cosine(1)", float, "outer_learning_rate")

    def method(rate):
        outer = {"outer_learning_rate": rate, "outer_momentum": 0.0}
        return algorithms.diloco(axis_name="w", local_steps=1, **outer)

    with pytest.raises(ValueError, match="inject_hyperparams"):
        method(SCHEDULE)
    tx = optax.inject_hyperparams(method)(SCHEDULE)
    steps = jax.jit(lambda: two_steps(tx, jnp.ones((2, 1))))()
    assert [x[0, 0] for x in steps] == pytest.approx([0.5, 0.1])
