"""The servers of FedAvgM, FedAdam and FedYogi survive a long float32 run."""

import numpy as np
import optax
import pytest

from bagua_jax import algorithms
from bagua_jax.testing import _outcomes

pytestmark = pytest.mark.release

SERVER_RATES = {"fedavgm": 1.0, "fedadam": 0.003, "fedyogi": 0.003}


@pytest.mark.parametrize("local_steps", [1, 5])
@pytest.mark.parametrize("name", SERVER_RATES)
def test_a_long_float32_run_stays_with_float64_at_the_optimum(name, local_steps):
    def make():
        server = getattr(algorithms, name)(
            axis_name=_outcomes.AXIS,
            local_steps=local_steps,
            outer_learning_rate=SERVER_RATES[name],
        )
        return optax.chain(optax.sgd(0.1), server)

    curved, flat = _outcomes.long_run_errors(make, 6, np.float32)
    exact_curved, exact_flat = _outcomes.long_run_errors(make, 6, np.float64)
    assert curved[-1] < _outcomes.DRIFT
    np.testing.assert_allclose(curved, exact_curved, rtol=0.01)
    np.testing.assert_allclose(flat, exact_flat, atol=_outcomes.DRIFT / 10)
